"""Runs a command under a seccomp filter, without a running systemd.

    syscall_filter.py unit FILE COMMAND...          allows only the calls that the unit allows
    syscall_filter.py ACTION CALL,... COMMAND...    forbids the calls

ACTION is `kill`, or the name of the error that the calls return. With `unit`, a forbidden call
kills the process whatever the unit says, so that no fallback can hide it.
"""

import ctypes
import errno
import os
import subprocess
import sys
from pathlib import Path

ALLOW = 0x7FFF0000
ERRNO = 0x00050000
KILL = 0x80000000

# Older versions of libseccomp lack this name. The number is the same on all architectures.
NUMBERS = {"cachestat": 451}


def expand(name: str) -> list[str]:
    """Returns the calls of a systemd group such as `@system-service`, or the single call."""
    if not name.startswith("@"):
        return [name]
    listing = subprocess.check_output(["systemd-analyze", "syscall-filter", name], text=True)
    members = [line.strip() for line in listing.splitlines()[1:]]
    return [call for it in members if it and not it.startswith("#") for call in expand(it)]


def allowed_by(unit: Path) -> list[str]:
    """Returns the calls that a unit allows."""
    settings = (line.partition("=") for line in unit.read_text().splitlines())
    lists = (value.split() for key, _, value in settings if key == "SystemCallFilter")
    return [call for names in lists for name in names for call in expand(name)]


def install(calls: list[str], action: int, default: int) -> None:
    """Applies `action` to `calls`, and `default` to all other calls."""
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(ctypes.c_uint32(default)))
    for call in calls:
        number = NUMBERS.get(call) or seccomp.seccomp_syscall_resolve_name(call.encode())
        # systemd also lists the calls of other architectures.
        if number < 0 and action == ALLOW:
            continue
        if seccomp.seccomp_rule_add(context, ctypes.c_uint32(action), number, 0) != 0:
            sys.exit(f"cannot add a rule for {call}")
    if seccomp.seccomp_load(context) != 0:
        sys.exit("cannot load the filter")


def main() -> None:
    mode, argument, *command = sys.argv[1:]
    if mode == "unit":
        install(allowed_by(Path(argument)), ALLOW, KILL)
    else:
        action = KILL if mode == "kill" else ERRNO | getattr(errno, mode)
        install(argument.split(","), action, ALLOW)
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
