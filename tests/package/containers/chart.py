"""Runs the Helm chart through its life cycle, under load. See engine.py for how to run it.

Usage: chart.py BINARY [--tls --ipv6 | --from COMMIT OLD_BINARY]

The plaintext run covers scaling, rollbacks and the manual's procedures. With --tls, the cluster has
roles, encryption and zones, and the load uses transactions. Needs helm, kubectl, etcd,
kube-apiserver, kube-controller-manager, curl and jq.

With --from, the run only upgrades from an earlier release's chart and binary.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import threading
import time
from typing import Any

import control_plane
import engine
from checks import Checks
from control_plane import api
from engine import SCRATCH, SOURCE, Container, background, eventually
from kubernetes import DOMAIN, Kubelet

CLIENTS = 4

VALUES = [
    "image.repository=tinykv",
    "image.tag=20261229",
    "podLabels.tier=1",
    "serviceAccount.create=true",
    "store.settings.node.labels.disk=ssd",
    "store.storage.className=growing",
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
INSECURE = "settings.security.insecure=true"
KEY_VALUES = ["encryption.secretName=data-key", "backup.keySecretName=backup-key"]
ZONE_VALUES = ["store.replicas=0", "store.zones.a=1", "store.zones.b=1", "store.zones.c=1"]

UPGRADE = "helm upgrade tinykv packaging/helm/tinykv --reuse-values"
WAIT = "--wait --timeout 10m"

# `kubectl exec` needs a real kubelet.
PRELUDE = f"""
PATH={SCRATCH}/bin:$PATH
kubectl() {{
  [[ "$*" == "-n data exec "* ]] || {{ command kubectl "$@"; return; }}
  sh {SCRATCH}/exec/$4 "${{@:6}}"
}}
"""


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


def shell(script: str) -> str:
    command = ["bash", "-eo", "pipefail", "-c", PRELUDE + script]
    return subprocess.check_output(command, cwd=SCRATCH, text=True, timeout=900)


def follow_manual(heading: str) -> None:
    """Runs the first block of commands below `heading`."""
    section = (SOURCE / "docs/operating/kubernetes.md").read_text().split(f"## {heading}\n")[1]
    shell(re.search(r"```(?:ba)?sh\n(.*?)```", section, re.DOTALL)[1])


def tinykv(args: str) -> str:
    return shell(f"kubectl -n data exec tinykv-scheduler-0 -- tinykv --timeout 1m {args}")


def stores() -> list[dict[str, Any]]:
    return [json.loads(line) for line in tinykv("stores -o json").splitlines()]


def new_nodes(kubelet: Kubelet, script: str) -> int:
    """Runs `script`, and returns the number of store and scheduler pods that it has created."""
    before = set(kubelet.pods)
    shell(script)
    return sum("subdomain" in kubelet.pods[uid].spec for uid in set(kubelet.pods) - before)


def upgrade(kubelet: Kubelet, values: str) -> int:
    return new_nodes(kubelet, f"{UPGRADE} {WAIT} --set {values}")


def wait_for_log(component: str, text: str) -> None:
    def has_text() -> bool:
        newest = max(SCRATCH.glob(f"tinykv-{component}*.log"), key=lambda it: it.stat().st_mtime)
        return text in newest.read_text()

    eventually(f"the {component} logs {text!r}", has_text)


def install(values: list[str], source: str = ".") -> None:
    options = f"{source}/packaging/helm/tinykv --set {','.join(values)}"
    shell(f"helm lint --strict {options}; helm install tinykv {options} --create-namespace {WAIT}")


def create_app(has_tls: bool) -> Container:
    """Returns an application's container, which knows only the Service."""
    env = {"TINYKV_ENDPOINTS": f"tinykv.{DOMAIN}:2379"}
    if not has_tls:
        return Container("app", env, {})

    follow_manual("Enable TLS")
    follow_manual("Enable encryption at rest")
    shell(f"chown -R {engine.IMAGE.user} tls")
    for setting, file in (("CA", "ca.pem"), ("CERT", "app.pem"), ("KEY", "app-key.pem")):
        env[f"TINYKV_SECURITY__{setting}_PATH"] = f"/tls/{file}"
    return Container("app", env, {"/tls": SCRATCH / "tls"})


