"""Checks TiDB's placement policies on six stores, also after a split, a failover and a restore.

Usage: tidb_placement.py TINYKV TIDB_SERVER SCRATCH_DIRECTORY (needs `mysql` in the PATH)
"""

import contextlib
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

from checks import Checks
from cluster import Cluster, free_address

TINYKV, TIDB, SCRATCH = sys.argv[1:]
SETTINGS = ["memory.limit=256MiB", "schedule.low-space-ratio=1.0"]
PORT = free_address().split(":")[1]
# The zone of each store. Its letter is the label `region`.
ZONES = ["a1", "a2", "a3", "b1", "b2", "c1"]
# The options of each table's policy, and a pattern for the zones of "leader/voters/learners".
POLICIES = {
    "near": ('PRIMARY_REGION="b" REGIONS="b,c"', "b./b1b2c1/"),
    "pinned": ('CONSTRAINTS="[+region=a]"', "a./a1a2a3/"),
    "counted": ('CONSTRAINTS="{+region=a: 1, +region=b: 2}"', "../a.b1b2/"),
    "led": ('LEADER_CONSTRAINTS="[+region=c]" FOLLOWER_CONSTRAINTS="[-region=a]"', "c1/b1b2c1/"),
    "copied": ('LEARNERS=1 LEARNER_CONSTRAINTS="[+region=c]"', "../([ab].){3}/c1"),
    "spread": ('SURVIVAL_PREFERENCES="[region, zone]"', "../a.b.c1/"),
}
check = Checks()


def sql(statements: str) -> list[list[str]]:
    command = ["mysql", "--no-defaults", "-h127.0.0.1", f"-P{PORT}", "-uroot", "-NB", "test"]
    result = subprocess.run([*command, "-e", statements], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return [line.split("\t") for line in result.stdout.splitlines()]


def eventually(name: str, attempt: Callable[[], object]) -> None:
    deadline = time.monotonic() + 180
    while time.monotonic() < deadline:
        with contextlib.suppress(AssertionError):
            attempt()
            break
        time.sleep(1)
    else:
        attempt()
    check.ok(name)


def labelled_cluster(name: str, schedulers: int) -> Cluster:
    cluster = Cluster(TINYKV, Path(SCRATCH, name), len(ZONES), SETTINGS, schedulers)
    for store, zone in zip(cluster.stores, ZONES, strict=False):
        store.command += ["--config", f"node.labels=region={zone[0]},zone={zone}"]
    return cluster


@contextlib.contextmanager
def tidb(cluster: Cluster) -> Iterator[None]:
    Path(SCRATCH, "tidb.toml").write_text('labels = { zone = "c1" }')
    command = [TIDB, "--store=tikv", f"--path={cluster.endpoints}", "--config=tidb.toml"]
    command += ["--host=127.0.0.1", f"-P={PORT}", "--report-status=false", "--socket="]
    with subprocess.Popen([*command, "--log-file=tidb.log", "--temp-dir=."], cwd=SCRATCH) as server:
        try:
            eventually("TiDB starts", lambda: sql("SELECT 1"))
            yield
        finally:
            server.kill()


def assert_placed(cluster: Cluster, table: str, policy: str) -> None:
    stores = [entry["store"] for entry in cluster.ask("/pd/api/v1/stores")["stores"]]
    zones = {s["id"]: it["value"] for s in stores for it in s["labels"] if it["key"] == "zone"}
    ids = {int(row[0]) for row in sql(f"SHOW TABLE {table} REGIONS")}
    regions = [it for it in cluster.ask("/pd/api/v1/regions")["regions"] if it["id"] in ids]
    assert ids, f"{table}: no regions"
    assert len(regions) == len(ids), f"{table}: unknown regions"
    for region in regions:
        found = zones.get(region["leader"].get("store_id"), "")
        for is_learner in (False, True):
            peers = [peer for peer in region["peers"] if peer["is_learner"] == is_learner]
            found += "/" + "".join(sorted(zones[peer["store_id"]] for peer in peers))
        assert re.fullmatch(POLICIES[policy][1], found), f"{table}: {found}"


def assert_scheduled(cluster: Cluster) -> None:
    states = [row for row in sql("SHOW PLACEMENT") if not row[0].startswith("POLICY")]
    assert {row[2] for row in states} == {"SCHEDULED"}, states
    for name in POLICIES:
        assert_placed(cluster, name, name)
        assert sql(f"SELECT id FROM {name}") == [["1"]]
    assert_placed(cluster, "parts PARTITION (p0)", "near")
    assert_placed(cluster, "parts PARTITION (p1)", "pinned")


def assert_learner_reads(cluster: Cluster) -> None:
    command = cluster.stores[ZONES.index("c1")].command

    def count() -> int:
        url = f"http://{command[command.index('--status-addr') + 1]}/metrics"
        metrics = urllib.request.urlopen(url, timeout=5).read().decode()
        return sum(map(int, re.findall(r"^tinykv_stale_reads_total\S* (\d+)", metrics, re.M)))

    before = count()
    read = "SELECT id FROM copied AS OF TIMESTAMP NOW() - INTERVAL 5 SECOND WHERE id = 1;"
    assert sql("SET tidb_replica_read = 'closest-replicas';" + read * 20) == [["1"]] * 20
    assert count() >= before + 20, "another replica served the reads"


def main() -> None:
    backups = Path(SCRATCH, "backups")
    with labelled_cluster("source", 3) as cluster, tidb(cluster):
        for name, (options, _) in POLICIES.items():
            sql(f"CREATE PLACEMENT POLICY {name} {options}")
            sql(f"CREATE TABLE {name} (id INT PRIMARY KEY) PLACEMENT POLICY = {name}")
            sql(f"INSERT INTO {name} VALUES (1)")
        partitions = "PARTITION BY HASH (id) PARTITIONS 2"
        sql(f"CREATE TABLE parts (id INT) PLACEMENT POLICY = near {partitions}")
        sql("ALTER TABLE parts PARTITION p1 PLACEMENT POLICY = pinned")
        eventually("policies are met", lambda: assert_scheduled(cluster))
        eventually("the learner serves stale reads", lambda: assert_learner_reads(cluster))

        for name in POLICIES:
            sql(f"SPLIT TABLE {name} BY (100)")
        eventually("after a split", lambda: assert_scheduled(cluster))
        cluster.leader().kill()
        eventually("after a failover", lambda: assert_scheduled(cluster))
        subprocess.run([TINYKV, "backup", backups, "-e", cluster.endpoints], check=True)

    with labelled_cluster("target", 1) as cluster:
        subprocess.run([TINYKV, "restore", backups, "-e", cluster.endpoints], check=True)
        with tidb(cluster):
            eventually("after a restore", lambda: assert_scheduled(cluster))
            sql("ALTER RANGE global PLACEMENT POLICY = pinned")
            sql("ALTER TABLE copied PLACEMENT POLICY = DEFAULT; DROP PLACEMENT POLICY copied")
            eventually("the global policy", lambda: assert_placed(cluster, "copied", "pinned"))
    check.done()


main()
