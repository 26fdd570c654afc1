"""Checks and converts the arguments of both kinds of client."""

from __future__ import annotations

import functools
import inspect
from datetime import datetime
from typing import Any, Callable, Mapping, TypeVar, cast

from ._types import Bound, Data, Pairs, Since, to_bytes, to_timestamp

F = TypeVar("F", bound=Callable[..., Any])

# Unix times in seconds, milliseconds and microseconds. As timestamps, they precede 1972.
_UNIX_TIMES = range(10**9, 10**16)


def to_list(pairs: Pairs) -> list[tuple[Data, ...]]:
    items: Any = pairs.items() if isinstance(pairs, Mapping) else pairs
    return [tuple(pair) if isinstance(pair, list) else pair for pair in items]


def check_bounded(start: Bound, end: Bound, prefix: Bound) -> None:
    if start is None and end is None and prefix is None:
        raise ValueError('the range has no bounds: pass prefix=b"" to delete all keys')


def watched(start: Bound, end: Bound, prefix: Bound, key: Bound) -> tuple[Bound, Bound, Bound]:
    if key is None:
        return start, end, prefix
    if start is not None or end is not None or prefix is not None:
        raise ValueError("pass either key or a range")
    return key, to_bytes(key) + b"\0", None


def read_timestamp(at: int | datetime | None) -> int | None:
    if isinstance(at, datetime):
        return to_timestamp(at)
    if isinstance(at, int) and at in _UNIX_TIMES:
        raise ValueError(f"{at} is a Unix time, not a timestamp: pass a datetime")
    return at


def to_token(since: Since) -> str | None:
    if isinstance(since, bytes):
        return since.decode(errors="replace")
    return since if since is None or isinstance(since, str) else str(read_timestamp(since))


def rejects_lone_bound(method: F) -> F:
    """Rejects a call such as `delete_range("cache/")`, which would select all later keys too."""

    def check(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        is_lone = len(args) == 1 and args[0] is not None and kwargs.get("prefix") is None
        if is_lone and "end" not in kwargs:
            raise ValueError(
                f"{method.__name__}() with one bound would select all later keys: "
                "pass prefix=..., or end=None for an open end"
            )

    def call(self: object, *args: Any, **kwargs: Any) -> Any:
        check(args, kwargs)
        return method(self, *args, **kwargs)

    async def call_async(self: object, *args: Any, **kwargs: Any) -> Any:
        check(args, kwargs)
        return await method(self, *args, **kwargs)

    wrapper = call_async if inspect.iscoroutinefunction(method) else call
    return cast(F, functools.wraps(method)(wrapper))
