"""The pipes to a `tinykv dev --faults` process, which carry one JSON object per line."""

from __future__ import annotations

import json
import os
import selectors
import threading
from typing import IO, Any

# The process reports its own timeouts. This margin only detects a process that is stuck.
_MARGIN_SECONDS = 30.0


class FaultError(RuntimeError):
    """A call that the cluster rejected, or whose effect did not hold in time.

    `code` is the error code, such as `TK2003`. `tinykv explain CODE` describes it.
    """

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class Commands:
    """Sends commands to one process. Calls from several threads run one after another."""

    def __init__(self, stdin: IO[bytes], stdout: IO[bytes]) -> None:
        self._stdin = stdin
        self._stdout = stdout
        self._lock = threading.Lock()
        self._last_id = 0
        self._received = b""

    def call(self, op: str, timeout: float, **arguments: object) -> Any:
        """Runs the command `op` and returns its result."""
        with self._lock:
            self._last_id += 1
            command = {"id": self._last_id, "op": op, "timeout": timeout, **arguments}
            self._send(json.dumps(command, allow_nan=False).encode() + b"\n")
            response = self._receive(timeout + _MARGIN_SECONDS)
            # Skip the responses to earlier calls that an exception has interrupted. A response
            # has no ID if the process could not read the command.
            while response["id"] not in (self._last_id, None):
                response = self._receive(timeout + _MARGIN_SECONDS)
        if "error" in response:
            raise FaultError(response["error"]["message"], response["error"]["code"])
        return response["result"]

    def _send(self, line: bytes) -> None:
        # Bypass the file's buffer, which would fail again when the file is closed.
        try:
            while line:
                line = line[os.write(self._stdin.fileno(), line) :]
        except BrokenPipeError:
            raise RuntimeError("the tinykv process has exited") from None

    def _receive(self, timeout: float) -> Any:
        with selectors.DefaultSelector() as selector:
            selector.register(self._stdout, selectors.EVENT_READ)
            while b"\n" not in self._received:
                if not selector.select(timeout):
                    raise RuntimeError(f"the tinykv process did not respond within {timeout:g} s")
                received = os.read(self._stdout.fileno(), 1 << 16)
                if not received:
                    raise RuntimeError("the tinykv process has exited")
                self._received += received
        line, _, self._received = self._received.partition(b"\n")
        return json.loads(line)
