"""Finds out by further queries whether a difference is acceptable.

Each rule runs variants of the query that prove its excuse. The variants must show no difference,
unless one of the other rules excuses it.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable, Container, Iterator, Sequence

import models
from domains import DOMAINS
from outcome import Comparison, Excuse, Message, Outcome, union
from query import Expr, Query, passes_guard

Compare = Callable[[Sequence[Query]], Sequence[Comparison]]
# Groups of comparisons, each of which would prove an excuse.
Proofs = Iterator[Sequence[Comparison]]
Rule = Callable[[Comparison, Compare], Proofs]

_HIDING_ERRORS = {"hour", "minute", "second", "microsecond", "unix_timestamp"}
# These functions try their operands vectorised, and again row by row after a warning or an error in
# any row, even in a row that does not need the operand. TiDB rewrites some uses of IN with OR.
_FALLING_BACK = {"and", "or", "in", "istrue_with_null", "case", "if", "ifnull", "coalesce"}
# These functions convert their interval before they evaluate the date, but only when vectorised.
# They then evaluate a decimal interval again, row by row.
_DATE_ARITHMETIC = {"date_add", "date_sub", "adddate", "subdate"}
# Only the row-wise form of these functions skips operands after an invalid one.
_STOPPING_EARLY = {
    *_DATE_ARITHMETIC,
    *("json_set", "json_insert", "json_replace", "json_array_append", "json_extract"),
    *("json_remove", "regexp_instr", "regexp_substr", "regexp_replace"),
    *("maketime", "week"),
}
_ZERO_TIMES = {"'0000-00-00'", "'00:00:00'", "CAST('0000-00-00' AS DATETIME(6))"}
_CANNOT_CONVERT = 3854
# The constants whose value as a DOUBLE is a negative zero.
_NEGATIVE_ZERO = re.compile(r"^('?)-(?=0+(e0|'|:.*)$)")
_INVALID_TIME = re.compile(
    r"Incorrect (datetime|date|time) value|Datetime function: |%!s\(MISSING\)|datetime%!\(EXTRA"
)
_NUMBER_PARSER = re.compile(r"strconv\.Atoi|expected integer")
_TINY_SECONDS = re.compile(r"incorrect time value: '.*:[\d.]+e-\d+'")
_JSON = re.compile(r"\bj(_b)?\b|JSON")
_IMAGINARY_POWER = re.compile(r"'pow\(-[\d.]+, -?\d+\.\d")
# TiKV raises none of these errors, except for the content of a JSON string.
_ONLY_IN_TIDB = re.compile(
    r"incorrect (DOUBLE value: ''|DECIMAL value: '[^\d.])|does not fit VECTOR|Invalid \w+ character"
)
# TiKV raises these errors only for some operands or statements.
_MAYBE_ONLY_IN_TIDB = re.compile(r"incorrect time value|value is out of range in '.* / ")
_BAD_OPERAND = re.compile(r"incorrect DECIMAL|^%s value is out of range")
_DIVISION_BY_ZERO = 1365
_OUT_OF_RANGE = 1690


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
        known.update(zip(needed, compare(needed), strict=False))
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
    if _fails_only_here(one):
        return None
    for excuse, rule in rules.items():
        others = {other: rules[other] for other in rules if other != excuse}
        for proof in rule(one, compare):
            found = union(_judge(variant, others, compare) for variant in proof)
            if found is not None:
                return found | {excuse}
    return None


def _fails_only_here(one: Comparison) -> bool:
    """Returns whether the store fails a statement that succeeds on TiKV and without pushdown."""
    error = one.pushed.error
    if not error or one.reference.error:
        return False

    if _INVALID_TIME.search(error.text):
        # TiKV fails only at an invalid time in a JSON string.
        return not _JSON.search(one.query.expr.sql())
    if _ONLY_IN_TIDB.search(error.text):
        expr = one.query.expr
        return not (_JSON.search(expr.sql()) or expr.functions() & _DATE_ARITHMETIC)
    return error.code == _DIVISION_BY_ZERO or bool(_IMAGINARY_POWER.search(error.text))


def _excluded_rows(one: Comparison, compare: Compare) -> Proofs:
    """The store does not receive the guard of a filter, and is right for the filter without it."""
    query, pushed, _ = one
    if not query.has_guard():
        return

    [whole] = compare([query._replace(is_guarded=False)])
    guarded = {(b"%d" % n,) for n in query.rows if passes_guard(n)}
    expected = whole.pushed._replace(rows=tuple(r for r in whole.pushed.rows if r in guarded))
    if Comparison(query, pushed, expected).difference() is None:
        yield [whole]

    # TiDB can keep other conditions too, which then raise nothing for the excluded rows.
    if not guarded and not pushed.rows:
        parts = compare([whole.query._replace(expr=part) for part in _conditions(query.expr)])
        raised = [message for part in parts for message in part.pushed.messages()]
        if all(_is_among(message, raised) for message in pushed.messages()):
            yield parts


def _sort_key(one: Comparison, compare: Compare) -> Proofs:
    """The values of a sort key differ too, for a reason that another rule proves.

    TiDB evaluates the key again for the store's rows, so top-N hides the store's own outcome.
    """
    if one.query.shape == "top-n":
        [values] = compare([one.query.values_of(one.query.expr)])
        has_same_rows = one.pushed.rows == one.reference.rows
        if values.difference() and (has_same_rows or values.pushed.rows != values.reference.rows):
            yield [values]


def _aggregated_values(one: Comparison, compare: Compare) -> Proofs:
    """The inputs of an aggregate or a group differ too, for a reason that another rule proves."""
    if one.query.shape in ("aggregate", "group"):
        [values] = compare([one.query.values_of(one.query.expr)])
        if values.pushed.rows != values.reference.rows:
            yield [values]


def _sql_mode(one: Comparison, compare: Compare) -> Proofs:
    """The store's outcome is right without the SQL modes that are not visible in the plan."""
    variant = _with_visible_modes(one.query, is_strict=_is_strict(one.query))
    return _if_pushed_alike(one, variant, compare)


