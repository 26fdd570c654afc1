"""Finds out by further queries whether a store could have avoided a difference.

Each rule runs variants of the query that prove its excuse. The variants must show no difference,
unless one of the other rules excuses it.
"""

from __future__ import annotations

import contextlib
from typing import Callable, Iterator, Sequence

from outcome import Comparison, Excuse, Outcome, union
from query import Expr, Query

Compare = Callable[[Sequence[Query]], Sequence[Comparison]]
# Yields groups of comparisons, each of which would prove the excuse.
Rule = Callable[[Comparison, Compare], Iterator[Sequence[Comparison]]]

# These functions try their operands vectorised, and again row by row after a warning or an error in
# any row, even in a row that does not need the operand. TiDB rewrites some uses of IN with OR.
_FALLING_BACK = {
    *("and", "or", "in", "istrue_with_null", "case", "if", "ifnull", "coalesce"),
    *("hour", "minute", "second", "microsecond", "unix_timestamp"),
}
_DEFAULT_MODE = "STRICT_TRANS_TABLES,NO_ZERO_IN_DATE,NO_ZERO_DATE,ERROR_FOR_DIVISION_BY_ZERO"


class _NotRunError(Exception):
    """A rule needs the outcomes of queries that have not run yet."""


def excuses(comparisons: Sequence[Comparison], compare: Compare) -> list[set[Excuse] | None]:
    """Returns the excuses that explain each comparison, or None where the store is at fault.

    Switching the blacklist is slow, so each round runs the next variants for all comparisons.
    """
    known: dict[Query, Comparison] = {}
    needed: list[Query] = []
    verdicts: dict[int, set[Excuse] | None] = {}

    def look_up(queries: Sequence[Query]) -> list[Comparison]:
        missing = [query for query in queries if query not in known]
        if missing:
            needed.extend(missing)
            raise _NotRunError
        return [known[query] for query in queries]

    while len(verdicts) < len(comparisons):
        known.update(zip(needed, compare(needed)))
        needed.clear()
        for at, one in enumerate(comparisons):
            if at not in verdicts:
                with contextlib.suppress(_NotRunError):
                    verdicts[at] = _judge(one, _RULES, look_up)
    return [verdicts[at] for at in range(len(comparisons))]


def _judge(one: Comparison, rules: dict[Excuse, Rule], compare: Compare) -> set[Excuse] | None:
    found = one.excuses()
    if found is not None:
        return found
    for excuse, rule in rules.items():
        others = {other: rules[other] for other in rules if other != excuse}
        for proof in rule(one, compare):
            found = union(_judge(variant, others, compare) for variant in proof)
            if found is not None:
                return found | {excuse}
    return None


def _sql_mode(one: Comparison, compare: Compare) -> Iterator[Sequence[Comparison]]:
    """The store's outcome is right in another mode for which TiDB sends the same flags."""
    query, mode = one.query, one.query.settings.sql_mode.strip("'")
    # This mode is visible in the types of the plan.
    kept = ",NO_UNSIGNED_SUBTRACTION" if "NO_UNSIGNED_SUBTRACTION" in mode else ""
    default = query.with_settings(sql_mode=f"'{_DEFAULT_MODE}{kept}'")
    if mode in ("DEFAULT", "TRADITIONAL") or (query.is_write() and "STRICT" in mode):
        variants = []
    elif query.is_write():
        lenient = query.with_settings(sql_mode=f"'ERROR_FOR_DIVISION_BY_ZERO{kept}'")
        variants = [lenient, default._replace(option="IGNORE")]
    else:
        variants = [default]
    return _with_same_pushed_outcome(one, variants, compare)


def _week_format(one: Comparison, compare: Compare) -> Iterator[Sequence[Comparison]]:
    """The store's outcome is right in the default format."""
    if "week" in one.query.expr.functions():
        variant = one.query.with_settings(default_week_format="0")
        yield from _with_same_pushed_outcome(one, [variant], compare)


def _year_sum(one: Comparison, compare: Compare) -> Iterator[Sequence[Comparison]]:
    """The store's sum is right for the same values as plain integers."""
    is_clamped = any(w.text.endswith("range in '(4, 0)'") for w in one.reference.warnings)
    if one.query.option in ("SUM", "AVG") and is_clamped:
        variant = one.query._replace(expr=Expr("({int} + 0)", "plus", (one.query.expr,)))
        yield from _with_same_pushed_outcome(one, [variant], compare)


def _evaluator(one: Comparison, compare: Compare) -> Iterator[Sequence[Comparison]]:
    """TiDB chooses its evaluator by the data, and the store agrees with the other one."""
    if one.query.expr.functions() & _FALLING_BACK:
        variant = one.query.with_settings(tidb_enable_vectorized_expression="OFF")
        yield from _with_same_pushed_outcome(one, [variant], compare)


def _other_rows(one: Comparison, compare: Compare) -> Iterator[Sequence[Comparison]]:
    """The store is right for each single row, and its outcome follows from those of the rows."""
    query = one.query
    if len(query.rows) == 1 or not query.expr.function:
        return
    rows = compare([query._replace(rows=range(n, n + 1)) for n in query.rows])
    if _follows_from(one, [row.pushed for row in rows]):
        yield rows


def _follows_from(one: Comparison, parts: Sequence[Outcome]) -> bool:
    pushed, errors = one.pushed, [part.error for part in parts if part.error]
    if pushed.error or errors:
        return pushed.error in errors
    if set(pushed.warnings) != {warning for part in parts for warning in part.warnings}:
        return False
    if one.query.shape in ("value", "projection", "filter"):
        return set(pushed.rows) == {row for part in parts for row in part.rows}
    return bool(one.reference.error) or pushed.rows == one.reference.rows


def _with_same_pushed_outcome(
    one: Comparison, variants: Sequence[Query], compare: Compare
) -> Iterator[Sequence[Comparison]]:
    for variant in compare([query for query in variants if query != one.query]):
        if Comparison(one.query, one.pushed, variant.pushed).difference() is None:
            yield [variant]


_RULES: dict[Excuse, Rule] = {
    Excuse.SQL_MODE: _sql_mode,
    Excuse.WEEK_FORMAT: _week_format,
    Excuse.YEAR_SUM: _year_sum,
    Excuse.OTHER_ROWS: _other_rows,
    Excuse.EVALUATOR: _evaluator,
}
