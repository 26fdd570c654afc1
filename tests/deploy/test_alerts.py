"""Evaluates every rule of docs/alerts.yml with promtool, also on series that end."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

RULES = Path(__file__).resolve().parents[2] / "docs/alerts.yml"
FAULT = "tinykv_scheduler_store_fault fault="
EXPIRY = "tinykv_certificate_expiry_timestamp_seconds kind=node"
STANDBY = "tinykv_standby_checkpoint_timestamp_seconds"
APPEND = "tikv_raftstore_append_log_duration_seconds_bucket le="
APPLY = "tikv_raftstore_apply_log_duration_seconds_bucket le="

# For each alert: the minute by which it fires, and its series. A series has a name, labels, a value
# with the fault, and a healthy value. The value A+B starts at A, and grows by B per minute.
ALERTS = {
    "KeysUnavailable": (2, "tinykv_scheduler_regions_unavailable 1 0"),
    "ProcessGone": (2, "up pod=other 0 1"),
    "SchedulerMemberDown": (2, "tinykv_scheduler_member_last_contact_seconds 30 1"),
    "SchedulerUnreachable": (2, "tinykv_store_condition condition=scheduler_unreachable 1 0"),
    "StoreSilent": (2, "tinykv_scheduler_store_silence_seconds 70 10"),
    "StoreDown": (2, "pd_cluster_status type=store_down_count 1 0"),
    "StoreDiskHung": (2, f"{FAULT}disk_hung 1 0"),
    "StoreFull": (2, f"{FAULT}disk_full 1 0"),
    "ReplicasCorrupt": (5, f"{FAULT}corrupt 1 0"),
    "ReplicasRebuilt": (2, "tinykv_store_rebuilt_replicas_total 0+1 1"),
    "StoreSlow": (2, f"{FAULT}disk_slow 1 0"),
    "StoreLimitsWrites": (
        5,
        "tinykv_scheduler_store_disk_speed_percent 60 95; tinykv_scheduler_store_limits_writes 1 1",
    ),
    "StoreBacklogged": (5, f"{FAULT}backlogged 1 0"),
    "LinkBroken": (2, f"{FAULT}store_link 1 0"),
    "LeadersEvicted": (60, f"{FAULT}evicted 1 0"),
    "SchedulerDiskSlow": (2, "tinykv_scheduler_disk_delay_seconds 1 0"),
    "RequestsStall": (2, "tinykv_scheduler_health_problem problem=raft_probe 1 0"),
    "ClusterUnhealthy": (2, "tinykv_cluster_healthy 0 1"),
    "StoreOverloaded": (3, "tinykv_admission_shedding client=10.0.0.7 1 0"),
    "OldLocks": (10, "tinykv_scheduler_health_problem problem=old_locks 1 0"),
    "NetworkSlow": (2, f"{FAULT}network_slow 1 0"),
    "SchedulerDiskFull": (2, "tinykv_scheduler_disk_full 1 0"),
    "TooManyConnections": (2, "tinykv_client_connections 9 5; tinykv_client_connections_limit 9 9"),
    "ReplicasMissing": (15, "pd_regions_status type=miss-peer-region-count 1 0"),
    "RegionsExposed": (15, "tinykv_scheduler_regions_exposed avoidable=true 1 0"),
    "StoreDoesNotLeave": (1440, "pd_cluster_status type=store_offline_count 1 0"),
    "DiskAlmostFull": (
        5,
        "tikv_store_size_bytes type=available 1 9; tikv_store_size_bytes type=capacity 20 20",
    ),
    "DiskSlow": (11, f"{APPEND}0.01 0 0+9; {APPEND}1 0+9 0+9; {APPEND}+Inf 0+9 0+9"),
    "CompactionsFallBehind": (15, "tinykv_engine_compaction_debt 4 1"),
    "WritesStall": (6, f"{APPLY}0.01 0 0+9; {APPLY}5 0+9 0+9; {APPLY}+Inf 0+9 0+9"),
    "SchedulerHasNoLeader": (2, "tinykv_scheduler_is_leader 0 1"),
    "GcStuck": (15, "tinykv_gc_problem keyspace=shop problem=blocked 1 0"),
    "GcOff": (
        15,
        "tinykv_gc_problem problem=off 1 1; tinykv_gc_safe_point_age_seconds type=gc 0+60 99-1",
    ),
    "BackupsStopped": (1801, "tinykv_backup_last_success_timestamp_seconds 1 0+60"),
    "ContinuousBackupLags": (7, "tinykv_backup_checkpoint_timestamp_seconds 1 0+60"),
    "StandbyLags": (6, f"{STANDBY} 1 0+60"),
    "StandbyNotReady": (360, f"tinykv_standby 1 1; {STANDBY} 0 0+60"),
    "CertificateExpiresSoon": (2, f"{EXPIRY} 2000000 3000000"),
    "CertificateExpiryCritical": (2, f"{EXPIRY} 600000 3000000"),
}


def series(name: str, labels: list[str], values: str) -> dict[str, str]:
    pairs = ",".join('{}="{}"'.format(*label.split("=")) for label in ["job=tinykv", *labels])
    return {"series": f"{name}{{{pairs}}}", "values": values}


def firing(minute: int, selector: str, namespaces: list[str]) -> dict[str, object]:
    return {
        "expr": f'group by (namespace) (ALERTS{{alertstate="firing",{selector}}})',
        "eval_time": f"{minute}m",
        "exp_samples": [{"labels": f'{{namespace="{it}"}}', "value": 1} for it in namespaces],
    }


def test_every_rule_has_a_scenario() -> None:
    assert set(re.findall(r"alert: Tinykv(\w+)", RULES.read_text())) == {*ALERTS, "TargetsMissing"}


@pytest.mark.parametrize("alert", ALERTS)
def test_fault_raises_an_alert_before_and_after_its_series_end(alert: str, tmp_path: Path) -> None:
    end, descriptions = ALERTS[alert]
    inputs = []
    for description in [*descriptions.split(";"), "up 1 1"]:
        name, *labels, bad, good = description.split()
        inputs.append(series(name, [*labels, "namespace=good"], f"{good}x{end + 10}"))

        labels.append("namespace=bad")
        if end < 60:
            inputs.append(series(name, labels, f"{bad}x{end} stale"))
        else:
            # A scheduler failover must not restart a long wait.
            inputs.append(series(name, [*labels, "instance=a"], f"{bad}x30 stale"))
            inputs.append(series(name, [*labels, "instance=b"], f"_x32 {bad}x{end - 32} stale"))

    checks = [
        firing(end, f'alertname="Tinykv{alert}"', ["bad"]),
        firing(end, 'alertname="TinykvTargetsMissing"', []),
        firing(end + 10, 'alertname="TinykvTargetsMissing"', ["bad"]),
        firing(end + 10, 'namespace="good"', []),
    ]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    path = tmp_path / "test.json"
    path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    subprocess.run(["promtool", "test", "rules", path], check=True)
