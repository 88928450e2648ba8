"""Stand-ins for containers and machines: a network namespace on a bridge, and a root folder."""

import itertools
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

CHECKOUT = Path(__file__).parents[2]
PROGRAM = Path(os.environ.get("FLEXLOG_PROGRAM", "flexlog"))
BRIDGE = "10.244.0.1"
IMAGE_USER = 65532
# Seconds that any one step may take on a busy machine.
PATIENCE = 240

# Small areas, and timeouts that a busy machine does not trip.
TEST_VARIABLES = {
    "FLEXLOG_AREA_LIMIT": "64MiB",
    "FLEXLOG_SEGMENT": "8MiB",
    "FLEXLOG_DETECT": "2s",
    "FLEXLOG_REPLICA_TIMEOUT": "4s",
}


def run(*command: str | Path, stdin: str = "") -> str:
    """Returns the standard output of a command that must succeed."""
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=2 * PATIENCE)
    assert result.returncode == 0, f"{' '.join(map(str, command))}:\n{result.stdout}{result.stderr}"
    return result.stdout


def wait(what: str, condition: Callable[[], object], interval: float = 0.2) -> None:
    """Polls until `condition` is true. A failed assertion in it counts as false, and is shown after the timeout."""
    deadline = time.monotonic() + PATIENCE
    while True:
        failure = ""
        try:
            if condition():
                return
        except AssertionError as error:
            failure = str(error)
        assert time.monotonic() < deadline, f"timed out waiting for {what}. {failure}"
        time.sleep(interval)


class Network:
    """The bridge that joins all hosts, and the hosts file that stands in for DNS. There is no default route."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.names = folder / "names"
        self.names.mkdir()
        self.publish([])
        self.hosts: list[Host] = []
        self._numbers = itertools.count(2)
        self._lock = threading.Lock()
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "hosts", "type", "bridge")
        run("ip", "address", "add", f"{BRIDGE}/24", "dev", "hosts")
        run("ip", "link", "set", "hosts", "up")

        self.image = folder / "image"
        (self.image / "usr/bin").mkdir(parents=True)
        shutil.copy(PROGRAM, self.image / "usr/bin/flexlog")
        worker = shutil.copy(PROGRAM.with_name("flexlog-functions"), self.image / "usr/bin")
        # None for a static build.
        libraries = subprocess.run(["ldd", PROGRAM, worker], capture_output=True, text=True).stdout
        for library in re.findall(r"(/\S+) \(0x", libraries):
            run("cp", "--parents", "--dereference", library, self.image)

    def publish(self, records: Sequence[tuple[str, str]]) -> None:
        """Replaces all pairs of an address and a name at once."""
        lines = [f"{address} {name}\n" for address, name in [("127.0.0.1", "localhost"), *records]]
        (self.names / "next").write_text("".join(lines))
        (self.names / "next").replace(self.names / "hosts")

    def next_number(self) -> int:
        with self._lock:
            return next(self._numbers)


class Host:
    """Has an address that no earlier host had. Its root starts with the files of the container image."""

    def __init__(self, network: Network, name: str, user: int = IMAGE_USER) -> None:
        number = network.next_number()
        self.address = f"10.244.0.{number}"
        self.user = user
        self.variables = {"PATH": "/usr/bin"}
        self.folder = "/"
        self.root = network.folder / f"host-{number}"
        self.log = network.folder / "logs" / f"{name}-{number}.log"
        self._link = f"host{number}"
        self._processes: list[subprocess.Popen[str]] = []

        run("ip", "netns", "add", self._link)
        run("ip", "link", "add", self._link, "type", "veth", "peer", "name", "eth0", "netns", self._link)
        run("ip", "link", "set", self._link, "master", "hosts", "up")
        setup = f"link set lo up\naddress add {self.address}/24 dev eth0\nlink set eth0 up\n"
        run("ip", "-netns", self._link, "-batch", "-", stdin=setup)

        run("cp", "--recursive", "--link", network.image, self.root)
        # Only a mount point can be made read-only.
        run("mount", "--bind", self.root, self.root)
        (self.root / "etc").mkdir()
        (self.root / "etc/hosts").symlink_to("/run/names/hosts")
        self.mount(network.names, "/run/names", is_read_only=True)
        self.mount(Path("/proc"), "/proc")
        for device in "/dev/null", "/dev/random", "/dev/urandom":
            self.mount(Path(device), device)
        network.hosts.append(self)

    def path(self, inside: str) -> Path:
        return self.root / inside.lstrip("/")

    def mount(self, source: Path, target: str, is_read_only: bool = False) -> None:
        point = self.path(target)
        point.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            point.mkdir(exist_ok=True)
        else:
            point.touch()
        run("mount", "--bind", "-o", "ro" if is_read_only else "rw", source, point)

    def make_root_read_only(self) -> None:
        run("mount", "-o", "remount,bind,ro", self.root)

    def entry(self, variables: Mapping[str, str] | None = None) -> list[str]:
        """The words that run a command on this host. The command keeps their process id."""
        assignments = [f"{name}={value}" for name, value in {**self.variables, **(variables or {})}.items()]
        user = str(self.user)
        return [
            *("nsenter", f"--net=/run/netns/{self._link}", "env", "-i", *assignments),
            *(str(shutil.which("unshare")), "--root", str(self.root), "--wd", self.folder, "-S", user, "-G", user),
        ]

    def run(self, *command: str, stdin: str = "") -> str:
        return run(*self.entry(), *command, stdin=stdin)

    def retry(self, *command: str) -> str:
        """Repeats a command until it succeeds. On a busy machine a node can take longer than a command waits."""
        outputs: list[str] = []

        def succeeds() -> bool:
            outputs.append(self.run(*command))
            return True

        wait(" ".join(command), succeeds, interval=1)
        return outputs[0]

    def start(self, *command: str, is_piped: bool = False) -> subprocess.Popen[str]:
        """Starts a process that writes to the host's log. With `is_piped`, input and standard output are pipes."""
        with self.log.open("a") as log:
            stdin = subprocess.PIPE if is_piped else subprocess.DEVNULL
            stdout = subprocess.PIPE if is_piped else log
            process = subprocess.Popen([*self.entry(), *command], stdin=stdin, stdout=stdout, stderr=log, text=True)
        self._processes.append(process)
        return process

    def power_off(self) -> None:
        """Disconnects the host before it kills its processes, so that their peers get no reset."""
        run("ip", "link", "set", self._link, "down")
        # These include the daemons that its commands have started.
        for pid in run("ip", "netns", "pids", self._link).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        for process in self._processes:
            process.kill()
            process.wait()
