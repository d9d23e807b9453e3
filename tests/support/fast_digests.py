"""A stand-in for `hashlib.sha256` that gives the same digests, but computes each of them once per process.

Every load of an encoder and every job hashes all weights, which is slow on a CPU without SHA instructions. This class
recognises data that it has seen by a hash that is many times faster.
"""

import hashlib

import xxhash

_DIGESTS: dict[bytes, bytes] = {}  # by the fast hash of their data


class CachedSha256:
    """Unlike hashlib's, it reads its data only when it is asked for the digest."""

    def __init__(self, data=b""):
        self._parts = [data]

    def update(self, data):
        self._parts.append(data)

    def digest(self):
        key = self._hash_with(xxhash.xxh3_128())
        if key not in _DIGESTS:
            _DIGESTS[key] = self._hash_with(hashlib.sha256())
        return _DIGESTS[key]

    def hexdigest(self):
        return self.digest().hex()

    def _hash_with(self, algorithm):
        for part in self._parts:
            algorithm.update(part)
        return algorithm.digest()
