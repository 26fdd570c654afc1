"""Reduces differences to a minimal expression, row and settings.

Switching the blacklist is slow, so each round tries the candidates of all differences at once.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from domains import COLUMN_TYPES
from excuse import Compare, excuses
from outcome import Comparison
from query import Expr, Query, Settings


def shrink(differences: Sequence[Comparison], compare: Compare) -> list[Comparison]:
    """Returns a minimal form of each difference. No step makes a difference less serious."""
    minimal: list[Comparison] = []
    while differences:
        candidates = [list(dict.fromkeys(_simpler_queries(one.query))) for one in differences]
        results = iter(compare([query for queries in candidates for query in queries]))
        kept = [
            [one for one in itertools.islice(results, len(queries)) if _is_as_serious(one, current)]
            for current, queries in zip(differences, candidates, strict=False)
        ]
        verdicts = iter(excuses([one for group in kept for one in group], compare))
        reduced = []
        for current, group in zip(differences, kept, strict=False):
            faults = [one for one in group if next(verdicts) is None]
            if faults:
                reduced.append(faults[0])
            else:
                minimal.append(current)
        differences = reduced
    return minimal


def _is_as_serious(candidate: Comparison, current: Comparison) -> bool:
    return 0 < (candidate.difference() or 0) <= (current.difference() or 0)


def _simpler_queries(query: Query) -> Iterator[Query]:
    """Yields the candidates for the next step, with the largest reductions first."""
    if query.shape == "scan":
        yield from (query._replace(shape="projection", expr=Expr(name)) for name in COLUMN_TYPES)
    inner = [node for node in query.expr.nodes() if node.function and node is not query.expr]
    for node in sorted(inner, key=lambda node: len(list(node.nodes()))):
        yield query._replace(shape="value", option="", expr=node)
        yield query._replace(expr=node)
    if query.has_guard():
        yield query._replace(is_guarded=False)
    rows = query.rows
    if len(rows) > 1:
        yield from (query._replace(rows=range(n, n + 1)) for n in rows)
        yield from (query._replace(rows=part) for part in (rows[1:], rows[:-1]))
    if query.shape != "value" and query.expr.function:
        yield query._replace(shape="value", option="")
    if query.settings != Settings():
        yield query._replace(settings=Settings())
    for expr in _without_one_call(query.expr):
        if expr.columns():
            yield query._replace(expr=expr)
    for name, default in Settings()._asdict().items():
        if getattr(query.settings, name) != default:
            yield query.with_settings(**{name: default})


def _without_one_call(expr: Expr) -> Iterator[Expr]:
    """Yields the expressions in which one inner call is replaced by one of its arguments."""
    for at, argument in enumerate(expr.arguments):
        for simpler in (*argument.arguments, *_without_one_call(argument)):
            arguments = (*expr.arguments[:at], simpler, *expr.arguments[at + 1 :])
            yield expr._replace(arguments=arguments)
