"""Measures a `flexlog` program, which is both server and client. bench/compare.py calls it."""

import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# Bytes of a record, and records in the file.
FILES = ((100, 500_000), (1024, 200_000))
LONE_APPENDS = 5000

Figures = Iterator[tuple[str, float]]


def write_lines(file: Path, size: int, count: int) -> None:
    """Writes the input of a bulk append."""
    file.write_bytes((b"x" * size + b"\n") * count)


def bulk_rate(append: list[str], file: Path, size: int, count: int) -> float:
    """Records a second of `append --file`."""
    write_lines(file, size, count)
    start = time.perf_counter()
    subprocess.run([*append, "--quiet", "--file", file], check=True)
    return count / (time.perf_counter() - start)


def lone_latency(append: list[str]) -> float:
    """Median microseconds from writing a line of 1 KiB to reading its number."""
    times = []
    with subprocess.Popen(append, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        assert client.stdin and client.stdout
        for _ in range(LONE_APPENDS):
            start = time.perf_counter()
            client.stdin.write(b"x" * 1024 + b"\n")
            client.stdin.flush()
            if not client.stdout.readline():
                raise SystemExit(f"{append[0]} append failed: see its message above")
            times.append(time.perf_counter() - start)
    return statistics.median(times) * 1e6


def seconds(*command: str | Path, lines: int | None = None) -> float:
    """The duration of a command, which must print this many lines."""
    with tempfile.TemporaryFile(dir="/dev/shm") as output:
        start = time.perf_counter()
        subprocess.run(command, stdout=output, stderr=subprocess.DEVNULL, check=True)
        duration = time.perf_counter() - start
        output.seek(0)
        if lines is not None and (printed := sum(1 for _ in output)) != lines:
            raise SystemExit(f"`{' '.join(map(str, command))}` printed {printed} lines instead of {lines}")
    return duration


@contextmanager
def cluster(program: str, *options: str) -> Iterator[tuple[Path, str]]:
    """The folder and the address of a new cluster of three replicas on tmpfs. `{}` in an option is the folder."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        up = [program, "up", "--dir", f"{folder}/data", "--listen", "127.0.0.1:0", "--http", "none", "--shards", "1"]
        up += [option.format(folder) for option in options]
        with subprocess.Popen(up, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
            try:
                assert server.stdout
                ready = server.stdout.readline().split()
                if not ready:
                    raise SystemExit(f"the cluster did not start: run `{' '.join(up)}` to see why")
                yield Path(folder), ready[1]
            finally:
                server.kill()


def log_figures(program: str) -> Figures:
    """Appends, and then a read and a backup of those records."""
    with cluster(program) as (folder, address):
        append = [program, "append", "bench", "--cluster", address]
        yield "/lone/p50_us", lone_latency(append)
        for size, count in FILES:
            yield f"/file/size={size}/records_per_s", bulk_rate(append, folder / "lines", size, count)
        total = LONE_APPENDS + sum(count for _, count in FILES)
        yield "/read/records_per_s", total / seconds(program, "read", "bench", "--cluster", address, lines=total)
        yield "/backup/records_per_s", total / seconds(program, "backup", folder / "backup", "--cluster", address)
        yield "/backup/verify/records_per_s", total / seconds(program, "backup", folder / "backup", "--verify")


def archive_figures(program: str) -> Figures:
    """Appends that pass through a small area into an archive in a folder, and a read of them."""
    size, count = FILES[1]
    with cluster(program, "--area-limit", "96MiB", "--archive", "{}/archive", "--ssd-limit", "0") as (folder, address):
        appending = count / bulk_rate([program, "append", "bench", "--cluster", address], folder / "lines", size, count)
        start = time.perf_counter()
        while any(folder.glob("data/*/ssd/*.ssd")) or not any(folder.glob("data/*/ssd/*.stub")):
            if time.perf_counter() - start > 60:
                raise SystemExit(f"{program} has not archived its files in a minute: check the space in /dev/shm")
            time.sleep(0.005)
        yield "/archive/write/records_per_s", count / (appending + time.perf_counter() - start)
        reading = seconds(program, "read", "bench", "--cluster", address, lines=count)
        yield "/archive/read/records_per_s", count / reading


def kafka_figures(program: str) -> Figures:
    """Producing and consuming with kcat."""
    if not shutil.which("kcat") or b"--kafka" not in subprocess.check_output([program, "up", "--help"]):
        print(f"SKIPPED: Kafka, which needs kcat and the option --kafka of {program}", file=sys.stderr)
        return
    with socket.create_server(("127.0.0.1", 0)) as free:
        broker = f"127.0.0.1:{free.getsockname()[1]}"
    size, count = FILES[1]
    with cluster(program, "--kafka", broker) as (folder, _):
        write_lines(folder / "lines", size, count)
        # With its default queue, the consumer pauses for a second at a time.
        kcat = ["kcat", "-b", broker, "-t", "bench", "-X", "queued.max.messages.kbytes=1000000"]
        kcat += ["-X", f"queued.min.messages={count}"]
        yield "/kafka/produce/records_per_s", count / seconds(*kcat, "-P", "-l", folder / "lines")
        yield "/kafka/consume/records_per_s", count / seconds(*kcat, "-C", "-c", str(count), lines=count)


def measure(program: str) -> dict[str, float]:
    """One run of everything."""
    return dict([*log_figures(program), *archive_figures(program), *kafka_figures(program)])
