"""The values that the blocking client and the asyncio client share."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import timedelta
from typing import Iterable, Literal, Mapping, NamedTuple, Optional, Tuple, Union

Data = Union[bytes, bytearray, memoryview, str]
Bound = Optional[Data]
Pair = Tuple[bytes, bytes]
Pairs = Union[Mapping[bytes, Data], Mapping[str, Data], Iterable[Tuple[Data, Data]]]
Seconds = Union[float, timedelta]
Mode = Literal["serializable", "optimistic", "pessimistic"]


class TLS(NamedTuple):
    """The PEM files of the CA, of the client's certificate, and of its private key."""

    ca: str | os.PathLike[str]
    cert: str | os.PathLike[str]
    key: str | os.PathLike[str]


class Swap(NamedTuple):
    """The result of a compare-and-swap. It is true only if the key had the expected value."""

    swapped: bool
    previous: bytes | None

    def __bool__(self) -> bool:
        return self.swapped


@dataclass(frozen=True)
class Put:
    """A key has a new value. Only a raw key has an expiry time, and no commit timestamp."""

    key: bytes
    value: bytes
    commit_ts: int | None
    expire_at_ms: int | None


@dataclass(frozen=True)
class Delete:
    """A key was deleted."""

    key: bytes
    commit_ts: int | None


@dataclass(frozen=True)
class Reset:
    """The consumer must discard its keys in this range. Those that still exist follow as puts."""

    start: bytes
    end: bytes | None


@dataclass(frozen=True)
class Checkpoint:
    """All changes up to `timestamp` were delivered. A new watch can start `since` the token."""

    token: str
    timestamp: int


Event = Union[Put, Delete, Reset, Checkpoint]
