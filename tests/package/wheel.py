"""What the Python package promises, in an environment that has nothing else.

Usage: wheel.py
"""

import importlib.metadata
import socket
import subprocess

import tinykv
from checks import Checks


def run(cluster, *arguments):
    command = [tinykv.program(), "--endpoints", cluster.endpoint, *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout


def main():
    checks = Checks()
    with tinykv.Cluster(stores=3, settings={"storage.api": "v2"}) as cluster:
        run(cluster, "put", "hello", "world")
        checks.equal("a cluster keeps what is put", run(cluster, "get", "hello"), "world\n")
        checks.equal("it has the stores that were asked for", len(cluster.stores), 3)
        host, port = cluster.endpoint.split(":")
    checks.raises("nothing is left of it", ConnectionRefusedError, lambda: socket.create_connection((host, int(port))))
    checks.raises("a wrong setting is named", RuntimeError, tinykv.Cluster(settings={"storage.apy": 2}).start)
    package = importlib.metadata.distribution("tinykv")
    checks.equal("the wheel has the licence", "Apache License" in package.read_text("licenses/LICENSE"), True)
    notices = package.read_text("licenses/THIRD-PARTY-NOTICES")
    for work in ["tokio ", "libmimalloc-sys ", "uPlot"]:
        checks.equal(f"the notices name {work}", f"\n{work}" in notices, True)
    checks.done()


main()
