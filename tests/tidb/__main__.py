"""Runs the TiDB suites on new tinykv clusters, in a network namespace that has only loopback.

The exit status is 0 only if every selected suite ran and passed, apart from an expected failure.
The command needs PyMySQL 1.1 or later, and mysql, unshare and ip in the PATH.
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "clients"))

import manual
import mysqltest
from cluster import Cluster, free_address  # type: ignore[import-not-found]

ROOT = Path(__file__).resolve().parents[2]
# Each suite, and the binaries that it needs besides tidb-server.
SUITES = {
    "integration": [],
    "placement": [],
    "lightning": ["dumpling", "tidb-lightning", "tidb-lightning-ctl"],
    "sql-diff": [],
    "manual": [],
}
# These files race with TiDB's background work, such as loading statistics, so they get one rerun.
TIMING_DEPENDENT = {
    "ddl/db_partition",
    "explain_easy_stats",
    "planner/core/issuetest/planner_issue",
    "planner/core/rule_join_reorder",
}
SETTINGS = ["memory.limit=2GiB", "schedule.low-space-ratio=1.0"]
START_TIMEOUT_S = 300
SCRIPT_TIMEOUT_S = 3600


def main() -> int:
    args = parse_arguments()
    if not args.isolated:
        # TiDB's files name external services, and its root user has no password.
        unshare = ["unshare", "--map-root-user", "--net", "sh", "-c"]
        unshare += ['ip link set lo up && exec "$@"', "sh"]
        os.execvp("unshare", [*unshare, sys.executable, sys.argv[0], "--isolated", *sys.argv[1:]])

    # Stop the servers after SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    scratch = Path(tempfile.mkdtemp(prefix="tinykv-tidb-")).resolve()
    print(f"logs and diffs are in {scratch}, which is kept after a failure", flush=True)
    os.environ.update(TMPDIR=str(scratch), PATH=f"{args.binaries}:{os.environ['PATH']}")
    os.environ.pop("PYTHONOPTIMIZE", None)  # It would disable the scripts' assertions.

    failed = []
    for suite in args.suites:
        (scratch / suite).mkdir()
        os.chdir(scratch / suite)
        try:
            passed = run_suite(suite, args)
        except (AssertionError, OSError, subprocess.TimeoutExpired, *mysqltest.ERRORS):
            traceback.print_exc()
            passed = False
        if not passed:
            failed.append(suite)

    if failed:
        print(f"FAILED suites: {', '.join(failed)}; see {scratch}")
    else:
        shutil.rmtree(scratch)
    print(f"{len(args.suites) - len(failed)} of {len(args.suites)} suites passed")
    return 1 if failed else 0


def parse_arguments() -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(prog="tests/tidb", description=__doc__)
    parser.add_argument("checkout", type=path, help="TiDB's source, which is only read")
    parser.add_argument("binaries", type=path, help="the directory with TiDB's binaries")
    parser.add_argument("--tinykv", type=path, required=True, help="the binary to test")
    parser.add_argument(
        "--suites", nargs="+", choices=SUITES, help="by default all, or integration with --files"
    )
    parser.add_argument("--files", nargs="+", help="integration files, such as 'expression/*'")
    parser.add_argument("--sample", type=int, default=sys.maxsize, help="run only so many files")
    parser.add_argument("--seed", type=int, default=1, help="selects the sample")
    parser.add_argument("--queries", type=int, default=2000, help="for each of two sql-diff runs")
    parser.add_argument("--rows", type=int, default=50_000, help="for each of Lightning's tables")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()

    args.suites = list(dict.fromkeys(args.suites or (["integration"] if args.files else SUITES)))
    if args.files and "integration" not in args.suites:
        parser.error("--files has no effect: add integration to --suites")
    if min(args.queries, args.rows, args.sample) < 1:
        parser.error("--queries, --rows and --sample must be positive")

    binaries = ["tidb-server", *(name for suite in args.suites for name in SUITES[suite])]
    needed = ["mysql", "unshare", "ip", args.tinykv, *(args.binaries / name for name in binaries)]
    if missing := [str(name) for name in needed if not shutil.which(name)]:
        parser.error(f"missing executables: {', '.join(missing)}")

    args.source = args.checkout / "tests/integrationtest"
    tests = args.source / "t"
    files: set[Path] = set()
    for pattern in args.files or ["**/*"]:
        if not (found := list(tests.glob(f"./{pattern}.test"))):
            parser.error(f"no file matches {tests}/{pattern}.test")
        files.update(found)
    sample = random.Random(args.seed).sample(sorted(files), min(args.sample, len(files)))
    args.files = [str(file.relative_to(tests).with_suffix("")) for file in sorted(sample)]
    return args


def run_suite(suite: str, args: argparse.Namespace) -> bool:
    """Runs a suite in the current directory, and returns whether it passed."""
    if suite == "integration":
        return run_integration(args)
    if suite == "manual":
        with tidb(args.tinykv, "cluster") as (port, endpoints):
            manual.run(args.tinykv, endpoints, port)
        return True
    if suite == "sql-diff":
        with tidb(args.tinykv, "cluster") as (port, _):
            command = ["dev/sql-diff", f"127.0.0.1:{port}", f"--queries={args.queries}"]
            passed = run_script("sql-diff", *command, "--seed=1")
            writes = ["--seed=2", "--shapes", "insert", "update", "delete"]
            return run_script("sql-diff-writes", *command, *writes) and passed
    rest = {"placement": ["tidb-server", os.getcwd()], "lightning": [os.getcwd(), str(args.rows)]}
    return run_script(suite, f"tests/clients/tidb_{suite}.py", args.tinykv, *rest[suite])


def run_integration(args: argparse.Namespace) -> bool:
    # LOAD STATS reads these files from the client's current directory.
    shutil.unpack_archive(args.source / "s.zip")
    diffs = run_files(args, args.files, "first")
    reruns = [name for name, diff in diffs.items() if diff and name in TIMING_DEPENDENT]
    if reruns:
        diffs.update(run_files(args, reruns, "rerun"))

    failed = [name for name, diff in diffs.items() if diff]
    expected = [name for name in failed if is_expected(name, diffs[name])]
    for name in reruns:
        print(f"rerun: {name} depends on timing, and failed its first attempt")
    for name in failed:
        if name in expected:
            print(f"expected failure: {name}, because TiDB was built without gb18030_weight.data")
        else:
            print(f"FAILED {name}")
    print(f"integration: {len(diffs) - len(failed)} of {len(diffs)} files passed", flush=True)
    return failed == expected and len(failed) < len(diffs)


def run_files(args: argparse.Namespace, names: list[str], attempt: str) -> dict[str, list[str]]:
    """Runs integration files on a new cluster, and returns their diffs from the .result files."""
    diffs = {}
    with tidb(args.tinykv, attempt, f"--config={args.source}/config.toml") as (port, _):
        for name in names:
            result = args.source / f"r/{name}.result"
            if not result.exists():
                # config.toml enables the new collations.
                result = args.source / f"r/{name}_enabled.result"
            db = name.replace("/", "__")
            start = time.monotonic()
            found = mysqltest.run(args.source / f"t/{name}.test", port, db)
            diff = list(difflib.unified_diff(mysqltest.read_lines(result), found, lineterm=""))
            if diff:
                Path(attempt, f"{db}.diff").write_bytes(mysqltest.encode("\n".join(diff)))
            verdict = "differs" if diff else "ok"
            print(f"{verdict} {name} ({time.monotonic() - start:.0f} s)", flush=True)
            diffs[name] = diff
    return diffs


def is_expected(name: str, diff: list[str]) -> bool:
    """Returns whether the file's only new output is the panic of a TiDB without GB18030 weights."""
    panic = r"runtime error: slice bounds out of range \[:\d+\] with capacity 0$"
    added = [line for line in diff[2:] if line.startswith("+")]
    return name == "executor/charset" and bool(added) and all(re.search(panic, it) for it in added)


