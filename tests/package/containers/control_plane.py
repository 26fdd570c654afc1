"""Runs the real API server and controllers of Kubernetes in the test's network namespace."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import urllib.request
from typing import Any

import engine
from engine import SCRATCH, eventually

NAMESPACE = "data"
HOST = engine.address_of(1)
PORT = 6443
URL = f"https://{engine.with_port(HOST, PORT)}"
CA = SCRATCH / "certs/apiserver.crt"
CONTROLLERS = "deployment,disruption,garbagecollector,job,pvc-protection,replicaset,serviceaccount"


def start() -> None:
    """Starts the control plane, and points kubectl and helm to it."""
    engine.run("openssl", "genrsa", "-out", str(SCRATCH / "accounts.key"), "2048")
    (SCRATCH / "tokens").write_text("test,admin,1,system:masters")
    config = {
        "current-context": "test",
        "contexts": [
            {"name": "test", "context": {"cluster": "c", "user": "u", "namespace": NAMESPACE}}
        ],
        "users": [{"name": "u", "user": {"token": "test"}}],
        "clusters": [{"name": "c", "cluster": {"server": URL, "certificate-authority": str(CA)}}],
    }
    (SCRATCH / "kubeconfig").write_text(json.dumps(config))
    os.environ.update(
        KUBECONFIG=str(SCRATCH / "kubeconfig"), HOME=str(SCRATCH), no_proxy="*", NO_PROXY="*"
    )

    services = "fd00:2::/112" if engine.HAS_IPV6 else "10.96.0.0/16"
    spawn("etcd --unsafe-no-fsync")
    spawn(
        f"kube-apiserver --bind-address={HOST} --advertise-address={HOST} --cert-dir=certs"
        " --etcd-servers=http://127.0.0.1:2379 --token-auth-file=tokens --authorization-mode=RBAC"
        f" --service-cluster-ip-range={services} --service-account-issuer=test"
        " --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"
    )
    eventually("the API server is ready", lambda: spawn("kubectl get --raw /readyz").wait() == 0)
    spawn(
        "kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        f" --controllers=statefulset,{CONTROLLERS}"
    )


def spawn(line: str) -> subprocess.Popen[bytes]:
    with (SCRATCH / "control-plane.log").open("a") as log:
        return subprocess.Popen(line.split(), cwd=SCRATCH, stdout=log, stderr=log)


def api(method: str, path: str, body: object = None) -> Any:
    """Calls the core API of the namespace."""
    content = "merge-patch+json" if method == "PATCH" else "json"
    request = urllib.request.Request(
        f"{URL}/api/v1/namespaces/{NAMESPACE}/{path}",
        method=method,
        data=None if body is None else json.dumps(body).encode(),
        headers={"Authorization": "Bearer test", "Content-Type": f"application/{content}"},
    )
    with urllib.request.urlopen(request, context=ssl.create_default_context(cafile=CA)) as response:
        return json.load(response)
