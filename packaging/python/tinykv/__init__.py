"""A client for tinykv, and clusters of it for tests.

    import tinykv

    with tinykv.Cluster() as cluster, tinykv.Client(cluster.endpoints) as client:
        with client.transaction() as txn:
            txn.put("hello", "world")

The package carries the program: `tinykv` is in the path of the environment too.
"""

import json
import os
import select
import shutil
import subprocess
import sysconfig
import tempfile
from typing import Iterable, Mapping, Optional

from ._asyncio import AsyncClient, AsyncRawKeys, AsyncSnapshot, AsyncTransaction, AsyncWatch
from ._blocking import Client, RawKeys, Snapshot, Transaction, Watch
from ._commands import Commands, FaultError
from ._errors import (
    ConflictError,
    Error,
    HistoryCollectedError,
    InvalidCounterError,
    KeyExistsError,
    RejectedError,
    UnavailableError,
    UndeterminedError,
)
from ._faults import ClusterControl, Faults, Key, NodeInfo, Placement
from ._retry import transactional, with_commit_ts
from ._types import (
    TLS,
    Checkpoint,
    Data,
    Delete,
    Event,
    Mode,
    Put,
    Reset,
    Sum,
    Swap,
    Values,
    Versioned,
    to_datetime,
    to_timestamp,
)

__version__ = "0.6.0"

__all__ = ["Cluster", "FaultError", "Faults", "Key", "NodeInfo", "Placement", "program"]
__all__ += ["Client", "RawKeys", "Snapshot", "Transaction", "Watch", "transactional", "with_commit_ts"]
__all__ += ["AsyncClient", "AsyncRawKeys", "AsyncSnapshot", "AsyncTransaction", "AsyncWatch"]
__all__ += ["ConflictError", "Error", "KeyExistsError", "RejectedError", "UnavailableError", "UndeterminedError"]
__all__ += ["HistoryCollectedError", "InvalidCounterError"]
__all__ += ["TLS", "Checkpoint", "Delete", "Event", "Put", "Reset", "Sum", "Swap", "Versioned"]
__all__ += ["Data", "Mode", "Values", "to_datetime", "to_timestamp"]


def program():
    """The path of the program `tinykv` that came with this package."""
    for folder in (sysconfig.get_path("scripts"), sysconfig.get_path("scripts", "posix_user")):
        path = os.path.join(folder, "tinykv")
        if os.access(path, os.X_OK):
            return path
    path = shutil.which("tinykv")
    if path is None:
        raise FileNotFoundError("the program tinykv is not beside this package; install the wheel again")
    return path


def _setting_text(name: str, value: object) -> str:
    """Formats the value of a setting for `--config`."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, (list, tuple, set, frozenset)):
        return str([str(item) for item in value])
    if not isinstance(value, Mapping):
        return str(value)

    pairs = [f"{key}={_setting_text(name, item)}" for key, item in value.items()]
    for pair in pairs:
        if "," in pair or ";" in pair:
            raise ValueError(f"invalid setting {name}: {pair!r} contains a comma or a semicolon")
    return ",".join(pairs)


def _environment() -> Mapping[str, str]:
    """Returns the environment without tinykv's variables, which may describe a real cluster."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("TINYKV_") and name != "LOG_LEVEL"
    }


class Cluster(ClusterControl):
    """A cluster of one process on free ports of this machine, for use with `with`.

    `stores`: the number of stores. The default is as many as `data` holds, or one.
    `data`: a folder that keeps the data; without one they are gone at the end.
    `settings`: by their full names, such as `{"storage.api": "v2"}`; `tinykv config sample` lists them.
    `timeout`: so many seconds may pass until it is ready.
    `schedulers`: the number of scheduler members. A new cluster has one by default.
    `zones`: names that the stores get in turn. Each zone has one store by default.

    Only these arguments configure the cluster. It ignores `TINYKV_*` environment variables.
    """

    def __init__(
        self,
        stores=None,
        data=None,
        settings=None,
        timeout=30.0,
        schedulers=None,
        zones: Optional[Iterable[str]] = None,
    ):
        self._timeout = timeout
        self._command = [program(), "dev", "--faults", "-o", "json"]
        self._command += ["--memory"] if data is None else ["--data", os.fspath(data)]
        for option in ("--scheduler-addr", "--store-addr", "--status-addr"):
            self._command += [option, "127.0.0.1:0"]
        self._command += [] if stores is None else ["--stores", str(stores)]
        self._command += [] if schedulers is None else ["--schedulers", str(schedulers)]
        if zones:
            self._command += ["--zones", zones if isinstance(zones, str) else ",".join(zones)]
        for name, value in (settings or {}).items():
            self._command += ["--config", f"{name}={_setting_text(name, value)}"]
        self._process = None
        self._ready = {}

    def start(self) -> "Cluster":
        """Starts the cluster and returns it when it takes requests."""
        with tempfile.TemporaryFile() as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=_environment(),
            )
            # It prints one line, when it is ready; or none, and ends.
            readable, _, _ = select.select([self._process.stdout], [], [], self._timeout)
            line = self._process.stdout.readline() if readable else b""
            if not line:
                self.stop()
                log.seek(0)
                said = log.read().decode(errors="replace").strip()
                why = "ended" if readable else f"was not ready after {self._timeout:g} s"
                raise RuntimeError(f"tinykv {why}: {said}")
        self._pipes = Commands(self._process.stdin, self._process.stdout)
        self._ready = json.loads(line)
        return self

    def stop(self):
        """Stops it. Nothing happens if it does not run."""
        process, self._process, self._ready = self._process, None, {}
        if process is None:
            return
        process.terminate()
        try:
            process.wait(self._timeout)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdin.close()
        process.stdout.close()

    @property
    def endpoint(self):
        """`HOST:PORT` of the scheduler: what clients dial."""
        return self._running("scheduler")

    @property
    def stores(self):
        """`HOST:PORT` of each store."""
        return self._running("stores")

    def _running(self, name):
        if not self._ready:
            raise RuntimeError("the cluster does not run: use `with`, or call start()")
        return self._ready[name]

    def __enter__(self) -> "Cluster":
        return self.start()

    def __exit__(self, *_):
        self.stop()
