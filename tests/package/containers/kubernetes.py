"""A stand-in for the kubelet, the cluster DNS and the controllers that the Helm chart relies on.

It knows nothing about tinykv. Commands, variables, volumes, names and probes all come from the
rendered manifests. A Service's name resolves to its ready pods instead of a virtual IP address.
"""

from __future__ import annotations

import collections
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Dict

import engine
from engine import Container, background, eventually

Manifest = Dict[str, Any]

NAMESPACE = "data"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"

# DNS caches keep a pod's old address for this long.
DNS_DELAY_S = 5


class Pod:
    """A pod of a StatefulSet, with one probed container."""

    def __init__(self, statefulset: Manifest, ordinal: int, zone: str) -> None:
        self.name = f"{statefulset['metadata']['name']}-{ordinal}"
        self.subdomain = statefulset["spec"]["serviceName"]
        self.template = statefulset["spec"]["template"]
        self.passes = {"livenessProbe": True, "readinessProbe": False}
        self.is_terminating = False

        volumes = volumes_of(self.template["spec"])
        for claim in statefulset["spec"]["volumeClaimTemplates"]:
            name = claim["metadata"]["name"]
            volumes[name] = engine.volume(f"{name}-{self.name}")
        fields = {
            "metadata.name": self.name,
            "spec.nodeName": f"worker-{ordinal}",
            "metadata.labels['topology.kubernetes.io/zone']": zone,
        }

        [self.spec] = self.template["spec"]["containers"]
        self.container = create_container(self.name, self.spec, volumes, fields)

    def start(self) -> None:
        self.container.start(self.spec["args"])
        for kind in self.passes:
            background(self.probe, kind)

    def probe(self, kind: str) -> None:
        probe = self.spec[kind]
        ports = {port["name"]: port["containerPort"] for port in self.spec["ports"]}
        address = f"{self.container.ip}:{ports[probe['httpGet']['port']]}"

        failures = 0
        while not self.is_terminating and self.passes["livenessProbe"]:
            status = engine.http_status(address, probe["httpGet"]["path"], probe["timeoutSeconds"])
            failures = 0 if 200 <= status < 400 else failures + 1
            if failures == 0 or failures >= probe["failureThreshold"]:
                self.passes[kind] = failures == 0
            time.sleep(probe["periodSeconds"])

    def is_ready(self) -> bool:
        return self.passes["readinessProbe"] and not self.is_terminating

    def wait_until_ready(self) -> None:
        """Fails if the kubelet would have to restart the container, or if it is ready too soon."""

        def check() -> bool:
            assert self.container.process.poll() is None, f"{self.name} has exited"
            assert self.passes["livenessProbe"], f"{self.name} has failed its liveness probe"
            return self.is_ready()

        eventually(f"{self.name} is ready", check)
        assert time.monotonic() > self.container.isolated_until, f"isolated {self.name} is ready"


