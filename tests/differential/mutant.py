"""A planted fault, which shows that a replay can fail."""

from typing import Any

from cluster import Cluster
from steps import Json


class OmitsRollbackRecords(Cluster):
    """Acts like a store that rolls back a key without a lock by writing nothing.

    Every rollback gets the right response. Only later requests can reveal the missing record, such
    as a delayed prewrite that succeeds.
    """

    def send_to_store(self, step: Json, request: Any) -> Json:
        if step["call"] == "KvBatchRollback" and "fault" not in step:
            start_ts = step["request"]["start_version"]
            request.keys[:] = [key for key in request.keys if self._has_record(step, key, start_ts)]
        return super().send_to_store(step, request)

    def _has_record(self, step: Json, key: bytes, start_ts: int) -> bool:
        """Returns whether the transaction has a lock or a write record on `key`."""
        request = self.protocol.request("MvccGetByKey", key=key)
        info = super().send_to_store({**step, "call": "MvccGetByKey"}, request).get("info", {})
        records = [info.get("lock", {}), *info.get("writes", ())]
        return any(record.get("start_ts") == start_ts for record in records)
