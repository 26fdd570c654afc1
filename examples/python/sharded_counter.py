"""A counter for many writers. Each addition goes to a random shard, so few of them conflict."""

import random
from urllib.parse import quote

import tinykv


class ShardedCounter:
    def __init__(self, name: str, shards: int = 32) -> None:
        self._prefix = f"counter/{quote(name, safe='')}/"
        self._shards = shards

    @tinykv.transactional
    def add(self, txn: tinykv.Transaction, amount: int = 1) -> None:
        key = f"{self._prefix}{random.randrange(self._shards)}"
        txn.put(key, str(int(txn.get(key) or 0) + amount))

    @tinykv.transactional
    def total(self, txn: tinykv.Transaction) -> int:
        """Reads all shards. A transaction that also writes then conflicts with every addition."""
        # A scan also finds the shards of a writer that uses more of them.
        return sum(int(value) for _, value in txn.scan(prefix=self._prefix))