def check_update(kubelet: Kubelet, load: Load, checks: Checks) -> None:
    # These pods restart first. Until they reach their peers, the next pods hold the quorum.
    kubelet.isolation_s = {"tinykv-scheduler-2": 15, "tinykv-store-a-0": 15}
    checks.equal("a new setting replaces all pods", upgrade(kubelet, "settings.log.level=info"), 6)
    load.check(checks, "the rolling restart")

    labels = sorted((store["labels"]["zone"], store["labels"]["disk"]) for store in stores())
    checks.equal("the stores have their labels", labels, [(zone, "ssd") for zone in "abc"])
    checks.equal(
        "commands in a pod see the settings", "256MiB" in tinykv("config show --local"), True
    )
    volumes = [engine.volume(f"data-tinykv-{pod}") for pod in ("scheduler-1", "store-b-0")]
    checks.equal("the nodes are encrypted", all(any(it.rglob("KEYS")) for it in volumes), True)

    checks.equal("adding schedulers replaces all pods", upgrade(kubelet, "scheduler.replicas=5"), 8)
    load.check(checks, "scaling to five schedulers")


def check_release_upgrade(
    kubelet: Kubelet, app: Container, checks: Checks, commit: str, binary: str
) -> None:
    shell(f"git -C {SOURCE} archive --prefix=previous/ {commit} packaging/helm | tar -x")
    shutil.copy(binary, SCRATCH / "previous/tinykv")
    install(["image.repository=tinykv", "image.tag=previous"], source="previous")

    load = Load(app, "--raw")
    rejection = shell(f"! {UPGRADE} --set image.tag=next 2>&1")
    checks.equal("the upgrade needs TLS or consent", INSECURE in rejection, True)
    replaced = upgrade(kubelet, f"image.tag=next,{INSECURE}")
    checks.equal("the upgrade replaces all pods", replaced, 6)
    load.check(checks, "the upgrade")
    load.stop()
    check_keys(app, "--raw", load, checks, "the upgrade")


def check_stalled_rollback(kubelet: Kubelet, load: Load, checks: Checks) -> None:
    kubelet.failing_pulls = {("tinykv-store-1", "tinykv:next")}
    shell(f"{UPGRADE} --set image.tag=next,scheduler.partition=3")
    wait_for_log("updater", "not ready: tinykv-store-1")
    load.check(checks, "a stalled update")

    replaced = new_nodes(kubelet, f"helm rollback tinykv {WAIT}")
    checks.equal("the rollback replaces the two updated pods", replaced, 2)
    load.check(checks, "the rollback")


def check_scaling(kubelet: Kubelet, load: Load, checks: Checks) -> None:
    checks.equal("adding a store replaces no pod", upgrade(kubelet, "store.replicas=4"), 1)
    for values in ("store.replicas=3", "scheduler.replicas=1"):
        rejection = shell(f"! {UPGRADE} --no-hooks --set {values} 2>&1")
        checks.equal(f"{values} is rejected", "still serving" in rejection, True)
    shell("! helm rollback tinykv 1 2>&1")
    wait_for_log("guard", "cannot delete the pod tinykv-store-3")
    replaced = new_nodes(kubelet, f"helm rollback tinykv {WAIT}")
    checks.equal("clearing the rejected rollback replaces no pod", replaced, 0)

    def last_store() -> dict[str, Any]:
        return next(store for store in stores() if store["address"].startswith("tinykv-store-3."))

    eventually("the new store has replicas", lambda: last_store()["regions"])
    tinykv(f"stores remove {last_store()['id']}")
    shell("kubectl wait pod/tinykv-store-3 --for=condition=Ready=false --timeout=5m")
    eventually("the store exits", lambda: len(kubelet.running("tinykv-store")) == 3)
    checks.equal("removing a store replaces no pod", upgrade(kubelet, "store.replicas=3"), 0)
    shell("kubectl delete pvc data-tinykv-store-3")
    load.check(checks, "scaling")


