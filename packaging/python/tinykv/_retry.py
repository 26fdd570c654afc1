"""The decorator that runs a function in a transaction, and retries it."""

from __future__ import annotations

import asyncio
import functools
import inspect
import random
import time
from typing import TYPE_CHECKING, Any, Callable, TypeVar, overload

from ._asyncio import AsyncClient, AsyncTransaction
from ._blocking import Client, Transaction
from ._errors import ConflictError, Error, UnavailableError
from ._session import log
from ._types import Mode

T = TypeVar("T")

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")

_PAUSE_MIN_SECONDS = 0.002
_PAUSE_MAX_SECONDS = 0.5


@overload
def transactional(
    function: Callable[Concatenate[Transaction, P], T],
) -> Callable[Concatenate[Client | Transaction, P], T]: ...
@overload
def transactional(
    function: Callable[Concatenate[AsyncTransaction, P], T],
) -> Callable[Concatenate[AsyncClient | AsyncTransaction, P], T]: ...
@overload
def transactional(function: Callable[..., T]) -> Callable[..., T]: ...
@overload
def transactional(
    *, mode: Mode = ..., timeout: float = ...
) -> Callable[[Callable[..., T]], Callable[..., T]]: ...
def transactional(
    function: Callable[..., Any] | None = None,
    *,
    mode: Mode = "serializable",
    timeout: float = 60.0,
) -> Callable[..., Any]:
    """Lets callers pass a client to a function or coroutine function that takes a transaction.

    The function then runs in a new transaction, which commits when the function returns. After
    ConflictError or UnavailableError, it runs again for up to `timeout` seconds. It never runs
    again after UndeterminedError. If the caller passes a transaction, the function joins that one.
    """
    if function is None:
        return functools.partial(transactional, mode=mode, timeout=timeout)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("a generator would run after its transaction has ended: return a list")

    def run(*args: Any, **kwargs: Any) -> Any:
        before, client, after = _split(args, Client, Transaction)
        if not isinstance(client, Client):
            return function(*args, **kwargs)

        backoff = _Backoff(timeout)
        while True:
            try:
                with client.begin(mode) as txn:
                    return function(*before, txn, *after, **kwargs)
            except (ConflictError, UnavailableError) as error:
                time.sleep(backoff.pause_or_raise(error))

    async def run_async(*args: Any, **kwargs: Any) -> Any:
        before, client, after = _split(args, AsyncClient, AsyncTransaction)
        if not isinstance(client, AsyncClient):
            return await function(*args, **kwargs)

        backoff = _Backoff(timeout)
        while True:
            try:
                async with await client.begin(mode) as txn:
                    return await function(*before, txn, *after, **kwargs)
            except (ConflictError, UnavailableError) as error:
                await asyncio.sleep(backoff.pause_or_raise(error))

    return functools.wraps(function)(run_async if inspect.iscoroutinefunction(function) else run)


def _split(args: tuple[Any, ...], *types: type) -> tuple[tuple[Any, ...], object, tuple[Any, ...]]:
    """Splits `args` at the client or the transaction, which a method has after `self`."""
    for index, arg in enumerate(args):
        if isinstance(arg, types):
            return args[:index], arg, args[index + 1 :]

    names = " or ".join(it.__name__ for it in types)
    raise TypeError(f"this transactional function needs a positional argument of type {names}")


class _Backoff:
    def __init__(self, timeout: float) -> None:
        self._deadline = time.monotonic() + timeout
        self._bound = _PAUSE_MIN_SECONDS

    def pause_or_raise(self, error: Error) -> float:
        """Returns the pause before the next attempt, or raises `error` if the time is up."""
        pause = random.SystemRandom().uniform(0, self._bound)
        if time.monotonic() + pause >= self._deadline:
            raise error

        log.debug("retrying a transaction: %s", error)
        self._bound = min(2 * self._bound, _PAUSE_MAX_SECONDS)
        return pause
