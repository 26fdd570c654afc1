"""Installs the Debian package into an empty folder, and does there what systemd and a shell would do.

Usage: installed.py DEB FOLDER

Runs as root in a network of its own (`unshare --net`): the services listen at their usual ports.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from checks import Checks
from commands import LIMIT_S, insist, run
from unit import UNITS, Unit

SERVERS = ("tinykv-scheduler.service", "tinykv-store.service")
BACKUP = "tinykv-backup.service"


def install(package, root):
    """The package alone, in a folder that has what every system has: lists of users and of packages."""
    for folder in ("etc", "tmp", "var/lib/dpkg/info", "var/lib/dpkg/updates"):
        (root / folder).mkdir(parents=True)
    for file in ("passwd", "group", "shadow", "gshadow"):
        (root / "etc" / file).touch()
    (root / "var/lib/dpkg/status").touch()
    # Of the packages that it depends on, only their libraries are needed here.
    run("dpkg", f"--root={root}", "--force-script-chrootless", "--force-depends", "--log=/dev/null", "--install", package)
    for library in re.findall(r"(/\S+) \(0x", run("ldd", root / "usr/bin/tinykv")):
        target = root / library.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, target)
        # Without this machine's ld.so.cache, the loader searches only the standard directories.
        shutil.copy(library, root / "usr/lib")


def services(root, checks):
    """A store and its scheduler, some data, the nightly backup, and an orderly end."""
    running = []
    log = open(root / "tmp/log", "w+b")
    try:
        for name in SERVERS:
            unit = Unit(root, name)
            (command,) = unit.commands()
            running.append((name, subprocess.Popen(command, env=unit.environment, stdout=log, stderr=log)))
        backup = Unit(root, BACKUP)
        insist(lambda: run(*backup.command("/usr/bin/tinykv put hello world"), env=backup.environment))
        found = run(*backup.command("/usr/bin/tinykv get hello"), env=backup.environment)
        checks.equal("the services serve", found, "world\n")
        for command in backup.commands():
            run(*command, env=backup.environment)
        kept = run(*backup.command("/usr/bin/tinykv backup list -o plain ${BACKUP_TO}"), env=backup.environment)
        checks.equal("the nightly backup is there", len(kept.splitlines()), 1)
        while running:
            name, process = running.pop()
            process.terminate()
            checks.equal(f"{name} ends in order", process.wait(LIMIT_S), 0)
    except BaseException:
        log.seek(0)
        print(log.read().decode(errors="replace")[-8000:])
        raise
    finally:
        for _, process in running:
            process.kill()


def units(root, checks):
    """Everything that systemd could object to, down to programs that are missing."""
    for target in Path("/lib/systemd/system").glob("*.target"):
        shutil.copy(target, root / UNITS, follow_symlinks=True)
    names = sorted(path.name for path in (root / UNITS).glob("tinykv-*"))
    verify = ("systemd-analyze", "verify", "--recursive-errors=no", "--man=no", f"--root={root}")
    checks.equal("systemd accepts the units", run(*verify, *names), "")
    checks.equal("all units were looked at", len(names), 5)


def completions(root, checks):
    script = root / "usr/share/bash-completion/completions/tinykv"
    ask = 'source "$1"; COMP_WORDS=(tinykv back); COMP_CWORD=1; _tinykv tinykv back tinykv; echo "${COMPREPLY[@]}"'
    checks.equal("bash completes", run("bash", "-c", ask, "bash", script), "backup\n")


def manual(root, checks):
    """Each page is laid out without a complaint, and says something."""
    pages = sorted((root / "usr/share/man/man1").glob("*.gz"))
    for page in pages:
        text = run("man", "--warnings", "--local-file", page, env={**os.environ, "MANWIDTH": "100", "LC_ALL": "C.UTF-8"})
        if "SYNOPSIS" not in text or "warning" in text.partition("SYNOPSIS")[0]:
            raise AssertionError(f"{page.name}:\n{text[:2000]}")
    checks.equal("manual pages can be read", 30 < len(pages), True)


def main(package, folder):
    root, checks = Path(folder).resolve(), Checks()
    run("ip", "link", "set", "lo", "up")
    install(package, root)
    checks.equal("no file is a dead link", [str(path) for path in root.rglob("*") if not path.exists()], [])
    units(root, checks)
    services(root, checks)
    completions(root, checks)
    manual(root, checks)
    checks.done()


main(*sys.argv[1:])
