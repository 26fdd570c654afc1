"""Tests the fault injection and the pytest fixture of the installed wheel."""

import json
import socket
import subprocess
import sys
import time
from http.client import HTTPConnection
from pathlib import Path

import pytest
import tikv

import tinykv

pytestmark = pytest.mark.tinykv(settings={"schedule.leader-schedule-limit": 0})


def connect(address: str) -> socket.socket:
    host, port = address.split(":")
    return socket.create_connection((host, int(port)), timeout=30)


def is_running(pid: int) -> bool:
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False


def test_fixture_describes_three_stores(tinykv_cluster: tinykv.Cluster) -> None:
    cluster, stores = tinykv_cluster, ["store-1", "store-2", "store-3"]
    assert (cluster.scheduler_nodes, cluster.store_nodes) == (["scheduler-1"], stores)
    assert [cluster.node_info(store).address for store in stores] == cluster.stores
    assert cluster.dashboard_url == f"http://{cluster.endpoint}/dashboard"
    cluster.wait_for_replication()
    assert cluster.region_of("").replicas == stores


@pytest.mark.tinykv(stores=1, schedulers=3, settings={"storage.api": "v2", "http.dashboard": False})
def test_marker_configures_the_cluster(tinykv_cluster: tinykv.Cluster) -> None:
    cluster = tinykv_cluster
    assert (len(cluster.stores), len(cluster.endpoints), cluster.dashboard_url) == (1, 3, None)
    key = tinykv.Key.txn(b"m\xff").in_keyspace("DEFAULT")
    cluster.faults.split(key)
    assert cluster.region_of(key).id != cluster.region_of(tinykv.Key.txn("m")).id
    assert cluster.region_of(b"m\xff").id == cluster.region_of("m").id
    cluster.faults.transfer_scheduler_leader("scheduler-3")
    assert cluster.scheduler_leader() == "scheduler-3"


@pytest.mark.parametrize("on_disk", [False, True])
def test_restart_keeps_the_data(on_disk: bool, tmp_path: Path) -> None:
    with tinykv.Cluster(data=tmp_path / "data" if on_disk else None) as cluster:
        with tikv.RawClient(cluster.endpoints) as client:
            client.put(b"key", b"value")
        before = [cluster.node_info(node) for node in cluster.nodes]
        for node in cluster.nodes:
            cluster.faults.crash(node)
            with pytest.raises(ConnectionRefusedError):
                connect(cluster.node_info(node).address)
        for node in cluster.nodes:
            cluster.faults.restart(node)
        assert [cluster.node_info(node) for node in cluster.nodes] == before
        with tikv.RawClient(cluster.endpoints) as client:
            assert client.get(b"key") == b"value"


def test_cluster_ignores_the_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TINYKV_CONFIG_FILE", str(tmp_path / "missing.toml"))
    monkeypatch.setenv("TINYKV_SECURITY__CA_PATH", str(tmp_path / "missing.pem"))
    monkeypatch.setenv("TINYKV_NODE__STORES", "2")
    monkeypatch.setenv("LOG_LEVEL", "CRITICAL")
    with tinykv.Cluster() as cluster:
        assert len(cluster.stores) == 1


def test_data_directory_reopens_with_all_stores(tmp_path: Path) -> None:
    tinykv.Cluster(stores=2, data=tmp_path).start().stop()
    with tinykv.Cluster(data=tmp_path) as cluster:
        assert len(cluster.stores) == 2


def test_settings_take_dictionaries() -> None:
    settings = {"node.labels": {"zone": "a", "rack": 1}, "replication.location-labels": ("zone",)}
    with tinykv.Cluster(settings=settings) as cluster:
        connection = HTTPConnection(cluster.endpoint)
        connection.request("GET", "/pd/api/v1/labels", headers={"Connection": "close"})
        labels = json.load(connection.getresponse())
    assert labels == [{"key": "rack", "value": "1"}, {"key": "zone", "value": "a"}]

    with pytest.raises(ValueError, match="comma"):
        tinykv.Cluster(settings={"node.labels": {"zone": "a,rack=b"}})


def test_errors_name_the_faults_in_effect(tinykv_cluster: tinykv.Cluster) -> None:
    faults = tinykv_cluster.faults
    faults.pause("store-1")
    faults.partition("store-2", ["store-3"])
    with pytest.raises(tinykv.FaultError, match="store-1 is paused") as timed_out:
        faults.with_timeout(0.1).region_of(b"key")
    with pytest.raises(tinykv.FaultError, match="unknown node store-9") as rejected:
        faults.crash("store-9")
    assert (timed_out.value.code, rejected.value.code) == ("TK2003", "TK4108")
    faults.resume("store-1")
    faults.recover()
    faults.pause("scheduler-1")
    tinykv_cluster.stop()
    with pytest.raises(RuntimeError, match="not running"):
        faults.heal()


@pytest.mark.tinykv(zones=["a", "b", "c"], stores=4)
def test_region_survives_the_loss_of_a_zone(tinykv_cluster: tinykv.Cluster) -> None:
    assert tinykv_cluster.zone_stores("a") == ["store-1", "store-4"]
    tinykv_cluster.faults.crash_zone("a")
    assert tinykv_cluster.leader_of("k") in ("store-2", "store-3")


def test_cluster_exits_when_its_parent_is_killed() -> None:
    # The forked process keeps the cluster's stdin open, as a multiprocessing worker would.
    program = """if True:
        import os, sys, tinykv
        cluster = tinykv.Cluster().start()
        assert "pytest" not in sys.modules
        if os.fork():
            print(cluster._process.pid, flush=True)
        sys.stdin.read()
    """
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", program], stdin=pipe, stdout=pipe) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        assert is_running(pid)
        parent.kill()
        deadline = time.monotonic() + 60
        while is_running(pid):
            assert time.monotonic() < deadline
            time.sleep(0.02)
