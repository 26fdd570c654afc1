"""Interprets the .test files of TiDB's integration suite, in place of TiDB's mysql-tester.

The output has the format of a .result file. A wrong outcome adds a line that starts with "RUNNER",
so the caller only has to compare the two.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pymysql  # type: ignore[import-untyped]

# The first row holds the column names.
Table = list[list[str]]

# The .result files were recorded with these settings.
SETTINGS = """SET time_zone = 'Asia/Shanghai', tidb_init_chunk_size = 1, tidb_max_chunk_size = 32,
    tidb_multi_statement_mode = 1, tidb_hash_join_concurrency = 1,
    tidb_enable_pseudo_for_outdated_stats = 0, tidb_enable_analyze_snapshot = 1,
    tidb_enable_clustered_index = 'int_only'"""
# These directives apply to the next statement only.
MODIFIERS = ("error", "sorted_result", "replace_column", "replace_regex")
STATEMENT_TIMEOUT_S = 300


class SqlError(Exception):
    """An error from the server. The arguments are its code and its line in a .result file."""


ERRORS = (SqlError, pymysql.MySQLError)


class Session(pymysql.Connection):  # type: ignore[misc]
    def __init__(self, port: int, user: str = "root", password: str = "", db: str = "") -> None:
        super().__init__(
            host="127.0.0.1",
            port=port,
            user=user,
            password=password,
            database=db or None,
            conv={},
            use_unicode=False,
            collation="utf8mb4_general_ci",
            autocommit=None,
            local_infile=True,
            ssl_disabled=True,
            client_flag=pymysql.constants.CLIENT.MULTI_STATEMENTS,
            read_timeout=STATEMENT_TIMEOUT_S,
        )
        self.execute(SETTINGS)

    def execute(self, sql: str) -> list[Table]:
        self.query(encode(sql))
        tables = []
        while True:
            if self._result.description:
                rows = [["NULL" if v is None else decode(v) for v in r] for r in self._result.rows]
                tables.append([[column[0] for column in self._result.description], *rows])
            if not self._result.has_next:
                return tables
            self.next_result()

    def databases(self) -> set[str]:
        return {row[0] for row in self.execute("SHOW DATABASES")[0][1:]}

    def output(self, sql: str, enabled: dict[str, bool], modifiers: dict[str, str]) -> list[str]:
        """Runs a statement, and returns its lines of the .result file."""
        lines = [sql] if enabled["query_log"] else []
        codes = [code.strip(" ;") for code in modifiers.get("error", "0").split(",")]
        try:
            tables = self.execute(sql[:-1] if sql.endswith(";") else sql)
        except SqlError as error:
            code, line = error.args
            # A single error may be given by name. Its line in the .result file has the code.
            if len(codes) == 1 and (code in codes or not codes[0].isdigit()):
                return [*lines, replace(line, modifiers).replace("\r", "")]
            if code not in codes:
                return [*lines, f"RUNNER: unexpected {line}"]
            return lines if codes[0] == "0" else [*lines, "Got one of the listed errors"]

        if "0" not in codes:
            lines.append(f"RUNNER: no error, expected {codes}")
        if enabled["result_log"]:
            lines += [line for table in tables for line in render(table, modifiers)]
        if enabled["info"]:
            lines.append(f"affected rows: {0 if tables else self.affected_rows()}")
            lines.append("info: " + decode((self._result.message or b"")[1:]))
        if enabled["warnings"] and len(warnings := self.execute("SHOW WARNINGS")[0]) > 1:
            lines += render(warnings, {**modifiers, "sorted_result": "", "replace_column": ""})
        return lines


def run(path: Path, port: int, db: str) -> list[str]:
    """Runs a file in the new database `db`. Raises one of `ERRORS` if setup or cleanup fails."""
    # Some files list the connections, so this one does not stay open.
    with Session(port) as admin:
        before = admin.databases()
        admin.execute(f"CREATE DATABASE `{db}`")

    lines = list(interpret(path, port, db))

    with Session(port) as admin:
        admin.execute("SET foreign_key_checks = 0")
        for name in admin.databases() - before:
            admin.execute(f"DROP DATABASE `{name.replace('`', '``')}`")
    return "\n".join([*lines, ""]).split("\n")


def interpret(path: Path, port: int, db: str) -> Iterator[str]:
    session = Session(port, db=db)
    sessions = {"default": session}
    enabled = {"warnings": False, "info": False, "result_log": True, "query_log": True}
    modifiers: dict[str, str] = {}
    try:
        for directive, text in parse(path):
            switch, _, option = directive.partition("_")
            if directive == "query":
                yield from session.output(text, enabled, modifiers)
                modifiers = {}
            elif directive in MODIFIERS:
                modifiers[directive] = text
            elif switch in ("enable", "disable") and option in enabled:
                enabled[option] = switch == "enable"
            elif directive == "echo":
                yield text
            elif directive == "connect":
                name, _host, *login = (part.strip() for part in text.strip("() ").split(","))
                session = sessions[name] = Session(port, *login[:3])
            elif directive == "connection":
                session = sessions[text]
            elif directive == "disconnect":
                sessions.pop(text).close()
                session = sessions["default"]
            else:
                yield f"RUNNER: unknown directive {directive}"
    except ERRORS as error:
        yield f"RUNNER: aborted by {error!r}"
    for session in sessions.values():
        session.close()


def parse(path: Path) -> Iterator[tuple[str, str]]:
    """Yields each directive with its argument. A statement has the directive "query"."""
    pending: list[str] = []
    for line in map(str.strip, read_lines(path)):
        if line.startswith("--"):
            directive, _, text = line[2:].strip().partition(" ")
            yield directive.lower().rstrip(";"), text.strip()
            continue
        line = re.sub(r";\s*(#|--|/\*)[^;]*$", ";", line)
        if not line or line.startswith("#") or (line == ";" and not pending):
            continue
        pending.append(line)
        if line.endswith(";"):
            sql, pending = "\n".join(pending), []
            found = re.match(r"(connect|connection|disconnect)\b(.*);", sql, re.I)
            yield (found[1].lower(), found[2].strip()) if found else ("query", sql)
    if pending:
        yield "query", "\n".join(pending)


def render(table: Table, modifiers: dict[str, str]) -> list[str]:
    header, *rows = table
    words = modifiers.get("replace_column", "").split()
    columns = dict(zip(map(int, words[::2]), words[1::2], strict=False))
    rows = [[columns.get(number, cell) for number, cell in enumerate(row, 1)] for row in rows]
    if "replace_regex" in modifiers:
        # After this directive, the .result files show an empty cell as NULL.
        rows = [[replace(cell, modifiers) or "NULL" for cell in row] for row in rows]
    if "sorted_result" in modifiers:
        # mysql-tester sorts NULL like an empty cell. The first sort breaks that tie, which would
        # otherwise depend on the order in which the regions respond.
        rows.sort(key=lambda row: [cell != "NULL" for cell in row])
        rows.sort(key=lambda row: [b"" if cell == "NULL" else encode(cell) for cell in row])
    return ["\t".join(row) for row in [header, *rows]]


def replace(text: str, modifiers: dict[str, str]) -> str:
    """Applies each /old/new/ of replace_regex, in which $1 or ${1} refers to a group."""
    pairs = re.findall(r"/((?:\\.|[^/\\])*)/((?:\\.|[^/\\])*)/", modifiers.get("replace_regex", ""))
    for old, new in pairs:
        text = re.sub(old, re.sub(r"\$\{?(\w+)\}?", r"\\g<\1>", new.replace("\\", "\\\\")), text)
    return text


def read_lines(path: Path) -> list[str]:
    return decode(path.read_bytes()).split("\n")


def decode(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def raise_error(packet: bytes) -> None:
    code = str(int.from_bytes(packet[1:3], "little"))
    raise SqlError(code, f"Error {code} ({decode(packet[4:9])}): {decode(packet[9:])}")


class Column(pymysql.protocol.FieldDescriptorPacket):  # type: ignore[misc]
    def __init__(self, data: bytes, _encoding: str) -> None:
        super().__init__(data, "latin1")
        self.name: str = decode(self.name.encode("latin1"))


# The .result files have SQL states, and invalid UTF-8 in errors and column names. PyMySQL has no
# option that preserves them.
pymysql.err.raise_mysql_exception = raise_error
pymysql.connections.FieldDescriptorPacket = Column
