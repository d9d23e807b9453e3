"""Simulate a full disk by limiting the size of the files that this process writes."""

from contextlib import contextmanager

import pytest


@contextmanager
def file_size_limit(limit: int):
    resource = pytest.importorskip("resource", reason="needs POSIX")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
