"""Types what docs/operating/deploy.md tells new users, on machines that it makes: a single one, and a cluster of three.

Usage: machines.py DEB README FOLDER

A machine is a network namespace and a copy of this system, in which the package is not installed and nothing lasts. They reach each
other and nobody else. What a bare system has not got (ssh, systemd) is in the folder `machine`.

Runs as root in namespaces of its own, so that all of it ends with this program: `unshare --net --mount --pid --fork --kill-child`.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from checks import Checks
from commands import insist, run

HERE = Path(__file__).parent

# Where the README is typed, and the machines that it speaks of.
DESK = "10.0.0.9"
NODES = ("10.0.0.1", "10.0.0.2", "10.0.0.3")

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Machine:
    """One machine, with all its processes."""

    def __init__(self, folder, address):
        self.address, self.root = address, folder / address / "root"
        upper, work = folder / address / "upper", folder / address / "work"
        for path in (self.root, upper, work):
            path.mkdir(parents=True)
        run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir=/,upperdir={upper},workdir={work}", self.root)
        run("mount", "--bind", "/dev", self.root / "dev")
        run("mount", "-t", "proc", "proc", self.root / "proc")
        for path in ("root", "run", "tmp"):
            run("mount", "-t", "tmpfs", "tmpfs", self.root / path)
        own = self.root / "usr/local"
        shutil.copytree(HERE / "machine", own / "bin", dirs_exist_ok=True)
        (own / "lib/machine").mkdir(parents=True)
        shutil.copy(HERE / "unit.py", own / "lib/machine")

        port = "port" + address.rpartition(".")[2]
        run("ip", "netns", "add", address)
        run("ip", "link", "add", "name", port, "type", "veth", "peer", "name", "eth0", "netns", address)
        run("ip", "link", "set", port, "master", "lan", "up")
        run("ip", "-n", address, "address", "add", f"{address}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            run("ip", "-n", address, "link", "set", link, "up")
        # Others come in by way of a process that is there.
        enter = ("ip", "netns", "exec", address, "chroot", self.root)
        self.first = subprocess.Popen([*enter, "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE)
        self.first.stdout.readline()

    def type(self, text):
        """Types commands into a shell, which knows what was exported before. The first that fails is the last."""
        (self.root / "tmp/typed").write_text(text)
        line = ". /tmp/exported; set -e -o pipefail; . /tmp/typed; export -p >/tmp/exported"
        (self.root / "tmp/exported").touch()
        enter = ("nsenter", "--target", str(self.first.pid), "--mount", "--net", "--root", "--wd")
        shell = ("env", "-i", "HOME=/root", f"PATH={PATH}", "bash", "-c", f"cd; {line}")
        return run(*enter, *shell, stdin=subprocess.DEVNULL)

    def cut_off(self):
        run("ip", "-n", self.address, "link", "set", "eth0", "down")

    def logs(self):
        for log in sorted((self.root / "var/log").glob("tinykv-*.log")):
            yield f"{self.address} {log.name}:\n{log.read_text(errors='replace')[-3000:]}"


def make(folder):
    """A network with all machines."""
    # So that neither the names of namespaces nor files outlive this program.
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("mount", "-t", "tmpfs", "tmpfs", folder)
    run("ip", "link", "add", "name", "lan", "type", "bridge")
    run("ip", "link", "set", "lan", "up")
    machines = {address: Machine(folder, address) for address in (DESK, *NODES)}
    for machine in machines.values():
        lan = machine.root / "run/lan"
        lan.mkdir()
        for address, other in machines.items():
            (lan / address).write_text(str(other.first.pid))
    return machines


def single(desk, typed, checks):
    """One machine with all services."""
    desk.type(typed)
    insist(lambda: desk.type("tinykv put hello world"))
    checks.equal("a single machine serves", desk.type("tinykv get hello"), "world\n")


def cluster(desk, lost, typed, checks):
    """Three machines, until one of them is lost."""
    begin, look, back_up, restore = typed
    desk.type(begin)

    def is_well():
        # The last machine has no replicas when it is first there.
        said = desk.type(look)
        assert " 3 stores " in said and "! " not in said and "learner" not in said, said
        return True

    checks.equal("a cluster of three serves, and all is well", insist(is_well), True)
    status = desk.type("tinykv status -o json || true")
    checks.equal("the guide chooses the key mode", '"key_mode":null' not in status, True)
    insist(lambda: desk.type("tinykv put hello world"))
    without = " ".join(f"-u TINYKV_SECURITY__{name}_PATH" for name in ("CA", "CERT", "KEY"))
    refused = desk.type(f"env {without} tinykv get hello || true")
    checks.equal("who has no certificate is refused", "requires TLS" in refused, True)
    desk.type(back_up)
    desk.type("tinykv delete hello && tinykv put newer write")
    checks.equal("the restore test reads the backup", "read 1 key;" in desk.type(restore), True)
    checks.equal("the restore test changes nothing", desk.type("tinykv scan --keys-only -o plain"), "newer\n")
    desk.type(restore.replace(" --dry-run", ""))
    checks.equal("what was deleted comes back", desk.type("tinykv get hello"), "world\n")
    lost.cut_off()
    insist(lambda: desk.type("tinykv put hello again"))
    checks.equal("one machine may be lost", desk.type("tinykv get hello"), "again\n")


def main(package, readme, folder):
    checks, folder = Checks(), Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    on_one, *on_three = re.findall(r"^```sh\n(.*?)^```$", Path(readme).read_text(), re.DOTALL | re.MULTILINE)
    try:
        machines = make(folder)
    except AssertionError as why:
        print(f"SKIPPED: the README's machines can't be made here: {why}")
        checks.done()
        return
    desk = machines[DESK]
    shutil.copy(package, desk.root / "root")
    try:
        single(desk, on_one, checks)
        cluster(desk, machines[NODES[0]], on_three, checks)
    except BaseException:
        for machine in machines.values():
            print(*machine.logs(), sep="\n")
        raise
    checks.done()


main(*sys.argv[1:])
