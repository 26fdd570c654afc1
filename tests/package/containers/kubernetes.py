"""A stand-in for the kubelet and the cluster DNS, which runs the pods of a real control plane.

It knows nothing about tinykv. Commands, variables, volumes, names and probes all come from the API
server. A Service's name resolves to its ready pods instead of a virtual IP address.
"""

from __future__ import annotations

import base64
import collections
import re
import shlex
import subprocess
import time
from pathlib import Path
from typing import Any

import control_plane
import engine
from control_plane import NAMESPACE, api
from engine import Container, background

Manifest = dict[str, Any]

DOMAIN = f"{NAMESPACE}.svc.cluster.local"

# DNS caches keep a pod's old address for this long.
DNS_DELAY_S = 5


class Pod:
    """A pod with one container, and possibly init containers. No container is restarted."""

    def __init__(self, kubelet: Kubelet, manifest: Manifest) -> None:
        self.kubelet = kubelet
        self.metadata = manifest["metadata"]
        self.spec = manifest["spec"]
        self.name = self.metadata["name"]
        self.container: Container | None = None
        self.is_ready = False

    def run(self) -> None:
        binding = {"metadata": {"name": self.name}, "target": {"name": self.name}}
        api("POST", f"pods/{self.name}/binding", binding)

        if (self.name, self.spec["containers"][0]["image"]) not in self.kubelet.failing_pulls:
            volumes = {volume["name"]: self.mount(volume) for volume in self.spec["volumes"]}
            specs = self.spec.get("initContainers", []) + self.spec["containers"]
            has_succeeded = all(self.run_container(spec, volumes) == 0 for spec in specs)

            self.is_ready = False
            phase = "Succeeded" if has_succeeded else "Failed"
            self.report(phase if self.spec["restartPolicy"] == "Never" else "Running", "waiting")

        # The API server deletes the finished pod of a job without waiting for its kubelet.
        if self.spec["restartPolicy"] != "Never":
            while not self.is_terminating():
                time.sleep(0.2)
            api("DELETE", f"pods/{self.name}", {"gracePeriodSeconds": 0})

    def is_terminating(self) -> bool:
        return "deletionTimestamp" in self.metadata

    def run_container(self, spec: Manifest, volumes: dict[str, Path]) -> int:
        mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in spec["volumeMounts"]}
        if spec["image"] == "tinykv:previous":
            mounts["/opt"] = engine.SCRATCH / "previous"
        container = Container(self.name, self.environment(spec), mounts)
        write_files("exec", {self.name: f'{shlex.join(container.launcher())} "$@"'})
        if self.name in self.kubelet.isolation_s:
            peers = [it.container for it in self.kubelet.running(self.spec["subdomain"])]
            container.isolate(peers, self.kubelet.isolation_s.pop(self.name))

        container.start(spec["args"], spec.get("command"))
        self.container = container
        self.report("Running", "running")
        self.supervise(spec)

        container.process.terminate()
        code = container.process.wait(engine.TIMEOUT_S)
        assert code <= 0 or not self.is_terminating(), f"{self.name} has stopped with code {code}"
        self.container = None
        container.kill()
        return code

    def supervise(self, spec: Manifest) -> None:
        """Probes the container until it exits, or the pod is deleted."""
        probed_at = collections.defaultdict(float)
        failures = collections.Counter()
        while self.container.process.poll() is None and not self.is_terminating():
            time.sleep(0.2)
            for kind in spec.keys() & {"livenessProbe", "readinessProbe"}:
                probe = spec[kind]
                if time.monotonic() < probed_at[kind] + probe["periodSeconds"]:
                    continue
                probed_at[kind] = time.monotonic()
                failures[kind] = 0 if self.probe(spec, probe) else failures[kind] + 1

                has_failed = failures[kind] >= probe["failureThreshold"]
                if kind == "livenessProbe":
                    assert not has_failed, f"{self.name} has failed its liveness probe"
                elif has_failed if self.is_ready else failures[kind] == 0:
                    assert time.monotonic() > self.container.isolated_until, "isolated but ready"
                    self.is_ready = not self.is_ready
                    self.report("Running", "running")

    def probe(self, spec: Manifest, probe: Manifest) -> bool:
        if "exec" in probe:
            return subprocess.call(self.container.launcher() + probe["exec"]["command"]) == 0
        ports = {port["name"]: port["containerPort"] for port in spec["ports"]}
        address = engine.with_port(self.container.ip, ports[probe["httpGet"]["port"]])
        return engine.http_status(address, probe["httpGet"]["path"], probe["timeoutSeconds"]) == 200

    def report(self, phase: str, state: str) -> None:
        status = {
            "phase": phase,
            "conditions": [{"type": "Ready", "status": str(self.is_ready)}],
            "containerStatuses": [
                {"name": self.spec["containers"][0]["name"], "state": {state: {}}}
            ],
        }
        api("PATCH", f"pods/{self.name}/status", {"status": status})

    def environment(self, spec: Manifest) -> dict[str, str]:
        fields = {"metadata.name": self.name, "spec.nodeName": self.name}
        env = {
            "KUBERNETES_SERVICE_HOST": control_plane.HOST,
            "KUBERNETES_SERVICE_PORT": str(control_plane.PORT),
        }
        for variable in spec["env"]:
            if "valueFrom" in variable:
                value = fields.get(variable["valueFrom"]["fieldRef"]["fieldPath"], "")
            else:
                value = re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], variable["value"])
            env[variable["name"]] = value
        return env

    def mount(self, volume: Manifest) -> Path:
        name = f"{self.metadata['uid']}-{volume['name']}"
        if "secret" in volume:
            data = api("GET", f"secrets/{volume['secret']['secretName']}")["data"]
            return write_files(
                name, {key: base64.b64decode(it).decode() for key, it in data.items()}
            )
        if "configMap" in volume:
            return write_files(
                name, api("GET", f"configmaps/{volume['configMap']['name']}")["data"]
            )
        if "projected" in volume:
            token = api("POST", f"serviceaccounts/{self.spec['serviceAccountName']}/token", {})
            files = {"ca.crt": control_plane.CA.read_text(), "namespace": NAMESPACE}
            return write_files(name, {**files, "token": token["status"]["token"]})
        return engine.volume(volume.get("persistentVolumeClaim", {}).get("claimName", name))


