"""The section that runs the same TiDB on both products. Needs `mysql` and `sysbench`."""

import re
import subprocess
import time

from tidb import Tidb
from tikv.clusters import Shape, Side
from tikv.comparison import Comparison, Sample

ROWS = 250_000
ROWS_PER_INSERT = 25_000

# A query runs several times per call of `mysql`, whose start would otherwise count for much.
REPEATS = 3

TABLE = """CREATE TABLE facts (
    id bigint primary key, customer int, quantity decimal(15,2), price decimal(15,2),
    flag char(1), shipped date, comment varchar(60), doc json, key (customer));"""
INSERT = """INSERT INTO facts SELECT
    id, id * 7919 % 20000, id % 50, id * 31 % 100000 / 100, char(65 + id % 3),
    date_add('1995-01-01', interval id % 2000 day), concat(md5(id), ' note ', id % 97),
    json_object('size', id % 11, 'tag', left(md5(id), 4))
    FROM sbtest1 WHERE id > {} AND id <= {};"""
QUERIES = {
    "count": "SELECT count(*) FROM facts USE INDEX ();",
    "index_count": "SELECT count(*) FROM facts USE INDEX (customer);",
    "filter": """SELECT sum(price * quantity) FROM facts
        WHERE shipped BETWEEN '1996-01-01' AND '1997-01-01' AND quantity < 24;""",
    "few_groups": """SELECT flag, sum(quantity), avg(price), count(*) FROM facts
        GROUP BY flag ORDER BY flag;""",
    "many_groups": """SELECT /*+ agg_to_cop() */ customer, sum(price) s FROM facts USE INDEX ()
        GROUP BY customer ORDER BY s DESC, customer LIMIT 5;""",
    "top": "SELECT id FROM facts ORDER BY price DESC, id LIMIT 10;",
    "like": "SELECT count(*) FROM facts WHERE comment LIKE '%abc%';",
    "json": "SELECT count(*) FROM facts WHERE doc->'$.size' = 3;",
    "lookup": "SELECT sum(price) FROM facts USE INDEX (customer) WHERE customer < 2000;",
    "all_rows": """SELECT max(comment), max(n)
        FROM (SELECT comment, row_number() OVER () n FROM facts) t;""",
}

# Whether each test of sysbench writes.
SYSBENCH = {
    "point_select": False,
    "read_only": False,
    "update_index": True,
    "read_write": True,
    "insert": True,
}


class Databases:
    def __init__(self, c: Comparison) -> None:
        self.c = c
        self.rows = c.scaled(ROWS, 2000)
        self.servers = {
            side: Tidb(c.args.tidb, side.cluster.endpoints, side.folder, c.stack)
            for side in c.sides
        }
        for server in self.servers.values():
            server.wait_until_ready()
            server.run(f"SET GLOBAL tidb_enable_auto_analyze = 0; {TABLE}")

    def sysbench(self, side: Side, test: str, *options: str) -> subprocess.Popen[str]:
        command = ["sysbench", f"oltp_{test}", f"--table-size={self.rows}", "--rand-type=uniform"]
        command += ["--mysql-host=127.0.0.1", f"--mysql-port={self.servers[side].port}"]
        command += ["--mysql-user=root", "--mysql-db=test", *options]
        return self.c.spawn(command, stdout=subprocess.PIPE)

    def load(self) -> None:
        c = self.c
        # TiDB leaves a gap in the IDs at each refill of its cache. sysbench has no option for that
        # cache, but copies the engine into the table's options.
        engine = f"innodb AUTO_ID_CACHE = {2 * self.rows}"
        options = [f"--mysql-storage-engine={engine}", "--create-secondary=off", "prepare"]
        for process in [self.sysbench(side, "common", *options) for side in c.sides]:
            output_of(process)
        for side in c.sides:
            side.active_at = time.monotonic()
        c.settle()

        # TiDB's background requests belong to the idle cost.
        c.measure_idle()

        firsts = range(0, self.rows, ROWS_PER_INSERT)
        inserts = [INSERT.format(first, first + ROWS_PER_INSERT) for first in firsts]
        self.bulk("insert_select", inserts, min(c.args.rounds, len(inserts)))
        self.bulk("add_index", ["CREATE INDEX k_1 ON sbtest1 (k);"], 1)
        self.query("analyze", "ANALYZE TABLE facts ALL COLUMNS;", repeats=1)
        for server in self.servers.values():
            server.run("ANALYZE TABLE sbtest1")
            count = int(server.run(QUERIES["count"]))
            c.require(count == self.rows, f"a table has {count} rows instead of {self.rows}")

    def bulk(self, row: str, statements: list[str], parts: int) -> None:
        def run(side: Side, part: int) -> float:
            first, end = (len(statements) * it // parts for it in (part, part + 1))
            start = time.monotonic()
            self.servers[side].run("".join(statements[first:end]))
            return time.monotonic() - start

        self.c.bulk(row, run, parts)

    def query(self, row: str, text: str, repeats: int) -> None:
        results = set()

        def run(side: Side, _: int) -> Sample:
            start = side.usage()
            results.add(self.servers[side].run(text * repeats))
            usage = side.usage().since(start)
            return Sample(repeats, repeats / usage.seconds, usage, {})

        self.c.record(row, self.c.interleave(run), writes=False)
        self.c.require(len(results) == 1, f"{row}: the results differ: {results}")

    def transactions(self, test: str) -> None:
        # The start of sysbench takes a larger share of a short run than that of go-bench.
        seconds = max(round(1.5 * self.c.args.seconds), 1)

        def run(side: Side, _: int) -> Sample:
            start = side.usage()
            # A deadlock or a write conflict restarts the transaction.
            options = ["--threads=16", f"--time={seconds}", "--mysql-ignore-errors=1213,8002,9007"]
            text = output_of(self.sysbench(side, test, *options, "run"))
            count, rate = re.findall(r"transactions: +(\d+) +\(([\d.]+) per sec", text)[0]
            conflicts = int(re.findall(r"ignored errors: +(\d+)", text)[0])
            usage = side.usage().since(start)
            return Sample(int(count), float(rate), usage, {"conflicts": conflicts})

        self.c.record(test, self.c.interleave(run), writes=SYSBENCH[test])


def sql(c: Comparison) -> None:
    c.start(Shape())
    c.keep_cached()
    databases = Databases(c)
    databases.load()
    for row, text in QUERIES.items():
        databases.query(row, text, REPEATS)
    with c.limited(c.args.quota):
        for test in SYSBENCH:
            databases.transactions(test)
    c.require_soon(Side.is_replicated, "lacks up-to-date replicas")
    c.require_ssts(compacted=False)


def output_of(sysbench: subprocess.Popen[str]) -> str:
    output = sysbench.communicate()[0]
    if sysbench.returncode != 0:
        raise RuntimeError(f"sysbench failed: {output[-1000:]}")
    return output
