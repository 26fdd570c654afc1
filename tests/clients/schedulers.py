"""A client of other people works while the scheduler that leads is killed, one after the other.

Usage: schedulers.py TINYKV SCRATCH_FOLDER PROGRAM [ARGUMENT...]

The program gets the schedulers' addresses as its last argument. It says something once it is connected, and repeats its checks until
its standard input ends. An error that its client does not get over ends it, and this.
"""

import sys

from checks import Checks
from cluster import Cluster
from killer import SCHEDULERS, Killer
from program import Program

LOSSES = 2
# A raw scan of the Python package tikv-client ignores region errors, so the region must not split under load.
SETTINGS = ["split.qps-threshold=0", "split.byte-threshold=0"]


def main():
    binary, scratch, *command = sys.argv[1:]
    check = Checks()
    with Cluster(binary, scratch, 1, SETTINGS, schedulers=SCHEDULERS) as cluster:
        with Program([*command, cluster.endpoints]) as program:
            # It is connected.
            program.read()
            with Killer(cluster, LOSSES) as killer:
                killer.join()
                check.equal("kills of the leading scheduler", killer.end(), LOSSES)
            check.passed += program.end()
    check.done()


main()
