#!/usr/bin/env python3
"""Runs one measurement with two builds of `bench` in turns, and says by how much each figure differs.

    bench/compare.py OLD NEW --pairs 9 -- ordering --runs 2
    bench/compare.py OLD NEW --pairs 9 command    # OLD and NEW are `flexlog` programs, such as a released one

The builds swap places from pair to pair, so that a drift of the machine hits both alike.
"""

import argparse
import json
import statistics
import subprocess
from collections.abc import Iterator

import command

# Fields that tell the rows of a list apart.
LABELS = ("source", "size", "threads", "records_a_fence", "batch", "leaves", "order", "levels", "placement")


def figures(value: object, path: str = "") -> Iterator[tuple[str, float]]:
    """The rates and median times in a result, each with its path."""
    name = path.rsplit("/", 1)[-1]
    if isinstance(value, dict) and "median" in value:
        value = None if name.endswith("_spread") else value["median"]
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from figures(inner, f"{path}/{key}")
    elif isinstance(value, list):
        for index, row in enumerate(value):
            labels = [f"{key}={row[key]}" for key in LABELS if isinstance(row, dict) and key in row]
            yield from figures(row, f"{path}/{','.join(labels) or index}")
    elif isinstance(value, int | float) and value > 0 and (name.endswith("per_s") or "p50" in name):
        yield path, value


def measure(program: str, arguments: list[str]) -> dict[str, float]:
    """One run of one build."""
    if arguments == ["command"]:
        return command.measure(program)
    printed = subprocess.run([program, *arguments, "--json"], check=True, stdout=subprocess.PIPE).stdout
    return dict(figures(json.loads(printed)))


def main() -> None:
    """Prints a row for each figure that both builds have."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old")
    parser.add_argument("new")
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("arguments", nargs="+", help="a subcommand of bench, with its options; or `command`")
    options = parser.parse_args()
    old: list[dict[str, float]] = []
    new: list[dict[str, float]] = []
    turns = [(options.old, old), (options.new, new)]
    for _ in range(options.pairs):
        for program, runs in turns:
            runs.append(measure(program, options.arguments))
        turns.reverse()
    print("| figure | old | new | speed, new / old | lowest | highest |\n|---|---|---|---|---|---|")
    for path in (path for path in old[0] if all(path in run for run in old + new)):
        before, after = [run[path] for run in old], [run[path] for run in new]
        speeds = [b / a if path.endswith("per_s") else a / b for a, b in zip(before, after, strict=True)]
        medians = " | ".join(f"{statistics.median(values):.4g}" for values in (before, after, speeds))
        print(f"| {path[1:]} | {medians} | {min(speeds):.2f} | {max(speeds):.2f} |")


if __name__ == "__main__":
    main()
