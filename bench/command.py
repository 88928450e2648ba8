"""Measures appends through a `flexlog` program, which is both server and client. bench/compare.py calls it."""

import statistics
import subprocess
import tempfile
import time
from pathlib import Path

# Bytes of a record, and records in the file.
FILES = ((100, 500_000), (1024, 200_000))
LONE_APPENDS = 5000


def bulk_rate(append: list[str], file: Path, size: int, count: int) -> float:
    """Records a second of `append --file`."""
    file.write_bytes((b"x" * size + b"\n") * count)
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


def measure(program: str) -> dict[str, float]:
    """One run on a new cluster of three replicas on tmpfs."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        up = [program, "up", "--dir", f"{folder}/data", "--listen", "127.0.0.1:0", "--http", "none", "--shards", "1"]
        with subprocess.Popen(up, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
            try:
                assert server.stdout
                ready = server.stdout.readline().split()
                if not ready:
                    raise SystemExit(f"the cluster did not start: run `{' '.join(up)}` to see why")
                append = [program, "append", "bench", "--cluster", ready[1]]
                figures = {"/lone/p50_us": lone_latency(append)}
                for size, count in FILES:
                    figures[f"/file/size={size}/records_per_s"] = bulk_rate(append, Path(folder, "lines"), size, count)
                return figures
            finally:
                server.kill()
