"""A temporary folder and the processes that run in it."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Self

from .expect import TIMEOUT_SECONDS, Broken, Missing, need, until

Word = str | int | Path
Env = Mapping[str, str]
ANY_PORT = "127.0.0.1:0"
# The caller's settings must not reach the programs under test.
ENV = {
    name: value
    for name, value in os.environ.items()
    if not re.match(r"FLEXLOG_|AWS_|OTEL_|ETCD|PG|RUST_LOG|(https?|all)_proxy", name, re.I)
} | {"FLEXLOG_HTTP": "none", "PYTHONDONTWRITEBYTECODE": "1"}


def short_name(words: Sequence[Word]) -> str:
    return " ".join(Path(str(word)).name for word in words)


class Server:
    """A process in a group of its own, whose output goes to a file."""

    def __init__(self, words: Sequence[Word], output: Path, env: Env, user: str | None, stdin: int) -> None:
        self.name = short_name(words[:2])
        self.output = output
        self.kill_signal = signal.SIGKILL
        with output.open("wb") as file:
            self.process = subprocess.Popen(
                [str(word) for word in words],
                cwd=output.parent,
                env={**ENV, **env},
                stdin=stdin,
                stdout=file,
                stderr=file,
                start_new_session=True,
                user=user,
            )

    def wait_for(self, pattern: str = r"^ready (.*)") -> str:
        """Waits for a line of output that matches, and returns the pattern's first group."""

        def search() -> re.Match[str] | None:
            has_exited = self.process.poll() is not None
            text = self.output.read_text(errors="replace")
            match = re.search(pattern + r".*\n", text, re.M)
            if has_exited and not match:
                raise Broken(f"{self.name} does not start")
            return match

        try:
            return until(f"{self.name} prints {pattern}", search)[1]
        except Broken as error:
            raise Broken(f"{error}: {self.output.read_text(errors='replace').strip()[-400:]}") from None

    def http_url(self) -> str:
        return "http://" + self.wait_for(r"^http (\S+)")

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, how)
            self.process.wait(TIMEOUT_SECONDS)

    def kill(self) -> None:
        self.stop(self.kill_signal)


class Sandbox:
    """Leaving the `with` block kills the servers and removes the folder."""

    instances: ClassVar[list["Sandbox"]] = []

    def __init__(self) -> None:
        self.dir = Path(tempfile.mkdtemp())
        self.servers: list[Server] = []
        self.instances.append(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill_servers()
        shutil.rmtree(self.dir, ignore_errors=True)

    def start(
        self, *words: Word, env: Env | None = None, user: str | None = None, stdin: int = subprocess.DEVNULL
    ) -> Server:
        server = Server(words, self.dir / f"server-{len(self.servers)}.out", env or {}, user, stdin)
        self.servers.append(server)
        return server

    def try_run(
        self,
        *words: Word,
        stdin: str = "",
        env: Env | None = None,
        user: str | None = None,
        timeout: int = TIMEOUT_SECONDS,
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command, whatever its exit code."""
        command = [str(word) for word in words]
        done = subprocess.run(
            command,
            cwd=self.dir,
            env={**ENV, **(env or {})},
            input=stdin.encode(),
            capture_output=True,
            timeout=timeout,
            user=user,
        )
        # Decoded here, because text mode would change line endings.
        stdout, stderr = (output.decode(errors="replace") for output in (done.stdout, done.stderr))
        return subprocess.CompletedProcess(command, done.returncode, stdout, stderr)

    def run(
        self,
        *words: Word,
        stdin: str = "",
        code: int = 0,
        env: Env | None = None,
        user: str | None = None,
        timeout: int = TIMEOUT_SECONDS,
    ) -> str:
        """Runs a command that must exit with `code`, and returns its standard output."""
        done = self.try_run(*words, stdin=stdin, env=env, user=user, timeout=timeout)
        if done.returncode != code:
            message = (done.stderr or done.stdout).strip()[-400:]
            raise Broken(f"{short_name(words[:4])}: exit code {done.returncode}, not {code}: {message}")
        return done.stdout

    def extract(self, archive: Path, folder: str = ".") -> Path:
        need("zstd")
        (self.dir / folder).mkdir(exist_ok=True)
        self.run("tar", "--zstd", "--touch", "--no-same-owner", "-C", folder, "-xf", archive)
        return self.dir / folder

    def token(self, file: str) -> str:
        return (self.dir / file).read_text().strip()

    def bearer(self, file: str) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token(file)}"}

    def npm_install(self, folder: Path, *packages: str) -> None:
        flags = "--no-audit --no-fund --prefer-offline --ignore-scripts --fetch-retries=0 --fetch-timeout=15000"
        if self.try_run(
            need("npm"), "install", "--prefix", folder, *flags.split(), *packages, env=os.environ
        ).returncode:
            raise Missing(f"{', '.join(packages)} from npm")

    def pip_install(self, module: str, requirement: str) -> None:
        """Makes a module available with `python_env`, unless Python has it."""
        if self.try_run(sys.executable, "-c", f"import {module}").returncode:
            pip = "-m", "pip", "install", "--retries=0", "--timeout=15", "--target", "pip", requirement
            if self.try_run(sys.executable, *pip, env=os.environ).returncode:
                raise Missing(f"{module} from pip")

    def python_env(self, *folders: Path) -> dict[str, str]:
        path = [*map(str, folders), str(self.dir / "pip"), os.environ.get("PYTHONPATH", "")]
        return {"PYTHONPATH": os.pathsep.join(filter(None, path))}

    def kill_servers(self) -> None:
        for server in self.servers:
            with contextlib.suppress(OSError):
                server.kill()


def clean_up_on_signals() -> None:
    """Servers have process groups of their own, so a signal to the checker does not reach them."""

    def clean_up(number: int, _: object) -> None:
        for sandbox in Sandbox.instances:
            sandbox.__exit__()
        os._exit(128 + number)

    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, clean_up)
