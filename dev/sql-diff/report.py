"""Collects the coverage and the differences of a run, and formats them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from catalog import FUNCTIONS
from domains import COLUMN_TYPES
from outcome import Comparison, Excuse, Kind, Outcome, Row
from query import Settings
from tidb import Plan

# The examples of a group have different signatures or codes.
EXAMPLES_MAX = 4
LINE_LENGTH_MAX = 400


class Report:
    def __init__(self) -> None:
        self.queries = 0
        self.differences = 0
        self._excuses: Counter[Excuse] = Counter()
        # For each function: the queries that call it, those that returned rows on both sides, and
        # the sampled plans that push it down.
        self._called: Counter[str] = Counter()
        self._succeeded: Counter[str] = Counter()
        self._pushed: Counter[str] = Counter()
        self._plans: Counter[bool] = Counter()
        # The minimal differences, by outermost function and kind.
        self._counts: Counter[tuple[str, Kind]] = Counter()
        self._examples: dict[tuple[str, Kind], dict[object, str]] = {}

    def add_comparison(self, one: Comparison, excuses: set[Excuse] | None) -> None:
        """Records a query. `excuses` is None if the query shows a difference."""
        functions = one.query.expr.functions()
        self.queries += 1
        self.differences += excuses is None
        self._excuses.update(excuses or ())
        self._called.update(functions)
        if not one.pushed.error and not one.reference.error:
            self._succeeded.update(functions)

    def add_plan(self, plan: Plan) -> None:
        self._plans[bool(plan.pushed)] += 1
        self._pushed.update(plan.functions())

    def add_minimal(self, one: Comparison, plans: tuple[Plan, Plan], table: Sequence[Row]) -> None:
        """Records a shrunk difference. `table` has the columns of `COLUMN_TYPES` for each row."""
        kind = one.difference()
        assert kind is not None
        group = (one.query.expr.function or "columns", kind)
        self._counts[group] += 1
        examples = self._examples.setdefault(group, {})
        symptom = (*plans[1].rejected, _codes(one.pushed), _codes(one.reference))
        if len(examples) < EXAMPLES_MAX and symptom not in examples:
            lines = (line[:LINE_LENGTH_MAX] for line in _describe(one, plans, table))
            examples[symptom] = "\n    ".join(lines)

    def familiarity(self, one: Comparison) -> int:
        """Returns how often the functions of a query have been the cause of such a difference."""
        kind = one.difference()
        return sum(self._counts[name, kind] for name in one.query.expr.functions() if kind)

    def has_pushdown(self) -> bool:
        return bool(self._pushed)

    def summary(self) -> str:
        return f"{self.queries} queries, {self.differences} differences"

    def lines(self) -> Iterator[str]:
        for (function, kind), count in sorted(self._counts.items()):
            yield f"== {function}: {kind.name.lower().replace('_', ' ')} ({count})"
            yield from (f"  {text}" for text in self._examples[function, kind].values())
            yield ""
        yield f"{'function':28}{'queries':>10}{'succeeded':>11}{'pushed in sample':>18}"
        for name in FUNCTIONS:
            counts = f"{self._called[name]:10}{self._succeeded[name]:11}{self._pushed[name]:18}"
            yield f"{name:28}{counts}"
        yield ""
        yield f"{self._plans[True]} of {sum(self._plans.values())} sampled plans push work down"
        missing = [name for name in FUNCTIONS if not self._pushed[name]]
        yield f"functions that no sampled plan pushes down: {', '.join(missing) or 'none'}"
        yield "queries with an accepted difference:"
        yield from (f"{self._excuses[excuse]:8}  {excuse.value}" for excuse in Excuse)
        yield f"{self.summary()}, {sum(self._counts.values())} of them shrunk"


def _describe(one: Comparison, plans: tuple[Plan, Plan], table: Sequence[Row]) -> Iterator[str]:
    query = one.query
    yield query.sql()
    if query.settings != Settings():
        yield f"settings:  {query.settings.sql()}"
    for at, (name, sql_type) in enumerate(COLUMN_TYPES.items()):
        if name in query.expr.columns():
            yield f"column:    {name} {sql_type} = {_values(table[n][at] for n in query.rows)}"
    yield f"plan:      {' '.join(plans[1].rejected)}: {plans[0].pushed}"
    yield f"pushed:    {_outcome(one.pushed)}"
    yield f"reference: {_outcome(one.reference)}"


def _codes(outcome: Outcome) -> frozenset[int]:
    return frozenset(one.code for one in outcome.messages())


def _outcome(outcome: Outcome) -> str:
    if outcome.error:
        return f"error {outcome.error.code} {outcome.error.text!r}"
    rows = [f"({_values(row)})" for row in outcome.rows] or ["no rows"]
    warnings = [f"warning {code} {text!r}" for code, text in sorted(set(outcome.warnings))]
    return " ".join(rows + warnings)


def _values(values: Iterable[bytes | None]) -> str:
    return ", ".join(
        "NULL" if value is None else repr(value[:120].decode(errors="backslashreplace"))
        for value in values
    )
