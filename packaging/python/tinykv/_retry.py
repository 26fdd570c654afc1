"""The decorator that runs a function in a transaction, and retries it."""

# A function with two transactions matches two overloads. The first one describes it correctly.
# mypy: disable-error-code="overload-overlap"

from __future__ import annotations

import asyncio
import functools
import inspect
import random
import time
from datetime import timedelta
from types import MethodType
from typing import TYPE_CHECKING, Any, Callable, Coroutine, Protocol, TypeVar, Union, cast, overload

from ._asyncio import AsyncClient, AsyncSnapshot, AsyncTransaction
from ._blocking import Client, Snapshot, Transaction
from ._errors import ConflictError, Error, UnavailableError
from ._session import log
from ._types import Mode, Seconds

S = TypeVar("S")
T = TypeVar("T")
_Source = Union[Client, Transaction, Snapshot]
_AsyncSource = Union[AsyncClient, AsyncTransaction, AsyncSnapshot]

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")

_PAUSE_MIN_SECONDS = 0.002
_PAUSE_MAX_SECONDS = 0.5

# A call that has had this many conflicts logs a warning. A process logs one per interval at most.
_WARNING_CONFLICTS = 10
_WARNING_INTERVAL_SECONDS = 60


class _Decorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[Concatenate[Transaction, P], T]
    ) -> Callable[Concatenate[_Source, P], T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[AsyncTransaction, P], T]
    ) -> Callable[Concatenate[_AsyncSource, P], T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[S, Transaction, P], T]
    ) -> Callable[Concatenate[S, _Source, P], T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[S, AsyncTransaction, P], T]
    ) -> Callable[Concatenate[S, _AsyncSource, P], T]: ...
    @overload
    def __call__(self, function: Callable[..., T]) -> Callable[..., T]: ...


@overload
def transactional(
    function: Callable[Concatenate[Transaction, P], T],
) -> Callable[Concatenate[_Source, P], T]: ...
@overload
def transactional(
    function: Callable[Concatenate[AsyncTransaction, P], T],
) -> Callable[Concatenate[_AsyncSource, P], T]: ...
@overload
def transactional(
    function: Callable[Concatenate[S, Transaction, P], T],
) -> Callable[Concatenate[S, _Source, P], T]: ...
@overload
def transactional(
    function: Callable[Concatenate[S, AsyncTransaction, P], T],
) -> Callable[Concatenate[S, _AsyncSource, P], T]: ...
@overload
def transactional(function: Callable[..., T]) -> Callable[..., T]: ...
@overload
def transactional(*, mode: Mode = ..., timeout: Seconds = ...) -> _Decorator: ...
def transactional(
    function: Callable[..., Any] | None = None,
    *,
    mode: Mode = "serializable",
    timeout: Seconds = 60.0,
) -> Callable[..., Any]:
    """Lets callers pass a client to a function or coroutine function that takes a transaction.

    The function then runs in a new transaction, which commits when the function returns. After
    ConflictError or UnavailableError, it runs again for up to `timeout` seconds. It never runs
    again after UndeterminedError.

    If the caller passes a transaction, the function joins that one, which becomes serializable if
    its isolation is weaker than `mode`. A function that only reads also takes a snapshot.
    """
    if function is None:
        return functools.partial(transactional, mode=mode, timeout=timeout)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("a generator would run after its transaction has ended: return a list")

    def commit(*args: Any, **kwargs: Any) -> tuple[Any, int | None]:
        call = _Call(args, kwargs, (Client, Transaction), Snapshot)
        client = call.source
        if isinstance(client, Transaction):
            client._join(mode)
        if not isinstance(client, Client):
            return function(*args, **kwargs), None

        backoff = _Backoff(timeout)
        while True:
            try:
                with client.begin(mode) as txn:
                    result = call.run(function, txn)
                return result, txn.commit_ts
            except (ConflictError, UnavailableError) as error:
                time.sleep(backoff.pause_or_raise(error))

    async def commit_async(*args: Any, **kwargs: Any) -> tuple[Any, int | None]:
        call = _Call(args, kwargs, (AsyncClient, AsyncTransaction), AsyncSnapshot)
        client = call.source
        if isinstance(client, AsyncTransaction):
            await client._join(mode)
        if not isinstance(client, AsyncClient):
            return await function(*args, **kwargs), None

        backoff = _Backoff(timeout)
        while True:
            try:
                async with await client.begin(mode) as txn:
                    result = await call.run(function, txn)
                return result, txn.commit_ts
            except (ConflictError, UnavailableError) as error:
                await asyncio.sleep(backoff.pause_or_raise(error))

    def run(*args: Any, **kwargs: Any) -> Any:
        return commit(*args, **kwargs)[0]

    async def run_async(*args: Any, **kwargs: Any) -> Any:
        return (await commit_async(*args, **kwargs))[0]

    is_async = inspect.iscoroutinefunction(function)
    decorated: Any = functools.wraps(function)(run_async if is_async else run)
    decorated._with_commit_ts = functools.wraps(function)(commit_async if is_async else commit)
    return cast(Callable[..., Any], decorated)


