#!/usr/bin/env python3
"""Links the rustdoc JSON of several crates into that of one crate, which has a module for each.

    semver_link.py [--promised] FOLDER OUTPUT

cargo-semver-checks does not follow a re-export into another crate, so it takes an item that has moved for one that is
gone. In the linked crate every re-export leads to its definition, and the item is checked in full at its old path.

With `--promised` the result has only what must stay: `PUBLIC`, without `BREAKS` and without deprecated items.
"""

import json
import sys
from pathlib import Path
from typing import Any

Json = Any
# The public API: whole crates, and the paths of other crates that the manual shows.
PUBLIC = (
    "flexlog_client",
    "flexlog_cache",
    "edge_fn",
    "flexlog_functions",
    *(f"flexlog_server::embedded::{name}" for name in ("Builder", "Embedded", "Ready", "SsdPlace", "finalize")),
    "flexlog_server::metrics::Monitoring",
    "flexlog_http::serve",
    "flexlog_storage_pm::device::DeviceKind",
)
# What has changed on purpose since the release. Each has a step in CHANGELOG.md.
BREAKS = (
    "flexlog_client::SpentTags::from_bytes",
    "flexlog_client::SpentTags::request",
    "flexlog_client::SpentTags::to_bytes",
    "flexlog_client::SubscribeError",
    "flexlog_client::transport",
    "flexlog_server::embedded::Embedded::start",
)
# The keys whose integers, alone or in a list, are ids of items.
ID_KEYS = {"id", "parent", "items", "impls", "implementations", "fields", "variants", "tuple"}
ROOT = 0
OWN_CRATE, OTHER_CRATE = 0, 1


def public_item(number: int, name: str, inner: Json) -> Json:
    empty: Json = {"span": None, "docs": None, "links": {}, "attrs": [], "deprecation": None}
    return {"id": number, "crate_id": OWN_CRATE, "name": name, "visibility": "public", "inner": inner, **empty}


class Linker:
    """Copies the items that can be reached from the crates' roots, with new ids."""

    def __init__(self, crates: dict[str, Json]) -> None:
        self.crates = crates
        self.definitions = {
            (summary["kind"], *summary["path"]): (name, int(number))
            for name, crate in crates.items()
            for number, summary in crate["paths"].items()
            if summary["crate_id"] == OWN_CRATE
        }
        self.new_ids: dict[tuple[str, int], int] = {}
        self.uncopied: list[tuple[str, int]] = []
        self.index: dict[int, Json] = {}
        self.paths: dict[int, Json] = {}

    def definition(self, crate: str, number: int) -> tuple[str, int]:
        """The crate that defines an item, and the id that it has there. Third-party items stay as they are."""
        summary = self.crates[crate]["paths"].get(str(number))
        if summary is None or summary["crate_id"] == OWN_CRATE:
            return crate, number
        return self.definitions.get((summary["kind"], *summary["path"]), (crate, number))

    def new_id(self, crate: str, number: int) -> int:
        key = self.definition(crate, number)
        if key not in self.new_ids:
            self.new_ids[key] = len(self.new_ids) + 1
            self.uncopied.append(key)
        return self.new_ids[key]

    def renumbered(self, crate: str, value: Json, key: str = "") -> Json:
        if isinstance(value, dict):
            return {name: self.renumbered(crate, inner, name) for name, inner in value.items()}
        if isinstance(value, list):
            return [self.renumbered(crate, inner, key) for inner in value]
        return self.new_id(crate, value) if isinstance(value, int) and key in ID_KEYS else value

    def third_party_stub(self, crate: str, item: Json) -> Json:
        """A constant in place of the re-export of a third-party item, so that at least its name is checked."""
        use = item["inner"].get("use")
        if use is None or use["id"] is None:
            return None
        home, number = self.definition(crate, use["id"])
        if str(number) in self.crates[home]["index"]:
            return None
        path = self.crates[home]["paths"][str(number)]["path"]
        if path[0].startswith("flexlog") or use["is_glob"]:
            sys.exit(f"semver: cannot follow {crate}'s re-export of {'::'.join(path)}: its rustdoc JSON is missing")
        value = {"type": {"tuple": []}, "const": {"expr": "_", "value": None, "is_literal": False}}
        return item | {"name": use["name"], "inner": {"constant": value}}

    def copy(self, crate: str, number: int) -> None:
        new_id = self.new_ids[crate, number]
        items = self.crates[crate]["index"]
        if summary := self.crates[crate]["paths"].get(str(number)):
            self.paths[new_id] = summary | {"crate_id": min(summary["crate_id"], OTHER_CRATE)}
        if (item := items.get(str(number))) is None:
            return
        # No lint reads prose, private members of modules or blanket impls, and they are most of the input.
        item = (self.third_party_stub(crate, item) or item) | {"docs": None, "links": {}}
        for kind, inner in item["inner"].items():
            if kind == "module":
                inner["is_crate"] = False
                inner["items"] = [it for it in inner["items"] if items[str(it)]["visibility"] == "public"]
            elif kind in ("struct", "enum", "union"):
                inner["impls"] = [it for it in inner["impls"] if not items[str(it)]["inner"]["impl"]["blanket_impl"]]
        self.index[new_id] = self.renumbered(crate, item) | {"crate_id": min(item["crate_id"], OTHER_CRATE)}

    def link(self) -> Json:
        modules = [self.new_id(name, crate["root"]) for name, crate in self.crates.items()]
        while self.uncopied:
            self.copy(*self.uncopied.pop())
        root = {"is_crate": True, "items": modules, "is_stripped": False}
        self.index[ROOT] = public_item(ROOT, "all", {"module": root})
        self.paths[ROOT] = {"crate_id": OWN_CRATE, "path": ["all"], "kind": "module"}
        any_crate = next(iter(self.crates.values()))
        return any_crate | {"root": ROOT, "index": self.index, "paths": self.paths, "external_crates": {}}


