"""PD's gRPC calls that clients use, and the HTTP routes of PD and of a store."""

from typing import Any

from steps import Json, Script, World

PD_ROUTES = """
ping version status cluster cluster/status config/cluster-version members health leader stores
stores/check?state=Up stores/progress?id={store} stores/progress?action=removing stores/progress
stores/progress?action=preparing store/{store} store/999999 labels regions regions/count
regions/key?key=a&limit=2 regions/store/{store} regions/check/down-peer
regions/replicated?startKey=61&endKey=62 regions/sibling/{region} regions/range-holes
regions/readflow regions/size region/id/{region} region/id/999999 region/key/a
config/region-label/rules config/region-label/rule/none config/rules config/rules/group/pd
config/rules/group/none config/rules/region/{region} config/rules/key/61 config/rule/pd/default
config/rule/pd/none config/placement-rule config/placement-rule/pd config/placement-rule/none
config/rule_groups config/rule_group/pd hotspot/regions/read hotspot/stores stats/region
stats/region?count operators operators/{region} schedulers config config/schedule config/replicate
gc/safepoint min-resolved-ts min-resolved-ts?scope=cluster min-resolved-ts/{store}
"""
OTHER_ROUTES = "/pd/api/v2/keyspaces /pd/api/v2/keyspaces/DEFAULT /status /config"
LABEL_RULE = {
    "id": "differential",
    "rule_type": "key-range",
    "labels": [{"key": "merge_option", "value": "deny"}],
    "data": [{"start_key": "", "end_key": "01"}],
}


def call(name: str, /, **request: Any) -> Json:
    return {"call": name, "request": request}


def lookups(_: World) -> Script[None]:
    for name in ("GetMembers", "GetClusterInfo", "IsBootstrapped", "GetClusterConfig", "AllocID"):
        yield call(name)
    for name in ("GetMinTS", "IsSnapshotRecovering"):
        yield call(name)
    for count in (1, 100, 0):
        yield call("Tso", count=count)
    yield call("Tso", count=1, dc_location="global")
    for store in ("leader", 999999, 0):
        yield call("GetStore", store_id=store)
    for header in ({}, {"cluster_id": 1}):
        yield call("GetMembers", header=header)
        yield call("GetRegion", header=header, region_key="%a")
        yield call("Tso", header=header, count=1)

    for key in ("%[", "%a", "%|", "%x"):
        yield call("GetRegion", region_key=key, need_buckets=True)
    for key in ("%|", "%x", ""):
        yield call("GetPrevRegion", region_key=key)
    for region in ("left", 999999, 0):
        yield call("GetRegionByID", region_id=region)
        yield call("GetOperator", region_id=region)
    yield call("ScatterRegion", region_id=999999)
    yield call("ScatterRegion", regions_id=[999999])

    ranges = [("%a", "%x"), ("%a", "%|"), ("%|", "%]"), ("%a", "%a"), ("%x", "%a")]
    for low, high in ranges:
        for limit in (0, 1, -1):
            yield call("ScanRegions", start_key=low, end_key=high, limit=limit)
    batches = [[it] for it in ranges] + [[], [("%a", "%b"), ("%c", "%x")], ranges[2::-1]]
    for batch in batches:
        for limit in (0, 1):
            bounds = [{"start_key": low, "end_key": high} for low, high in batch]
            if batch or limit:
                yield call(
                    "BatchScanRegions", ranges=bounds, limit=limit, contain_all_key_range=True
                )

    for keyspace in ("DEFAULT", "none", ""):
        yield call("LoadKeyspace", name=keyspace)
    yield call("GetAllKeyspaces", limit=1)
    yield call("StoreGlobalConfig", changes=[{"name": "differential", "value": "1"}])
    yield call("LoadGlobalConfig", names=["differential", "none"])
    yield call("StoreGlobalConfig", changes=[{"name": "differential", "kind": "DELETE"}])


def safe_points(world: World) -> Script[None]:
    """A collector advances its service safe point and then GC's, beside two other services."""
    forever = 2**63 - 1
    first = world.timestamp()
    yield call("UpdateServiceGCSafePoint", service_id="gc_worker", TTL=forever, safe_point=first)
    yield call("UpdateGCSafePoint", safe_point=first)
    points = [world.timestamp() for _ in range(6)]
    for _ in range(12):
        point = world.one_of(*points)
        if world.chance(0.6):
            ttl = world.one_of(1000, 1000, forever, 0, -1)
            service = world.one_of("one", "two")
            yield call("UpdateServiceGCSafePoint", service_id=service, TTL=ttl, safe_point=point)
        else:
            answer = yield call(
                "UpdateServiceGCSafePoint", service_id="gc_worker", TTL=forever, safe_point=point
            )
            yield call("UpdateGCSafePoint", safe_point=min(point, answer["min_safe_point"]))
            yield call("GetGCSafePoint")
    for service in ("one", "two"):
        yield call("UpdateServiceGCSafePoint", service_id=service, TTL=-1)


def routes(_: World) -> Script[None]:
    rule = "/pd/api/v1/config/region-label/rule"
    yield call("HTTP", path=rule, method="POST", body=LABEL_RULE)
    yield call("HTTP", path=f"{rule}/differential")
    for path in [f"/pd/api/v1/{route}" for route in PD_ROUTES.split()] + OTHER_ROUTES.split():
        yield call("HTTP", path=path)
    yield call("HTTP", path=f"{rule}/differential", method="DELETE")
