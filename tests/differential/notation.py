"""Translates between the notation of steps.py and the messages of one run on one cluster."""

import re
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from steps import MAX_TS, MILLISECOND, Json, region_of

LOGICAL_BITS = 18
UINT64_MAX = 2**64 - 1
# A timestamp that is further from a sequence's start than this belongs to no step.
WINDOW_MS = 4000

TIMESTAMP = re.compile(
    r"(.*_)?(ts|version|safe_point|timestamp)|txn|status|wait_for_txn|.*ed_locks|gc_fence"
)
KEY = re.compile(r"(.*_)?keys?|primary|primary_lock|secondaries")
# Timing, statistics, debugging aids, and facts about the machine.
DROPPED = re.compile(
    r"exec_details.*|duration_to_last_update_ms|wait_time|debug_info|message|stats|peers|cluster_id"
    r"|region_epoch|encryption_meta|created_at|state_changed_at|labels|leader_priority|deploy_path"
)
# Fields whose value depends on the cluster. Only their presence is compared.
OPAQUE = re.compile(
    r".*(store|peer|member)_id|id|.*_hash|.*address|.*_urls|physical|logical|last_heartbeat"
    r"|start_timestamp|binary_version|revision|max_peer_count|feedback_seq_no|slow_score|members"
)
ERROR_TEXTS = ("error", "abort", "retryable")
# The words that applications search for in an error's text.
ERROR_WORDS = ("TxnLockNotFound", "KeyTooLarge")


def encode(key: bytes) -> bytes:
    """Returns the memcomparable form that region bounds have."""
    groups = (key[start : start + 8] for start in range(0, len(key) + 1, 8))
    return b"".join(group.ljust(8, b"\0") + bytes([247 + len(group)]) for group in groups)


def decode(encoded: bytes) -> bytes | None:
    """Reverses `encode`, and ignores what follows, such as a timestamp."""
    key = b""
    for start in range(0, len(encoded) - 8, 9):
        length = encoded[start + 8] - 247
        if length < 0:
            return None
        key += encoded[start : start + length]
        if length < 8:
            return key
    return None


def expand(text: str) -> bytes:
    repeated = re.fullmatch(r"(.)\*(\d+)", text)
    return (repeated[1] * int(repeated[2]) if repeated else text).encode("latin-1")


def abbreviate(data: bytes) -> str:
    text = data.decode("latin-1")
    return f"{text[0]}*{len(text)}" if len(text) > 40 and len(set(text)) == 1 else text


