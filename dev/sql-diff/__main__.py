"""Compares the results of generated queries with pushdown and without it, on a running TiDB.

The tester replaces mysql.expr_pushdown_blacklist while it runs, which affects every session. Use a
server of its own. The exit status is 1 if there is a difference, and 2 if the run is incomplete.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time

from catalog import FUNCTIONS
from domains import COLUMN_TYPES
from excuse import excuses
from generate import Generator
from query import SHAPES
from report import Report
from shrink import shrink
from tidb import Login, Server, ServerError, connect

# Each batch has a new table, and switches the blacklist.
BATCH_QUERIES = 5000
# One query in this many is also explained.
EXPLAIN_INTERVAL = 20


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="sql-diff", description=__doc__)
    parser.add_argument("address", type=address, help="TiDB's HOST:PORT")
    parser.add_argument("--user", default="root", help="the password is read from MYSQL_PWD")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--queries", type=positive, default=100_000)
    parser.add_argument("--connections", type=positive, default=4)
    parser.add_argument(
        "--shrink", type=positive, default=100, help="the most differences to shrink per batch"
    )
    parser.add_argument(
        "--functions",
        nargs="+",
        choices=FUNCTIONS,
        default=FUNCTIONS,
        metavar="NAME",
        help="the outermost functions of the expressions, all by default",
    )
    parser.add_argument(
        "--shapes",
        nargs="+",
        choices=list(SHAPES),
        default=list(SHAPES),
        help="the kinds of statement, all by default",
    )
    return parser.parse_args()


def address(text: str) -> tuple[str, int]:
    host, port = text.rsplit(":", 1)
    return host.strip("[]"), int(port)


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return int(text)


def run_batch(
    server: Server, generator: Generator, count: int, shrink_max: int, report: Report
) -> None:
    for statement in generator.table():
        server.admin.execute(statement)
    table = server.admin.execute(f"SELECT {', '.join(COLUMN_TYPES)} FROM t ORDER BY id")
    queries = generator.queries(count)

    sample = queries[::EXPLAIN_INTERVAL]
    for query, (pushed, reference) in zip(sample, server.explain(sample), strict=False):
        if reference.functions():
            raise ServerError(f"the blacklist does not stop {reference.pushed} in {query.sql()}")
        report.add_plan(pushed)

    comparisons = server.compare(queries)
    differences = []
    for one, found in zip(comparisons, excuses(comparisons, server.compare), strict=False):
        report.add_comparison(one, found)
        if found is None:
            differences.append(one)

    differences.sort(key=lambda one: (report.familiarity(one), one.difference() or 0))
    minimal = shrink(differences[:shrink_max], server.compare)
    for one, plans in zip(minimal, server.explain([one.query for one in minimal]), strict=False):
        report.add_minimal(one, plans, table)


def main() -> int:
    arguments = parse_arguments()
    # Restore the blacklist after SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    host, port = arguments.address
    login = Login(host, port, arguments.user, os.environ.get("MYSQL_PWD", ""))
    generator = Generator(arguments.seed, arguments.functions, arguments.shapes)
    report = Report()
    start, failure = time.monotonic(), None
    try:
        with connect(login, arguments.connections) as server:
            while report.queries < arguments.queries:
                count = min(BATCH_QUERIES, arguments.queries - report.queries)
                run_batch(server, generator, count, arguments.shrink, report)
                print(f"{time.monotonic() - start:.0f} s: {report.summary()}", file=sys.stderr)
        if not report.has_pushdown():
            failure = "no sampled plan pushes a function down, so the run has tested nothing"
    except ServerError as error:
        failure = str(error)
    except KeyboardInterrupt:
        failure = "interrupted"
    if report.queries:
        print("\n".join(report.lines()))
    if failure:
        print(f"error: {failure}", file=sys.stderr)
        return 2
    return 1 if report.differences else 0


if __name__ == "__main__":
    sys.exit(main())
