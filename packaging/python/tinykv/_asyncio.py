"""The asyncio client. A test checks that it has the methods of the blocking client."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, AsyncIterator, Iterable

from ._errors import UnavailableError
from ._loop import run
from ._session import WATCH_RETRY_SECONDS, Session, check_bounded, log, on_closed, to_list
from ._types import TLS, Bound, Checkpoint, Data, Event, Mode, Pair, Pairs, Seconds, Swap

if TYPE_CHECKING:
    from . import _native


class AsyncClient:
    """A client for asyncio. It connects in `async with`, or else at its first call.

    `endpoints` are the addresses of schedulers. `timeout` limits each call, including its retries.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] = "127.0.0.1:2379",
        *,
        tls: TLS | None = None,
        keyspace: str | None = None,
        timeout: Seconds = 10.0,
    ) -> None:
        self._session = Session(endpoints, tls, keyspace, timeout)

    @property
    def raw(self) -> AsyncRawKeys:
        """The API for raw keys, which have no transactions."""
        return AsyncRawKeys(self._session)

    async def begin(self, mode: Mode = "serializable") -> AsyncTransaction:
        """Begins a transaction, which the caller must commit or roll back."""
        return AsyncTransaction(self._session, await run(self._session.native.begin(mode)))

    @asynccontextmanager
    async def transaction(self, mode: Mode = "serializable") -> AsyncIterator[AsyncTransaction]:
        """Commits at the end of the block, or rolls back after an exception. Does not retry."""
        async with await self.begin(mode) as txn:
            yield txn

    @asynccontextmanager
    async def snapshot(self, timestamp: int | None = None) -> AsyncIterator[AsyncSnapshot]:
        """Reads the data of one timestamp, by default the present, for the length of a block."""
        reader, read_ts = await run(self._session.native.snapshot(timestamp))
        try:
            yield AsyncSnapshot(reader, read_ts)
        finally:
            reader.close()

    async def watch(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        since: str | int | None = None,
        snapshot: bool = False,
        once: bool = False,
    ) -> AsyncWatch:
        """Follows the changes to transactional keys.

        The watch starts now, `since` a token or a timestamp, or with a `snapshot` of the keys. With
        `once`, it ends when it has caught up.
        """
        token = None if since is None else str(since)
        call = self._session.native.watch((start, end, prefix), token, snapshot, once, raw=False)
        return AsyncWatch(*await run(call))

    async def close(self) -> None:
        """Waits briefly until finished transactions have released their locks, and disconnects."""
        on_closed(await run(self._session.native.close()))

    async def __aenter__(self) -> AsyncClient:
        await run(self._session.native.connect())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _Reads:
    def __init__(self, reader: _native.Reader) -> None:
        self._reader = reader

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of `key`, or None if the key does not exist."""
        return await run(self._reader.get(key))

    async def batch_get(self, keys: Iterable[Data]) -> dict[bytes, bytes]:
        """Returns the values of those keys that exist."""
        return dict(await run(self._reader.batch_get(keys)))

    def scan(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> AsyncIterator[Pair]:
        """Lazily reads the pairs from `start` up to `end`. With `keys_only`, values are empty."""
        return _Scan(self._reader.scan((start, end, prefix), limit, reverse, keys_only))


class _Scan(AsyncIterator[Pair]):
    """Unlike a generator, this iterator continues after an exception instead of ending early."""

    def __init__(self, native: _native.Scan) -> None:
        self._native = native
        self._page: deque[Pair] = deque()

    async def __anext__(self) -> Pair:
        if not self._page:
            self._page.extend(await run(self._native.next_page()))
        if not self._page:
            raise StopAsyncIteration
        return self._page.popleft()


class AsyncRawKeys(_Reads):
    """Reads and writes raw keys. Batches and ranges are not atomic."""

    def __init__(self, session: Session) -> None:
        super().__init__(session.native.reader())
        self._session = session

    async def put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> None:
        """Sets `key`. A TTL is rounded up to seconds, and needs API mode v1ttl or v2."""
        await run(self._session.native.put(key, value, ttl))

    async def batch_put(self, pairs: Pairs, *, ttl: Seconds | None = None) -> None:
        """Writes a mapping, or an iterable of pairs."""
        await run(self._session.native.batch_put(to_list(pairs), ttl))

    async def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        await run(self._session.native.delete(key))

    async def batch_delete(self, keys: Iterable[Data]) -> None:
        """Deletes those keys that exist."""
        await run(self._session.native.batch_delete(keys))

    async def delete_range(
        self, start: Bound = None, end: Bound = None, *, prefix: Bound = None
    ) -> None:
        """Deletes the keys that a scan with the same bounds returns."""
        check_bounded(start, end, prefix)
        await run(self._session.native.delete_range((start, end, prefix)))

    async def compare_and_swap(
        self, key: Data, expected: Data | None, value: Data | None, *, ttl: Seconds | None = None
    ) -> Swap:
        """Sets `key` if it has the `expected` value. None stands for a key that does not exist."""
        return Swap(*await run(self._session.native.compare_and_swap(key, expected, value, ttl)))

    async def ttl(self, key: Data) -> int | None:
        """Returns the remaining seconds, or None without a TTL. A missing key raises KeyError."""
        return await run(self._session.native.ttl(key))

    async def watch(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        snapshot: bool = False,
        once: bool = False,
    ) -> AsyncWatch:
        """Follows raw keys. They have no history, so the watch can skip intermediate values."""
        call = self._session.native.watch((start, end, prefix), None, snapshot, once, raw=True)
        return AsyncWatch(*await run(call))


class AsyncSnapshot(_Reads):
    """The transactional data at `timestamp`."""

    def __init__(self, reader: _native.Reader, timestamp: int) -> None:
        super().__init__(reader)
        self.timestamp = timestamp


class AsyncTransaction(_Reads):
    """Reads the data at `start_ts` and its own writes. A commit with writes sets `commit_ts`."""

    def __init__(self, session: Session, native: _native.Transaction) -> None:
        super().__init__(native.reader())
        self._native = native
        self._session = session
        self._has_ended = False
        self.start_ts = native.start_ts
        self.commit_ts: int | None = None

    async def get_for_update(self, key: Data) -> bytes | None:
        """Reads and locks `key`. A pessimistic transaction gets the latest value."""
        return await run(self._native.get_for_update(key))

    async def lock(self, keys: Iterable[Data]) -> None:
        """Ensures that no other transaction writes `keys` before this one commits."""
        await run(self._native.lock(keys))

    async def put(self, key: Data, value: Data) -> None:
        """Sets `key`."""
        await run(self._native.put(key, value))

    async def insert(self, key: Data, value: Data) -> None:
        """Creates `key`. If it exists, this call or the commit raises KeyExistsError."""
        await run(self._native.insert(key, value))

    async def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        await run(self._native.delete(key))

    async def commit(self) -> int | None:
        """Commits. After UndeterminedError or an interruption, the outcome is unknown."""
        self._has_ended = True
        self.commit_ts = await run(self._native.commit())
        return self.commit_ts

    async def rollback(self) -> None:
        """Discards the writes and releases the locks, unless the transaction has ended."""
        self._has_ended = True
        await run(self._native.rollback())

    async def __aenter__(self) -> AsyncTransaction:
        return self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        try:
            if error_type is None and not self._has_ended:
                await self.commit()
        finally:
            await self.rollback()


class AsyncWatch(AsyncIterator[Event]):
    """An iterator of events, which waits out outages. `token` resumes it at any point."""

    def __init__(self, native: _native.Watch, token: str) -> None:
        self._native = native
        self.token = token

    async def poll(self, timeout: Seconds | None) -> Event | None:
        """Returns the next event, or None at the end.

        Raises TimeoutError after `timeout`, and UnavailableError in an outage. No event is lost.
        """
        event = await run(self._native.next(timeout))
        if isinstance(event, Checkpoint):
            self.token = event.token
        return event

    async def __anext__(self) -> Event:
        while True:
            try:
                event = await self.poll(None)
            except UnavailableError as error:
                log.warning("the watch is waiting for the cluster: %s", error)
                await asyncio.sleep(WATCH_RETRY_SECONDS)
                continue

            if event is None:
                raise StopAsyncIteration
            return event

    def close(self) -> None:
        """Ends the iteration. Any thread or task can call this."""
        self._native.close()

    async def __aenter__(self) -> AsyncWatch:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
