"""The exceptions of the client. The class tells how to react, and the code tells the cause."""

from __future__ import annotations


class Error(Exception):
    """A failed call. `tinykv explain CODE` describes its `code`, such as `TK5009`.

    `key` is the key that has caused a conflict or a KeyExistsError, if the error names one.
    """

    def __init__(self, message: str, code: str, remedy: str, key: bytes | None = None) -> None:
        super().__init__(message, code, remedy)
        self.message = message
        self.code = code
        self.remedy = remedy
        self.key = key

    def __str__(self) -> str:
        return f"{self.message} [{self.code}]; try: {self.remedy}"


class ConflictError(Error):
    """Another transaction, or a key's expiry, prevents the commit. A rerun may succeed."""


class UnavailableError(Error):
    """The cluster did not serve the call before its timeout. A later attempt may succeed."""


class RejectedError(Error):
    """The call is invalid or not allowed. Repeating it will fail again."""


class KeyExistsError(RejectedError):
    """An insert has found its key."""


class InvalidCounterError(RejectedError):
    """The value is not a decimal integer, or the sum does not fit into a signed 64-bit integer."""


class HistoryCollectedError(RejectedError):
    """A snapshot or a watch token is older than the history that GC keeps. Take a new snapshot."""


class UndeterminedError(Error):
    """A commit or a raw write may have taken effect, or may still take effect."""
