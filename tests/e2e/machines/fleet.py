"""Machines that boot Debian with a real systemd, in `systemd-nspawn`, on a bridge with no route out.

Each has its own files, address and control group. Everything lives in the namespaces of one process, and what
the machines write is in memory, so nothing remains when that process ends.
"""

import os
import secrets
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.e2e.machines.commands import call
from tests.e2e.machines.debian import USER
from tests.support.waiting import BOUND_S, block_until

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
DELIVERY_BOUND_S = 1500
"""A delivery may install, and even compile."""
HOLD = """
mount -t tmpfs tmpfs /run
mkdir /run/machines
ip link add switch type bridge
ip link set switch up
ip link set lo up
echo ready
exec cat
"""
CONNECT = """
mkdir -p /run/machines/$1/upper /run/machines/$1/work /run/machines/$1/root
cd /run/machines/$1
mount -t overlay overlay -o "lowerdir=$3,upperdir=upper,workdir=work" root
ip netns add $1
ip link add v-$1 type veth peer name eth0 netns $1
ip link set v-$1 master switch up
# A replacement has the same MAC address, or its neighbours would not reach it for a while.
ip -n $1 link set eth0 address $(printf 02:00:%02x:%02x:%02x:%02x $(echo $2 | tr . ' '))
ip -n $1 address add $2/16 dev eth0
ip -n $1 link set eth0 up
ip -n $1 link set lo up
# systemd cannot set this in a container, where the journal would lose fields without it.
ip netns exec $1 sh -c 'echo 512 >/proc/sys/net/unix/max_dgram_qlen'
"""
BOOT = """
name=$1
shift
for group; do echo $$ >"$group/cgroup.procs"; done
mkdir -p /run/systemd
mount -t tmpfs tmpfs /run/systemd
exec systemd-nspawn --quiet --boot --register=no --keep-unit --machine=$name \\
    --directory=/run/machines/$name/root --network-namespace-path=/run/netns/$name \\
    --link-journal=no --resolv-conf=off --timezone=off --console=passive
"""


class Machine:
    """A file system and an address; while it is booted, also a running systemd."""

    def __init__(self, fleet, name, address):
        self.name, self.address = name, address
        self.environment = {"PATH": PATH, "HOME": "/root", "LANG": "C.UTF-8"}
        self.init = 0
        self.is_laptop = False
        """If so, whoever types is not root."""
        self._fleet = fleet
        self._nspawn = None
        group = f"raftd-{secrets.token_hex(4)}-{name}"
        self._groups = [it / group for it in _own_control_groups()]

    def path(self, path):
        """Return the host's path of one of its files. Absolute links do not resolve there."""
        root = (
            Path(f"/proc/{self.init}/root") if self.init else self._fleet.path(f"machines/{self.name}/root")
        )
        return root / path.lstrip("/")

    def write(self, path, text, mode=0o644):
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)
        self.path(path).chmod(mode)

    def argv(self, *command):
        spaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--root", "--wd")
        variables = (f"{name}={value}" for name, value in self.environment.items())
        return ["nsenter", f"--target={self.init}", *spaces, "env", "-i", *variables, *command]

    def run(self, *command, stdin=b""):
        """Run a command that must succeed; return its standard output."""
        return call(*self.argv(*command), stdin=stdin)

    def typing(self, line, *, as_user=False):
        """Return the command line that types a line into a login shell, at the top of a checkout."""
        line = f"cd /checkout 2>/dev/null; NODE={self.name}; {line}"
        if as_user or self.is_laptop:
            return self.argv("runuser", "--login", USER, "--command", line)
        return self.argv("bash", "--login", "-c", line)

    def attempt(self, line, *, as_user=False):
        """Type a line as root, or as the image's user. There is no terminal, so nothing can prompt."""
        bound_s = DELIVERY_BOUND_S if self.is_laptop else BOUND_S
        options = {
            "stdin": subprocess.DEVNULL,
            "capture_output": True,
            "text": True,
            "start_new_session": True,
        }
        return subprocess.run(self.typing(line, as_user=as_user), timeout=bound_s, **options)

    def shell(self, line, *, as_user=False):
        """Like `attempt`, for a line that must succeed; return its standard output."""
        done = self.attempt(line, as_user=as_user)
        assert done.returncode == 0, f"{self.name}# {line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def wait_for(self, line, text):
        """Repeat a line until it prints `text`."""
        printed = []

        def prints():
            done = self.attempt(line)
            printed.append(done.stdout + done.stderr)
            return text in printed[-1]

        block_until(prints, lambda: f"{self.name}# {line}\n{printed[-1]}")

    def shown(self, unit, what):
        return self.run("systemctl", "show", "--value", f"--property={what}", unit).strip()

    def create_ssh_key(self):
        """Give root a key, and the host key that all machines have from their image."""
        self.shell("ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519")
        self.shell('echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/root/.ssh/known_hosts')

    def authorize(self, other):
        """Let root of another machine log in."""
        self.write("/root/.ssh/authorized_keys", other.path("/root/.ssh/id_ed25519.pub").read_text())

    def boot(self):
        for group in self._groups:
            group.mkdir()
        argv = self._fleet.argv("unshare", "--mount", "sh", "-ec", BOOT, "sh", self.name, *self._groups)
        console = self._fleet.path(f"machines/{self.name}/console")
        with console.open("wb") as output:
            self._nspawn = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        block_until(self._has_booted, console.read_text)

    def _has_booted(self):
        assert self._nspawn.poll() is None, self._fleet.path(f"machines/{self.name}/console").read_text()
        with suppress(OSError):
            for pid in (init for nspawn in _children(self._nspawn.pid) for init in _children(nspawn)):
                if Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
                    self.init = pid
        if not self.init:
            return False
        state = subprocess.run(self.argv("systemctl", "is-system-running"), capture_output=True)
        return state.stdout.strip() in (b"running", b"degraded")

    def reboot(self):
        """Shut it down cleanly, and boot it."""
        self.attempt("systemctl poweroff")
        self._nspawn.wait(BOUND_S)
        self.init = 0
        self.halt()
        self.boot()

    def cut_power(self):
        """Kill all its processes at once. Unlike a real machine, it keeps what they have not synced."""
        if self.init:
            os.kill(self.init, signal.SIGKILL)
            self.init = 0

    def halt(self):
        """Cut its power, and wait until it is off."""
        self.cut_power()
        if self._nspawn is not None:
            self._nspawn.wait(BOUND_S)
            self._nspawn = None
        for group in filter(Path.exists, self._groups):
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)


