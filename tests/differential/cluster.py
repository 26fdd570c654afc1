"""Runs sequences of steps on one cluster."""

import time
from collections.abc import Callable
from typing import Any

import grpc
import web
from notation import Notation, encode
from protocol import Protocol, connect
from steps import KEYS, MILLISECOND, Json, Script, by_region, step

# TiKV raises max_ts to the present in the background, and async commits depend on it. A reference
# therefore gets timestamps from the near future. tinykv rejects those, so its timestamps start at
# the present.
REFERENCE_LEAD_MS = 8000
# Safe points must be in the past.
SAFE_POINT_LEAD_MS = -200
# A run is repeated if background work has raised max_ts. The last attempt counts in any case, so
# that a request which wrongly raises max_ts is still reported.
ATTEMPTS_MAX = 8
PATIENCE_SECONDS = 10
TRANSIENT = ("not_leader", "server_is_busy", "stale_command", "max_timestamp_not_synced")


class Cluster:
    def __init__(
        self, protocol: Protocol, address: str, api: str, *, batches: bool = False, lead_ms: int = 0
    ) -> None:
        """A sequence's timestamps start `lead_ms` after the present."""
        self.lead_ms = lead_ms
        self.seen_ms = 0
        self.protocol = protocol
        self.call_store = protocol.call_in_batch if batches else protocol.call
        self.api = api
        members = protocol.call(connect(address), "GetMembers", protocol.request("GetMembers"))
        self.header = {"cluster_id": members.header.cluster_id}
        self.pd_address = members.leader.client_urls[0].split("//")[-1]
        self.pd = connect(self.pd_address)
        self.stores: dict[int, tuple[Any, grpc.Channel]] = {}
        self.notation = Notation(b"", 0, 0)
        self.regions: dict[str, Any] = {}
        self.waiting: list[grpc.Future[Any]] = []
        self.latest_ms: dict[int, int] = {}

    def run(self, kind: str, script: Callable[[], Script[None]]) -> list[Json]:
        """Runs a script on fresh `txn` or `raw` keys, or on `pd`. Returns its answered steps."""
        for _ in range(ATTEMPTS_MAX):
            self._prepare(kind)
            steps, running = [], script()
            try:
                pending = next(running)
                while True:
                    answer = self._send(pending)
                    steps.append({**pending, "answer": answer})
                    pending = running.send(answer)
            except StopIteration:
                pass

            while self.waiting:
                self._await()
            if kind != "txn" or not self._is_disturbed():
                break
        return steps

    def replay(self, kind: str, steps: list[Json]) -> list[Json]:
        def script() -> Script[None]:
            for each in steps:
                _ = yield each

        return self.run(kind, script)

    def version(self) -> str:
        return str(self._ask("GetAllStores").stores[0].version)

    def _is_disturbed(self) -> bool:
        """Returns whether the store may have raised max_ts by itself during the sequence."""
        if self.lead_ms:
            return self._now_ms() >= self.notation.base_ms

        # This async commit writes nothing, and its timestamp reveals max_ts.
        check = {"mutations": [{"op": "CheckNotExists", "key": "d"}], "use_async_commit": True}
        answer = self._send(step("KvPrewrite", "d", primary_lock="d", start_version=1, **check))
        commit_ts: int | str = answer.get("min_commit_ts", 0)
        latest_ms = self.notation.latest_ms - self.notation.base_ms
        return isinstance(commit_ts, str) or commit_ts // MILLISECOND > latest_ms

    def _prepare(self, kind: str) -> None:
        is_raw = kind == "raw"
        prefix = b"differential-raw/" if is_raw else b"differential-txn/"
        if self.api == "v2":
            prefix = (b"r" if is_raw else b"x") + b"\0\0\0" + prefix

        lead = SAFE_POINT_LEAD_MS if kind == "pd" else self.lead_ms
        self.latest_ms[self.notation.lead] = self.notation.latest_ms
        while (base_ms := self._now_ms() + lead) <= self.latest_ms.get(lead, 0):
            time.sleep(0.002)
        # Raw keys are the same in every sequence, because checksums depend on them.
        self.notation = Notation(prefix, 0 if is_raw else base_ms, base_ms, lead)
        self._find_regions(is_encoded=not is_raw or self.api == "v2")

        if is_raw:
            for keys in by_region((*KEYS, "a\0", "a*8000")):
                self._send(step("RawBatchDelete", keys[0], keys=keys))

    def _find_regions(self, is_encoded: bool) -> None:
        """Splits the cluster at the three bounds, unless an earlier sequence has done so."""
        keys = [self.notation.key(mark) for mark in "[|]"]
        bounds = [encode(key) if is_encoded else key for key in keys]
        deadline = time.monotonic() + 3 * PATIENCE_SECONDS
        while time.monotonic() < deadline:
            found = [self._ask("GetRegion", region_key=bound) for bound in bounds]
            missing = [n for n in range(3) if found[n].region.start_key != bounds[n]]
            if not missing and found[0].region.end_key == bounds[1]:
                self.regions = {"left": found[0], "right": found[1]}
                self.notation.region_names = {it.region.id: n for n, it in self.regions.items()}
                return
            for n in missing[:1]:
                if found[n].leader.store_id:
                    split = {"split_keys": [keys[n]], "is_raw_kv": not is_encoded}
                    request = self.protocol.request("SplitRegion", **split)
                    self.protocol.call(self._address(request, found[n]), "SplitRegion", request)
            time.sleep(0.3)
        raise TimeoutError(f"cannot split the regions of {self.pd_address}")

    def _ask(self, call: str, **fields: Any) -> Any:
        request = self.protocol.request(call, header=self.header, **fields)
        return self.protocol.call(self.pd, call, request)

    def _now_ms(self) -> int:
        self.seen_ms = int(self._ask("GetMinTS").timestamp.physical)
        return self.seen_ms

    def _wait_for_timestamps(self) -> None:
        """Waits until the scheduler has passed every timestamp that the sequence has used."""
        while self.seen_ms <= self.notation.latest_ms:
            time.sleep(0.005)
            self._now_ms()

    def _store(self, store_id: int) -> tuple[Any, grpc.Channel]:
        if store_id not in self.stores:
            store = self._ask("GetStore", store_id=store_id).store
            self.stores[store_id] = store, connect(store.address)
        return self.stores[store_id]

    def _address(self, request: Any, route: Any, fault: str = "") -> grpc.Channel:
        """Fills in a request's context, wrongly if a fault is given. Returns the channel to use."""
        channel = self._store(route.leader.store_id)[1]
        if "context" not in request.DESCRIPTOR.fields_by_name:
            return channel

        context = request.context
        context.region_id = route.region.id + 10**9 * (fault == "unknown region")
        context.peer.CopyFrom(route.leader)
        context.peer.id += 10**9 * (fault == "wrong peer")
        context.peer.store_id += 10**9 * (fault == "wrong store")
        if fault != "no epoch":
            epoch = context.region_epoch
            epoch.CopyFrom(route.region.region_epoch)
            epoch.version += {"old version": -1, "new version": 1}.get(fault, 0)
            epoch.conf_ver -= fault == "old members"
        if (self.api == "v2") != (fault == "wrong API"):
            context.api_version = "V2"
        return channel

    def _send(self, step: Json) -> Json:
        call = step["call"]
        if call == "Sleep":
            time.sleep(step["request"]["seconds"])
            return {}
        if call == "Await":
            return self._await()
        if call == "HTTP":
            return self._http(**step["request"])

        descriptor = self.protocol.methods[call].input_type
        fields = self.notation.to_fields(step["request"], descriptor)
        try:
            if self.protocol.is_store_call(call):
                if not self.lead_ms:
                    self._wait_for_timestamps()
                return self.send_to_store(step, self.protocol.request(call, **fields))
            if "header" in descriptor.fields_by_name:
                fields.setdefault("header", self.header)
            if fields.get("store_id") == "leader":
                fields["store_id"] = self.regions["left"].leader.store_id
            request = self.protocol.request(call, **fields)
            return self.notation.to_answer(self.protocol.call(self.pd, call, request))
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNAVAILABLE:
                raise ConnectionError(f"a node of {self.pd_address} is down, at {step}") from error
            return {"grpc_status": error.code().name}

    def send_to_store(self, step: Json, request: Any) -> Json:
        channel = self._address(request, self.regions[step["region"]], step.get("fault", ""))
        if step.get("waits"):
            self.waiting.append(self.protocol.start(channel, step["call"], request))
            time.sleep(0.12)
            return {}

        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            answer = self.notation.to_answer(self.call_store(channel, step["call"], request))
            is_transient = any(name in answer.get("region_error", ()) for name in TRANSIENT)
            if not is_transient or time.monotonic() > deadline:
                return answer
            time.sleep(0.1)

    def _await(self) -> Json:
        """Returns the answer to the oldest step that `waits`."""
        return self.notation.to_answer(self.waiting.pop(0).result()) if self.waiting else {}

    def _http(self, path: str, method: str = "GET", body: Any = None) -> Json:
        route = self.regions["left"]
        store = self._store(route.leader.store_id)[0]
        address = self.pd_address if path.startswith("/pd/") else store.status_address
        return web.fetch(address, method, path.format(store=store.id, region=route.region.id), body)
