"""Tests the manual's `docker run` line and the Compose file. See engine.py for how to run it.

Usage: docker.py BINARY [--compose]
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import re
import shlex
import socket
import sys
from typing import Any

import engine
import yaml
from checks import Checks
from engine import SOURCE, Container, background, eventually, http_status

# The user of clients on the host. As with Docker Desktop, it cannot reach a container's address.
HOST_USER = 1000


class Docker:
    """Runs containers with published ports, and gives them DNS names."""

    def __init__(self) -> None:
        self.containers: dict[str, Container] = {}
        self.routes: dict[tuple[str, int], tuple[str, int]] = {}
        engine.ip(f"rule add uidrange {HOST_USER}-{HOST_USER} to {engine.SUBNET}.0/24 prohibit")

    def start(self, name: str, service: dict[str, Any]) -> Container:
        """Starts a Compose service."""
        volumes = (volume.split(":") for volume in service["volumes"])
        mounts = {target: engine.volume(source) for source, target in volumes}
        container = self.containers[name] = Container(name, service["environment"], mounts)
        engine.set_hosts([(known.ip, known.name) for known in self.containers.values()])

        for host, outer, inner in (port.split(":") for port in service["ports"]):
            address = (host, int(outer))
            if address not in self.routes:
                background(self.proxy, socket.create_server(address))
            self.routes[address] = (container.ip, int(inner))

        container.start(shlex.split(service["command"]))
        return container

    def proxy(self, listener: socket.socket) -> None:
        while True:
            client, _ = listener.accept()
            try:
                server = socket.create_connection(self.routes[listener.getsockname()])
            except OSError:
                client.close()
                continue
            background(copy, client, server)
            background(copy, server, client)


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def documented_service() -> dict[str, Any]:
    """Translates the manual's `docker run` line to a Compose service."""
    manual = (SOURCE / "docs/operating/containers.md").read_text().replace("\\\n", " ")
    [line] = re.findall(r"^docker run (.*)", manual, re.MULTILINE)

    parser = argparse.ArgumentParser()
    parser.add_argument("-d", action="store_true")
    for option in ("--name", "-e", "-p", "-v"):
        parser.add_argument(option, action="append", default=[])
    parser.add_argument("image")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    args = parser.parse_args(shlex.split(line))

    env = dict(pair.split("=", 1) for pair in args.e)
    command = shlex.join(args.command)
    return {"environment": env, "ports": args.p, "volumes": args.v, "command": command}


def on_host(args: str) -> str:
    binary = str(engine.SCRATCH / "bin/tinykv")
    return engine.run(binary, *args.split(), "--timeout=1m", user=HOST_USER, env={}, cwd="/")


def is_replicated(scheduler: str) -> bool:
    with contextlib.closing(http.client.HTTPConnection(scheduler)) as connection:
        connection.request("GET", "/pd/api/v1/regions")
        regions = json.load(connection.getresponse())["regions"]
    roles = ([peer["role_name"] for peer in region["peers"]] for region in regions)
    return all(names == ["Voter"] * 3 for names in roles)


def check_dashboard(checks: Checks, address: str) -> None:
    browser = {"Accept-Language": "en", "Sec-Fetch-Site": "none"}
    checks.equal("the host gets the dashboard", http_status(address, "/dashboard", **browser), 200)


def check_run_line(docker: Docker, checks: Checks) -> None:
    container = docker.start("tinykv", documented_service())
    on_host("probe 127.0.0.1:20180 --wait 2m")
    on_host("put hello world")
    check_dashboard(checks, "127.0.0.1:2379")
    checks.equal("the host gets the metrics", http_status("127.0.0.1:20180", "/metrics"), 200)
    container.stop(30)

    container = docker.start("tinykv", documented_service())
    on_host("probe 127.0.0.1:20180 --wait 2m")
    checks.equal("a new container has the volume's data", on_host("get hello"), "world\n")
    container.stop(30)


def check_compose(docker: Docker, checks: Checks) -> None:
    services = yaml.safe_load((SOURCE / "packaging/compose.yaml").read_text())["services"]
    for service in services.values():
        # Compose takes this variable from the shell, where the manual sets it.
        service["environment"]["TINYKV_STORAGE__KEY_MODE"] = "txn"

    def up(*names: str) -> None:
        for container in [docker.start(name, services[name]) for name in names]:
            _, test = services[container.name]["healthcheck"]["test"]
            container.exec(f"until {test}; do sleep 0.2; done")

    up(*services)
    check_dashboard(checks, "127.0.0.1:2379")
    app = Container("app", {"TINYKV_ENDPOINTS": "node1:2379,node2:2379,node3:2379"}, {})
    app.exec("tinykv put hello compose --timeout 1m")
    checks.equal(
        "the host gets the JSON API", http_status("127.0.0.1:2380", "/api/v1/kv/hello"), 200
    )
    eventually("the regions have three voters", lambda: is_replicated("127.0.0.1:2379"))

    for name in services:
        docker.containers[name].stop(30)
        value = app.exec("tinykv get hello --timeout 1m")
        checks.equal(f"the cluster serves without {name}", value, "compose\n")
        up(name)


def check_versions(checks: Checks) -> None:
    def find(file: str, pattern: str) -> str:
        return re.findall(pattern, (SOURCE / file).read_text(), re.MULTILINE)[0]

    rust = find("packaging/Dockerfile", r"^FROM rust:([\d.]+)")
    checks.equal("the image's compiler", rust, find("rust-toolchain.toml", r'^channel = "(.*)"'))
    chart = find("packaging/helm/tinykv/Chart.yaml", r"^appVersion: (.*)")
    checks.equal("the chart's version", chart, find("Cargo.toml", r'^version = "(.*)"'))
    checks.equal("the Python version", find("pyproject.toml", r'^version = "(.*)"'), chart)


def main(binary: str, *options: str) -> None:
    checks = Checks()
    check_versions(checks)
    with engine.running(binary):
        docker = Docker()
        check_run_line(docker, checks)
        if "--compose" in options:
            check_compose(docker, checks)
    checks.done()


if __name__ == "__main__":
    main(*sys.argv[1:])
