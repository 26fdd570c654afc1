"""A cluster of processes: schedulers and stores, which can be killed and come back at the same addresses."""

import json
import random
import socket
import subprocess
import time
import urllib.request
from pathlib import Path
from typing import Any

READY_WITHIN_S = 60
REPLICATED_WITHIN_S = 180

# Below the ports that the kernel gives to outgoing connections, so that nobody takes one while its process is down.
PORTS = range(20_000, 32_000)

# A UDP socket with the same number reserves each port until the script ends, also against scripts that run beside it.
reservations = []


def free_address():
    while True:
        port = random.choice(PORTS)
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        with socket.socket() as probe:
            try:
                reservation.bind(("127.0.0.1", port))
                probe.bind(("127.0.0.1", port))
            except OSError:
                reservation.close()
                continue
        reservations.append(reservation)
        return f"127.0.0.1:{port}"


def certificates(binary, folder):
    """Makes those of a node and of a client who may write. Returns the settings of nodes, and the files of the client: those of the
    authority, of its certificate, and of the key."""
    subprocess.run([binary, "cert", "ca", "--dir", folder], check=True)
    for name, role in [("node", "peer"), ("app", "write")]:
        subprocess.run([binary, "cert", "issue", "--dir", folder, "--name", name, "--role", role], check=True)
    files = {"ca-path": "ca.pem", "cert-path": "node.pem", "key-path": "node-key.pem", "roles-path": "roles.toml"}
    settings = [f"security.{setting}={folder / file}" for setting, file in files.items()]
    return settings, [str(folder / file) for file in ("ca.pem", "app.pem", "app-key.pem")]


class Node:
    """One process, over all its starts."""

    def __init__(self, binary, folder, name, arguments):
        self.name = name
        self.log = folder / f"{name}.log"
        self.ready_file = folder / f"{name}.json"
        self.command = [binary, "start", "--data", folder / name, "--ready-file", self.ready_file, *arguments]
        self.environment = None
        self.process = None

    def start(self):
        self.ready_file.unlink(missing_ok=True)
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.environment)

    def ready(self):
        begin = time.monotonic()
        while time.monotonic() - begin < READY_WITHIN_S:
            try:
                json.loads(self.ready_file.read_text())
                return
            except (OSError, ValueError):
                if self.process.poll() is not None:
                    break
                time.sleep(0.01)
        raise AssertionError(f"{self.name} is not ready:\n{self.log.read_text()[-4000:]}")

    def kill(self):
        self.process.kill()
        self.process.wait()


class Cluster:
    """`schedulers` schedulers and `stores` stores. Use it with `with`: no process outlives it."""

    def __init__(self, binary, folder, stores, settings=(), schedulers=1):
        folder = Path(folder)
        folder.mkdir(parents=True)
        addresses = [free_address() for _ in range(schedulers)]
        # What clients get, and stores.
        self.endpoints = ",".join(addresses)
        settings = [word for setting in settings for word in ("--config", setting)]
        self.schedulers = {
            address: Node(
                binary,
                folder,
                f"scheduler-{number}",
                ["--roles", "scheduler", "--scheduler-addr", address, "--initial-cluster", self.endpoints, *settings],
            )
            for number, address in enumerate(addresses, 1)
        }
        self.stores = [
            Node(
                binary,
                folder,
                f"store-{number}",
                ["--roles", "store", "--endpoints", self.endpoints]
                + ["--addr", free_address(), "--status-addr", free_address(), *settings],
            )
            for number in range(1, stores + 1)
        ]

    def ask(self, path):
        """What the first scheduler that can says over HTTP."""
        begin = time.monotonic()
        while True:
            for address in self.schedulers:
                try:
                    with urllib.request.urlopen(f"http://{address}{path}", timeout=5) as answer:
                        return json.load(answer)
                except OSError as error:
                    if time.monotonic() - begin > READY_WITHIN_S:
                        raise AssertionError(f"no scheduler answers {path}") from error
            time.sleep(0.05)

    def leader(self):
        """The scheduler that leads."""
        while True:
            leader = self.ask("/pd/api/v1/members").get("leader")
            if leader:
                return self.schedulers[leader["client_urls"][0].removeprefix("http://")]
            time.sleep(0.05)

    def is_replicated(self, region: dict[str, Any]) -> bool:
        voters = [peer for peer in region["peers"] if peer["role_name"] == "Voter"]
        return len(voters) == len(self.stores) and not region.get("pending_peers")

    def until_replicated(self) -> None:
        """Waits until each region has a replica on every store, so that one store may fail."""
        begin = time.monotonic()
        while not (regions := self.ask("/pd/api/v1/regions")["regions"]) or not all(map(self.is_replicated, regions)):
            if time.monotonic() - begin > REPLICATED_WITHIN_S:
                raise AssertionError("regions are not replicated")
            time.sleep(0.1)

    def __enter__(self):
        nodes = [*self.schedulers.values(), *self.stores]
        try:
            for node in nodes:
                node.start()
            for node in nodes:
                node.ready()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node in [*self.stores, *self.schedulers.values()]:
            if node.process is not None:
                node.kill()