def _stored_invalid_date(one: Comparison, compare: Compare) -> Proofs:
    """A cast of a time column is NULL only in TiDB, and is right with ALLOW_INVALID_DATES."""
    for cast in _differing_calls(one, {"cast"}, compare):
        is_stored = cast.query.expr.columns() & DOMAINS["time"].columns.keys()
        if is_stored and any(value is None for _, value in cast.reference.rows):
            variant = cast.query.with_settings(sql_mode="'ALLOW_INVALID_DATES'")
            lenient, allowed = compare([cast.query.with_settings(sql_mode="''"), variant])
            if lenient.reference.rows != allowed.reference.rows:
                yield from _if_pushed_alike(cast, variant, compare)


def _is_strict(query: Query) -> bool:
    return bool(re.search("DEFAULT|TRADITIONAL|STRICT", query.settings.sql_mode))


def _with_visible_modes(query: Query, is_strict: bool) -> Query:
    """Strictness is visible in the flags of a plan, and NO_UNSIGNED_SUBTRACTION in its types."""
    modes = ["STRICT_ALL_TABLES"] if is_strict else []
    if "NO_UNSIGNED_SUBTRACTION" in query.settings.sql_mode:
        modes.append("NO_UNSIGNED_SUBTRACTION")
    return query.with_settings(sql_mode=f"'{','.join(modes)}'")


def _update_as_delete(one: Comparison, compare: Compare) -> Proofs:
    """The store's outcome for an UPDATE is right for a DELETE."""
    if one.query.shape == "update":
        yield from _if_pushed_alike(one, one.query._replace(shape="delete"), compare)


def _invalid_time(one: Comparison, compare: Compare) -> Proofs:
    """TiDB fails a strict write at an invalid time, and the store continues as in a lenient one."""
    query, pushed, reference = one
    is_hidden = query.expr.functions() & _HIDING_ERRORS
    messages = [*reference.messages(), *(pushed.warnings if is_hidden else ())]
    has_invalid_time = any(_INVALID_TIME.search(message.text) for message in messages)
    if not (query.is_write() and _is_strict(query) and has_invalid_time):
        return

    variant = _with_visible_modes(query, is_strict=False)
    yield from _if_pushed_alike(one, variant, compare)

    # The statement can still fail later, for example at a truncated number.
    [lenient] = compare([variant])
    if pushed.error and _is_among(pushed.error, lenient.pushed.warnings):
        yield [lenient]


