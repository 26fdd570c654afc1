"""The outcome of a query, and the comparison of two outcomes."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from query import Query

Row = tuple[bytes | None, ...]

# TiDB passes only these codes on from a store. It reports any other code as an unknown error.
_STORE_CODES = {1292, 1365, 1690}
_UNKNOWN_ERROR = 1105
_PANIC = re.compile("runtime error|Invalid byteSize")
_REGEXP_FLAGS = re.compile(r"(?<=`\(\?)[ims]+")
_QUOTATION = re.compile(r"(.*(?: value: | out of range in ))'(.*)", re.DOTALL)
_COLUMN_NAME = re.compile(r"sql_diff_\w+\.t\.|Column#")


class Excuse(enum.Enum):
    """A reason to accept a difference: no store can avoid it, or TiKV has it too."""

    ERROR_CODE = "TiDB replaces the store's error code with 1105"
    COLUMN_NAME = "a message quotes an expression, whose text is not in the plan"
    REUSED_BUFFER = "a message quotes a value from a buffer that TiDB has overwritten"
    FLAG_ORDER = "a message quotes the flags of a regular expression in random order"
    GO_STRUCT = "a message shows the memory of a decimal in one evaluator only"
    INVALID_TEXT = "a message quotes invalid UTF-8, which a response cannot hold"
    REPEATED_WARNING = "TiDB repeats a warning as often as its plan evaluates the call"
    PANIC = "TiDB itself panics"
    SQL_MODE = "the result needs sql_mode, which is not in the plan"
    WEEK_FORMAT = "the result needs default_week_format, which is not in the plan"
    CAST_OF_BYTES = "TiDB expects a store to fail where its own cast warns of invalid bytes"
    NEGATIVE_ZERO = "the plan encodes the constant -0 as 0"
    ZERO_TIME = "the plan lacks the precision of a constant zero time"
    HIDDEN_ERROR = "UNIX_TIMESTAMP hides an error, and returns the NULL flag that the error left"
    CLAMPED_SUM = "TiDB clamps an integer to its declared width only in its own sums"
    CONDITION_ORDER = "TiDB evaluates the pushed conditions of a filter first"
    SORT_KEY = "TiDB sorts again by a key that has one of these differences"
    AGGREGATED_VALUES = "the inputs of an aggregate or a group have one of these differences"
    EVALUATOR = "TiDB's vectorised and row-wise evaluation disagree"
    UNUSED_BRANCH = "TiDB's result depends on whether an unused branch would warn"
    SKIPPED_OPERAND = "only TiDB's row-wise evaluation skips an operand after an invalid one"
    OTHER_ROWS = "TiDB's outcome for a row depends on the other rows"
    UPDATE_AS_DELETE = "the plan does not distinguish UPDATE from DELETE"
    EXCLUDED_ROWS = "as in TiKV, a row that TiDB's part of the filter excludes warns or fails"
    INVALID_TIME = "as in TiKV, an invalid time does not fail a strict write"
    DOWNGRADED_ERROR = "the store only warns of an error that TiKV does not raise"
    STORED_INVALID_DATE = "as in TiKV, a cast keeps a stored day that its month lacks"
    UNPARSABLE_TIME = "as in TiKV, a time that TiDB's number parser rejects does not fail"
    ZERO_IN_DATE = "as in TiKV, DATE, DATE_FORMAT, MONTHNAME and WEEK reject a zero month or day"
    LIKE_CHARACTERS = "as in TiKV, LIKE matches characters in utf8mb4_0900_bin"
    SUBSTRING_LENGTH = "as in TiKV, the length of SUBSTRING does not overflow"
    MATH_LIBRARY = "as in TiKV, a mathematical function has the result of the C library"


class Message(NamedTuple):
    """An error or a warning."""

    code: int
    text: str

    def has_code_of(self, reference: Message) -> bool:
        is_replaced = self.code == _UNKNOWN_ERROR and reference.code not in _STORE_CODES
        return self.code == reference.code or is_replaced

    def match(self, reference: Message) -> set[Excuse] | None:
        """Returns the excuses that make a store's message equal to TiDB's, or None."""
        if not self.has_code_of(reference):
            return None
        excuses = set() if self.code == reference.code else {Excuse.ERROR_CODE}
        if self.text == reference.text:
            return excuses
        if _with_sorted_flags(self.text) == _with_sorted_flags(reference.text):
            return {*excuses, Excuse.FLAG_ORDER}
        ours, theirs = _QUOTATION.match(self.text), _QUOTATION.match(reference.text)
        if not ours or not theirs or ours[1] != theirs[1]:
            return None
        if _COLUMN_NAME.search(theirs[2]):
            return {*excuses, Excuse.COLUMN_NAME}
        if theirs[2].startswith("{%!s("):
            return {*excuses, Excuse.GO_STRUCT}
        if "\ufffd" in ours[2] + theirs[2]:
            return {*excuses, Excuse.INVALID_TEXT}
        if theirs[1].endswith("value: ") and len(ours[2].encode()) == len(theirs[2].encode()):
            return {*excuses, Excuse.REUSED_BUFFER}
        return None


class Outcome(NamedTuple):
    # The rows in sorted order, unless the query orders them. For a write, the selected rows.
    rows: tuple[Row, ...] = ()
    # Sorted.
    warnings: tuple[Message, ...] = ()
    error: Message | None = None

    def messages(self) -> Sequence[Message]:
        return [self.error] if self.error else self.warnings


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

    def excuses(self) -> set[Excuse] | None:
        """Returns the excuses that make the outcomes equal without further queries, or None."""
        pushed, reference = self.pushed, self.reference
        if reference.error and _PANIC.search(reference.error.text):
            return {Excuse.PANIC}
        if bool(pushed.error) != bool(reference.error) or pushed.rows != reference.rows:
            return None
        ours, theirs = pushed.messages(), reference.messages()
        excuses = union(
            [_best(one.match(other) for other in theirs) for one in ours]
            + [_best(one.match(other) for one in ours) for other in theirs]
        )
        if excuses is not None and len(ours) != len(theirs):
            excuses.add(Excuse.REPEATED_WARNING)
        return excuses

    def difference(self) -> Kind | None:
        pushed, reference = self.pushed, self.reference
        if self.excuses() is not None:
            return None
        if pushed.error and reference.error and pushed.error.has_code_of(reference.error):
            return Kind.ERROR_TEXT
        if pushed.error or reference.error:
            return Kind.ERROR
        if pushed.rows != reference.rows:
            return Kind.ROWS
        ours, theirs = ({w.code for w in side.warnings} for side in (pushed, reference))
        return Kind.WARNING_TEXT if ours == theirs else Kind.WARNINGS


def union(parts: Iterable[set[Excuse] | None]) -> set[Excuse] | None:
    """Returns the excuses of all parts, or None as soon as a part has none that suffice."""
    excuses: set[Excuse] = set()
    for part in parts:
        if part is None:
            return None
        excuses |= part
    return excuses


def _with_sorted_flags(text: str) -> str:
    return _REGEXP_FLAGS.sub(lambda flags: "".join(sorted(flags[0])), text)


def _best(matches: Iterable[set[Excuse] | None]) -> set[Excuse] | None:
    found = [match for match in matches if match is not None]
    return min(found, key=len) if found else None
