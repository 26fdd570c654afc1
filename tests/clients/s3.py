"""Backups in an object store: moto, a server that speaks S3's protocol, on this machine.

Usage: s3.py TINYKV SCRATCH_FOLDER MOTO_SERVER
"""

import json
import os
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

from checks import Checks
from cluster import Cluster, free_address

LIMIT_S = 60
PLACE = "s3://backups/some/cluster"


class Tinykv:
    """Its command line, with the keys of the object store."""

    def __init__(self, binary, server):
        self.binary = binary
        # Nothing of the machine's own settings: no other server may be meant.
        names = [name for name in os.environ if not name.startswith("AWS_")]
        self.environment = {name: os.environ[name] for name in names} | {
            "AWS_ACCESS_KEY_ID": "some",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "AWS_ENDPOINT_URL": f"http://{server}",
        }

    def ended(self, *arguments, without=None):
        environment = {name: value for name, value in self.environment.items() if name != without}
        command = [self.binary, *arguments]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=LIMIT_S)

    def run(self, *arguments):
        done = self.ended(*arguments)
        if done.returncode != 0:
            raise AssertionError(f"{arguments} ended with {done.returncode}:\n{done.stderr}")
        return done.stdout


def make_bucket(server, process):
    """The server takes a bucket as soon as it listens."""
    request = urllib.request.Request(f"http://{server}/backups", method="PUT")
    begin = time.monotonic()
    while process.poll() is None and time.monotonic() - begin < LIMIT_S:
        try:
            urllib.request.urlopen(request, timeout=LIMIT_S).close()
            return
        except urllib.error.URLError:
            time.sleep(0.05)
    raise AssertionError("the object store does not listen")


def fill(tinykv, cluster, folder, name, count):
    """Sets `count` keys; their values are long enough for several pieces."""
    lines = (json.dumps({"key": f"{name}/{number:05}", "value": f"{number}" * 200}) + "\n" for number in range(count))
    path = folder / f"{name}.jsonl"
    path.write_text("".join(lines))
    tinykv.run("import", path, "-e", cluster.endpoints)


def content(tinykv, cluster):
    return tinykv.run("export", "-", "-e", cluster.endpoints)


def main(binary, scratch, moto):
    checks, scratch = Checks(), Path(scratch)
    scratch.mkdir(parents=True)
    server = free_address()
    host, port = server.split(":")
    with open(scratch / "moto.log", "wb") as log:
        store = subprocess.Popen([moto, "-H", host, "-p", port], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        make_bucket(server, store)
        tinykv = Tinykv(binary, server)
        with Cluster(binary, scratch / "a", 1) as a, Cluster(binary, scratch / "b", 1) as b:
            fill(tinykv, a, scratch, "first", 8000)
            tinykv.run("backup", PLACE, "-e", a.endpoints)
            before = content(tinykv, a)
            fill(tinykv, a, scratch, "second", 100)
            done = json.loads(tinykv.run("backup", PLACE, "-e", a.endpoints, "-o", "json"))
            checks.equal("only what is new is stored", 0 < done["new_chunks"] < done["chunks"], True)

            names = tinykv.run("backup", "list", PLACE, "-o", "plain").splitlines()
            checks.equal("both backups are listed", len(names), 2)
            verified = json.loads(tinykv.run("backup", "verify", PLACE, "-o", "json"))
            checks.equal("they are whole", (verified["backups"], verified["corrupt"]), (2, 0))
            tinykv.run("restore", PLACE, "--backup", names[0], "-e", b.endpoints)
            checks.equal("the first one has what was there", content(tinykv, b) == before, True)
            tinykv.run("restore", PLACE, "-e", b.endpoints)
            checks.equal("the newest one has the rest", content(tinykv, b) == content(tinykv, a), True)

            tinykv.run("backup", "prune", PLACE, "--keep", "1ms")
            left = tinykv.run("backup", "list", PLACE, "-o", "plain").splitlines()
            checks.equal("the newest one stays", left, names[1:])
            verified = json.loads(tinykv.run("backup", "verify", PLACE, "-o", "json"))
            checks.equal("and is whole", verified["corrupt"], 0)

            refused = tinykv.ended("backup", PLACE, "-e", a.endpoints, without="AWS_SECRET_ACCESS_KEY")
            checks.equal("without a key nobody is asked", "AWS_SECRET_ACCESS_KEY is not set" in refused.stderr, True)
            missing = tinykv.ended("backup", "s3://nowhere", "-e", a.endpoints)
            checks.equal("a missing bucket is an error", missing.returncode, 1)
    finally:
        store.kill()
        store.wait()
    checks.done()


main(*sys.argv[1:])
