"""Generates tables and queries. The same seed gives the same sequence."""

from __future__ import annotations

import random
from collections.abc import Sequence

from catalog import AGGREGATES, FORMS, PROJECTED, Form
from domains import COLUMN_ONLY, COLUMN_TYPES, DOMAINS, GENERAL, NUMBERS, TYPES
from query import FILTERS, ID_STEP, PLACEHOLDER, Expr, Query, Settings

TABLE_ROWS = 200
# One failing row hides the results of the others, so a query reads only a few.
QUERY_ROWS = (1, 2, 4, 8)
# Consecutive queries share their settings, which saves most SET statements.
QUERIES_PER_SETTINGS = 25

NULL_SHARE = 0.08
ILL_TYPED_SHARE = 0.15
CONSTANT_SHARE = 0.25
GUARDED_SHARE = 0.4
# Old schemas build a time from text, as in CONCAT(day, ' ', hour).
FORMATTED_TIME_SHARE = 0.25

_TIME_ZONES = ["'UTC'", "'+05:45'", "'-12:00'", "'Europe/Berlin'", "'America/New_York'"]
_SQL_MODES = [
    "DEFAULT",
    "DEFAULT",
    "''",
    "'STRICT_TRANS_TABLES'",
    "'TRADITIONAL'",
    "'ALLOW_INVALID_DATES'",
    "'STRICT_ALL_TABLES,NO_UNSIGNED_SUBTRACTION'",
    "'NO_ZERO_DATE,ERROR_FOR_DIVISION_BY_ZERO'",
]
_SHAPE_WEIGHTS = {
    "value": 470,
    "filter": 150,
    "aggregate": 80,
    "group": 50,
    "top-n": 50,
    "projection": 40,
    "insert": 40,
    "update": 60,
    "delete": 59,
    "scan": 1,
}
# These functions have many signatures each.
_FUNCTION_WEIGHTS = {"cast": 25, "date_add": 4, "date_sub": 4, "in": 3, "case": 2, "div": 2}


class Generator:
    def __init__(self, seed: int, functions: Sequence[str], shapes: Sequence[str]) -> None:
        """The outermost call of each expression is one of `functions`."""
        self._random = random.Random(seed)
        self._shapes = {shape: _SHAPE_WEIGHTS[shape] for shape in shapes}
        self._roots = _by_function([form for form in FORMS if form.name in functions])
        self._projected = _by_function([form for form in FORMS if form.name in PROJECTED])
        self._returning = {
            domain: _by_function([form for form in FORMS if _can_return(form, domain)])
            for domain in TYPES
        }

    def table(self) -> list[str]:
        """Returns the statements that replace the table `t`."""
        columns = ", ".join(f"{name} {sql}" for name, sql in COLUMN_TYPES.items())
        rows = ", ".join(self._row(n) for n in range(TABLE_ROWS))
        return [
            "DROP TABLE IF EXISTS t",
            f"CREATE TABLE t (id INT PRIMARY KEY, n INT, {columns})",
            f"SET tidb_row_format_version = {self._random.choice((1, 2, 2))}",
            f"INSERT IGNORE INTO t VALUES {rows}",
        ]

    def queries(self, count: int) -> list[Query]:
        queries: list[Query] = []
        while len(queries) < count:
            settings = self._settings()
            queries += [self._query(settings) for _ in range(QUERIES_PER_SETTINGS)]
        return queries[:count]

    def _row(self, n: int) -> str:
        values = [self._value(name) for name, domain in DOMAINS.items() for _ in domain.columns]
        return f"({n * ID_STEP}, {n}, {', '.join(values)})"

    def _value(self, domain: str) -> str:
        if self._random.random() < NULL_SHARE:
            return "NULL"
        if domain in NUMBERS and self._random.random() < 0.3:
            # Ordinary numbers of every magnitude, beside the boundary values.
            digits = self._random.randrange(1, 10)
            number = str(self._random.randrange(-(10**digits), 10**digits))
            fraction = f".{self._random.randrange(10**6)}"
            return number + {"int": "", "decimal": fraction, "real": f"{fraction}e-2"}[domain]
        return self._random.choice(DOMAINS[domain].values)

    def _settings(self) -> Settings:
        choice = self._random.choice
        return Settings(choice(_TIME_ZONES), choice(_SQL_MODES), choice("44409"), choice("00037"))

    def _query(self, settings: Settings) -> Query:
        [shape] = self._random.choices(list(self._shapes), list(self._shapes.values()))
        if shape == "scan":
            return Query(shape, Expr("*"), range(TABLE_ROWS), settings)
        roots = self._projected if shape == "projection" else self._roots
        expr = self._call(roots, self._random.choice(TYPES), self._random.choice((0, 0, 1, 1, 2)))
        count = self._random.choice(QUERY_ROWS)
        first = self._random.randrange(TABLE_ROWS - count + 1)
        options = {"aggregate": AGGREGATES, "top-n": ["asc", "desc"]}.get(shape, [""])
        option = self._random.choice(options).upper()
        is_guarded = shape in FILTERS and self._random.random() < GUARDED_SHARE
        return Query(shape, expr, range(first, first + count), settings, option, is_guarded)

    def _call(self, functions: list[list[Form]], generic: str, depth: int) -> Expr:
        """Returns a call with at most `depth` levels of calls below it. `generic` replaces {T}."""
        form = self._random.choice(self._random.choice(functions))
        domains = [generic if name == "T" else name for name in PLACEHOLDER.findall(form.template)]
        while True:
            arguments = tuple(self._argument(domain, depth) for domain in domains)
            call = Expr(form.template, form.name, arguments)
            # TiDB evaluates a call without columns while it plans the query.
            if call.columns():
                return call

    def _argument(self, domain: str, depth: int) -> Expr:
        choice, chance = self._random.choice, self._random.random
        if domain in COLUMN_ONLY:
            return Expr(choice(list(DOMAINS[domain].columns)))
        if domain == "time" and chance() < FORMATTED_TIME_SHARE:
            return Expr("CONCAT({time})", "concat", (Expr(choice(list(DOMAINS[domain].columns))),))
        if domain == "any" or chance() < ILL_TYPED_SHARE:
            domain = choice(GENERAL)
        elif domain == "number":
            domain = choice(NUMBERS)
        if depth > 0 and domain in TYPES and chance() < 0.6:
            return self._call(self._returning[domain], domain, depth - 1)
        if chance() < CONSTANT_SHARE:
            value = self._value(domain)
            return Expr(value if value == "NULL" else DOMAINS[domain].constant.format(value))
        return Expr(choice(list(DOMAINS[domain].columns)))


def _can_return(form: Form, domain: str) -> bool:
    return form.result in (domain, "T") or (form.result == "number" and domain in NUMBERS)


def _by_function(forms: list[Form]) -> list[list[Form]]:
    """Groups the forms by function, and repeats each group according to its weight."""
    groups: dict[str, list[Form]] = {}
    for form in forms:
        groups.setdefault(form.name, []).append(form)
    return [group for name, group in groups.items() for _ in range(_FUNCTION_WEIGHTS.get(name, 1))]
