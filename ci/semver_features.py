#!/usr/bin/env python3
"""Checks that a release's public packages and their features still exist, and that each feature still enables what it did.

    semver_features.py RELEASED_WORKSPACE CURRENT_WORKSPACE

Rustdoc JSON says nothing of features, so cargo-semver-checks cannot do this from it.
"""

import json
import subprocess
import sys
from collections.abc import Iterator

Features = dict[str, list[str]]
PUBLIC = {f"flexlog-{name}" for name in ("client", "cache", "edge-fn", "functions", "server", "http", "storage-pm")}


def packages(workspace: str) -> dict[str, Features]:
    command = ["cargo", "metadata", "--no-deps", "--format-version=1", f"--manifest-path={workspace}/Cargo.toml"]
    metadata = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return {package["name"]: package["features"] for package in metadata["packages"] if package["name"] in PUBLIC}


def enabled_by(feature: str, features: Features) -> set[str]:
    """The features of the same package that `feature` enables, itself included."""
    enabled, unvisited = set(), [feature]
    while unvisited:
        name = unvisited.pop()
        if name in features and name not in enabled:
            enabled.add(name)
            unvisited += features[name]
    return enabled


def breaks(released: dict[str, Features], current: dict[str, Features]) -> Iterator[str]:
    for package, features in released.items():
        if package not in current:
            yield f"the package {package} is gone"
            continue
        for feature in features:
            if feature not in current[package]:
                yield f"the feature {package}/{feature} is gone"
            elif lost := enabled_by(feature, features) - enabled_by(feature, current[package]):
                yield f"the feature {package}/{feature} no longer enables {', '.join(sorted(lost))}"


if __name__ == "__main__":
    found = [f"semver: {text}" for text in breaks(packages(sys.argv[1]), packages(sys.argv[2]))]
    sys.exit("\n".join(found) or 0)
