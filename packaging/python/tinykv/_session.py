"""The connection behind a client, and the checks that both kinds of client share."""

from __future__ import annotations

import logging
import sys
import sysconfig
import weakref
from typing import TYPE_CHECKING, Iterable, Mapping

from ._types import TLS, Bound, Data, Pairs, Seconds

if TYPE_CHECKING:
    from ._native import Connection

log = logging.getLogger("tinykv")

# The pause before a watch polls an unavailable cluster again.
WATCH_RETRY_SECONDS = 0.1

_PYTHON_MIN = (3, 10)


class Session:
    """Closes the connection once no client or transaction uses it, or when the program exits."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        tls: TLS | None,
        keyspace: str | None,
        timeout: Seconds,
    ) -> None:
        # The rest of the package also works where the native module cannot load.
        is_supported = sys.implementation.name == "cpython" and sys.version_info >= _PYTHON_MIN
        if not is_supported or sysconfig.get_config_var("Py_GIL_DISABLED"):
            raise ImportError("the tinykv client needs CPython 3.10 or later, with the GIL")
        from ._native import Connection

        addresses = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        self.native = Connection([it.strip() for it in addresses], tls, keyspace, timeout)
        weakref.finalize(self, close, self.native)


def close(connection: Connection) -> None:
    on_closed(connection.close().wait())


def on_closed(is_clean: bool) -> None:
    if not is_clean:
        log.warning("the client has closed before it released its locks, so they will expire")


def to_list(pairs: Pairs) -> list[tuple[Data, Data]]:
    return list(pairs.items() if isinstance(pairs, Mapping) else pairs)


def check_bounded(start: Bound, end: Bound, prefix: Bound) -> None:
    if start is None and end is None and prefix is None:
        raise ValueError('the range has no bounds: pass prefix=b"" to delete all keys')