def run_script(name: str, script: str, *arguments: str) -> bool:
    """Runs a Python script, prints its last line, and returns whether it passed."""
    log = Path(f"{name}.out")
    with spawn([sys.executable, str(ROOT / script), *arguments], log) as process:
        status = process.wait(SCRIPT_TIMEOUT_S)
    last = log.read_text(errors="replace").rstrip().rpartition("\n")[2]
    print(f"{name}: {last}" + (f" (exit status {status})" if status else ""), flush=True)
    return status == 0 and bool(re.match(r"[1-9]\d* (checks passed|queries, 0 diff)", last))


@contextlib.contextmanager
def tidb(tinykv: Path, directory: str, *flags: str) -> Iterator[tuple[int, str]]:
    """Starts TiDB on a new cluster with one store, and yields its SQL port and the endpoints."""
    port, status_port = (int(free_address().split(":")[1]) for _ in range(2))
    log = Path(directory, "tidb.log").resolve()
    with Cluster(tinykv, directory, 1, SETTINGS) as cluster:
        command = ["env", "TZ=Asia/Shanghai", "tidb-server", *flags, f"--temp-dir={log.parent}"]
        command += ["--store=tikv", f"--path={cluster.endpoints}", "--host=127.0.0.1", f"-P={port}"]
        command += ["--status-host=127.0.0.1", f"--status={status_port}", "--socket="]
        with spawn(command, log) as server:
            deadline = time.monotonic() + START_TIMEOUT_S
            while True:
                with contextlib.suppress(*mysqltest.ERRORS), mysqltest.Session(port):
                    break
                if server.poll() is not None or time.monotonic() > deadline:
                    raise AssertionError(f"TiDB did not start: see {log}")
                time.sleep(0.2)
            yield port, cluster.endpoints


@contextlib.contextmanager
def spawn(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a process. On exit, kills the process and its descendants."""
    with log.open("wb") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


if __name__ == "__main__":
    sys.exit(main())
