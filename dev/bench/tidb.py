"""A TiDB server on a benchmark's cluster. Needs `mysql`."""

import contextlib
import subprocess
import time
from pathlib import Path

from cluster import free_address

START_SECONDS = 180

# The coprocessor cache would spare the stores every repeated scan.
SETTINGS = """
enable-telemetry = false
[tikv-client.copr-cache]
capacity-mb = 0.0
"""


class Tidb:
    """A server with its files in `folder`, which runs until `stack` closes."""

    def __init__(
        self, binary: Path, endpoints: str, folder: Path, stack: contextlib.ExitStack
    ) -> None:
        self.port, status_port = (free_address().split(":")[1] for _ in range(2))
        (folder / "tidb.toml").write_text(SETTINGS)
        command = [binary.absolute(), "--store=tikv", f"--path={endpoints}", "--config=tidb.toml"]
        command += ["--host=127.0.0.1", f"-P={self.port}", "--advertise-address=127.0.0.1"]
        command += ["--status-host=127.0.0.1", f"--status={status_port}"]
        command += [f"--socket={folder}/tidb.sock", f"--temp-dir={folder}"]

        self.log = folder / "tidb.log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(RuntimeError):
                self.run("SELECT 1")
                return
            time.sleep(1)
        raise RuntimeError(f"TiDB did not start:\n{self.log.read_text(errors='replace')[-2000:]}")

    def run(self, statements: str) -> str:
        """Runs the statements in the database `test`, and returns their rows."""
        command = ["mysql", "--no-defaults", "--comments", "-NB", "-h127.0.0.1", f"-P{self.port}"]
        done = subprocess.run(
            [*command, "-uroot", "test"], input=statements, text=True, capture_output=True
        )
        if done.returncode != 0:
            raise RuntimeError(f"TiDB failed: {done.stderr[-1000:]}")
        return done.stdout
