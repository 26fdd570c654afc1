"""The exceptions of the client. The class tells how to react, and the code tells the cause."""


class Error(Exception):
    """A failed call. `tinykv explain CODE` describes its `code`, such as `TK5009`."""

    def __init__(self, message: str, code: str, remedy: str) -> None:
        super().__init__(message, code, remedy)
        self.message = message
        self.code = code
        self.remedy = remedy

    def __str__(self) -> str:
        return f"{self.message} [{self.code}]; try: {self.remedy}"


class ConflictError(Error):
    """The transaction cannot commit because of another one. A new transaction may succeed."""


class UnavailableError(Error):
    """The cluster did not serve the call before its timeout. A later attempt may succeed."""


class RejectedError(Error):
    """The call is invalid or not allowed. Repeating it will fail again."""


class KeyExistsError(RejectedError):
    """An insert has found its key."""


class UndeterminedError(Error):
    """A commit or a raw write may have taken effect, or may still take effect."""