def member_lists(index: dict[int, Json], number: int) -> list[list[int]]:
    """The lists of the items below a module or a type, also through a re-export."""
    if number not in index:
        return []
    [(kind, inner)] = index[number]["inner"].items()
    if kind == "use":
        return member_lists(index, inner["id"])
    if kind in ("struct", "enum", "union"):
        return [members for impl in inner["impls"] for members in member_lists(index, impl)]
    return [inner["items"]] if kind in ("module", "impl") else []


def name_of(item: Json) -> Json:
    return item["inner"].get("use", item)["name"]


def find(index: dict[int, Json], path: str) -> list[tuple[list[int], int]]:
    """The item of each segment of a path, with the list that has it."""
    steps, number = [], ROOT
    for name in path.split("::"):
        found = [(ids, it) for ids in member_lists(index, number) for it in ids if name_of(index[it]) == name]
        if not found:
            sys.exit(f"semver: the release has no {path}: correct the lists in ci/semver_link.py")
        steps.append(found[0])
        number = found[0][1]
    return steps


def keep_promised(index: dict[int, Json]) -> None:
    """Makes all other items unreachable, so that the tool does not miss them."""
    steps = [step for path in PUBLIC for step in find(index, path)]
    public = {number for _, number in steps}
    for members, _ in steps:
        members[:] = [it for it in members if it in public]
    for path in BREAKS:
        members, number = find(index, path)[-1]
        members.remove(number)

    def is_deprecated(number: int) -> bool:
        item = index.get(number)
        return bool(
            item and (item["deprecation"] or ("use" in item["inner"] and is_deprecated(item["inner"]["use"]["id"])))
        )

    for number in index:
        for members in member_lists(index, number):
            members[:] = [it for it in members if not is_deprecated(it)]


def main(folder: Path, output: Path, only_promised: bool) -> None:
    crates = {file.stem: json.loads(file.read_text()) for file in sorted(folder.glob("*.json"))}
    if not crates:
        sys.exit(f"semver: no rustdoc JSON in {folder}")
    linked = Linker(crates).link()
    if only_promised:
        keep_promised(linked["index"])
    # The tool looks for the format's version at the end of the file.
    linked["format_version"] = linked.pop("format_version")
    output.write_text(json.dumps(linked, separators=(",", ":")))
    print(f"semver: {output.stem} has {len(linked['index'])} items in {' '.join(crates)}")


if __name__ == "__main__":
    main(Path(sys.argv[-2]), Path(sys.argv[-1]), only_promised=sys.argv[1] == "--promised")
