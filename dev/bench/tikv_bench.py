"""Compares tinykv with TiKV, or with another tinykv binary, under the same clients.

Each section starts new clusters, and saves its result at once. A later run with the same programs
and options repeats only the sections that have not passed. README.md describes the method.
"""

import argparse
import contextlib
import functools
import hashlib
import json
import os
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from tikv import kv, sql
from tikv.clusters import Product, TikvCluster, TinykvCluster
from tikv.comparison import Comparison

SECTIONS: dict[str, Callable[[Comparison], None]] = {
    "txn": kv.txn,
    "sql": sql.sql,
    "regions": kv.regions,
    "raw": kv.raw,
    "large-values": kv.large_values,
    "cold": kv.cold,
    "distance": kv.distance,
    "disk": kv.disk,
    "faults": kv.faults,
    "surge": kv.surge,
}

# The longest section needs about half of this time.
SECTION_SECONDS = 15 * 60


def parse_arguments() -> argparse.Namespace:
    def program(text: str) -> Path:
        if not (found := shutil.which(text)):
            raise argparse.ArgumentTypeError(f"{text} is not a program")
        return Path(found).absolute()

    def sections(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(SECTIONS):
            raise argparse.ArgumentTypeError(f"no section is called {min(unknown)!r}")
        return text.split(",")

    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("tinykv", type=program)
    add("--go-bench", type=program, required=True, help="a build of tests/clients/go-bench")
    peer = parser.add_mutually_exclusive_group(required=True)
    peer.add_argument("--tikv", type=program, nargs=2, metavar=("TIKV", "PD"))
    peer.add_argument("--baseline", type=program, help="a tinykv binary to compare with")
    add("--tidb", type=program, help="tidb-server, for the section sql")
    add("--results", type=Path, required=True, help="the directory for results and logs")
    add("--sections", type=sections, help=f"measure these, also again: {','.join(SECTIONS)}")
    add("--rounds", type=int, default=3)
    add("--seconds", type=float, default=2, help="the duration of one measurement")
    add("--quota", type=float, default=0.5, help="cores above idle usage, or 0 for no limit")
    add("--scale-down", type=int, default=1, help="divide the sizes by this factor, for a trial")

    args = parser.parse_args()
    if min(args.rounds, args.seconds, args.scale_down) <= 0 or args.quota < 0:
        parser.error(
            "--rounds, --seconds and --scale-down must be positive, and --quota at least 0"
        )
    selected = args.sections or SECTIONS
    if "sql" in selected and not (args.tidb and shutil.which("mysql") and shutil.which("sysbench")):
        parser.error("the section sql needs --tidb, mysql and sysbench")
    if (args.quota or "disk" in selected) and os.geteuid() != 0:
        parser.error("a CPU quota and the section disk need root")
    return args


@functools.cache
def digest(program: Path) -> str:
    with program.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def inputs(section: str, args: argparse.Namespace) -> dict[str, Any]:
    """Returns what a saved result must share with this run."""
    programs = [args.tinykv, *(args.tikv or [args.baseline])]
    programs += [args.tidb] if section == "sql" else []
    options = {name: getattr(args, name) for name in ("rounds", "seconds", "quota", "scale_down")}
    return {"programs": list(map(digest, programs)), **options}


def saved(section: str, args: argparse.Namespace) -> dict[str, Any] | None:
    """Returns the section's result, if it has passed with the same inputs."""
    with contextlib.suppress(FileNotFoundError, json.JSONDecodeError):
        result = json.loads((args.results / f"{section}.json").read_text())
        if result["inputs"] == inputs(section, args) and not result["violations"]:
            return result
    return None


def run(section: str, args: argparse.Namespace) -> None:
    """Measures a section and saves its result. A failure is saved as a violation."""
    products = [Product("tinykv", TinykvCluster, [args.tinykv])]
    if args.tikv:
        products.append(Product("tikv", TikvCluster, args.tikv))
    else:
        products.append(Product("baseline", TinykvCluster, [args.baseline]))

    file = args.results / f"{section}.json"
    file.unlink(missing_ok=True)
    start = time.monotonic()
    stack = contextlib.ExitStack()
    c = Comparison(section, args, products, stack)
    try:
        with stack:
            signal.alarm(SECTION_SECONDS)
            stack.callback(signal.alarm, 0)
            SECTIONS[section](c)
    except Exception as error:  # noqa: BLE001 (The other sections must still run.)
        traceback.print_exc()
        c.violations.append(f"the section stopped: {error}")

    result = {"inputs": inputs(section, args), "violations": c.violations}
    file.write_text(json.dumps(result | {"figures": c.figures, "samples": c.samples}, indent=1))
    outcome = "failed" if c.violations else "passed"
    print(f"{section} {outcome} in {time.monotonic() - start:.0f} s", flush=True)


def time_out(*_: object) -> NoReturn:
    raise RuntimeError(f"it took more than {SECTION_SECONDS} s")


def main() -> None:
    args = parse_arguments()
    args.results.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGALRM, time_out)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # These variables would change a product's settings.
    for name in [it for it in os.environ if it.startswith(("TINYKV_", "TIKV_"))]:
        del os.environ[name]

    print("Each cell is: ratio (tinykv / peer; range of the rounds). CPU is in µs per operation.")
    selected = args.sections or SECTIONS
    for section in selected:
        if args.sections or not saved(section, args):
            run(section, args)
        else:
            print(f"{section} has already passed", flush=True)

    results = {section: saved(section, args) for section in selected}
    if failed := [section for section, result in results.items() if not result]:
        sys.exit(f"these sections failed: {','.join(failed)}. {args.results} has their logs.")
    figures = {
        f"{section}.{name}": value
        for section, result in results.items()
        for name, value in result["figures"].items()
    }
    print(json.dumps({"figures": figures}))


if __name__ == "__main__":
    main()
