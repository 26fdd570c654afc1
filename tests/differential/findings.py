"""Groups the differences of many sequences, and prints one example of each."""

import json
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass

from cluster import Cluster
from compare import Difference, differences, shrink
from steps import Json
from suites import suite_of


@dataclass
class Example:
    """A sequence with the reference's answers, whose last step the cluster answers differently."""

    name: str
    steps: list[Json]
    answer: Json
    is_shrunk: bool = False

    def rank(self) -> tuple[bool, int]:
        return not suite_of(self.name).is_realistic, len(self.steps)


class Findings:
    def __init__(self, cluster: Cluster, known: Collection[str] = ()) -> None:
        """`known` has entries like those of `self.seen`, for differences not to report."""
        self.known = known
        self.seen: list[str] = []
        self.cluster = cluster
        self.examples: dict[tuple[str, ...], Example] = {}
        self.counts: Counter[tuple[str, ...]] = Counter()
        self.totals: Counter[str] = Counter()

    def check(self, name: str, steps: list[Json]) -> None:
        """Replays a sequence. A difference counts only if a second run repeats it."""
        actual, found, compared = self._replay(name, steps)
        entries = {it: f"{name} step {it.index}: {'; '.join(it.fields)}" for it in found}
        if any(entry not in self.known for entry in entries.values()):
            repeated = self._replay(name, steps)[1]
            entries = {it: entry for it, entry in entries.items() if it in repeated}
        self.seen += entries.values()
        new = [it for it, entry in entries.items() if entry not in self.known]
        self.totals.update(sequences=1, steps=compared, different=int(bool(new)))

        self.counts.update({it.fields for it in new})
        for it in new:
            example = Example(name, steps[: it.index + 1], actual[it.index]["answer"])
            known = self.examples.get(it.fields, example)
            self.examples[it.fields] = min(known, example, key=Example.rank)

    def shrink(self, reference: Cluster) -> None:
        for fields, example in self.examples.items():
            if kind_of(example.name) != "pd":
                self._shrink(reference, fields, example)

    def _shrink(self, reference: Cluster, fields: tuple[str, ...], example: Example) -> None:
        def differs(steps: list[Json]) -> bool:
            expected = reference.replay(kind_of(example.name), steps)
            actual, found, _ = self._replay(example.name, expected)
            if Difference(len(steps) - 1, fields) not in found:
                return False
            example.steps, example.answer = expected, actual[-1]["answer"]
            return True

        shrink(example.steps, differs)
        example.is_shrunk = True

    def _replay(self, name: str, steps: list[Json]) -> tuple[list[Json], list[Difference], int]:
        actual = self.cluster.replay(kind_of(name), steps)
        return actual, *differences(self.cluster.api, steps, actual)

    def report(self) -> int:
        """Prints the differences that clients can reach first. Returns the exit status."""
        for fields, example in sorted(
            self.examples.items(), key=lambda it: (it[1].rank()[0], it[0])
        ):
            origin = "arbitrary" if example.rank()[0] else "realistic"
            print(f"== {self.counts[fields]} sequences, such as the {origin} {example.name}")
            print(*(f"   {field}" for field in fields), sep="\n")
            *earlier, last = example.steps
            for each in earlier if example.is_shrunk else ():
                print(f"     {describe(each)} -> {compact(each['answer'])}")
            print(f"     step {len(earlier)}: {describe(last)}")
            print(f"       reference: {compact(last['answer'])}")
            print(f"       cluster:   {compact(example.answer)}\n")

        totals = self.totals
        print(
            f"{totals['different']} of {totals['sequences']} sequences differ, in "
            f"{len(self.examples)} ways; {totals['steps']} responses were compared"
        )
        return int(bool(self.examples)) if totals["sequences"] else 2


def kind_of(name: str) -> str:
    return suite_of(name).kind


def describe(step: Json) -> str:
    notes = [step.get("region", ""), step.get("fault", ""), "waits" * step.get("waits", False)]
    return " ".join([step["call"], *filter(None, notes), compact(step["request"])])


def compact(value: Json) -> str:
    return json.dumps(value, separators=(" ", ":")).replace('"', "")[:500]
