"""Runs queries on a TiDB server, with pushdown and without it."""

from __future__ import annotations

import contextlib
import queue
import re
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, TypeVar

import pymysql  # type: ignore[import-untyped]
from catalog import BLACKLIST
from outcome import Comparison, Message, Outcome, Row
from query import Query, Settings

T = TypeVar("T")

_BLACKLIST_TABLE = "mysql.expr_pushdown_blacklist"
_RELOAD_BLACKLIST = "ADMIN RELOAD EXPR_PUSHDOWN_BLACKLIST"
_INAPPLICABLE_HINT = 1815
_CLIENT_ERRORS = range(2000, 3000)
_TIMEOUT_S = 120
# A connection takes this many consecutive queries at a time.
_QUERIES_PER_TASK = 25


class ServerError(Exception):
    """The server cannot be reached, or a statement of the tester itself failed."""


class Login(NamedTuple):
    host: str
    port: int
    user: str
    password: str


class Plan(NamedTuple):
    """The result of EXPLAIN."""

    # The descriptions of the operators that run in the store, other than scans.
    pushed: str
    # The signatures of the outermost functions that TiDB did not push down.
    rejected: list[str]

    def functions(self) -> set[str]:
        return set(re.findall(r"(\w+)\(", self.pushed)).intersection(BLACKLIST)


class Session:
    """One connection. Values are the bytes of MySQL's text protocol."""

    def __init__(self, login: Login) -> None:
        try:
            self._connection = pymysql.connect(
                **login._asdict(),
                charset="utf8mb4",
                use_unicode=False,
                conv={},
                autocommit=True,
                read_timeout=_TIMEOUT_S,
            )
        except pymysql.MySQLError as error:
            raise ServerError(f"cannot connect to {login.host}:{login.port}: {error}") from error
        self._cursor = self._connection.cursor()
        self._settings: Settings | None = None

    def close(self) -> None:
        self._connection.close()

    def execute(self, statement: str) -> list[Row]:
        try:
            self._cursor.execute(statement)
        except pymysql.MySQLError as error:
            raise ServerError(f"{statement[:200]} failed: {error}") from error
        return list(self._cursor.fetchall())

    def run(self, query: Query) -> Outcome:
        if not query.is_write():
            outcome = self._attempt(query.sql(), query.settings)
            is_ordered = query.shape == "top-n"
            rows = outcome.rows if is_ordered else tuple(sorted(outcome.rows, key=repr))
            return outcome._replace(rows=rows)
        self.execute("BEGIN OPTIMISTIC")
        outcome = self._attempt(query.sql(), query.settings)
        if not outcome.error:
            selected = {(b"%d" % n,) for n in query.rows}
            selected.difference_update(self.execute(query.unchanged_sql()))
            outcome = outcome._replace(rows=tuple(sorted(selected, key=repr)))
        self.execute("ROLLBACK")
        return outcome

    def explain(self, query: Query) -> Plan:
        outcome = self._attempt(f"EXPLAIN FORMAT = 'brief' {query.sql()}", query.settings)
        operators = [[_text(cell) for cell in row] for row in outcome.rows]
        pushed = [row[4] for row in operators if row[2] == "cop[tikv]" and "Scan" not in row[0]]
        warnings = " ".join(warning.text for warning in outcome.warnings)
        return Plan(" <- ".join(pushed), sorted(set(re.findall(r"signature: (\w+)", warnings))))

    def _attempt(self, statement: str, settings: Settings) -> Outcome:
        if self._settings != settings:
            self.execute(settings.sql())
            self._settings = settings
        try:
            self._cursor.execute(statement)
        except pymysql.MySQLError as error:
            if len(error.args) != 2 or error.args[0] in _CLIENT_ERRORS or not error.args[0]:
                raise ServerError(f"lost the connection during {statement}: {error}") from error
            return Outcome(error=Message(*error.args))
        rows = tuple(self._cursor.fetchall())
        listed = self.execute("SHOW WARNINGS") if self._cursor.warning_count else []
        warnings = (Message(int(_text(code)), _text(text)) for _, code, text in listed)
        return Outcome(rows, tuple(sorted(w for w in warnings if w.code != _INAPPLICABLE_HINT)))


