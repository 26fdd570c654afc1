"""Models of the functions in which a store follows TiKV and differs from TiDB's evaluator."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence

from query import Expr

# Like TiKV, Python calls the C library. Two C libraries can differ in the last bits.
_TOLERANCE = 4 * sys.float_info.epsilon

MATH: dict[str, Callable[..., float]] = {
    "sin": math.sin,
    "cos": math.cos,
    "cot": lambda x: 1 / math.tan(x) if x else math.inf,
    "asin": math.asin,
    "acos": math.acos,
    "atan": lambda y, x=1.0: math.atan2(y, x),
    "atan2": math.atan2,
    "degrees": math.degrees,
    "exp": math.exp,
    "ln": math.log,
    "log": lambda *operands: math.log(*reversed(operands)),
    "log2": math.log2,
    "log10": math.log10,
    "pow": math.pow,
    "power": math.pow,
}


def is_math_result(function: str, operands: Sequence[float], result: float | None) -> bool:
    """Checks a result against the C library. None is NULL, and infinity is an overflow error."""
    try:
        expected = MATH[function](*operands)
    except ValueError, ZeroDivisionError:
        return result is None
    except OverflowError:
        return result == math.inf

    if math.isinf(expected):
        return result == math.inf
    return result is not None and math.isclose(result, expected, rel_tol=_TOLERANCE)


def reject_zero_in_date(call: Expr) -> Expr:
    """Guards a date with DAYOFYEAR, which warns of a zero month or day in every SQL mode."""
    if call.function not in ("date", "date_format", "monthname", "week", "weekofyear"):
        return call

    date, *rest = call.arguments
    guarded = Expr("IF(DAYOFYEAR({time}) IS NULL, NULL, {time})", "if", (date, date))
    return call._replace(arguments=(guarded, *rest))


def match_characters(call: Expr) -> Expr:
    """Moves LIKE from utf8mb4_0900_bin to utf8mb4_bin, in which TiDB matches characters too."""
    if call.function != "like" or "s_utf8mb4_0900_bin" not in call.columns():
        return call

    converted = (Expr("CONVERT({any} USING utf8mb4)", "convert", (x,)) for x in call.arguments)
    return call._replace(arguments=tuple(converted))


def limit_substring_length(call: Expr) -> Expr:
    """Limits the length of SUBSTRING, so that its end does not overflow in TiDB."""
    if call.function not in ("mid", "substr", "substring") or len(call.arguments) != 3:
        return call

    text, position, length = call.arguments
    limited = Expr("LEAST(CAST({any} AS SIGNED), 1000000000)", "least", (length,))
    return call._replace(arguments=(text, position, limited))
