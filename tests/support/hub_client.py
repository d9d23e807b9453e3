"""The hub as a user's process sees it: huggingface_hub reads its environment on import, so tests start one."""

import contextlib
import dataclasses
import json
import logging
import multiprocessing
import os
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from processes import start_process

QUIET = {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1", "HF_HUB_DISABLE_XET": "1"}
_FROM_OUTSIDE = (
    "HF_",
    "HUGGING",
    "TRANSFORMERS_OFFLINE",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "http",
    "all_proxy",
)


class RemoteError(Exception):
    """An error in the client's process: the names of its classes, and its message."""

    def __init__(self, kinds: list[str], message: str) -> None:
        super().__init__(f"{kinds[0]}: {message}")
        self.kinds, self.message = kinds, message


class Client:
    """One process with its own environment.

    Args:
        url: The Hub's address.
        home: Its HF_HOME.
        **environment: Further variables.
    """

    def __init__(self, url: str, home: Path, **environment: str) -> None:
        kept = {key: value for key, value in os.environ.items() if not key.startswith(_FROM_OUTSIDE)}
        variables = {**kept, **QUIET, "HF_ENDPOINT": url, "HF_HOME": str(home), **environment}
        self._connection, other_end = multiprocessing.Pipe()
        with other_end:
            self._process = start_process(_serve, other_end, variables, bare=True)

    def send(self, function: str, *args: Any, **kwargs: Any) -> None:
        """Start `function` of the hub module, or of this one."""
        self._connection.send({"function": function, "args": args, "kwargs": kwargs})

    def receive(self) -> dict[str, Any]:
        """Wait for its result: `value`, `log` and the number of files that were `hashed`."""
        answer = json.loads(self._connection.recv())
        if "error" in answer:
            raise RemoteError(answer["error"], answer["message"])
        return answer

    def call(self, function: str, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Run a function and wait for its result."""
        self.send(function, *args, **kwargs)
        return self.receive()

    def resolve(self, name: str, **kwargs: Any) -> dict[str, Any]:
        """Run `resolve` and give the fields of its result, with `log` and `hashed`."""
        answer = self.call("resolve", name, **kwargs)
        return {**answer["value"], "log": answer["log"], "hashed": answer["hashed"]}

    def close(self) -> None:
        """End the process."""
        # Closing the pipe is not enough: a loader worker that was forked meanwhile keeps it open.
        with contextlib.suppress(OSError):
            self._connection.send(None)
        self._connection.close()
        self._process.join(timeout=120)


class Cache:
    """One cache folder, used by one process."""

    def __init__(self, process: Client, folder: Path) -> None:
        self.process, self.folder = process, folder

    def resolve(self, name: str, **kwargs: Any) -> dict[str, Any]:
        """Run `Client.resolve` on this cache."""
        return self.process.resolve(name, cache_dir=str(self.folder), **kwargs)

    def refused(self, name: str, **kwargs: Any) -> RemoteError:
        """Run `resolve`, which must fail, and give the error."""
        try:
            found = self.resolve(name, **kwargs)
        except RemoteError as error:
            return error
        raise AssertionError(f"{name} was found: {found}")

    def blob(self, name: str) -> Path:
        """Find the file in the cache that a file of a snapshot is a link to."""
        return next(self.folder.glob(f"models--*/snapshots/*/{name}")).resolve()


def register(**fields: Any) -> None:
    """Add an entry to this process's registry."""
    from midway_hub import registry

    defaults = {"summary": "A test.", "task": ("features",), "architecture": {}}
    registry.lookup.ENTRIES[fields["name"]] = registry.RegistryEntry(**{**defaults, **fields})


def unregister() -> None:
    """Leave no entry but the package's own in this process's registry."""
    from midway_hub import registry

    registry.lookup.ENTRIES.clear()
    registry.lookup.ENTRIES.update({entry.name: entry for entry in registry.catalog.BUILT_IN})


def never_wait() -> None:
    """Make it an error of this process to sleep for as long as who tries again and again does."""
    import time

    def impatient(seconds: float, sleep: Any = time.sleep) -> None:
        if seconds >= 0.5:
            raise AssertionError(f"it waits {seconds} s")
        sleep(seconds)

    time.sleep = impatient  # type: ignore[assignment]


def skip_waits() -> None:
    """Let this process retry without waiting."""
    import time

    time.sleep = lambda seconds: None


def small_network(**changes: Any) -> Any:
    """Build a very small network that has nothing but an encoder."""
    from midway_hub.models.config import MidwayConfig
    from midway_hub.models.network import MidwayNetwork

    sizes = {"embed_dim": 12, "depth": 2, "image_size": 32, "dynamics": False, "target_network": "shared"}
    return MidwayNetwork(MidwayConfig(**sizes | changes)).eval()


def push_network(repo_id: str, **kwargs: Any) -> str:
    """Push a `small_network`."""
    return small_network().push_to_hub(repo_id, **kwargs)


def save_network(folder: str, **kwargs: Any) -> None:
    """Save a `small_network`."""
    small_network().save_pretrained(folder, **kwargs)


def command(*arguments: str) -> Any:
    """Run a command of `midway-hub` with --json, and give what it prints."""
    from commands import run_cli

    ran = run_cli(*arguments, "--json")
    assert ran.exit_code == 0, ran.output
    return json.loads(ran.stdout)


def auto_model_is_same(repo_id: str, name: str) -> bool:
    """Tell whether `AutoModel` loads from a repository what `from_pretrained` loads by a registry name."""
    from transformers import AutoModel

    from midway_hub.models.network import MidwayNetwork
    from midway_hub.models.storage.identity import weights_digest

    nets = (AutoModel.from_pretrained(repo_id), MidwayNetwork.from_pretrained(name))
    loaded, expected = ((weights_digest(net), net.config.head_configs, net.image_processor.to_dict()) for net in nets)
    return loaded == expected


def push_again(name: str, repo_id: str, *, cache_dir: str, **kwargs: Any) -> str:
    """Load a network and push it elsewhere."""
    from midway_hub.models.network import MidwayNetwork

    return MidwayNetwork.from_pretrained(name, cache_dir=cache_dir).push_to_hub(repo_id, **kwargs)


def load_network(name: str, **kwargs: Any) -> dict[str, Any]:
    """Load a network, and give its report and the number of its weights."""
    from midway_hub.models.network import MidwayNetwork

    net = MidwayNetwork.from_pretrained(name, **kwargs)
    assert net.load_report is not None
    return {**dataclasses.asdict(net.load_report), "weights": sum(weight.numel() for weight in net.parameters())}


def load_from_torch_hub(entry: str, save_to: str, **kwargs: Any) -> dict[str, Any]:
    """Load an entry of this checkout's hubconf.py, save the network, and give its report."""
    import torch

    net = torch.hub.load(str(Path(__file__).parents[2]), entry, source="local", **kwargs)
    net.save_pretrained(save_to)
    return dataclasses.asdict(net.load_report)


def load_encoder(source: str, **kwargs: Any) -> None:
    """Load an encoder of another library."""
    from midway_hub.models.encoders.libraries import load_external

    load_external(source, **kwargs)


def run_code(code: str, folder: str) -> None:
    """Run a snippet of the documentation in a folder."""
    with contextlib.chdir(folder):
        exec(code, {})


def prefetch(name: str, cache_dir: str) -> dict[str, Any]:
    """Do what `midway-hub download` does."""
    from midway_hub.cli.prefetch import prefetch

    return prefetch(name, cache_dir=Path(cache_dir))


def describe(name: str, **kwargs: Any) -> dict[str, Any]:
    """Say what a checkpoint is."""
    from midway_hub.hub.sources import locate
    from midway_hub.models.storage.sharing.cards import describe

    found = describe(locate(name, **kwargs))
    return {**dataclasses.asdict(found), "config": found.config.to_dict()}


def _answer(request: dict[str, Any], lines: list[str], hashed: list[str]) -> dict[str, Any]:
    from midway_hub.hub import credits
    from midway_hub.models.storage import resolving
    from midway_hub.models.storage.sharing import upload

    lines.clear()
    hashed.clear()
    function = {**vars(credits), **vars(resolving), **vars(upload), **globals()}[request["function"]]
    try:
        value = function(*request["args"], **request["kwargs"])
    except Exception as error:
        return {"error": [kind.__name__ for kind in type(error).__mro__], "message": str(error)}
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = dataclasses.asdict(value)
    return {"value": value, "log": lines, "hashed": len(hashed)}


def _serve(connection: Connection, environment: dict[str, str]) -> None:
    """Answer requests until the other end sends None or is closed."""
    os.environ.clear()
    os.environ.update(environment)
    from midway_hub.hub import cache

    lines: list[str] = []
    hashed: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(f"{record.levelname}: {record.getMessage()}")  # type: ignore[method-assign]
    logging.getLogger("midway_hub").addHandler(handler)
    logging.getLogger("midway_hub").setLevel(logging.INFO)
    really_hash = cache.hash_file

    def counted(path: Path, **options: Any) -> str:
        hashed.append(str(path))
        return really_hash(path, **options)

    cache.hash_file = counted
    with contextlib.suppress(EOFError):
        while request := connection.recv():
            connection.send(json.dumps(_answer(request, lines, hashed), default=str))
