"""Tests that a TiKV client loses no write while the cluster fails.

Install the tinykv wheel, which provides the fixture `tinykv_cluster`, and then run:

    pip install pytest tikv-python==0.1.1
    pytest examples/test_failover.py
"""

import pytest
import tikv

import tinykv


def test_write_survives_a_leader_crash(tinykv_cluster: tinykv.Cluster) -> None:
    with tikv.RawClient(tinykv_cluster.endpoints) as client:
        client.put(b"greeting", b"hello")
        leader = tinykv_cluster.leader_of(b"greeting")

        tinykv_cluster.faults.crash(leader)

        assert client.get(b"greeting") == b"hello"
        assert tinykv_cluster.leader_of(b"greeting") != leader


def test_isolated_leader_catches_up(tinykv_cluster: tinykv.Cluster) -> None:
    faults = tinykv_cluster.faults
    with tikv.RawClient(tinykv_cluster.endpoints) as client:
        client.put(b"greeting", b"hello")
        leader = tinykv_cluster.leader_of(b"greeting")

        faults.isolate(leader)
        assert tinykv_cluster.leader_of(b"greeting") != leader
        client.put(b"greeting", b"goodbye")

        faults.heal()
        faults.transfer_leader(b"greeting", leader)
        assert client.get(b"greeting") == b"goodbye"


@pytest.mark.tinykv(stores=3, schedulers=3)
def test_scan_crosses_a_split_after_a_scheduler_crash(tinykv_cluster: tinykv.Cluster) -> None:
    faults = tinykv_cluster.faults
    with tikv.RawClient(tinykv_cluster.endpoints) as client:
        client.put(b"user/1", b"ada")
        client.put(b"user/2", b"grace")

        faults.crash(tinykv_cluster.scheduler_leader())
        faults.split(b"user/2")

        assert list(client.scan(prefix=b"user/")) == [(b"user/1", b"ada"), (b"user/2", b"grace")]
