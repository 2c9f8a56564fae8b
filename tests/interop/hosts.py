"""Disposable hosts. Each boots systemd in its own root and has an address on an isolated network.

A root is an in-memory overlay on an unchanged directory, by default this machine's root. All
processes and mounts disappear with the process that started them. Requires root and a kernel with
overlayfs."""

import contextlib
import os
import pathlib
import select
import subprocess
import sys
import tempfile
import threading
import time

INSIDE = "QUORATE_HOSTS"
PATIENCE = 60
LONGEST = 180

# A minimal container runtime: a root with /proc, /sys and some devices, and systemd as process 1.
# `basic` does not wait for hardware.
BOOT = r"""
set -e
mount -t tmpfs none "$WORK"; mkdir "$WORK"/{upper,work,root}
root=$WORK/root
mount -t overlay overlay -o "lowerdir=$LOWER,upperdir=$WORK/upper,workdir=$WORK/work" "$root"
mount -t proc proc "$root/proc"
mount --bind /proc/sys "$root/proc/sys"; mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 none "$root/dev"
for device in null zero full random urandom tty; do
  touch "$root/dev/$device"; mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir "$root"/dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
mount -t tmpfs -o mode=1777 none "$root/dev/shm"
ln -s pts/ptmx "$root/dev/ptmx"; ln -s /proc/self/fd "$root/dev/fd"
mount -t tmpfs -o mode=755 none "$root/run"; mount -t tmpfs -o mode=1777 none "$root/tmp"
while read -r folder; do
  [ -z "$folder" ] || { mkdir -p "$root$folder"; mount --bind "$folder" "$root$folder"; }
done <<<"$SHOWN"
rm -f "$root/etc/fstab" "$root/etc/machine-id"
echo "$NAME" >"$root/etc/hostname"; hostname "$NAME"
printf '127.0.0.1 localhost\n%b' "$NAMES" >"$root/etc/hosts"
printf '[Unit]\nDescription=Nothing but what is asked for\n' >"$root/etc/systemd/system/bare.target"
for unit in systemd-networkd.service systemd-networkd.socket systemd-networkd-wait-online.service; do
  ln -sf /dev/null "$root/etc/systemd/system/$unit" # The network is configured from outside.
done
cd "$root"; pivot_root . .; umount -l .; cd /
exec env -i container=test PATH=/usr/sbin:/usr/bin /lib/systemd/systemd --unit=bare.target --show-status=0
"""

# Runs commands from files and prints `done` after each file. Failed lines are recorded in
# /run/wrong.
SHELL = r"""
export HOME=/root TERM=dumb DEBIAN_FRONTEND=noninteractive; cd; set -mE
trap '[[ $BASH_COMMAND == ". /run/step"* ]] || echo "line $LINENO: ${BASH_COMMAND%%$'"'\n'"'*}" >>/run/wrong' ERR
step() { rm -f /run/wrong; . /run/step >/run/said 2>&1 </dev/null; echo done; }
stay() { : >/run/stays.said; ( . /run/stays ) >/run/stays.said 2>&1 </dev/null & last=$!; echo done; }
interrupt() { kill -INT -- "-$last"; wait "$last" || true; echo done; }
"""


def isolate():
    """Runs this program again in isolated namespaces, and exits when it does."""
    if os.environ.get(INSIDE):
        command("mount -t tmpfs none /mnt")
        return
    if os.geteuid() != 0:
        sys.exit("hosts: takes root, for name spaces and mounts")
    mounts = [line.split() for line in open("/proc/mounts")]
    groups = next((at for _, at, kind, *_ in mounts if kind == "cgroup2"), None)
    if not groups:
        sys.exit("hosts: takes a mounted cgroup2, for systemd")
    group = pathlib.Path(tempfile.mkdtemp(prefix="quorate-hosts-", dir=groups))
    inner = [
        "setpriv",
        "--pdeathsig",
        "KILL",
        "unshare",
        "--fork",
        "--kill-child",
        "--pid",
        "--mount-proc",
        "--mount",
        "--net",
        sys.executable,
        *sys.argv,
    ]
    try:
        status = subprocess.run(inner, env=os.environ | {INSIDE: str(group)}).returncode
    finally:
        clear(group)
    sys.exit(status)