@overload
def with_commit_ts(
    function: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, Coroutine[Any, Any, tuple[T, int | None]]]: ...
@overload
def with_commit_ts(function: Callable[P, T]) -> Callable[P, tuple[T, int | None]]: ...
def with_commit_ts(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a variant of a transactional function that returns `(result, commit_ts)`.

    The timestamp is None if the function has written nothing, or has joined another transaction.
    """
    if isinstance(function, MethodType):
        return MethodType(with_commit_ts(function.__func__), function.__self__)

    # An outer decorator copies the attribute, but the variant would skip that decorator.
    variant: Any = getattr(function, "_with_commit_ts", None)
    if variant is None or variant.__wrapped__ is not getattr(function, "__wrapped__", None):
        raise TypeError(
            "with_commit_ts needs a function whose outermost decorator is transactional"
        )
    return cast(Callable[..., Any], variant)


class _Call:
    """The arguments of a call, one of which is its source: a client, transaction or snapshot."""

    source: object

    def __init__(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], types: tuple[type, ...], snapshot: type
    ) -> None:
        self._args = args
        self._kwargs = kwargs

        # A function may take a snapshot beside its transaction.
        arguments: list[tuple[int | str, object]] = [*enumerate(args), *kwargs.items()]
        found = [it for kind in (types, snapshot) for it in arguments if isinstance(it[1], kind)]
        if not found:
            names = " or ".join(it.__name__ for it in types)
            raise TypeError(f"this transactional function needs an argument of type {names}")
        self._position, self.source = found[0]

    def run(self, function: Callable[..., T], txn: object) -> T:
        """Calls `function` with `txn` in place of the source."""
        at = self._position
        if isinstance(at, str):
            return function(*self._args, **{**self._kwargs, at: txn})
        return function(*self._args[:at], txn, *self._args[at + 1 :], **self._kwargs)


class _Backoff:
    _next_warning = 0.0

    def __init__(self, timeout: Seconds) -> None:
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        self._deadline = time.monotonic() + seconds
        self._bound = _PAUSE_MIN_SECONDS
        self._conflicts = 0

    def pause_or_raise(self, error: Error) -> float:
        """Returns the pause before the next attempt, or raises `error` if the time is up."""
        pause = random.SystemRandom().uniform(0, self._bound)
        if time.monotonic() + pause >= self._deadline:
            raise error

        log.debug("retrying a transaction: %s", error)
        self._conflicts += isinstance(error, ConflictError)
        if self._conflicts >= _WARNING_CONFLICTS and time.monotonic() >= _Backoff._next_warning:
            _Backoff._next_warning = time.monotonic() + _WARNING_INTERVAL_SECONDS
            message = "a transaction has had %d conflicts; `tinykv top` shows the contended keys"
            log.warning(message, self._conflicts)

        self._bound = min(2 * self._bound, _PAUSE_MAX_SECONDS)
        return pause
