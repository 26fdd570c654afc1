"""The outcome of a query, and the comparison of two outcomes."""

from __future__ import annotations

import enum
import re
from typing import NamedTuple, Optional, Tuple

from query import Query

Row = Tuple[Optional[bytes], ...]

_TRUNCATED = 1292
_OUT_OF_RANGE = 1690
# TiDB passes only these codes on from a store. It reports any other code as an unknown error.
_STORE_CODES = {_TRUNCATED, 1365, _OUT_OF_RANGE}
_UNKNOWN_ERROR = 1105
# TiDB quotes the expression with its column names, which a plan does not contain.
_QUOTED_EXPRESSION = re.compile(r" in '.*", re.DOTALL)
# TiDB often quotes a value from a buffer that it has reused since, so the text is arbitrary.
_QUOTED_VALUE = re.compile(r" value: '.*", re.DOTALL)


class Message(NamedTuple):
    """An error or a warning."""

    code: int
    text: str

    def comparable(self) -> Message:
        if self.code == _OUT_OF_RANGE:
            return Message(self.code, _QUOTED_EXPRESSION.sub("", self.text))
        if self.code == _TRUNCATED:
            return Message(self.code, _QUOTED_VALUE.sub("", self.text))
        return self if self.code in _STORE_CODES else Message(_UNKNOWN_ERROR, self.text)


class Outcome(NamedTuple):
    # The rows in sorted order, unless the query orders them. For a write, the number of rows.
    rows: tuple[Row, ...] = ()
    # A set, because the number of times that TiDB evaluates an expression depends on the plan.
    warnings: frozenset[Message] = frozenset()
    error: Message | None = None

    def is_panic(self) -> bool:
        return self.error is not None and "runtime error" in self.error.text


class Kind(enum.IntEnum):
    """The part in which two outcomes differ, from the most to the least serious."""

    ROWS = enum.auto()
    ERROR = enum.auto()
    WARNINGS = enum.auto()
    ERROR_TEXT = enum.auto()
    WARNING_TEXT = enum.auto()


class Comparison(NamedTuple):
    query: Query
    pushed: Outcome
    reference: Outcome

    def difference(self) -> Kind | None:
        pushed, reference = self.pushed, self.reference
        if reference.is_panic():
            # The query has no expected result.
            return None
        if pushed.error and reference.error:
            actual, expected = pushed.error.comparable(), reference.error.comparable()
            if actual.code != expected.code:
                return Kind.ERROR
            return None if actual == expected else Kind.ERROR_TEXT
        if pushed.error or reference.error:
            return Kind.ERROR
        if pushed.rows != reference.rows:
            return Kind.ROWS
        ours, theirs = ({w.comparable() for w in side.warnings} for side in (pushed, reference))
        if {warning.code for warning in ours} != {warning.code for warning in theirs}:
            return Kind.WARNINGS
        return None if ours == theirs else Kind.WARNING_TEXT

    def may_depend_on_row_order(self) -> bool:
        """Returns whether each side may have reported the error of another row."""
        return bool(self.pushed.error and self.reference.error) and len(self.query.rows) > 1