class Fleet:
    """`machines` has those that have been created, by name."""

    def __init__(self, debian, holder, undo):
        self.machines = {}
        self.holder = holder
        self._debian = debian
        self._undo = undo

    def argv(self, *command):
        """Return the command line that runs a command at the switch."""
        return ["nsenter", f"--target={self.holder}", "--mount", "--net", "--pid", *map(str, command)]

    def path(self, name):
        """Return the host's path of a file in the fleet's /run."""
        return Path(f"/proc/{self.holder}/root/run/{name}")

    def create(self, name, address, *releases, system=None):
        """Create a machine with these releases in /releases. It replaces a halted one of that name.
        `system` is another root file system than the fleet's."""
        if self.machines.pop(name, None):
            remove = "ip link delete v-$1; ip netns delete $1; cd /run/machines; umount $1/root; rm -r $1"
            call(*self.argv("sh", "-ec", remove, "sh", name))
        layers = ":".join(map(str, (*(it.layer for it in releases), system or self._debian)))
        call(*self.argv("sh", "-ec", CONNECT, "sh", name, address, layers))
        self.machines[name] = Machine(self, name, address)
        return self.machines[name]

    def disk(self, content, size):
        """Create a disk that begins with this content. Returns its file and its loop device."""
        name = f"disk-{secrets.token_hex(4)}"
        self.path(name).write_bytes(content)
        os.truncate(self.path(name), size)
        device = call(*self.argv("losetup", "--find", "--show", f"/run/{name}")).strip()
        self._undo.callback(call, "losetup", "--detach", device)
        return self.path(name), device


def each(function, machines):
    """Call a function for all machines at once, and return the results."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(function, machines))


@contextmanager
def fleet(debian):
    spaces = ("--mount", "--net", "--pid", "--mount-proc", "--kill-child")
    argv = ["unshare", *spaces, "sh", "-ec", HOLD]
    with (
        ExitStack() as undo,
        subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as unshare,
    ):
        assert unshare.stdout.readline() == b"ready\n"
        made = Fleet(debian, *_children(unshare.pid), undo)
        try:
            yield made
        finally:
            for machine in made.machines.values():
                machine.cut_power()
            unshare.stdin.close()
            unshare.wait(BOUND_S)
            for machine in made.machines.values():
                machine.halt()


def _children(pid):
    return [int(it) for it in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _own_control_groups():
    """Return this process's groups in the hierarchies that systemd manages."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    top = Path("/sys/fs/cgroup")
    mounts = ((top, ""), (top / "unified", ""), (top / "systemd", "name=systemd"))
    return [mount / own[name].lstrip("/") for mount, name in mounts if (mount / "cgroup.procs").exists()]
