"""Runs the rendered Helm chart through its life cycle, under load. See engine.py for how to run it.

Usage: chart.py BINARY [--tls]

With --tls, the cluster also has roles and zones, and the load uses transactions. Needs `helm`.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from typing import Any

import engine
import yaml
from checks import Checks
from engine import SOURCE, Container, background, eventually
from kubernetes import DOMAIN, NAMESPACE, Kubernetes, write_files

CHART = str(SOURCE / "packaging/helm/tinykv")
CLIENTS = 4

VALUES = [
    "image.repository=tinykv",
    "backup.enabled=true",
    "backup.claimName=backups",
    "settings.memory.limit=256MiB",
    # Regions split during the restarts. The load moves on, so the older regions hibernate.
    "store.settings.coprocessor.region-split-keys=200",
    "store.settings.coprocessor.region-max-keys=300",
    "store.settings.coprocessor.region-split-size=16KiB",
    "store.settings.coprocessor.region-max-size=24KiB",
    "store.settings.raftstore.split-region-check-tick-interval=1s",
]
TLS_VALUES = ["tls.secretName=node-tls", "tls.roles.app=write", "backup.tlsSecretName=backup-tls"]
KEY_VALUES = ["encryption.secretName=data-key", "backup.keySecretName=backup-key"]


class Load:
    """Long-lived clients with default timeouts, which write new keys and read them back."""

    def __init__(self, app: Container, api: str) -> None:
        self.keys: set[str] = set()
        self.failures: list[str] = []
        self.slowest_s = 0.0
        self.is_running = True
        self.threads = [background(self.run, app, api, client) for client in range(CLIENTS)]

    def run(self, app: Container, api: str, client: int) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with app.spawn(["tinykv", "shell", "--quiet", api], **pipes) as shell:
            while self.is_running:
                key = f"key-{client}-{len(self.keys):06}"
                started_at = time.monotonic()
                print(f"put {key} {key}\nget {key}", file=shell.stdin, flush=True)
                response = shell.stdout.readline()
                if response != f"{key}\n":
                    self.failures.append(f"{time.strftime('%X')} {key}: {response}")
                    return

                self.slowest_s = max(self.slowest_s, time.monotonic() - started_at)
                self.keys.add(key)
                time.sleep(0.03)

    def check(self, checks: Checks, phase: str) -> None:
        """Checks that no request has failed, and that all clients still make progress."""
        target = len(self.keys) + 200
        eventually("the load continues", lambda: self.failures or len(self.keys) > target)
        assert not self.failures, f"requests failed during {phase}: {self.failures}"
        checks.equal(f"clients after {phase}", sum(t.is_alive() for t in self.threads), CLIENTS)

        print(f"{phase}: {len(self.keys)} keys so far, slowest put and get {self.slowest_s:.2f} s")
        self.slowest_s = 0.0

    def stop(self) -> None:
        self.is_running = False
        for thread in self.threads:
            thread.join()
        assert not self.failures, self.failures


class Release:
    """An installation of the chart."""

    def __init__(self, values: list[str], zones: list[str]) -> None:
        self.values = values
        self.cluster = Kubernetes(zones)
        engine.run("helm", "lint", "--strict", CHART, "--set", ",".join(values))
        self.upgrade()

    def upgrade(self, *changes: str) -> int:
        """Like `helm upgrade --reuse-values --wait`. Returns the number of new pods."""
        self.values = [*self.values, *changes]
        options = ("--namespace", NAMESPACE, "--set", ",".join(self.values))
        rendered = engine.run("helm", "template", "tinykv", CHART, *options)

        before = set(self.cluster.pods.values())
        self.cluster.apply([manifest for manifest in yaml.safe_load_all(rendered) if manifest])
        return len(set(self.cluster.pods.values()) - before)

    def regions(self) -> list[dict[str, Any]]:
        listed = self.cluster.pods["tinykv-scheduler-0"].container.exec("tinykv regions -o json")
        return [json.loads(line) for line in listed.splitlines()]

    def stores_with_replicas(self) -> int:
        return len({store for region in self.regions() for store in region["stores"]})


def create_secrets() -> None:
    """Creates the certificates and keys with the manual's commands."""
    manual = (SOURCE / "docs/operating/kubernetes.md").read_text().replace("\\\n", " ")
    work = engine.volume("desk")
    desk = Container("desk", {}, {"/work": work})
    for line in re.findall(r"^tinykv (?:cert|key) .*", manual, re.MULTILINE):
        desk.exec(f"cd /work && {line}")

    for name in ("node", "backup", "app"):
        files = {"ca.crt": "ca.pem", "tls.crt": f"{name}.pem", "tls.key": f"{name}-key.pem"}
        texts = {key: (work / "tls" / file).read_text() for key, file in files.items()}
        write_files(f"{name}-tls", texts)
    for name in ("data", "backup"):
        write_files(f"{name}-key", {f"{name}.key": (work / f"{name}.key").read_text()})


