"""Expressions and queries, and their SQL text."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from domains import COLUMN_TYPES

PLACEHOLDER = re.compile(r"\{(\w+)\}")

# Row n has the ID n * ID_STEP, so one row is still a range. TiDB reads a point without pushdown.
ID_STEP = 10

_AGGREGATE = "SELECT /*+ AGG_TO_COP() */"
SHAPES = {
    # TiDB pushes few projections down, so this shape reads each value as a group of one row.
    "value": _AGGREGATE + " n, MAX({expr}) FROM {rows} GROUP BY n",
    "projection": "SELECT n, {expr} FROM {rows}",
    "filter": "SELECT n FROM {rows} AND {expr}",
    # TiDB turns a lone MIN or MAX into a top-N query, which may return any of several equal values.
    "aggregate": _AGGREGATE + " COUNT(*), {option}({expr}) FROM {rows}",
    "group": _AGGREGATE + " COUNT(*), MIN(n) FROM {rows} GROUP BY {expr}",
    "top-n": "SELECT n FROM {rows} ORDER BY {expr} {option}, n LIMIT 2",
    # Writes have other statement flags, which turn some warnings into errors.
    "insert": "INSERT INTO sink SELECT n FROM {rows} AND {expr}",
    "update": "UPDATE t SET n = NULL WHERE {ids} AND {expr}",
    "delete": "DELETE FROM {rows} AND {expr}",
    "scan": "SELECT * FROM {rows}",
}
# For each write, the query that lists the rows that it did not select.
_UNCHANGED = {
    "insert": "SELECT n FROM {rows} AND n NOT IN (SELECT n FROM sink)",
    "update": "SELECT n FROM {rows} AND n IS NOT NULL",
    "delete": "SELECT n FROM {rows}",
}
# The shapes whose expression is a condition.
FILTERS = {"filter", *_UNCHANGED}
# TiDB never pushes TRIM down. It evaluates this condition first without pushdown, and last with it.
_GUARD = "TRIM(n) % 2 = 0"


def passes_guard(n: int) -> bool:
    return n % 2 == 0


class Expr(NamedTuple):
    """A function call, or a column or constant, which has no function."""

    template: str
    function: str = ""
    arguments: tuple[Expr, ...] = ()

    def sql(self) -> str:
        if not self.function:
            return self.template
        arguments = iter(self.arguments)
        return PLACEHOLDER.sub(lambda _: next(arguments).sql(), self.template)

    def nodes(self) -> Iterator[Expr]:
        yield self
        for argument in self.arguments:
            yield from argument.nodes()

    def functions(self) -> set[str]:
        return {node.function for node in self.nodes() if node.function}

    def columns(self) -> set[str]:
        return {node.template for node in self.nodes() if node.template in COLUMN_TYPES}


class Settings(NamedTuple):
    """The session variables that affect evaluation."""

    time_zone: str = "'UTC'"
    sql_mode: str = "DEFAULT"
    div_precision_increment: str = "4"
    default_week_format: str = "0"
    tidb_enable_vectorized_expression: str = "ON"

    def sql(self) -> str:
        return "SET " + ", ".join(f"{name} = {value}" for name, value in self._asdict().items())


class Query(NamedTuple):
    shape: str
    expr: Expr
    rows: range
    settings: Settings
    # The aggregate function or the sort direction, if the shape has one.
    option: str = ""
    # Whether a condition that stays in TiDB precedes the expression, if the shape is a filter.
    is_guarded: bool = False

    def sql(self) -> str:
        return self._format(SHAPES[self.shape])

    def unchanged_sql(self) -> str:
        """Returns the query for the numbers of the rows that this write did not select."""
        return self._format(_UNCHANGED[self.shape])

    def _format(self, template: str) -> str:
        ids = f"id BETWEEN {self.rows[0] * ID_STEP} AND {self.rows[-1] * ID_STEP + 1}"
        rows = f"t WHERE {ids}"
        expr = self.expr.sql()
        if self.has_guard():
            expr = f"{_GUARD} AND {expr}"
        return template.format(expr=expr, ids=ids, rows=rows, option=self.option)

    def values_of(self, expr: Expr) -> Query:
        """Returns the query for the value of an expression in each of the same rows."""
        return self._replace(shape="value", option="", expr=expr)

    def with_settings(self, **changes: str) -> Query:
        return self._replace(settings=self.settings._replace(**changes))

    def with_leaves(self, replace: Callable[[str], str]) -> Query:
        """Returns the query with the SQL text of each column and constant replaced."""
        return self.with_nodes(lambda node: node if node.function else Expr(replace(node.template)))

    def with_nodes(self, replace: Callable[[Expr], Expr]) -> Query:
        """Returns the query with each node replaced, from the leaves upwards."""

        def rebuild(expr: Expr) -> Expr:
            return replace(expr._replace(arguments=tuple(map(rebuild, expr.arguments))))

        return self._replace(expr=rebuild(self.expr))

    def has_guard(self) -> bool:
        return self.is_guarded and self.shape in FILTERS

    def is_write(self) -> bool:
        return not SHAPES[self.shape].startswith("SELECT")
