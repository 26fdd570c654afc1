"""A counter for many writers. Each addition goes to a random shard, so few of them conflict."""

import random

import tinykv


class ShardedCounter:
    def __init__(self, name: str, shards: int = 32) -> None:
        self._keys = [f"counter/{name}/{shard}" for shard in range(shards)]

    @tinykv.transactional
    def add(self, txn: tinykv.Transaction, amount: int = 1) -> None:
        key = random.choice(self._keys)
        txn.put(key, str(int(txn.get(key) or 0) + amount))

    @tinykv.transactional
    def total(self, txn: tinykv.Transaction) -> int:
        """Reads all shards. A transaction that also writes then conflicts with every addition."""
        return sum(map(int, txn.batch_get(self._keys).values()))
