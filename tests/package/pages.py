"""Extracts and runs the Python programs of the manual."""

import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

CLIENTS = Path(__file__).parents[2] / "docs/clients"


def examples(page):
    """Returns each program of `page` with its output."""
    text = (CLIENTS / page).read_text()
    return re.findall(r"```python\n([^`]*)```\n\n```text\n([^`]*)```", text)


def definitions(page, function):
    """Returns the names that the program with `function` defines before it connects."""
    [program] = [program for program, _ in examples(page) if f"def {function}(" in program]
    names = {}
    exec(program.partition("\n\n\nwith ")[0], names)
    return SimpleNamespace(**names)


def python(program, cluster):
    """Starts `program` with `cluster` in place of the default endpoint."""
    command = [sys.executable, "-c", program.replace("127.0.0.1:2379", cluster.endpoint)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
