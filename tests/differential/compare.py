"""Finds the differences between two runs of a sequence, and shrinks the sequence."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from rules import Mismatch, is_ignored, is_listed
from steps import READS, Json

# An enum's value, a type or a status, but not a key or a value.
NAME = re.compile(r"[A-Za-z_ ]{3,}|\d{3}")

# The fields of a shared lock that a client takes from its holders.
HOLDER_FIELDS = {
    "primary_lock",
    "lock_version",
    "lock_ttl",
    "lock_for_update_ts",
    "min_commit_ts",
    "txn_size",
}


@dataclass(frozen=True)
class Difference:
    """The `fields` are those of the step at `index` that no rule accepts."""

    index: int
    fields: tuple[str, ...]


def differences(api: str, expected: list[Json], actual: list[Json]) -> tuple[list[Difference], int]:
    """Also returns the number of steps compared.

    The comparison ends at the first write that differs, because the states may then differ.
    """
    found = []
    for index, (want, got) in enumerate(zip(expected, actual, strict=True)):
        mismatch = Mismatch(api, expected[:index], want, got["answer"])
        fields = {label(want, it) for it in walk("", want["answer"], got["answer"])}
        fields = {it for it in fields if not is_ignored(it)}
        if unlisted := sorted(it for it in fields if not is_listed(it, mismatch)):
            found.append(Difference(index, tuple(unlisted)))
        if fields and is_write(want):
            return found, index + 1
    return found, len(expected)


def is_write(step: Json) -> bool:
    call: str = step["call"]
    return call not in READS if "region" in step else call.startswith(("Update", "Await"))


def label(step: Json, field: str) -> str:
    if "fault" in step and field.startswith("region_error"):
        return f"{step['fault']}: {field}"
    return f"{step['request'].get('path', step['call'])} {field}"


def unread(message: Json) -> set[str]:
    """Returns the fields that a client skips, given the message's other fields."""
    if "one_pc_commit_ts" in message or "errors" in message:
        return {"min_commit_ts"}
    if "shared_lock_infos" in message:
        return HOLDER_FIELDS
    return set()


def walk(path: str, want: Any, got: Any) -> Iterator[str]:
    """Describes each differing field, without the values that vary between sequences."""
    if isinstance(want, dict) and isinstance(got, dict):
        for name in sorted({*want, *got} - unread(want)):
            child = f"{path}.{name}" if path else name
            if name in want and name in got:
                yield from walk(child, want[name], got[name])
            else:
                yield f"{child} is {'missing' if name in want else 'extra'}"
    elif isinstance(want, list) and isinstance(got, list):
        if len(want) != len(got):
            yield f"{path} is {'shorter' if len(got) < len(want) else 'longer'}"
        else:
            for pair in zip(want, got, strict=True):
                yield from walk(path, *pair)
    elif want != got:
        is_named = all(isinstance(it, str) and NAME.fullmatch(it) for it in (want, got))
        yield f"{path} is {got}, not {want}" if is_named else f"{path} differs"


def shrink(steps: list[Json], differs: Callable[[list[Json]], bool]) -> None:
    """Removes steps, and then flags. The last list for which `differs` is true is the smallest."""
    size = max(1, len(steps) // 2)
    while True:
        before, start = len(steps), 0
        while start < len(steps) - 1:
            shorter = steps[:start] + steps[min(start + size, len(steps) - 1) :]
            if differs(shorter):
                steps = shorter
            else:
                start += size
        if size == 1 and len(steps) == before:
            break
        size = max(1, size // 2)

    for index in range(len(steps)):
        for name, value in steps[index]["request"].items():
            if value is True or name in ("context", "assertion_level"):
                request = {key: it for key, it in steps[index]["request"].items() if key != name}
                simpler = [
                    *steps[:index],
                    {**steps[index], "request": request},
                    *steps[index + 1 :],
                ]
                if differs(simpler):
                    steps = simpler
