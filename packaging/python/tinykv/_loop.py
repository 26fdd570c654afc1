"""Runs native calls on an asyncio event loop."""

from __future__ import annotations

import asyncio
import weakref
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from ._native import Call

T = TypeVar("T")

# The number of calls after which other tasks get a turn, even if no call has had to wait.
CALLS_PER_TURN = 256


class _Waiters:
    """The calls that wait on one event loop, by their IDs."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        from ._native import Wakeups

        self.wakeups = Wakeups()
        self.futures: dict[int, asyncio.Future[None]] = {}
        self.calls = 0
        loop.add_reader(self.wakeups.fileno(), self._wake)

    def start_turn(self) -> None:
        self.calls = 0

    def _wake(self) -> None:
        for token in self.wakeups.take():
            future = self.futures.pop(token, None)
            if future is not None and not future.done():
                future.set_result(None)


# Each loop owns its entry through its reader, so closing the loop frees the entry.
_WAITERS: weakref.WeakValueDictionary[asyncio.AbstractEventLoop, _Waiters]
_WAITERS = weakref.WeakValueDictionary()


async def run(call: Call[T]) -> T:
    """Returns the result of `call`. Cancelling the task cancels the call."""
    loop = asyncio.get_running_loop()
    waiters = _WAITERS.get(loop)
    if waiters is None:
        waiters = _WAITERS[loop] = _Waiters(loop)

    waiters.calls += 1
    if waiters.calls == CALLS_PER_TURN:
        loop.call_soon(waiters.start_turn)

    try:
        # A cancellation after the call would lose its result. All later calls of this turn yield
        # too, so that they keep their order.
        if waiters.calls >= CALLS_PER_TURN:
            await asyncio.sleep(0)

        while (result := call.poll(waiters.wakeups, id(call))) is None:
            waiters.futures[id(call)] = future = loop.create_future()
            await future
        return result[0]
    finally:
        waiters.futures.pop(id(call), None)
        call.cancel()