def clear(group):
    """Removes the cgroups. It retries, because the kernel takes a moment to notice that they are
    empty."""
    for _ in range(50):
        for folder, _, _ in os.walk(group, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(folder)
        if not group.exists():
            return
        time.sleep(0.1)


def wire(pid, address):
    """Assigns an address to a process's network namespace. The first call creates the network."""
    Host.started += 1
    if Host.started == 1:
        command(
            "ip link set lo up; ip link add lan type bridge; ip link set lan up; ip addr add 10.0.0.254/24 dev lan"
        )
    cable = f"cable{Host.started}"
    command(
        f"ip link add {cable} type veth peer name eth0 netns {pid}; ip link set {cable} master lan up; "
        f"nsenter -t {pid} -n sh -c 'ip link set lo up; ip addr add {address}/24 dev eth0; ip link set eth0 up'"
    )


class Host:
    """`address` is its own; `names` says what others are called, as lines of /etc/hosts. Folders in
    `shown` are this machine's."""

    started = 0

    def __init__(self, name, address, names="", shown=(), lower="/"):
        self.name, self.lock = name, threading.Lock()
        own = f"{Host.started}-{name}"
        group, work = pathlib.Path(os.environ[INSIDE], own), pathlib.Path("/mnt", own)
        group.mkdir()
        work.mkdir()
        environment = os.environ | {
            "WORK": str(work),
            "LOWER": str(lower),
            "NAME": name,
            "NAMES": names,
            "SHOWN": "\n".join(map(str, shown)),
            "BOOT": BOOT,
        }
        join = (
            f"echo 0 >{group}/cgroup.procs; exec unshare --mount --uts --ipc --net --pid --cgroup --fork --kill-child "
            'bash -c "$BOOT"'
        )
        self.booted = subprocess.Popen(
            ["bash", "-c", join], env=environment, stdin=subprocess.DEVNULL
        )
        children = pathlib.Path(f"/proc/{self.booted.pid}/task/{self.booted.pid}/children")
        self.pid = until(lambda: children.read_text().strip())
        wire(self.pid, address)
        self.root = pathlib.Path(f"/proc/{self.pid}/root")
        until(lambda: (self.root / "run/systemd/private").exists())
        enter = ["nsenter", "-t", self.pid, "-a", "-r", "-w", "bash", "--norc"]
        pipe = subprocess.PIPE
        self.shell = subprocess.Popen(
            enter, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True
        )
        self.shell.stdin.write(SHELL)

    def _do(self, verb):
        self.shell.stdin.write(f"{verb}\n")
        self.shell.stdin.flush()
        answered, _, _ = select.select([self.shell.stdout], [], [], LONGEST)
        if not answered:
            (self.root / "run/wrong").write_text(f"it is not done after {LONGEST} s")
        elif self.shell.stdout.readline() != "done\n":
            raise RuntimeError(f"{self.name}: the shell has ended")

    def run(self, text):
        """Runs commands in a persistent shell. Returns their output and the failed lines."""
        with self.lock:
            (self.root / "run/step").write_text(text)
            self._do("step")
            wrong = self.root / "run/wrong"
            return (self.root / "run/said").read_text(
                errors="replace"
            ), wrong.read_text() if wrong.exists() else ""

    def stay(self, text, word):
        """Runs commands in the background until `interrupt`. Returns once they have printed
        `word`."""
        with self.lock:
            (self.root / "run/stays").write_text(text)
            self._do("stay")
            said = lambda: (self.root / "run/stays.said").read_text(errors="replace")
            return until(
                lambda: word in (now := said()) and now, lambda: f"never said {word!r}: {said()}"
            )

    def interrupt(self):
        """Sends Ctrl-C to the background commands."""
        with self.lock:
            self._do("interrupt")

    def stop(self):
        """Kills all processes of the host."""
        self.booted.kill()
        self.booted.wait()
        self.shell.wait()


def command(text):
    subprocess.run(["bash", "-ec", text], check=True)


def until(look, why=lambda: "waited in vain"):
    end = time.monotonic() + PATIENCE
    while not (found := look()):
        if time.monotonic() > end:
            raise RuntimeError(why())
        time.sleep(0.02)
    return found
