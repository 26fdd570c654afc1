"""Runs the Helm chart's scripts, with shell functions in place of DNS, Kubernetes and tinykv."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

FILES = Path(__file__).resolve().parents[2] / "packaging/helm/tinykv/files"

# The cluster is down. RUNNING lists the stores that have an address. The queries that match LOST
# fail, and so does the first query for the stores.
GUARD_STUBS = """
NAME=t DOMAIN=test SCHEDULERS='t-scheduler-0 ' STORES='t-store-0 t-store-1 t-store-2 '
tinykv() { return 4; }
getent() {
  case $2 in
    $LOST) return 2 ;;
    t.test) echo address ;;
    t-store.test) ! mkdir asked && grep -o . <<<"$RUNNING" ;;
    t-store-[$RUNNING].*) echo address ;;
    *) return 2 ;;
  esac
}
"""

# The updater takes one step for each role.
UPDATER_STUBS = """
RELEASE=t KUBERNETES_SERVICE_HOST=127.0.0.1 KUBERNETES_SERVICE_PORT=1
cat() { :; }; touch() { :; }; rm() { :; }
sleep() { mkdir slept; }
tinykv() { [[ $* == *"-o json"* ]] && echo "$VERDICT"; [[ $VERDICT == '{"ok": true}' ]]; }
curl() {
  case $* in
    *"/pods?"*) echo "$PODS" ;;
    *"/statefulsets?"*) echo "$SETS" ;;
    *) echo "request $*" ;;
  esac
}
"""


def run(script: str, stubs: str, directory: Path, **env: str) -> subprocess.CompletedProcess[str]:
    command = ["bash", "-c", stubs + (FILES / script).read_text()]
    env["PATH"] = os.environ["PATH"]
    return subprocess.run(command, cwd=directory, env=env, stdout=subprocess.PIPE, text=True)


@pytest.mark.parametrize(
    ("running", "lost", "error"),
    [
        ("012", "", ""),
        ("", "", ""),
        ("01234", "", "cannot delete a store pod"),
        ("234", "", "cannot delete a store pod"),
        ("01234", "*", "nor DNS responds"),
    ],
)
def test_guard_needs_evidence(running: str, lost: str, error: str, tmp_path: Path) -> None:
    guard = run("guard.sh", GUARD_STUBS, tmp_path, RUNNING=running, LOST=lost)
    assert guard.returncode == (1 if error else 0)
    assert error in guard.stdout


@pytest.mark.parametrize(
    ("verdict", "ready", "is_replaced"),
    [
        ({"ok": True}, 3, True),
        ({"ok": True}, 1, True),
        ({"reasons": ["region 2 would have no quorum"]}, 3, False),
        ({"reasons": ["region 2 would have no quorum"]}, 1, False),
        ({"error": {"code": "TK2001"}}, 3, False),
        ({}, 3, False),
    ],
)
def test_updater_replaces_a_pod_only_if_it_may_stop(
    verdict: object, ready: int, is_replaced: bool, tmp_path: Path
) -> None:
    pods = [
        {
            "metadata": {"name": f"t-{ordinal}", "uid": "uid"},
            "status": {
                "containerStatuses": [{"state": {"running": {}}}],
                "conditions": [{"type": "Ready", "status": str(ordinal < ready)}],
            },
        }
        for ordinal in range(3)
    ]
    stateful_set = {
        "metadata": {"name": "t", "annotations": {"tinykv/partition": "0"}},
        "spec": {"replicas": 3},
        "status": {"updateRevision": "new"},
    }
    inputs = {"VERDICT": verdict, "PODS": {"items": pods}, "SETS": {"items": [stateful_set]}}
    env = {name: json.dumps(value) for name, value in inputs.items()}

    log = run("updater.sh", UPDATER_STUBS, tmp_path, **env).stdout
    assert ("request" in log) == is_replaced
    assert ("pods/t-2" if is_replaced else env["VERDICT"]) in log
    assert ("pods/t-2/eviction" in log) == (is_replaced and ready == 3)