def _downgraded_error(one: Comparison, compare: Compare) -> Proofs:
    """TiDB fails where TiKV does not, and the store warns with TiDB's message."""
    query, pushed, reference = one
    error = reference.error
    if not error or not _is_among(error, pushed.warnings):
        return

    is_operand = query.expr.functions() & _DATE_ARITHMETIC and _BAD_OPERAND.search(error.text)
    if is_operand or _ONLY_IN_TIDB.search(error.text) or _MAYBE_ONLY_IN_TIDB.search(error.text):
        yield []


def _unparsable_time(one: Comparison, compare: Compare) -> Proofs:
    """TiDB fails in its number parser. The store warns of the date, or accepts the seconds."""
    query, pushed, reference = one
    if len(query.rows) > 1 or not reference.error:
        return

    if _NUMBER_PARSER.search(reference.error.text):
        [read] = compare([query.values_of(query.expr)])
        if any(_INVALID_TIME.search(warning.text) for warning in read.pushed.warnings):
            yield []
    elif _TINY_SECONDS.search(reference.error.text) and not pushed.error:
        yield []


def _rewritten(rewrite: Callable[[Expr], Expr]) -> Rule:
    """The store's outcome is right for a variant in which TiDB computes what TiKV does."""
    return lambda one, compare: _if_pushed_alike(one, one.query.with_nodes(rewrite), compare)


def _math_library(one: Comparison, compare: Compare) -> Proofs:
    """A call differs, and the store has the C library's result for operands that are right."""
    for call in _differing_calls(one, models.MATH, compare):
        expr = call.query.expr
        doubles = [Expr("({any} * 1e0)", "mul", (operand,)) for operand in expr.arguments]
        operands = compare([one.query.values_of(double) for double in doubles])
        values = [value for x in operands if (value := _number(x.pushed)) is not None]

        error = call.pushed.error
        if len(values) < len(operands) or (error and error.code != _OUT_OF_RANGE):
            continue
        if models.is_math_result(
            expr.function, values, math.inf if error else _number(call.pushed)
        ):
            yield operands


def _differing_calls(one: Comparison, names: Container[str], compare: Compare) -> list[Comparison]:
    """Returns the calls of the named functions whose values differ, for a query of one row."""
    query = one.query
    if len(query.rows) > 1:
        return []

    calls = compare([query.values_of(x) for x in query.expr.nodes() if x.function in names])
    return [call for call in calls if call.pushed.rows != call.reference.rows]


def _number(outcome: Outcome) -> float | None:
    """Returns the value in the only row of a value query, or None for NULL or an error."""
    value = outcome.rows[0][1] if outcome.rows else None
    return None if value is None else float(value)


def _week_format(one: Comparison, compare: Compare) -> Proofs:
    """The store's outcome is right in the default format."""
    if "week" in one.query.expr.functions():
        variant = one.query.with_settings(default_week_format="0")
        yield from _if_pushed_alike(one, variant, compare)


def _cast_of_bytes(one: Comparison, compare: Compare) -> Proofs:
    """The store's error is the warning that TiDB raises for a cast in the query."""
    query, error = one.query, one.pushed.error
    casts = [node for node in query.expr.nodes() if node.function == "cast"]
    for cast in compare([query._replace(shape="value", expr=node) for node in casts]):
        texts = [w.text for w in cast.reference.warnings if w.code == _CANNOT_CONVERT]
        failure = cast.pushed.error.text if cast.pushed.error else None
        is_hidden = query.expr.functions() & _HIDING_ERRORS
        if failure in texts and (is_hidden or (error and str(failure) in error.text)):
            yield []


def _negative_zero(one: Comparison, compare: Compare) -> Proofs:
    """The store's outcome is right for a positive zero."""
    variant = one.query.with_leaves(lambda sql: _NEGATIVE_ZERO.sub(r"\1+", sql))
    return _if_pushed_alike(one, variant, compare)


def _zero_time(one: Comparison, compare: Compare) -> Proofs:
    """The store's outcome is right for the only zero time that the default SQL mode allows."""
    zero = "CAST(0 AS DATETIME(6))"
    variant = one.query.with_leaves(lambda sql: zero if sql in _ZERO_TIMES else sql)
    return _if_pushed_alike(one, variant, compare)