class Server:
    """A pool of sessions in a scratch database. `connect` creates one."""

    def __init__(self, admin: Session, sessions: list[Session], pool: ThreadPoolExecutor) -> None:
        self.admin = admin
        self._sessions = sessions
        self._pool = pool
        self._idle: queue.SimpleQueue[Session] = queue.SimpleQueue()
        for session in sessions:
            self._idle.put(session)

    def compare(self, queries: Sequence[Query]) -> list[Comparison]:
        outcomes = self._on_both_sides(Session.run, queries)
        return [Comparison(query, *pair) for query, pair in zip(queries, outcomes, strict=False)]

    def explain(self, queries: Sequence[Query]) -> list[tuple[Plan, Plan]]:
        """Returns the plan of each query with pushdown, and without it."""
        return self._on_both_sides(Session.explain, queries)

    def _on_both_sides(
        self, action: Callable[[Session, Query], T], queries: Sequence[Query]
    ) -> list[tuple[T, T]]:
        def task(start: int) -> list[T]:
            session = self._idle.get()
            try:
                return [action(session, q) for q in queries[start : start + _QUERIES_PER_TASK]]
            finally:
                self._idle.put(session)

        def side(store_type: str, switch: str) -> list[T]:
            self.admin.execute(f"UPDATE {_BLACKLIST_TABLE} SET store_type = '{store_type}'")
            self.admin.execute(_RELOAD_BLACKLIST)
            for session in self._sessions:
                session.execute(
                    f"SET tidb_enable_chunk_rpc = {switch}, "
                    f"tidb_opt_projection_push_down = {switch}"
                )
            tasks = self._pool.map(task, range(0, len(queries), _QUERIES_PER_TASK))
            return [result for results in tasks for result in results]

        # With every store type in a row, TiDB would also stop deriving key ranges.
        return (
            list(zip(side("tiflash", "ON"), side("tikv", "OFF"), strict=False)) if queries else []
        )


@contextlib.contextmanager
def connect(login: Login, connections: int) -> Iterator[Server]:
    """Creates a scratch database. On exit, drops the database and restores the blacklist."""
    database = f"sql_diff_{uuid.uuid4().hex[:8]}"
    with contextlib.ExitStack() as stack:

        def open_session() -> Session:
            return stack.enter_context(contextlib.closing(Session(login)))

        # An interrupt can leave a connection in mid-statement, so the cleanup has its own.
        cleanup = open_session()
        saved = cleanup.execute(
            "SELECT CONCAT('(', QUOTE(name), ',', QUOTE(store_type), ',', QUOTE(reason), ')') "
            f"FROM {_BLACKLIST_TABLE}"
        )
        cleanup.execute("SET wait_timeout = 31536000")
        cleanup.execute(f"CREATE DATABASE {database}")
        stack.callback(cleanup.execute, f"DROP DATABASE {database}")
        stack.callback(_set_blacklist, cleanup, [_text(row[0]) for row in saved])
        admin, *sessions = (open_session() for _ in range(1 + connections))
        for session in (admin, *sessions):
            session.execute(f"USE {database}")
        admin.execute("SET time_zone = 'UTC', sql_mode = 'ALLOW_INVALID_DATES'")
        admin.execute("CREATE TABLE sink (n INT)")
        _set_blacklist(admin, [f"('{name}', 'tiflash', 'sql-diff')" for name in BLACKLIST])
        yield Server(admin, sessions, stack.enter_context(ThreadPoolExecutor(connections)))


def _set_blacklist(session: Session, rows: Sequence[str]) -> None:
    session.execute("BEGIN")
    session.execute(f"DELETE FROM {_BLACKLIST_TABLE}")
    if rows:
        columns = "name, store_type, reason"
        session.execute(f"INSERT INTO {_BLACKLIST_TABLE} ({columns}) VALUES {', '.join(rows)}")
    session.execute("COMMIT")
    session.execute(_RELOAD_BLACKLIST)


def _text(value: bytes | None) -> str:
    return (value or b"").decode(errors="replace")
