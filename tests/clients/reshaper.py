"""Splits and merges the regions of the bank accounts, and counts the merges that complete."""

import http.client
import json
import random
import threading
import urllib.request
from typing import Any, NamedTuple, Self

# Every bank program has at least the accounts `account-000` to `account-039`.
PREFIX = b"account-"
ACCOUNTS = 40

# Requested split keys end with this byte, which tells them from the keys that stores choose.
SUFFIX = b"+"

# The number of region boundaries among the accounts at which a merge replaces a split.
BOUNDARIES_MAX = 3

INTERVAL_S = 0.4
TIMEOUT_S = 2


class Region(NamedTuple):
    """A region with hexadecimal keys, which sort like the keys themselves."""

    id: int
    start: str
    end: str
    version: int

    def has_absorbed(self, other: Region) -> bool:
        """A region keeps its start key for life, so only a merge gives that key a new owner."""
        contains = self.start <= other.start and (not self.end or other.start < self.end)
        return contains and self.id != other.id and other.version < self.version


def region_key(key: bytes) -> str:
    """Returns a transactional key in TiKV's memcomparable encoding, as hexadecimal digits."""
    groups = [key[start : start + 8] for start in range(0, len(key) + 1, 8)]
    encoded = b"".join(group.ljust(8, b"\0") + bytes([247 + len(group)]) for group in groups)
    return encoded.hex().upper()


SPLIT_KEYS = [region_key(b"%s%03d%s" % (PREFIX, number, SUFFIX)) for number in range(ACCOUNTS - 1)]


class Reshaper(threading.Thread):
    """Requests splits and merges over the schedulers' HTTP API. Use it in a `with` statement."""

    def __init__(self, schedulers: list[str]) -> None:
        super().__init__()
        self.schedulers = schedulers
        self.stopped = threading.Event()
        self.failure: Exception | None = None
        self.seen: dict[int, Region] = {}
        self.merged: set[int] = set()
        # The number of regions that stores have split off by themselves.
        self.size_splits = 0

    @property
    def merges(self) -> int:
        """The number of merges that the region lists have shown."""
        return len(self.merged)

    def run(self) -> None:
        try:
            while not self.stopped.wait(INTERVAL_S):
                try:
                    self.step(random.choice(self.schedulers))
                except OSError, http.client.HTTPException:
                    # The scheduler is down, or it rejects the request for the moment.
                    continue
        except Exception as error:  # noqa: BLE001
            self.failure = error

    def step(self, scheduler: str) -> None:
        regions = [
            Region(found["id"], found["start_key"], found["end_key"], found["epoch"]["version"])
            for found in request(scheduler, "regions")["regions"]
        ]
        self.observe(regions)
        pairs = [
            [left.id, right.id]
            for left in regions
            for right in regions
            if left.end == right.start and right.start.startswith(PREFIX.hex().upper())
        ]
        operator: dict[str, object]
        if len(pairs) >= BOUNDARIES_MAX:
            source, target = random.sample(random.choice(pairs), 2)
            operator = {
                "name": "merge-region",
                "source_region_id": source,
                "target_region_id": target,
            }
        else:
            key = random.choice(SPLIT_KEYS)
            owners = [it for it in regions if it.start < key and (not it.end or key < it.end)]
            if not owners:
                return
            operator = {
                "name": "split-region",
                "region_id": owners[0].id,
                "policy": "usekey",
                "keys": [key],
            }
        request(scheduler, "operators", operator)

    def observe(self, regions: list[Region]) -> None:
        for old in self.seen.values():
            if any(region.has_absorbed(old) for region in regions):
                self.merged.add(old.id)
        for region in regions:
            if region.id not in self.seen and region.start and region.start not in SPLIT_KEYS:
                self.size_splits += 1
            self.seen[region.id] = region

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        self.join()

    def end(self) -> None:
        """Stops the requests, and raises the exception that ended the thread, if any."""
        self.__exit__()
        if self.failure:
            raise self.failure


def request(scheduler: str, path: str, body: dict[str, object] | None = None) -> Any:
    """Sends a GET request, or a POST request if there is a body. Returns the decoded response."""
    data = None if body is None else json.dumps(body).encode()
    url = f"http://{scheduler}/pd/api/v1/{path}"
    with urllib.request.urlopen(url, data, timeout=TIMEOUT_S) as response:
        return json.load(response)