class Kubelet:
    """Runs all pods of the namespace, each on a worker of its own."""

    def __init__(self) -> None:
        # All pods that have ever existed, by UID.
        self.pods: dict[str, Pod] = {}
        # For how long the next pod of each name cannot reach the other pods of its Service.
        self.isolation_s: dict[str, float] = {}
        # The pod names and images that stay pending.
        self.failing_pulls: set[tuple[str, str]] = set()
        background(self.run)

    def running(self, service: str | None = None) -> list[Pod]:
        pods = [pod for pod in list(self.pods.values()) if pod.container]
        return [pod for pod in pods if service in (None, pod.spec.get("subdomain"))]

    def run(self) -> None:
        history = collections.deque(maxlen=DNS_DELAY_S + 1)
        while True:
            for manifest in api("GET", "pods")["items"]:
                uid = manifest["metadata"]["uid"]
                if uid not in self.pods:
                    self.pods[uid] = Pod(self, manifest)
                    background(self.pods[uid].run)
                self.pods[uid].metadata = manifest["metadata"]

            endpoints = [
                (container.ip, pod.name, f"{service['metadata']['name']}.{DOMAIN}")
                for service in api("GET", "services")["items"]
                for pod in self.running()
                if service["spec"]["selector"].items() <= pod.metadata["labels"].items()
                if pod.is_ready or service["spec"].get("publishNotReadyAddresses")
                if (container := pod.container)
            ]
            history.append([(ip, f"{pod}.{service}") for ip, pod, service in endpoints])
            services = [(ip, service) for ip, _, service in endpoints]
            services.append((control_plane.HOST, "kubernetes.default.svc.cluster.local"))
            engine.set_hosts(history[0] + services)
            time.sleep(1)


def write_files(name: str, files: dict[str, str]) -> Path:
    path = engine.SCRATCH / name
    path.mkdir(exist_ok=True)
    for file, text in files.items():
        (path / file).write_text(text)
    return path
