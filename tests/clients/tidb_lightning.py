"""Exports a database with Dumpling, and imports it again with TiDB Lightning's physical mode.

Usage: tidb_lightning.py TINYKV SCRATCH_DIRECTORY [ROWS_PER_TABLE]
The PATH needs mysql, tidb-server, dumpling, tidb-lightning and tidb-lightning-ctl.
"""

import subprocess
import sys
import time
from pathlib import Path

from checks import Checks
from cluster import Cluster, free_address

TINYKV, SCRATCH = sys.argv[1:3]
SETTINGS = ["memory.limit=512MiB", "schedule.low-space-ratio=1.0"]
PORT = free_address().split(":")[1]
STATUS_PORT = free_address().split(":")[1]
MYSQL = f"mysql --no-defaults --default-character-set=utf8mb4 -h127.0.0.1 -P{PORT} -uroot -NB"
ROWS = int(sys.argv[3]) if sys.argv[3:] else 50_000
# The keys and options of each table.
TABLES = {
    "clustered": "PRIMARY KEY (id), UNIQUE (name), KEY (price, day))",
    "by_name": "PRIMARY KEY (name) CLUSTERED, KEY (id))",
    "heap": "KEY (name))",
    "parts": "PRIMARY KEY (id), KEY (day)) PARTITION BY HASH (id) PARTITIONS 4",
}
# Each configuration, and the option that its error must name.
REJECTED = {
    'tikv-importer.pause-pd-scheduler-scope = "global"': "pause-pd-scheduler-scope",
    'tikv-importer.compress-kv-pairs = "gzip"': "compress-kv-pairs",
    "post-restore.compact = true": "post-restore.compact",
}
ACCEPTED = [
    "",
    'conflict.strategy = "replace"',
    'tikv-importer.store-write-bwlimit = "64MiB"',
    "tikv-importer.parallel-import = true",
    "tikv-importer.add-index-by-sql = true",
    "post-restore.checksum-via-sql = true",
]
check = Checks()


def attempt(command, stdin=""):
    return subprocess.run(
        command.split(), cwd=SCRATCH, input=stdin, capture_output=True, text=True, timeout=600
    )


def run(command, stdin=""):
    result = attempt(command, stdin)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def create_database():
    deadline = time.monotonic() + 180
    while attempt(MYSQL, "SELECT 1").returncode != 0 and time.monotonic() < deadline:
        time.sleep(1)

    run(MYSQL, "CREATE DATABASE shop")
    for table, keys in TABLES.items():
        statements = f"""
            CREATE TABLE shop.{table}
                (id BIGINT, name VARCHAR(40), price DECIMAL(12, 2), day DATE, tags JSON, {keys};
            SET cte_max_recursion_depth = {ROWS};
            INSERT INTO shop.{table}
            WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS})
            SELECT i, CONCAT('é', MD5(i)), NULLIF(i % 97, 0) / 4, FROM_DAYS(730000 + i),
                JSON_ARRAY(i) FROM n"""
        run(MYSQL, statements)


def checked_rows():
    statements = "ADMIN CHECK TABLE shop.{0}; SELECT * FROM shop.{0} ORDER BY id;"
    return run(MYSQL, "".join(map(statements.format, TABLES))).splitlines()


def prepare_import(number, config):
    """Drops the database, and returns the command that imports it with `config`."""
    run(MYSQL, "DROP DATABASE IF EXISTS shop")
    Path(SCRATCH, "lightning.toml").write_text(f'checkpoint.dsn = "checkpoint{number}"\n{config}')
    return f"tidb-lightning -config lightning.toml -sorted-kv-dir sorted{number}"


def check_rejected(command, option):
    result = attempt(command)
    assert result.returncode != 0, result
    assert option in result.stdout + result.stderr, result
    check.ok(f"the error names {option}")


def check_imports(endpoints):
    rows = checked_rows()
    check.equal("the exported rows", len(rows), ROWS * len(TABLES))
    run(f"dumpling -h 127.0.0.1 -P {PORT} -B shop -o dump --status-addr {free_address()}")

    flags = f"-backend local -d dump -pd-urls {endpoints} -log-file lightning.log"
    flags += f" -tidb-host 127.0.0.1 -tidb-port {PORT} -tidb-status {STATUS_PORT}"
    for number, config in enumerate([*ACCEPTED, *REJECTED]):
        command = f"{prepare_import(number, config)} {flags}"
        if config in REJECTED:
            check_rejected(command, REJECTED[config])
        else:
            run(command)
            check.equal(f"equal rows with {config or 'the defaults'}", checked_rows() == rows, True)

    control = f"tidb-lightning-ctl {flags} -sorted-kv-dir sorted"
    check_rejected(f"{control} --compact", "--compact")
    # This command prints each store's error, and always exits with 0.
    modes = attempt(f"{control} --fetch-mode").stderr
    check.equal("each store's error names --fetch-mode", modes.count("--fetch-mode"), 3)


def main():
    with Cluster(TINYKV, Path(SCRATCH, "cluster"), 3, SETTINGS, 3) as cluster:
        command = f"tidb-server --store=tikv --path={cluster.endpoints} --log-file=tidb.log"
        command += f" --host=127.0.0.1 -P={PORT} --status-host=127.0.0.1 --status={STATUS_PORT}"
        with subprocess.Popen([*command.split(), "--socket=", "--temp-dir=."], cwd=SCRATCH) as tidb:
            try:
                create_database()
                check_imports(cluster.endpoints)
            finally:
                tidb.kill()
    check.done()


main()
