"""A stand-in for a container engine, which runs a tinykv binary as packaging/Dockerfile describes.

A container has the image's user, environment and entry point. It also has its own IP address, and a
root directory in which only volumes are writable. The system's /usr replaces the base image.

The caller must be root in new namespaces, so that no mount, link or process outlives it:
`unshare --net --mount --pid --fork --kill-child --mount-proc`.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

SOURCE = Path(__file__).resolve().parents[3]
SCRATCH = Path("/run/containers")
SUBNET = "10.0.0"
HAS_IPV6 = "--ipv6" in sys.argv
MASK = "64 nodad" if HAS_IPV6 else "24"
TIMEOUT_S = 150


class Image:
    """The last stage of the Dockerfile."""

    def __init__(self) -> None:
        text = (SOURCE / "packaging/Dockerfile").read_text().replace("\\\n", " ")
        lines = text.rpartition("\nFROM ")[2].splitlines()
        instructions = dict(line.split(" ", 1) for line in lines if " " in line)

        self.user = instructions["USER"]
        self.env = dict(pair.split("=", 1) for pair in instructions["ENV"].split())
        self.entrypoint: list[str] = json.loads(instructions["ENTRYPOINT"])
        self.command: list[str] = json.loads(instructions["CMD"])


IMAGE = Image()


class Container:
    """A root directory and a network namespace. `mounts` maps its paths to directories outside."""

    numbers = itertools.count(2)

    def __init__(self, name: str, env: dict[str, str], mounts: dict[str, Path]) -> None:
        number = next(self.numbers)
        self.name = name
        self.id = f"veth{number}"
        self.ip = address_of(number)
        self.env = {"PATH": "/opt:/usr/sbin:/usr/bin", **IMAGE.env, **env}
        self.mounts = {"/opt": SCRATCH / "bin", "/dns": SCRATCH / "dns", **mounts}
        self.root = SCRATCH / self.id
        self.isolated_until = 0.0

        shutil.copytree(SOURCE / "packaging/root/etc", self.root / "etc")
        (self.root / "etc/hosts").symlink_to("/dns/hosts")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")
        (self.root / "etc/host.conf").write_text("multi on\n")
        system = map(Path, ("/bin", "/dev", "/etc/alternatives", "/lib", "/lib64", "/proc", "/usr"))
        self.mounts.update({str(path): path for path in system if path.exists()})
        for target in self.mounts:
            (self.root / target[1:]).mkdir(parents=True)

        ip(f"netns add {self.id}")
        ip(f"link add name {self.id} type veth peer name eth0 netns {self.id}")
        ip(f"link set {self.id} master lan up")
        ip(f"-n {self.id} address add {self.ip}/{MASK} dev eth0")
        ip(f"-n {self.id} link set lo up")
        ip(f"-n {self.id} link set eth0 up")
        ip(f"-n {self.id} route add default via {address_of(1)}")

    def launcher(self) -> list[str]:
        """Returns a command that runs its arguments in the container."""
        mounts = [f"mount -n --rbind {src} {self.root}{dst}" for dst, src in self.mounts.items()]
        enter = f'exec chroot --userspec={IMAGE.user} {self.root} "$@"'
        env = ["env", "-i", *(f"{name}={value}" for name, value in self.env.items())]
        return [
            *env,
            "ip",
            "netns",
            "exec",
            self.id,
            "sh",
            "-ec",
            "\n".join([*mounts, enter]),
            "sh",
        ]

    def spawn(self, command: list[str], **options: Any) -> subprocess.Popen[str]:
        """Starts a process in the container."""
        return subprocess.Popen([*self.launcher(), *command], text=True, **options)

    def start(self, args: list[str], entrypoint: list[str] | None = None) -> None:
        """Starts the container's main process."""
        with (SCRATCH / f"{self.name}.log").open("a") as log:
            command = (entrypoint or IMAGE.entrypoint) + (args or IMAGE.command)
            self.process = self.spawn(command, stdout=log, stderr=log)

    def exec(self, line: str) -> str:
        """Runs a shell command, which must succeed, and returns its output."""
        process = self.spawn(["sh", "-c", line], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0, f"{self.name}: {line}\n{output}{errors}"
        return output

    def isolate(self, others: list[Container], duration_s: float) -> None:
        """Cuts the network between this container and `others` for a while."""
        for other in others:
            ip(f"-n {self.id} route add blackhole {other.ip}")
        self.isolated_until = time.monotonic() + duration_s
        flush = f"-{6 if HAS_IPV6 else 4} -n {self.id} route flush type blackhole"
        threading.Timer(duration_s, ip, [flush]).start()

    def stop(self, grace_s: float) -> None:
        """Sends SIGTERM, and expects a clean exit."""
        self.process.terminate()
        self.wait(grace_s)

    def wait(self, timeout_s: float = TIMEOUT_S) -> None:
        """Expects a clean exit, and removes the container."""
        code = self.process.wait(timeout_s)
        assert code == 0, f"{self.name} exited with code {code}"
        self.kill()

    def kill(self) -> None:
        """Removes the container. Packets to its address get no response from now on."""
        self.process.kill()
        self.process.wait()
        ip(f"link delete {self.id}")


@contextlib.contextmanager
def running(binary: str) -> Iterator[None]:
    """Sets up the network and the image. Prints the containers' logs if the block fails."""
    assert os.getpid() == 1, "run this script in new namespaces, as engine.py describes"
    os.umask(0o022)
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    for name in ("bin", "dns"):
        (SCRATCH / name).mkdir(parents=True)
    (SCRATCH / "bin/tinykv").touch()
    run("mount", "--bind", binary, str(SCRATCH / "bin/tinykv"))
    set_hosts([])

    ip("link set lo up")
    # Without a fixed MAC address, the bridge changes its own as containers come and go.
    ip("link add name lan address 02:00:00:00:00:01 type bridge")
    ip(f"address add {address_of(1)}/{MASK} dev lan")
    ip("link set lan up")
    try:
        yield
    except BaseException:
        for log in sorted(SCRATCH.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()[-8000:]}")
        raise


def address_of(number: int) -> str:
    """Returns an IP address of the network. The host has the number 1."""
    return f"fd00:1::{number}" if HAS_IPV6 else f"{SUBNET}.{number}"


def with_port(address: str, port: int) -> str:
    return f"[{address}]:{port}" if HAS_IPV6 else f"{address}:{port}"


def volume(name: str) -> Path:
    """Returns a named volume. A new volume looks like an empty ext4 file system."""
    path = SCRATCH / "volumes" / name
    (path / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
    run("chown", IMAGE.user, str(path))
    return path


def set_hosts(records: list[tuple[str, str]]) -> None:
    """Replaces all DNS records. A record is an IP address and a name."""
    draft = SCRATCH / "dns/draft"
    draft.write_text("".join(f"{a} {name}\n" for a, name in [("127.0.0.1", "localhost"), *records]))
    draft.replace(SCRATCH / "dns/hosts")


def http_status(address: str, path: str, timeout_s: float = 30, **headers: str) -> int:
    """Returns the status of a plaintext GET request, or 0 if there is no response."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=timeout_s)) as connection:
        try:
            connection.request("GET", path, headers=headers)
            return connection.getresponse().status
        except OSError, http.client.HTTPException:
            return 0


def eventually(what: str, condition: Callable[[], object]) -> None:
    """Polls until `condition` is true."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.2)


def background(function: Callable[..., object], *args: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread


def run(*command: str, **options: Any) -> str:
    return subprocess.check_output(command, text=True, timeout=TIMEOUT_S, **options)


def ip(args: str) -> None:
    run("ip", *args.split())
