"""Waits for the effects of time on a cluster."""

import time

import tinykv

# The TTL of a key that a test first reads and then outlives.
SHORT_TTL = 3


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, "the condition did not hold in time"
        time.sleep(0.05)


def wait_for_expiry(client, key):
    wait_until(lambda: client.get(key) is None)


def wait_for_gc(client, read):
    """Writes until `read` fails. The cluster needs a short GC life time."""

    def is_collected():
        client.put("garbage", "")
        try:
            read()
        except tinykv.HistoryCollectedError:
            return True
        return False

    wait_until(is_collected)