@dataclass
class Notation:
    """The keys of a later `generation` are closer to the middle bound.

    A scan across that bound therefore meets no keys of earlier sequences.
    """

    prefix: bytes
    generation: int
    base_ms: int
    lead: int = 0
    region_names: dict[int, str] = field(default_factory=dict)
    latest_ms: int = 0

    def __post_init__(self) -> None:
        self.sides = {
            "left": self.prefix + b"a%013d" % self.generation,
            "right": self.prefix + b"c%013d" % (10**13 - 1 - self.generation),
        }
        self.marks = {
            "": b"",
            "[": self.prefix + b"a",
            "<": self.sides["left"],
            "|": self.prefix + b"b",
            ">": self.sides["right"] + b"~",
            "]": self.prefix + b"d",
        }

    def key(self, name: str) -> bytes:
        if name.startswith("%"):
            return encode(self.key(name[1:]))
        if name.startswith("!"):
            return expand(name[1:])
        return self.marks.get(name, self.sides[region_of(name)] + expand(name))

    def key_name(self, key: bytes) -> str:
        for name, mark in self.marks.items():
            if key == mark:
                return name
        for side in self.sides.values():
            if key.startswith(side):
                return abbreviate(key[len(side) :])
        decoded = decode(key)
        return "other" if decoded is None else "%" + self.key_name(decoded)

    def timestamp(self, relative: int, *, is_limit: bool = False) -> int:
        """`latest_ms` ignores a limit, because no record gets that timestamp."""
        if relative in (0, MAX_TS):
            return relative & UINT64_MAX
        ms, logical = divmod(relative, MILLISECOND)
        if not is_limit:
            self.latest_ms = max(self.latest_ms, self.base_ms + min(ms, WINDOW_MS))
        return (self.base_ms + ms << LOGICAL_BITS) + logical

    def relative(self, timestamp: int) -> int | str:
        if timestamp == UINT64_MAX:
            return MAX_TS
        if timestamp < MILLISECOND:
            return f"literally {timestamp}"
        ms, logical = divmod(timestamp, 1 << LOGICAL_BITS)
        if not 0 <= ms - self.base_ms <= WINDOW_MS:
            return "earlier" if ms < self.base_ms else "later"
        return (ms - self.base_ms) * MILLISECOND + min(logical, MILLISECOND - 1)

    def to_fields(self, request: Json, descriptor: Any) -> Json:
        """Returns the arguments for the constructor of a message."""
        fields: Json = {}
        for name, value in request.items():
            kind = descriptor.fields_by_name[name]
            if isinstance(value, list):
                fields[name] = [self._to_value(kind, item) for item in value]
            else:
                fields[name] = self._to_value(kind, value)
        return fields

    def _to_value(self, kind: Any, value: Any) -> Any:
        if kind.type == FieldDescriptor.TYPE_MESSAGE:
            return self.to_fields(value, kind.message_type)
        if kind.type == FieldDescriptor.TYPE_BYTES:
            return self.key(value) if KEY.fullmatch(kind.name) else expand(value)
        if kind.type == FieldDescriptor.TYPE_UINT64 and TIMESTAMP.fullmatch(kind.name):
            return self.timestamp(value, is_limit=kind.name == "max_commit_ts")
        if value in self.region_names.values():
            return next(id_ for id_, name in self.region_names.items() if name == value)
        return value

    def to_answer(self, message: Any) -> Json:
        """Returns the fields of a response that a client can act on."""
        answer: Json = {}
        for kind, value in message.ListFields():
            owner = message.DESCRIPTOR.name
            if DROPPED.fullmatch(kind.name):
                continue
            if (owner, kind.name) == ("Region", "id") or kind.name == "region_id":
                answer[kind.name] = self.region_names.get(value, "other")
            elif OPAQUE.fullmatch(kind.name) or (owner, kind.name) in _OPAQUE_IN:
                answer[kind.name] = "set"
            elif kind.message_type and kind.message_type.GetOptions().map_entry:
                answer[kind.name] = len(value)
            elif kind.is_repeated:
                answer[kind.name] = [self._from_value(kind, item) for item in value]
            else:
                answer[kind.name] = self._from_value(kind, value)

        if "current_regions" in answer:
            # The others are neighbours, as a hint.
            del answer["current_regions"][1:]
        if "shared_lock_infos" in answer:
            answer["shared_lock_infos"].sort(key=lambda lock: lock["lock_version"])
        return answer

    def _from_value(self, kind: Any, value: Any) -> Any:
        if kind.type == FieldDescriptor.TYPE_MESSAGE:
            return self.to_answer(value)
        if kind.type == FieldDescriptor.TYPE_ENUM:
            return kind.enum_type.values_by_number[value].name
        if kind.type == FieldDescriptor.TYPE_BYTES:
            return self.key_name(value) if KEY.fullmatch(kind.name) else abbreviate(value)
        if kind.type == FieldDescriptor.TYPE_UINT64 and TIMESTAMP.fullmatch(kind.name):
            return self.relative(value)
        if kind.name in ERROR_TEXTS:
            return " ".join(["text", *(word for word in ERROR_WORDS if word in value)])
        if kind.name == "TTL" or kind.full_name == "kvrpcpb.RawGetKeyTTLResponse.ttl":
            return "huge" if value > 10**8 else round(value, -2)
        return value


_OPAQUE_IN = {("Member", "name"), ("Store", "version")}
