"""Money moves between accounts, by a client of other people, while regions split and merge, and stores and schedulers are killed.

Usage: bank.py TINYKV SCRATCH_FOLDER PROGRAM [ARGUMENT...]

The program gets the schedulers' addresses as its last argument. It says now and then how many transfers were made
(`N transfers`), until its standard input ends; then it compares balances and receipts, and says `N checks passed`. An error
that its client does not get over ends it, and this.
"""

import sys
import time

from checks import Checks
from cluster import Cluster
from killer import SCHEDULERS, Killer
from program import Program
from reshaper import Reshaper

# Regions are cut in the middle of the load, again and again.
SETTINGS = [
    "coprocessor.region-max-keys=200",
    "coprocessor.region-split-keys=120",
    "raftstore.split-region-check-tick-interval=1s",
]
# Stores split the receipts by size. The reshaper splits the accounts.
SPLITS_MIN = 3

# Transfers before the first store dies, while it is dead, and after it has come back.
TRANSFERS = 100
WITHIN_S = 180


def main():
    binary, scratch, *command = sys.argv[1:]
    check = Checks()
    with Cluster(binary, scratch, 3, SETTINGS, SCHEDULERS) as cluster:
        cluster.until_replicated()
        with Program([*command, cluster.endpoints]) as program:
            program.until(TRANSFERS)
            with Killer(cluster) as killer, Reshaper(list(cluster.schedulers)) as reshaper:
                for store in cluster.stores[:2]:
                    cluster.until_replicated()
                    store.kill()
                    took = program.until(TRANSFERS)
                    check.equal(f"transfers go on without {store.name} ({took:.1f} s)", took < WITHIN_S, True)
                    store.start()
                    store.ready()
                    program.until(TRANSFERS)
                begin = time.monotonic()
                while time.monotonic() - begin < WITHIN_S:
                    if reshaper.size_splits >= SPLITS_MIN and reshaper.merges and killer.kills:
                        break
                    program.until(TRANSFERS)
                reshaper.end()
                check.equal(f"regions have split by size ({reshaper.size_splits})", reshaper.size_splits >= SPLITS_MIN, True)
                check.equal(f"regions have merged ({reshaper.merges})", 0 < reshaper.merges, True)
                killed = killer.end()
                check.equal(f"the leading scheduler was killed {killed} times", 0 < killed, True)
            check.passed += program.end()
    check.done()


main()
