"""Interleaves clients over a network that delays requests and loses responses."""

from collections.abc import Callable, Sequence

from resolver import collector, inspect, reader
from scenarios import put
from steps import KEYS, READS, Json, Script, World

type Client = Callable[[World], Script[None]]

CONCURRENT_CLIENTS = 3
STALE_ROUTES = ("old version", "old members", "unknown region", "wrong store", "wrong peer")


def interleave(world: World, writers: Sequence[Client]) -> Script[None]:
    """Runs some of `writers` beside readers. Any client can crash before any write."""
    kinds = [*writers] * 4 + [reader] * 2 * len(writers) + [collector]
    queued = [world.one_of(*kinds) for _ in range(world.random.randint(4, 8))]
    running: list[tuple[Script[None], Json]] = []
    delayed: list[Json] = []
    for key in world.some(KEYS, 3):
        yield from put(world, key, world.value())

    while queued or running:
        if queued and (not running or (len(running) < CONCURRENT_CLIENTS and world.chance(0.25))):
            client = queued.pop()(world)
            running.append((client, next(client)))
        if delayed and world.chance(0.15):
            yield delayed.pop(world.random.randrange(len(delayed)))

        client, request = running.pop(
            -1 if world.chance(0.6) else world.random.randrange(len(running))
        )
        answer = yield from deliver(world, request, delayed)
        try:
            if answer is not None:
                running.append((client, client.send(answer)))
        except StopIteration:
            pass

    for request in delayed:
        _ = yield request
    yield from inspect(world)


def deliver(world: World, request: Json, delayed: list[Json]) -> Script[Json | None]:
    """Returns the answer that the client receives, or None if the client has crashed."""
    if world.chance(0.02):
        answer = yield {**request, "fault": world.one_of(*STALE_ROUTES)}
        if "region_error" not in answer:
            return answer
    if request["call"] in READS or world.chance(0.75):
        return (yield request)

    if world.chance(0.5):
        delayed.append(request)
    elif world.chance(0.7):
        yield request
    if world.chance(0.45):
        return None
    return (yield {**request, "request": {**request["request"], "context": _RETRY}})


_RETRY = {"is_retry_request": True}
