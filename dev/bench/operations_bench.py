"""Compares the CPU time of TTLs, versions, counters and range operations with Redis and etcd.

Each figure is the CPU time of client and server per operation, in milliseconds. All three servers
are single processes that fsync every write. It needs the packages `tinykv` and `redis`, and the
programs `redis-server` and `etcd`.
"""

import argparse
import base64
import contextlib
import http.client
import json
import resource
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis
from cluster import free_address

import tinykv

PREFIX = "tenant/" + "0" * 113
WRITERS = 30

Operation = Callable[[], object]


class Http:
    """One persistent connection."""

    def __init__(self, address: str, root: str) -> None:
        self.connection = http.client.HTTPConnection(address)
        self.root = root

    def send(self, method: str, path: str, body: str | None = None) -> bytes:
        self.connection.request(method, self.root + path, body and body.encode())
        response = self.connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise OSError(f"HTTP status {response.status}: {text!r}")
        return text

    def post(self, path: str, **fields: object) -> Any:
        return json.loads(self.send("POST", path, json.dumps(fields)))


def http_probe(address: str, path: str) -> Operation:
    return lambda: Http(address, "/").send("GET", path)


@contextlib.contextmanager
def server(command: list[str], probe: Operation) -> Iterator[int]:
    """Runs a server, and yields its process ID once `probe` succeeds."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    deadline = time.monotonic() + 60
    try:
        while True:
            assert time.monotonic() < deadline, f"{command[0]} is not ready"
            assert process.poll() is None, f"{command[0]} has exited"
            with contextlib.suppress(OSError, redis.RedisError):
                probe()
                break
            time.sleep(0.1)
        yield process.pid
    finally:
        process.kill()
        process.wait()


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of this process, of its finished children, and of the server."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    # This is the ID that Linux's clock_getcpuclockid returns.
    of_server = time.clock_gettime(~pid << 3 | 2)
    return time.process_time() + children.ru_utime + children.ru_stime + of_server


class Meter:
    """Measures the operations of one interface."""

    def __init__(self, figures: dict[str, float], label: str, pid: int, rounds: int) -> None:
        self.figures = figures
        self.label = label
        self.pid = pid
        self.rounds = rounds

    def time(self, name: str, operation: Operation, rounds: int = 0, batch: int = 1) -> None:
        rounds = rounds or self.rounds
        start = cpu_seconds(self.pid)
        for _ in range(rounds):
            operation()
        millis = 1000 * (cpu_seconds(self.pid) - start) / rounds / batch
        self.figures[f"{self.label}.{name}"] = round(millis, 3)
        print(f"{self.label} {name}: {millis:.3f}", flush=True)

    def time_busy(self, name: str, new_writer: Callable[[], Operation]) -> None:
        """Measures an operation that many threads repeat at once."""
        rounds = self.rounds // 5

        def write(_: int) -> None:
            operation = new_writer()
            for _ in range(rounds):
                operation()

        with ThreadPoolExecutor(WRITERS) as pool:
            self.time(name, lambda: list(pool.map(write, range(WRITERS))), 1, WRITERS * rounds)


def batches(count: int, size: int) -> Iterator[list[str]]:
    for start in range(0, count, size):
        yield [f"{PREFIX}{number:08}" for number in range(start, min(start + size, count))]


def equal(actual: object, expected: object) -> None:
    assert actual == expected, f"{actual!r} is not {expected!r}"


def measure_python(meter: Meter, client: tinykv.Client, keys: int) -> None:
    version = client.put("lease", "ada")

    def swap() -> None:
        nonlocal version
        version = client.put_if_version("lease", version, "ada")
        assert version

    def delete() -> None:
        with client.transaction() as txn:
            equal(txn.delete_range(prefix=PREFIX), keys)

    meter.time("put", lambda: client.put("plain", "token"))
    meter.time("put_with_ttl", lambda: client.put("login", "token", ttl=600))
    meter.time("ttl", lambda: client.ttl("login"))
    meter.time("set_ttl", lambda: client.set_ttl("login", 600))
    meter.time("get_version", lambda: client.get_versioned("lease"))
    meter.time("swap_by_version", swap)
    meter.time("add", lambda: client.add("visits"))
    meter.time_busy("busy_add", lambda: lambda: client.add("visits"))
    meter.time("count", lambda: equal(client.count(prefix=PREFIX), keys), 10)
    meter.time("delete_prefix", delete, 1)


def measure_http(meter: Meter, address: str, keys: int) -> None:
    api = Http(address, "/api/v1/")
    version = api.post("add", key="lease", delta=0)["ts"]

    def swap() -> None:
        nonlocal version
        response = api.post("cas", key="lease", version=version, value="0")
        assert response["swapped"]
        version = response["version"]

    def new_writer() -> Operation:
        own = Http(address, "/api/v1/")
        return lambda: own.post("add", key="visits")

    meter.time("put", lambda: api.send("PUT", "kv/plain", "token"))
    meter.time("put_with_ttl", lambda: api.send("PUT", "kv/login?ttl=600", "token"))
    meter.time("ttl", lambda: api.send("HEAD", "kv/login"))
    meter.time("set_ttl", lambda: api.post("set_ttl", key="login", ttl=600))
    meter.time("get_version", lambda: api.send("GET", "kv/lease"))
    meter.time("swap_by_version", swap)
    meter.time("add", new_writer())
    meter.time_busy("busy_add", new_writer)
    meter.time("page", lambda: api.post("scan", prefix=PREFIX, limit=1000, versions=True), 20)
    meter.time("count", lambda: equal(api.post("count", prefix=PREFIX)["count"], keys), 10)
    meter.time(
        "delete_prefix", lambda: equal(api.post("delete_range", prefix=PREFIX)["deleted"], keys), 1
    )


def measure_command(meter: Meter, binary: str, address: str, keys: int) -> None:
    def run(*arguments: str) -> str:
        command = [binary, "-e", address, "--timeout", "60s", *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def put(*arguments: str) -> str:
        return str(json.loads(run("-o", "json", *arguments))["version"])

    version = put("put", "lease", "ada")

    def swap() -> None:
        nonlocal version
        version = put("cas", "--if-version", version, "lease", "ada")

    meter.time("put", lambda: run("put", "plain", "token"))
    meter.time("put_with_ttl", lambda: run("put", "login", "token", "--ttl", "10m"))
    meter.time("ttl", lambda: run("ttl", "login"))
    meter.time("set_ttl", lambda: run("expire", "login", "10m"))
    meter.time("get_version", lambda: run("get", "--versions", "lease"))
    meter.time("swap_by_version", swap)
    meter.time("add", lambda: run("add", "visits", "1"))
    meter.time("count", lambda: equal(int(run("count", "--prefix", PREFIX)), keys), 10)
    meter.time("delete_prefix", lambda: run("delete", "--prefix", PREFIX, "--yes"), 1)


def measure_tinykv(figures: dict[str, float], binary: str, interface: str, keys: int) -> None:
    address = free_address()
    with tempfile.TemporaryDirectory() as data:
        command = [binary, "dev", "--data", data, "--scheduler-addr", address]
        command += ["--store-addr", "127.0.0.1:0", "--config", "server.status-addr=127.0.0.1:0"]
        with (
            server(command, http_probe(address, "api/v1/count")) as pid,
            tinykv.Client(address) as client,
        ):
            for batch in batches(keys, 1000):
                with client.transaction() as txn:
                    for key in batch:
                        txn.put(key, "v" * 20)

            meter = Meter(
                figures, f"{keys}.{interface}", pid, 20 if interface == "command" else 500
            )
            if interface == "python":
                measure_python(meter, client, keys)
            elif interface == "http":
                measure_http(meter, address, keys)
            else:
                measure_command(meter, binary, address, keys)
            equal(client.count(prefix=PREFIX), 0)


def measure_redis(figures: dict[str, float], keys: int) -> None:
    host, port = free_address().split(":")
    client = redis.Redis(host, int(port))
    with tempfile.TemporaryDirectory() as data:
        command = ["redis-server", "--bind", host, "--port", port, "--dir", data]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        with server(command, client.ping) as pid:
            for batch in batches(keys, 1000):
                client.mset(dict.fromkeys(batch, "v" * 20))

            meter = Meter(figures, f"{keys}.redis", pid, 500)
            meter.time("put", lambda: client.set("plain", "token"))
            meter.time("put_with_ttl", lambda: client.set("login", "token", ex=600))
            meter.time("ttl", lambda: client.ttl("login"))
            meter.time("set_ttl", lambda: client.expire("login", 600))
            meter.time("add", lambda: client.incr("visits"))
            meter.time_busy("busy_add", lambda: lambda: client.incr("visits"))


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def measure_etcd(figures: dict[str, float], keys: int) -> None:
    address = free_address()
    url, peer_url = f"http://{address}", f"http://{free_address()}"
    api = Http(address, "/v3/kv/")
    prefix = {"key": encode(PREFIX), "range_end": encode(PREFIX + "~")}
    lease = {"key": encode("lease"), "value": encode("ada")}

    def swap() -> None:
        nonlocal version
        compare = {"key": lease["key"], "target": "MOD", "mod_revision": version}
        response = api.post("txn", compare=[compare], success=[{"request_put": lease}])
        assert response["succeeded"]
        version = response["header"]["revision"]

    with tempfile.TemporaryDirectory() as data:
        command = ["etcd", "--data-dir", data, "--listen-peer-urls", peer_url]
        command += ["--listen-client-urls", url, "--advertise-client-urls", url]
        command += [
            "--initial-advertise-peer-urls",
            peer_url,
            "--initial-cluster",
            f"default={peer_url}",
        ]
        with server(command, http_probe(address, "version")) as pid:
            for batch in batches(keys, 128):
                puts = [{"key": encode(key), "value": encode("v" * 20)} for key in batch]
                api.post("txn", success=[{"request_put": put} for put in puts])

            meter = Meter(figures, f"{keys}.etcd", pid, 500)
            meter.time("put", lambda: api.post("put", **lease))
            version = api.post("put", **lease)["header"]["revision"]
            meter.time("get_version", lambda: api.post("range", key=lease["key"]))
            meter.time("swap_by_version", swap)
            meter.time("page", lambda: api.post("range", limit=1000, **prefix), 20)
            meter.time(
                "count",
                lambda: equal(api.post("range", count_only=True, **prefix)["count"], str(keys)),
                10,
            )
            meter.time(
                "delete_prefix",
                lambda: equal(api.post("deleterange", **prefix)["deleted"], str(keys)),
                1,
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tinykv")
    parser.add_argument("--keys", type=int, nargs="+", default=[10_000, 100_000])
    args = parser.parse_args()

    figures: dict[str, float] = {}
    for keys in args.keys:
        for interface in ("python", "http", "command"):
            measure_tinykv(figures, args.tinykv, interface, keys)
        measure_redis(figures, keys)
        measure_etcd(figures, keys)
    print(json.dumps({"figures": figures}))


if __name__ == "__main__":
    main()
