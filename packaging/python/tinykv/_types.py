"""The values that the blocking client and the asyncio client share."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import (
    Any,
    Dict,
    Iterable,
    Literal,
    Mapping,
    NamedTuple,
    Optional,
    Sequence,
    Tuple,
    Union,
)

Data = Union[bytes, bytearray, memoryview, str]
Bound = Optional[Data]
Pair = Tuple[bytes, bytes]
Pairs = Union[Mapping[bytes, Data], Mapping[str, Data], Iterable[Sequence[Data]]]
Seconds = Union[float, timedelta]
Since = Union[str, bytes, int, datetime, None]
Mode = Literal["serializable", "optimistic", "pessimistic"]

# A timestamp has the Unix time in milliseconds above these bits.
_LOGICAL_BITS = 18


def to_timestamp(time: datetime) -> int:
    """Returns the last timestamp of the millisecond `time`. A naive `time` is local."""
    return ((round(time.timestamp() * 1e6) // 1000 + 1) << _LOGICAL_BITS) - 1


def to_datetime(timestamp: int) -> datetime:
    """Returns the time at which the cluster has issued `timestamp`."""
    return datetime.fromtimestamp((timestamp >> _LOGICAL_BITS) / 1000, timezone.utc)


def to_bytes(data: Data) -> bytes:
    return data.encode() if isinstance(data, str) else bytes(memoryview(data))


class Values(Dict[bytes, bytes]):
    """The result of `batch_get`. Its keys are bytes, but a lookup also takes a string."""

    def __getitem__(self, key: Data) -> bytes:
        return super().__getitem__(_stored(key))

    def __contains__(self, key: object) -> bool:
        return super().__contains__(_stored(key))

    def get(self, key: Data, default: Any = None) -> Any:
        return super().get(_stored(key), default)

    def pop(self, key: Data, *default: Any) -> Any:
        return super().pop(_stored(key), *default)


def _stored(key: Any) -> Any:
    return to_bytes(key) if isinstance(key, (str, bytearray, memoryview)) else key


class TLS(NamedTuple):
    """The PEM files of the CA, of the client's certificate, and of its private key."""

    ca: str | os.PathLike[str]
    cert: str | os.PathLike[str]
    key: str | os.PathLike[str]


class Versioned(NamedTuple):
    """A value, the timestamp of the commit that wrote it, and its expiry time if it has a TTL.

    A transaction's own write has no version yet.
    """

    value: bytes
    version: int | None
    expire_at_ms: int | None


class Sum(int):
    """The value of a counter after an addition, which has committed at `version`.

    Concurrent additions can share a commit, so the value at that version may include later ones.
    """

    version: int


class Swap(NamedTuple):
    """The result of a compare-and-swap. It is true only if the key had the expected value."""

    swapped: bool
    previous: bytes | None

    def __bool__(self) -> bool:
        return self.swapped


@dataclass(frozen=True)
class Put:
    """A key has a new value. `commit_ts` is None for a raw key, `expire_at_ms` without a TTL."""

    key: bytes
    value: bytes
    commit_ts: int | None
    expire_at_ms: int | None


@dataclass(frozen=True)
class Delete:
    """A key was deleted, or a transactional key has expired."""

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