def install(has_tls: bool) -> tuple[Release, Container]:
    """Installs the chart. Also returns an application's container, which knows only the Service."""
    env = {"TINYKV_ENDPOINTS": f"tinykv.{DOMAIN}:2379"}
    if not has_tls:
        return Release(VALUES, zones=[""]), Container("app", env, {})

    create_secrets()
    for setting, file in (("CA", "ca.crt"), ("CERT", "tls.crt"), ("KEY", "tls.key")):
        env[f"TINYKV_SECURITY__{setting}_PATH"] = f"/tls/{file}"
    app = Container("app", env, {"/tls": engine.SCRATCH / "app-tls"})
    return Release(VALUES + TLS_VALUES + KEY_VALUES, zones=["a", "b", "c"]), app


def check_changes(release: Release, load: Load, checks: Checks) -> None:
    load.check(checks, "the installation")

    # These pods restart first. Until they reach their peers, the next pods hold the quorum.
    release.cluster.isolation_s = {"tinykv-scheduler-2": 15, "tinykv-store-2": 15}
    checks.equal("a new setting replaces all pods", release.upgrade("settings.log.level=info"), 6)
    load.check(checks, "the rolling restart")

    checks.equal("adding stores replaces no pod", release.upgrade("store.replicas=5"), 2)
    eventually("five stores have replicas", lambda: release.stores_with_replicas() == 5)
    load.check(checks, "scaling to five stores")

    release.cluster.run_cron_job().exec("tinykv backup verify /backups/tinykv")
    load.check(checks, "the backup")

    checks.equal("adding schedulers replaces all pods", release.upgrade("scheduler.replicas=5"), 10)
    load.check(checks, "scaling to five schedulers")


def check_failures(release: Release, checks: Checks) -> None:
    for name in list(release.cluster.pods):
        release.cluster.kill(name)
    checks.equal("all pods become ready after a power failure", release.upgrade(), 10)

    for name in ("tinykv-scheduler-0", "tinykv-store-0"):
        release.cluster.kill(name)
        shutil.rmtree(engine.volume(f"data-{name}"))
    checks.equal("pods become ready after losing their volumes", release.upgrade(), 2)


def main(binary: str, *options: str) -> None:
    checks = Checks()
    has_tls = "--tls" in options
    api = "--txn" if has_tls else "--raw"

    with engine.running(binary):
        release, app = install(has_tls)
        load = Load(app, api)
        check_changes(release, load, checks)
        load.stop()
        volumes = [engine.volume(f"data-tinykv-{role}-1") for role in ("scheduler", "store")]
        is_encrypted = [any(volume.rglob("KEYS")) for volume in volumes]
        checks.equal("the nodes are encrypted if they have a key", is_encrypted, [has_tls] * 2)

        check_failures(release, checks)
        exported = app.exec(f"tinykv export {api} --timeout 1m").splitlines()
        keys = {json.loads(line)["key"] for line in exported}
        checks.equal("no acknowledged write is lost", load.keys - keys, set())
        print(f"{len(keys)} keys in {len(release.regions())} regions")
    checks.done()


if __name__ == "__main__":
    main(*sys.argv[1:])
