"""etcd's official client runs elections, leases and watches while schedulers are killed.

Usage: etcd_failover.py TINYKV SCRATCH_DIRECTORY PROGRAM

PROGRAM is built from the directory `etcd`. After each fault, it must make progress.
"""

import sys

from checks import Checks
from cluster import Cluster
from program import Program

KILLS = 2
EXIT_WITHIN_S = 60


def main():
    binary, scratch, executable = sys.argv[1:]
    check = Checks()
    cluster = Cluster(binary, scratch, 1, schedulers=3)
    with cluster, Program([executable, cluster.endpoints]) as program:

        def progress_after(event):
            print(event, file=program.process.stdin, flush=True)
            program.read()

        def restart(schedulers):
            for scheduler in schedulers:
                scheduler.start()
            for scheduler in schedulers:
                scheduler.ready()

        program.read()
        progress_after("the start")
        for _ in range(KILLS):
            leader = cluster.leader()
            leader.kill()
            progress_after("SIGKILL of the leader")
            restart([leader])

        leader = cluster.leader()
        leader.process.terminate()
        check.equal("exit status after SIGTERM", leader.process.wait(EXIT_WITHIN_S), 0)
        progress_after("SIGTERM of the leader")
        restart([leader])

        for scheduler in cluster.schedulers.values():
            scheduler.kill()
        restart(cluster.schedulers.values())
        progress_after("SIGKILL of all members")
        check.passed += program.end()
    check.done()


main()
