"""Compares the answers of two clusters that speak TiKV's protocol. See README.md."""

import argparse
import json
import lzma
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from cluster import REFERENCE_LEAD_MS, Cluster
from findings import Findings
from mutant import OmitsRollbackRecords
from protocol import Protocol
from rules import missing_topics
from steps import Json, Script, World
from suites import SUITES, Suite, level_max_ts, suite_of

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/tikv-compatibility.md"


def is_selected(name: str, selection: list[str]) -> bool:
    suite = suite_of(name)
    names = {name, name.split("/")[0], suite.kind, "realistic" if suite.is_realistic else ""}
    return not selection or bool(names & set(selection))


def generate(reference: Cluster, options: argparse.Namespace) -> Iterator[Json]:
    """Yields the sequences whose answers the reference repeats."""
    for suite_name, suite in SUITES.items():
        for number in range(max(1, options.count * suite.share // 100)):
            name = f"{suite_name}/{options.seed}/{number}"
            if reference.api not in suite.apis or not is_selected(name, options.only):
                continue

            def script(name: str = name, suite: Suite = suite) -> Script[None]:
                return level_max_ts(suite.script(World(name, reference.api)))

            for _ in range(2):
                steps = reference.run(suite.kind, script)
                if reference.replay(suite.kind, steps) == steps:
                    yield {"name": name, "steps": steps}
                    break
            else:
                print(f"{name} is left out, because the reference's answers vary", file=sys.stderr)


def check(findings: Findings, sequences: Iterable[Json], reference: Cluster | None) -> int:
    for sequence in sequences:
        findings.check(sequence["name"], sequence["steps"])
    if reference:
        findings.shrink(reference)
    return findings.report()


def connect_reference(protocol: Protocol, address: str, api: str) -> Cluster:
    return Cluster(protocol, address, api, lead_ms=REFERENCE_LEAD_MS)


def compare(protocol: Protocol, options: argparse.Namespace) -> int:
    reference = connect_reference(protocol, options.reference, options.api)
    cluster = Cluster(protocol, options.cluster, options.api, batches=options.batch)
    shrinker = None if options.no_shrink else reference
    return check(Findings(cluster), generate(reference, options), shrinker)


def record(protocol: Protocol, options: argparse.Namespace) -> int:
    reference = connect_reference(protocol, options.reference, options.api)
    with lzma.open(options.file, "wt") as file:
        print(json.dumps({"api": options.api, "version": reference.version()}), file=file)
        for sequence in generate(reference, options):
            print(json.dumps(sequence, separators=(",", ":")), file=file)
    return 0


def load(file: str, selection: list[str]) -> tuple[str, list[Json]]:
    """Returns a recording's API mode and its selected sequences."""
    with lzma.open(file, "rt") as lines:
        header, *sequences = map(json.loads, lines)
    return header["api"], [it for it in sequences if is_selected(it["name"], selection)]


def replay(protocol: Protocol, options: argparse.Namespace) -> int:
    if missing := missing_topics(PAGE.read_text()):
        sys.exit(f"rules.py cites rows that {PAGE.name} lacks: {missing}")
    if options.update_known and options.only:
        sys.exit("--update-known needs the whole recording: remove --only")

    api, sequences = load(options.file, options.only)
    cluster = Cluster(protocol, options.cluster, api, batches=options.batch)
    reference = connect_reference(protocol, options.reference, api) if options.reference else None

    known_file = Path(options.file.removesuffix(".jsonl.xz") + ".known")
    is_used = known_file.exists() and not options.all
    known = excusable(known_file.read_text().splitlines() if is_used else [])
    findings = Findings(cluster, set(known))
    status = check(findings, sequences, reference)
    if options.update_known:
        known_file.unlink(missing_ok=True)
        if entries := excusable(findings.seen):
            known_file.write_text("".join(f"{entry}\n" for entry in entries))
    return status


def excusable(entries: list[str]) -> list[str]:
    """Drops the differences that a client can meet, because only the manual can accept those."""
    return [entry for entry in entries if not suite_of(entry).is_realistic]


def mutant(protocol: Protocol, options: argparse.Namespace) -> int:
    """Succeeds if the replay finds a planted fault in a sequence that passes without it."""
    api, sequences = load(options.file, options.only)
    faulty = Findings(OmitsRollbackRecords(protocol, options.cluster, api))
    for sequence in sequences:
        faulty.check(sequence["name"], sequence["steps"])
        if faulty.seen:
            break
    else:
        sys.exit(f"none of {len(sequences)} sequences caught the omitted rollback records")

    if check(Findings(Cluster(protocol, options.cluster, api)), [sequence], None):
        sys.exit("the sequence also differs without the mutant")
    print(f"the omitted rollback record was caught: {faulty.seen[0]}")
    return 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    modes = parser.add_subparsers(required=True)
    for run, arguments in (
        (compare, ("reference", "cluster")),
        (record, ("reference", "file")),
        (replay, ("file", "cluster")),
        (mutant, ("file", "cluster")),
    ):
        mode = modes.add_parser(run.__name__)
        mode.set_defaults(run=run)
        for name in arguments:
            mode.add_argument(name, help="a recording" if name == "file" else "a PD's HOST:PORT")
        mode.add_argument(
            "--only",
            nargs="+",
            default=[],
            required=run is not replay,
            help="txn, raw, pd, realistic, or the names of suites or sequences",
        )
        if run in (compare, record):
            mode.add_argument("--api", choices=("v1", "v1ttl", "v2"), default="v1")
            mode.add_argument("--seed", default="1")
            mode.add_argument("--count", type=int, default=100, help="of the largest suite")
        if run in (compare, replay):
            mode.add_argument("--batch", action="store_true", help="use BatchCommands streams")
        if run is compare:
            mode.add_argument("--no-shrink", action="store_true")
        if run is replay:
            mode.add_argument("--reference", help="a live reference, to shrink the differences")
            mode.add_argument("--all", action="store_true", help="also report known differences")
            mode.add_argument("--update-known", action="store_true", help="rewrite their list")
    return parser.parse_args()


if __name__ == "__main__":
    arguments = parse()
    sys.exit(arguments.run(Protocol(ROOT / "proto"), arguments))