def check_growth(kubelet: Kubelet, checks: Checks) -> None:
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "growing"},
        "provisioner": "example.com/disk",
        "allowVolumeExpansion": True,
    }
    shell(f"kubectl create -f - <<<'{json.dumps(storage_class)}'")
    claims = [f"persistentvolumeclaims/data-tinykv-store-{number}" for number in range(3)]
    for claim in claims:
        api("PATCH", f"{claim}/status", {"status": {"phase": "Bound"}})

    before = kubelet.running("tinykv-store")
    follow_manual("Grow the volumes")
    sizes = {api("GET", claim)["spec"]["resources"]["requests"]["storage"] for claim in claims}
    checks.equal("the claims grow", sizes, {"200Gi"})
    checks.equal("growing restarts no pod", kubelet.running("tinykv-store"), before)


def crash(kubelet: Kubelet, names: list[str], loses_volumes: bool) -> None:
    """Kills pods, and waits until their replacements run."""
    killed = [pod for pod in kubelet.running() if pod.name in names]
    for pod in killed:
        process = pod.container.process
        process.kill()
        process.wait()
        if loses_volumes:
            shutil.rmtree(engine.volume(f"data-{pod.name}"))

    # kubectl can wait forever if a replacement with the same name appears as it starts to watch.
    shell(f"kubectl delete pod --wait=false {' '.join(names)}")
    eventually(
        "the replacements run",
        lambda: {pod.name for pod in kubelet.running() if pod not in killed} >= set(names),
    )


def check_failures(kubelet: Kubelet) -> None:
    nodes = sorted(pod.name for pod in kubelet.running() if "subdomain" in pod.spec)
    for names, loses_volumes in ((nodes, False), ([nodes[0], nodes[-1]], True)):
        crash(kubelet, names, loses_volumes)
        eventually("all pods are ready", lambda: all(pod.is_ready for pod in kubelet.running()))


def check_keys(app: Container, mode: str, load: Load, checks: Checks, phase: str) -> None:
    exported = app.exec(f"tinykv export {mode} --timeout 1m").splitlines()
    keys = {json.loads(line)["key"] for line in exported}
    checks.equal(f"no acknowledged write is lost after {phase}", load.keys - keys, set())


def back_up_and_reinstall(kubelet: Kubelet, values: list[str]) -> None:
    shell("kubectl create job first --from=cronjob/tinykv-backup")
    shell("kubectl wait job/first --for=condition=Complete --timeout=5m; helm uninstall tinykv")
    eventually("all pods are gone", lambda: not kubelet.running())
    shell("rm -r volumes/data-*; kubectl delete pvc --all")
    install(values)


def main(binary: str, *options: str) -> None:
    checks = Checks()
    has_tls = "--tls" in options
    mode = "--txn" if has_tls else "--raw"
    values = VALUES + TLS_VALUES + KEY_VALUES + ZONE_VALUES if has_tls else [*VALUES, INSECURE]
    errors = []
    threading.excepthook = lambda error: (errors.append(error), threading.__excepthook__(error))

    with engine.running(binary):
        (SCRATCH / "packaging").symlink_to(SOURCE / "packaging")
        control_plane.start()
        kubelet = Kubelet()
        app = create_app(has_tls)
        if "--from" in options:
            check_release_upgrade(kubelet, app, checks, *options[1:])
            assert not errors, errors
            checks.done()
            return

        install(values)
        load = Load(app, mode)
        load.check(checks, "the installation")
        if has_tls:
            check_update(kubelet, load, checks)
            load.stop()
            check_failures(kubelet)
        else:
            check_stalled_rollback(kubelet, load, checks)
            check_scaling(kubelet, load, checks)
            check_growth(kubelet, checks)
            load.stop()
            crash(
                kubelet, [f"tinykv-scheduler-{number}" for number in range(3)], loses_volumes=True
            )
            follow_manual("Rebuild lost schedulers")
        check_keys(app, mode, load, checks, "the failures")

        back_up_and_reinstall(kubelet, values)
        follow_manual("Restore a backup")
        check_keys(app, mode, load, checks, "the restore")
        checks.equal("no pod has broken the kubelet's rules", errors, [])
    checks.done()


if __name__ == "__main__":
    main(*sys.argv[1:])
