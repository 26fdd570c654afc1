"""Sequences of raw requests."""

from steps import BOUNDS, KEYS, Json, Script, World, by_region, step

type Ranges = tuple[tuple[str, str], ...]

# Clients clamp most ranges to a region, but send a scan's far bound unchanged.
RANGES = (*BOUNDS.values(), ("a", "c"), ("b", "|"), ("a\0", "c"), ("x", "y"))
FORWARD_SCANS = (*RANGES, ("<", ">"))
REVERSE_SCANS = (*RANGES, ("<", "c"))
ODD_RANGES = (("c", "a"), ("b", "b"), ("<", ">"), ("b", ""), ("", "c"), ("", ""), ("x", ">"))
ODD_KEYS = ("a*8000", "a*9000", "x")
FAULTS = ("old version", "new version", "old members", "no epoch", "wrong API")


def write(world: World, keys: list[str], ttls: tuple[int, ...], options: Json) -> Json:
    key, ttl = keys[0], world.one_of(*ttls)
    atomic = {"for_cas": world.chance(0.3), **options}
    pairs = [{"key": each, "value": world.value()} for each in keys]
    batch_ttls = world.one_of([], [ttl], [world.one_of(*ttls) for _ in keys])
    expected: Json = world.one_of(
        {"previous_not_exist": True},
        {"previous_value": f"v{world.values - world.one_of(1, 2, 3, 4)}"},
        {"previous_value": world.one_of("", "v*255")},
    )
    return world.one_of(
        *[step("RawPut", key, key=key, value=world.value(), ttl=ttl, **atomic)] * 2,
        *[step("RawBatchPut", key, pairs=pairs, ttls=batch_ttls, **atomic)] * 2,
        # TiKV ignores this deprecated field.
        step("RawBatchPut", key, pairs=pairs, ttl=ttl, **atomic),
        *[step("RawCompareAndSwap", key, key=key, value="swap", ttl=ttl, **expected, **options)]
        * 3,
        step("RawDelete", key, key=key, **atomic),
        step("RawBatchDelete", key, keys=keys, **atomic),
    )


def point_read(world: World, keys: list[str], options: Json) -> Json:
    # TiKV stops if it is asked for a TTL in API mode v1.
    call = world.one_of("RawGet", "RawBatchGet", "RawGet" if world.api == "v1" else "RawGetKeyTTL")
    if call == "RawBatchGet":
        return step(call, keys[0], keys=world.random.sample(keys, len(keys)), **options)
    return step(call, keys[0], key=keys[0], **options)


def range_request(world: World, options: Json, is_odd: bool) -> Json:
    call = world.one_of(*["RawScan"] * 3, "RawBatchScan", "RawChecksum", "RawDeleteRange")
    is_reverse = "Scan" in call and world.chance(0.4)
    usual: Ranges = RANGES if call != "RawScan" else REVERSE_SCANS if is_reverse else FORWARD_SCANS
    if call == "RawScan" and world.api != "v2":
        usual += (("", "|"), ("", "c")) if is_reverse else (("b", ""), ("|", ""))
    low, high = world.one_of(*(ODD_RANGES if is_odd else usual))
    at = "a" if is_odd else low or "a"
    bounds = {"start_key": high, "end_key": low}
    if not is_reverse:
        bounds = {"start_key": low, "end_key": high}
    limit = world.one_of(0, 1, 2, 100, 100)
    scan = {"key_only": world.chance(0.2), "reverse": is_reverse, **options}

    ranges = [bounds]
    if at < "m" and at != "|" and world.chance(0.4):
        ranges.append({"start_key": "c", "end_key": "a" if is_reverse else "d"})
    if call == "RawScan":
        return step(call, at, limit=limit, **bounds, **scan)
    if call == "RawBatchScan":
        return step(call, at, each_limit=limit, ranges=ranges, **scan)
    if call == "RawChecksum":
        return step(call, at, ranges=ranges)
    return step(call, at, **bounds, **options)


def requests(world: World, is_odd: bool = False) -> Script[None]:
    """Without `is_odd`, these are the requests that a client library makes."""
    ttls: tuple[int, ...] = (0,) * 9 + (1000,) if world.api == "v1" else (0, 0, 1000, 2000)
    # Raw writes to the other column families can stop TiKV.
    cf = "" if world.api == "v2" else world.one_of("", "default")
    for _ in range(world.random.randint(10, 25)):
        keys = world.one_of(*by_region(world.some([*KEYS, "a\0"], 4)))
        options = {"cf": cf}
        oddity = world.one_of(*[""] * 8, "key", "range", "range", "cf", "ttl", "route") * is_odd
        if oddity == "key":
            keys = world.one_of([*keys, keys[0]], [*keys, world.one_of(*ODD_KEYS)], ["a*9000"])
        if oddity == "cf":
            options = {"cf": world.one_of("default", "unknown")}

        if oddity == "range" or world.chance(0.3):
            request = range_request(world, options, oddity == "range")
        elif world.chance(0.35):
            request = point_read(world, keys, options)
        else:
            request = write(world, keys, (2**63, 2**64 - 1) if oddity == "ttl" else ttls, options)
        if request["call"] == "RawCompareAndSwap" and keys[0] == "a*9000":
            # TiKV would store this key, and could not delete it.
            continue
        if request["call"] == "RawGetKeyTTL" and world.api == "v2":
            # TiKV takes a deleted key for one without a TTL.
            answer = yield step("RawGet", keys[0], key=keys[0])
            if "not_found" in answer:
                continue
        yield {**request, "fault": world.one_of(*FAULTS)} if oddity == "route" else request

    for low, high in BOUNDS.values():
        yield step("RawScan", low, start_key=low, end_key=high, limit=100, cf=cf)


def odd_requests(world: World) -> Script[None]:
    yield from requests(world, is_odd=True)


def expiry(world: World) -> Script[None]:
    """Lets some keys expire, and then uses them."""
    for key in KEYS:
        yield step("RawPut", key, key=key, value="v1", ttl=world.one_of(1, 1, 1000))
    yield {"call": "Sleep", "request": {"seconds": 2.1}}
    yield from requests(world)
