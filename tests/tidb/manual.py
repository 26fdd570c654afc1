"""Runs the SQL of the troubleshooting page, with the IDs that tinykv's commands print."""

from __future__ import annotations

import json
import re
import subprocess
import time
from pathlib import Path

import mysqltest

PAGE = Path(__file__).resolve().parents[2] / "docs/operating/troubleshooting.md"
RELEASE_TIMEOUT_S = 60


def run(tinykv: Path, endpoints: str, port: int) -> None:
    """Raises AssertionError if a recipe does not lead to its table or session."""
    table_query, session_query, list_query = re.findall(r"```sql\n(.*?)```", PAGE.read_text(), re.S)
    admin = mysqltest.Session(port, db="test")

    def query(sql: str) -> list[list[str]]:
        return admin.execute(sql)[0][1:]

    def find_holder(text: str) -> tuple[str, list[str]]:
        """Returns the transaction whose key contains `text`, and the key's table and partition."""
        command = [str(tinykv), "locks", "-o", "json", "-e", endpoints]
        holders = json.loads(subprocess.check_output(command))["holders"]
        [holder] = [it for it in holders if text in it["label"]]
        [table] = query(table_query.replace("114", holder["label"].split()[1]))
        return str(holder["start_ts"]), table

    def kill(session_id: str, retry: str, expected: str) -> None:
        """Ends a session, and waits until the query `retry` gets that session's lock."""
        admin.execute(f"KILL {session_id}")
        deadline = time.monotonic() + RELEASE_TIMEOUT_S
        while query(retry) != [[expected]]:
            assert time.monotonic() < deadline, f"KILL has not released the lock of: {retry}"

    admin.execute("CREATE TABLE plain (id INT PRIMARY KEY CLUSTERED)")
    admin.execute(
        "CREATE TABLE parts (id INT PRIMARY KEY CLUSTERED) PARTITION BY HASH (id) PARTITIONS 2"
    )
    for name, partition, row in [("plain", "NULL", "7001"), ("parts", "p1", "7003")]:
        admin.execute(f"INSERT INTO {name} VALUES ({row})")
        lock = f"SELECT id FROM {name} WHERE id = {row} FOR UPDATE"
        holder = mysqltest.Session(port, db="test")
        holder.execute("BEGIN PESSIMISTIC")
        holder.execute(lock)

        start_ts, table = find_holder(f"row] {row}")
        assert table == ["test", name, partition], table
        [session] = query(re.sub(r"\d{18}", start_ts, session_query))
        assert session[1] == holder.execute("SELECT CONNECTION_ID()")[0][1][0], session
        admin.execute("BEGIN PESSIMISTIC")
        kill(session[1], lock, row)
        admin.execute("ROLLBACK")

    holder = mysqltest.Session(port, db="mysql")
    holder.execute("SELECT GET_LOCK('leader', 1)")
    start_ts, table = find_holder("leader")
    assert table == ["mysql", "advisory_locks", "NULL"], table
    assert query(re.sub(r"\d{18}", start_ts, session_query)) == []
    [connection] = [row for row in query(list_query) if row[4] == "mysql"]
    kill(connection[1], "SELECT GET_LOCK('leader', 1)", "1")
