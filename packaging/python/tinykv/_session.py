"""Creates the connection behind a client, and releases its locks when the process exits."""

from __future__ import annotations

import asyncio
import atexit
import logging
import multiprocessing.util
import os
import sys
import sysconfig
from typing import TYPE_CHECKING, Iterable

from ._types import TLS, Seconds

if TYPE_CHECKING:
    from ._native import Connection

log = logging.getLogger("tinykv")

# The pause before a watch polls an unavailable cluster again.
WATCH_RETRY_SECONDS = 0.1

# After these exceptions, a transaction releases its locks in the background.
INTERRUPTIONS = (KeyboardInterrupt, asyncio.CancelledError, GeneratorExit)

_PYTHON_MIN = (3, 10)

# The command line reads the same variables.
_TLS_VARIABLES = [f"TINYKV_SECURITY__{file}_PATH" for file in ("CA", "CERT", "KEY")]


def new_connection(
    endpoints: str | Iterable[str] | None,
    tls: TLS | None,
    keyspace: str | None,
    timeout: Seconds,
    resend_writes: bool,
) -> Connection:
    # The rest of the package also works where the native module cannot load.
    is_supported = sys.implementation.name == "cpython" and sys.version_info >= _PYTHON_MIN
    if not is_supported or sysconfig.get_config_var("Py_GIL_DISABLED"):
        raise ImportError("the tinykv client needs CPython 3.10 or later, with the GIL")
    from ._native import Connection

    default = _split(os.environ.get("TINYKV_ENDPOINTS", "").strip() or "127.0.0.1:2379")
    addresses = default if endpoints is None else _split(endpoints)

    # The variables describe one cluster. A program may also use another one, as its tests do.
    is_named = "TINYKV_ENDPOINTS" in os.environ and set(addresses) <= set(default)
    if tls is None and (endpoints is None or is_named):
        tls = _tls_from_environment()
    return Connection(addresses, tls, keyspace, timeout, resend_writes)


def _split(endpoints: str | Iterable[str]) -> list[str]:
    addresses = endpoints.replace(",", " ").split() if isinstance(endpoints, str) else endpoints
    return [it.strip() for it in addresses]


def _tls_from_environment() -> TLS | None:
    missing = [name for name in _TLS_VARIABLES if not os.environ.get(name)]
    if len(missing) == len(_TLS_VARIABLES):
        return None
    if missing:
        raise ValueError(f"the TLS variables are incomplete: also set {' and '.join(missing)}")
    return TLS(*(os.environ[name] for name in _TLS_VARIABLES))


def on_released(is_complete: bool) -> None:
    if not is_complete:
        log.warning("the client could not release its locks in time, so they may have to expire")


def _drain(rolls_back: bool) -> None:
    if native := sys.modules.get("tinykv._native"):
        on_released(native.drain(rolls_back).wait())


def _drain_at_child_exit(_: object) -> None:
    # Such a child skips `atexit`. Its other threads may still be in their transactions.
    multiprocessing.util.Finalize(None, _drain, args=(False,), exitpriority=-1)


# The handlers that a program registers after this import run before this one.
atexit.register(_drain, rolls_back=True)
multiprocessing.util.register_after_fork(log, _drain_at_child_exit)
if multiprocessing.parent_process() is not None:
    _drain_at_child_exit(None)