class Kubernetes:
    """The objects and pods of one namespace. Pods are spread evenly across `zones`."""

    def __init__(self, zones: list[str]) -> None:
        self.zones = zones
        self.manifests: list[Manifest] = []
        self.pods: dict[str, Pod] = {}
        # For how long the next pod of each name cannot reach the other pods of its StatefulSet.
        self.isolation_s: dict[str, float] = {}
        background(self.serve_dns)

    def all(self, kind: str) -> list[Manifest]:
        return [manifest for manifest in self.manifests if manifest["kind"] == kind]

    def apply(self, manifests: list[Manifest]) -> None:
        """Updates all StatefulSets at the same time, and waits until their pods are ready."""
        self.manifests = manifests
        for config_map in self.all("ConfigMap"):
            write_files(config_map["metadata"]["name"], config_map["data"])
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.reconcile, self.all("StatefulSet")))

    def reconcile(self, statefulset: Manifest) -> None:
        spec = statefulset["spec"]
        names = [f"{statefulset['metadata']['name']}-{n}" for n in range(spec["replicas"])]

        for ordinal, name in enumerate(names):
            if name not in self.pods:
                self.create(statefulset, ordinal)
            if spec.get("podManagementPolicy") != "Parallel":
                self.pods[name].wait_until_ready()

        for ordinal, name in reversed(list(enumerate(names))):
            pod = self.pods[name]
            if pod.template != spec["template"]:
                pod.is_terminating = True
                pod.container.stop(pod.template["spec"]["terminationGracePeriodSeconds"])
                self.create(statefulset, ordinal)
            self.pods[name].wait_until_ready()

    def create(self, statefulset: Manifest, ordinal: int) -> None:
        pod = Pod(statefulset, ordinal, self.zones[ordinal % len(self.zones)])
        if pod.name in self.isolation_s:
            peers = [p.container for p in list(self.pods.values()) if p.subdomain == pod.subdomain]
            pod.container.isolate(peers, self.isolation_s.pop(pod.name))

        pod.start()
        self.pods[pod.name] = pod

    def kill(self, name: str) -> None:
        """Deletes a pod without a grace period. The next `apply` replaces it."""
        pod = self.pods.pop(name)
        pod.is_terminating = True
        pod.container.kill()

    def run_cron_job(self) -> Container:
        """Runs the CronJob once. Returns an idle container with the job's volumes and variables."""
        [job] = self.all("CronJob")
        pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        for spec in pod["initContainers"] + pod["containers"]:
            container = create_container(spec["name"], spec, volumes_of(pod), {})
            container.start(spec["args"])
            container.wait()
        return create_container("job", spec, volumes_of(pod), {})

    def serve_dns(self) -> None:
        history = collections.deque([self.records()], maxlen=DNS_DELAY_S + 1)
        while True:
            history.append(self.records())
            engine.set_hosts(history[0] + self.service_records())
            time.sleep(1)

    def records(self) -> list[tuple[str, str]]:
        return [
            (pod.container.ip, f"{pod.name}.{pod.subdomain}.{DOMAIN}")
            for service, pod in self.endpoints()
            if pod.subdomain == service
        ]

    def service_records(self) -> list[tuple[str, str]]:
        return [(pod.container.ip, f"{service}.{DOMAIN}") for service, pod in self.endpoints()]

    def endpoints(self) -> list[tuple[str, Pod]]:
        return [
            (service["metadata"]["name"], pod)
            for service in self.all("Service")
            for pod in list(self.pods.values())
            if service["spec"]["selector"].items() <= pod.template["metadata"]["labels"].items()
            if pod.is_ready() or service["spec"].get("publishNotReadyAddresses")
        ]


def create_container(
    name: str, spec: Manifest, volumes: dict[str, Path], fields: dict[str, str]
) -> Container:
    """Creates a container. `fields` holds the values of the downward API."""
    env: dict[str, str] = {}
    for variable in spec["env"]:
        if "valueFrom" in variable:
            value = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        else:
            value = re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], variable["value"])
        env[variable["name"]] = value

    mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in spec["volumeMounts"]}
    return Container(name, env, mounts)


def volumes_of(pod: Manifest) -> dict[str, Path]:
    volumes = {}
    for volume in pod.get("volumes", []):
        if "secret" in volume:
            path = engine.SCRATCH / volume["secret"]["secretName"]
        elif "configMap" in volume:
            path = engine.SCRATCH / volume["configMap"]["name"]
        else:
            path = engine.volume(volume.get("persistentVolumeClaim", {}).get("claimName", "empty"))
        volumes[volume["name"]] = path
    return volumes


def write_files(name: str, files: dict[str, str]) -> Path:
    """Creates or updates a Secret or a ConfigMap."""
    path = engine.SCRATCH / name
    path.mkdir(exist_ok=True)
    for file, text in files.items():
        (path / ".draft").write_text(text)
        (path / ".draft").replace(path / file)
    return path