def _hidden_error(one: Comparison, compare: Compare) -> Proofs:
    """The operand of UNIX_TIMESTAMP fails on both sides, and TiDB returns 0 in place of NULL."""
    query = one.query
    for call in (node for node in query.expr.nodes() if node.function == "unix_timestamp"):
        cast = Expr("CAST({any} AS DATETIME(6))", "cast", call.arguments)
        is_null = Expr("({any} IS NULL)", "isnull", (call,))
        operand, flag = compare([query._replace(expr=cast), query._replace(expr=is_null)])
        if len(query.rows) == 1 and operand.reference.error and flag.difference():
            yield [operand]


def _clamped_sum(one: Comparison, compare: Compare) -> Proofs:
    """The store's sum is right for the same values as BIGINTs."""
    is_clamped = any(w.text.endswith(", 0)'") for w in one.reference.warnings)
    if one.query.option in ("SUM", "AVG") and is_clamped:
        # The average of a YEAR also has another scale than that of an integer.
        [total] = compare([one.query._replace(option="SUM")])
        variant = total.query._replace(expr=Expr("({int} + 0)", "plus", (one.query.expr,)))
        yield from _if_pushed_alike(total, variant, compare)


def _condition_order(one: Comparison, compare: Compare) -> Proofs:
    """The store is right if the query names its conditions in the order that one side used."""
    query, parts = one.query, _conditions(one.query.expr)
    if len(parts) == 1 or not (query.shape == "filter" or query.is_write()):
        return
    template = "(" + " AND ".join("{any}" for _ in parts) + ")"
    orders = [(parts[at], *parts[:at], *parts[at + 1 :]) for at in range(len(parts))]
    for variant in compare([query._replace(expr=Expr(template, "and", o)) for o in orders]):
        if variant.reference == one.reference or variant.pushed == one.pushed:
            yield [variant]
    # The planner can also impose its own order. A pushed condition then fails or drops the rows
    # before TiDB reaches the condition that fails in the reference run.
    pushed, error = one.pushed, one.reference.error
    if error and (pushed.error or pushed.rows == ()):
        alone = compare([query._replace(expr=part) for part in parts])
        errors = [part.reference.error for part in alone if part.reference.error]
        if _is_among(error, errors) and (not pushed.error or _is_among(pushed.error, errors)):
            yield alone


def _conditions(expr: Expr) -> list[Expr]:
    """Splits a filter into conditions, as TiDB does."""
    if expr.function == "and":
        return [condition for part in expr.arguments for condition in _conditions(part)]
    if "NOT IN" in expr.template and expr.function == "in":
        probe, *members = expr.arguments
        return [Expr("({T} <> {T})", "ne", (probe, member)) for member in members]
    return [expr]


def _evaluator(one: Comparison, compare: Compare) -> Proofs:
    """TiDB chooses its evaluator by the data, and the store agrees with the other one.

    TiDB can also mix the two in one query. Each value or message in which the sides differ must
    then come from a call on which the evaluators differ.
    """
    query, pushed, reference = one
    disputed_functions = {*_FALLING_BACK, *_HIDING_ERRORS, *_DATE_ARITHMETIC, "regexp_instr"}
    if not query.expr.functions() & disputed_functions:
        return
    row_wise = query.with_settings(tidb_enable_vectorized_expression="OFF")
    yield from _if_pushed_alike(one, row_wise, compare)

    calls = [node for node in query.expr.nodes() if node.function]
    shape = query.shape if query.is_write() else "value"
    parts = [side._replace(expr=c, shape=shape) for c in calls for side in (query, row_wise)]
    outcomes = [part.reference for part in compare(parts)]
    pairs = list(zip(outcomes[::2], outcomes[1::2], strict=False))
    disputed = [message for a, b in pairs for message in _unmatched(a.messages(), b.messages())]
    are_rows_disputed = any(a.rows != b.rows for a, b in pairs)
    if pushed.error or reference.error:
        errors = [side.error for side in (pushed, reference) if side.error]
        if any(_is_among(error, disputed) for error in errors):
            yield []
    elif (are_rows_disputed or pushed.rows == reference.rows) and all(
        _is_among(warning, disputed) for warning in _unmatched(pushed.warnings, reference.warnings)
    ):
        yield []


