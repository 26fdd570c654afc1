"""A third-party client transfers money on three stores while regions split and merge.

Usage: merges.py TINYKV SCRATCH_DIRECTORY PROGRAM [ARGUMENT...]

The program follows the protocol of bank.py. No process is killed, so this test suits a client
whose retries do not outlast a leader election. Any error that the client returns fails the test.
"""

import sys
import time

from checks import Checks
from cluster import Cluster
from program import Program
from reshaper import Reshaper

STORES = 3
MERGES_MIN = 10
TRANSFERS = 20
TIMEOUT_S = 180


def main() -> None:
    binary, scratch, *command = sys.argv[1:]
    check = Checks()
    with Cluster(binary, scratch, STORES) as cluster:
        cluster.until_replicated()
        with Program([*command, cluster.endpoints]) as program:
            program.until(TRANSFERS)
            with Reshaper(list(cluster.schedulers)) as reshaper:
                deadline = time.monotonic() + TIMEOUT_S
                while reshaper.merges < MERGES_MIN and time.monotonic() < deadline:
                    program.until(TRANSFERS)
                check.passed += program.end()
                reshaper.end()
            merges = reshaper.merges
            check.equal(f"regions have merged ({merges})", merges >= MERGES_MIN, True)
    check.done()


main()
