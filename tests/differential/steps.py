"""The vocabulary that generators, clusters and recordings share.

A step is a JSON object with a `call` and its `request`. A generator yields steps, and receives each
one's answer. Neither contains anything that depends on the cluster or on the wall clock:

- A timestamp is 1000 * milliseconds + logical, from the start of the sequence. -1 is the maximum.
- Keys below `m` are in the left region, and the others are in the right one.
- The keys `<` and `>` enclose the sequence's keys, and `[`, `|` and `]` are the regions' bounds.
- A leading `%` means the encoding that PD uses. `v*300` stands for 300 times `v`.
"""

from collections.abc import Generator, Iterable
from random import Random
from typing import Any

type Json = dict[str, Any]
type Script[T] = Generator[Json, Json, T]

MAX_TS = -1
MILLISECOND = 1000
KEYS = ("a", "b", "c", "x", "y")
BOUNDS = {"left": ("<", "|"), "right": ("|", ">")}

READS = frozenset(
    [
        *("KvGet", "KvBatchGet", "KvScan", "KvScanLock", "KvBufferBatchGet", "MvccGetByKey"),
        *("MvccGetByStartTs", "RawGet", "RawBatchGet", "RawScan", "RawBatchScan", "RawChecksum"),
        *("RawGetKeyTTL", "GetLockWaitInfo"),
    ]
)


def region_of(key: str) -> str:
    return "left" if key in ("<", "[") or "a" <= key < "m" else "right"


def by_region(keys: Iterable[str]) -> list[list[str]]:
    """Groups keys by region, in key order."""
    ordered = sorted(keys)
    groups = ([key for key in ordered if region_of(key) == name] for name in BOUNDS)
    return [group for group in groups if group]


def step(call: str, at: str, /, **request: Any) -> Json:
    """Returns a request to the region of the key `at`, without its default values."""
    return {"call": call, "region": region_of(at), "request": without_defaults(request)}


def without_defaults(fields: Json) -> Json:
    return {name: value for name, value in fields.items() if value}


class World:
    """The randomness and the timestamp oracle of one sequence."""

    def __init__(self, seed: str, api: str) -> None:
        self.random = Random(seed)
        self.api = api
        self.now = MILLISECOND
        self.values = 0

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def one_of[T](self, *options: T) -> T:
        return self.random.choice(options)

    def some(self, keys: Iterable[str], most: int) -> list[str]:
        """Returns between one and `most` of `keys`, sorted."""
        pool = sorted(keys)
        return sorted(self.random.sample(pool, self.random.randint(1, min(most, len(pool)))))

    def timestamp(self) -> int:
        """Most timestamps are consecutive, so that an async commit can collide with a start."""
        if self.chance(0.75):
            self.now += 1
        else:
            self.now = (self.now // MILLISECOND + self.random.randint(1, 2)) * MILLISECOND
        return self.now

    def value(self) -> str:
        """Returns a new value. TiKV stores those above 255 bytes apart from their lock."""
        self.values += 1
        return self.one_of(*[f"v{self.values}"] * 8, f"v*{255 + self.values}", "v*255", "")