def _unused_branch(one: Comparison, compare: Compare) -> Proofs:
    """A branch that no row takes warns, so TiDB repeats the call row by row with another result.

    The store's result stays the same if a column is NULL, and TiDB then agrees with it. Without
    vectorised evaluation, TiDB returns its first result again.
    """
    query, _, reference = one
    if not query.expr.functions() & _FALLING_BACK:
        return
    for column in sorted(query.expr.columns()):
        variant = _with_null(query, column)
        [row_wise] = compare([variant.with_settings(tidb_enable_vectorized_expression="OFF")])
        if row_wise.reference == reference:
            yield from _if_pushed_alike(one, variant, compare)


def _with_null(query: Query, column: str) -> Query:
    """Returns the query with a column replaced by a NULL of its type."""
    return query.with_leaves(lambda sql: f"IF(n < 0, {sql}, NULL)" if sql == column else sql)


def _skipped_operand(one: Comparison, compare: Compare) -> Proofs:
    """TiDB evaluates row by row here, and the store has only the messages of an operand to add."""
    query, pushed, reference = one
    calls = [node for node in query.expr.nodes() if node.function in _STOPPING_EARLY]
    operands = [operand for call in calls for operand in call.arguments[1:] if operand.function]
    if not operands:
        return
    shape = query.shape if query.is_write() else "value"
    row_wise, *parts = compare(
        [query.with_settings(tidb_enable_vectorized_expression="OFF")]
        + [query._replace(expr=operand, shape=shape) for operand in operands]
    )
    raised = [message for part in parts for message in part.reference.messages()]
    added = [pushed.error] if pushed.error else _unmatched(pushed.warnings, reference.warnings)
    is_row_wise = Comparison(query, reference, row_wise.reference).difference() is None
    is_same_result = pushed.error or (pushed.rows == reference.rows and not reference.error)
    if (
        is_row_wise
        and is_same_result
        and all(
            _is_among(message, raised) and not _is_among(message, reference.messages())
            for message in added
        )
    ):
        yield parts


def _unmatched(a: Sequence[Message], b: Sequence[Message]) -> list[Message]:
    return [one for one in a if not _is_among(one, b)] + [one for one in b if not _is_among(one, a)]


def _is_among(one: Message, others: Sequence[Message]) -> bool:
    return any(one.match(other) is not None or other.match(one) is not None for other in others)


def _other_rows(one: Comparison, compare: Compare) -> Proofs:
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
    if one.query.shape in ("value", "projection", "filter") or one.query.is_write():
        return set(pushed.rows) == {row for part in parts for row in part.rows}
    return bool(one.reference.error) or pushed.rows == one.reference.rows


def _if_pushed_alike(one: Comparison, query: Query, compare: Compare) -> Proofs:
    """Offers a variant as a proof, if the store's outcome for the variant is the same."""
    if query != one.query:
        [variant] = compare([query])
        if Comparison(query, one.pushed, variant.pushed).difference() is None:
            yield [variant]


_RULES: dict[Excuse, Rule] = {
    Excuse.EXCLUDED_ROWS: _excluded_rows,
    Excuse.SORT_KEY: _sort_key,
    Excuse.MATH_LIBRARY: _math_library,
    Excuse.UNPARSABLE_TIME: _unparsable_time,
    Excuse.LIKE_CHARACTERS: _rewritten(models.match_characters),
    Excuse.SQL_MODE: _sql_mode,
    Excuse.INVALID_TIME: _invalid_time,
    Excuse.DOWNGRADED_ERROR: _downgraded_error,
    Excuse.STORED_INVALID_DATE: _stored_invalid_date,
    Excuse.ZERO_IN_DATE: _rewritten(models.reject_zero_in_date),
    Excuse.SUBSTRING_LENGTH: _rewritten(models.limit_substring_length),
    Excuse.WEEK_FORMAT: _week_format,
    Excuse.CAST_OF_BYTES: _cast_of_bytes,
    Excuse.NEGATIVE_ZERO: _negative_zero,
    Excuse.ZERO_TIME: _zero_time,
    Excuse.HIDDEN_ERROR: _hidden_error,
    Excuse.CLAMPED_SUM: _clamped_sum,
    Excuse.CONDITION_ORDER: _condition_order,
    Excuse.OTHER_ROWS: _other_rows,
    Excuse.EVALUATOR: _evaluator,
    Excuse.UNUSED_BRANCH: _unused_branch,
    Excuse.SKIPPED_OPERAND: _skipped_operand,
    Excuse.AGGREGATED_VALUES: _aggregated_values,
    Excuse.UPDATE_AS_DELETE: _update_as_delete,
}
