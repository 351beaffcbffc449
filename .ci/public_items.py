#!/usr/bin/env python3
"""Holds the crates' public items against two lists: `released.txt`, and `added.txt` with those since the last release.

A line names an item with all that its users rely on, such as a signature or the variants of a closed enum. The check
fails if a released line is gone, if a new item is not listed, or if a new type could never grow.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = Any
# The traits that the compiler adds, as far as programs rely on them.
AUTOMATIC = {"Send", "Sync"}
# These keys of rustdoc's types change when an item moves, or say nothing about its use.
UNSEEN = {"id", "is_synthetic", "modifier", "is_literal", "value"}


def show(node: Json) -> str:
    """Writes a type or a bound. A path keeps only its last name, so that an item may move."""
    if isinstance(node, list):
        return ", ".join(filter(None, map(show, node)))
    if not isinstance(node, dict):
        return str(node or "")
    if "path" in node:
        arguments = show(node["args"])
        return str(node["path"].rsplit("::", 1)[-1]) + (f"<{arguments}>" if arguments else "")
    if "is_mutable" in node:
        return " ".join(filter(None, ["&", node.get("lifetime"), node["is_mutable"] and "mut", show(node["type"])]))
    forms = {"tuple": "({})", "slice": "[{}]", "array": "[{}]", "impl_trait": "impl {}", "dyn_trait": "dyn {}"}
    parts = (forms.get(key, "{}").format(show(value)) for key, value in node.items() if key not in UNSEEN)
    return " ".join(filter(None, parts))


def kind_of(item: Json) -> tuple[str, Json]:
    [(kind, inner)] = item["inner"].items()
    return kind, inner


def signature(function: Json) -> str:
    generics = function["generics"]
    named = [one for one in generics["params"] if not one["name"].startswith("impl ")]
    bounds = show(named + generics["where_predicates"])
    marks = "".join(f" {mark}" for mark in ("const", "async", "unsafe") if function["header"][f"is_{mark}"])
    inputs, output = show([kind for _, kind in function["sig"]["inputs"]]), show(function["sig"]["output"])
    return f"({inputs}){output and ' -> ' + output}{bounds and ' where ' + bounds}{marks}"


class Crate:
    def __init__(self, file: Path) -> None:
        self.folder, self.data = file.parent, json.loads(file.read_text())

    def items(self, ids: list[int | None]) -> list[Json]:
        return [self.data["index"][str(one)] for one in ids if str(one) in self.data["index"]]

    def exported(self, export: Json, parent: str) -> Iterator[str]:
        """Follows a `pub use`, into another crate of the workspace if necessary."""
        crate, found = self, self.items([export["id"]])
        place = self.data["paths"].get(str(export["id"]))
        if not found and place and (file := self.folder / f"{place['path'][0]}.json").exists():
            crate = Crate(file)
            found = crate.items([key for key, other in crate.data["paths"].items() if other["path"] == place["path"]])
        path = parent if export["is_glob"] else f"{parent}::{export['name']}"
        yield from crate.lines(found[0], path) if found else [f"{path} use"]

    def children(self, ids: list[int | None], parent: str) -> Iterator[str]:
        for item in self.items(ids):
            kind, inner = kind_of(item)
            if kind == "use":
                yield from self.exported(inner, parent)
            else:
                yield from self.lines(item, f"{parent}::{item['name']}")

    def lines(self, item: Json, path: str) -> Iterator[str]:
        kind, inner = kind_of(item)
        if kind == "module":
            yield from self.children(inner["items"], path)
        elif kind == "function":
            yield f"{path} fn{signature(inner)}"
        elif (item["docs"] or "").startswith(("An archived [", "The resolver for an archived [")):
            yield f"{path} of rkyv"
        elif kind in ("struct", "enum", "variant"):
            yield from self.of_type(item, path)
        elif kind == "trait":
            required = [one["name"] for one in self.items(inner["items"]) if not kind_of(one)[1].get("has_body")]
            yield f"{path} trait {show(inner['bounds'])} requires {show(required)}".rstrip()
            yield from self.children(inner["items"], path)
        elif kind == "struct_field":
            yield f"{path} field {show(inner)}"
        else:
            yield f"{path} {kind} {show(inner.get('type') if isinstance(inner, dict) else None)}".rstrip()

    def of_type(self, item: Json, path: str) -> Iterator[str]:
        kind, inner = kind_of(item)
        shape = inner if kind == "enum" else [] if isinstance(inner["kind"], str) else next(iter(inner["kind"].values()))
        if isinstance(shape, list):
            parts, is_open = shape, None in shape
        else:
            parts, is_open = shape.get("variants", shape.get("fields")), shape.get("has_stripped_fields")
        if is_open or "non_exhaustive" in str(item["attrs"]):
            yield f"{path} open {kind}"
        else:
            yield f"{path} closed {kind} {{{show([part['name'] for part in self.items(parts)])}}}"
        yield from self.children(parts, path)
        for block in (one["inner"]["impl"] for one in self.items(inner.get("impls", []))):
            trait = show(block["trait"])
            if not trait:
                yield from self.children(block["items"], path)
            elif not (block["blanket_impl"] or block["is_negative"]) and (not block["is_synthetic"] or trait in AUTOMATIC):
                yield f"{path} impl {trait}"


def read(file: Path) -> set[str]:
    lines = set()
    for line in file.read_text().splitlines():
        path, kind, *rest = line.split(" ", 2)
        lines |= {f"{path} impl {trait}" for trait in rest[0].split(" + ")} if kind == "impl" else {line}
    return lines


def write(file: Path, lines: set[str]) -> None:
    """Writes a list, with all traits of a type in one line."""
    joined: list[str] = []
    for line in sorted(lines):
        path, kind, *rest = line.split(" ", 2)
        if kind == "impl" and joined and joined[-1].startswith(f"{path} impl "):
            joined[-1] += f" + {rest[0]}"
        else:
            joined.append(line)
    file.write_text("".join(f"{line}\n" for line in joined))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lists", type=Path, help="the folder of the two lists")
    parser.add_argument("crates", type=Path, nargs="+", help="the files that rustdoc has written")
    parser.add_argument("--renew", action="store_true", help="writes added.txt again")
    args = parser.parse_args()
    present: set[str] = set()
    for file in args.crates:
        crate = Crate(file)
        present.update(crate.lines(crate.items([crate.data["root"]])[0], file.stem))
    released = read(args.lists / "released.txt")
    new = present - released
    if args.renew:
        write(args.lists / "added.txt", new)
    faults = {
        "These released items are gone or have changed. Keep them, and add beside them": released - present,
        "These new types could never grow. Make them private or #[non_exhaustive]": {
            line for line in new if " closed struct " in line or " closed enum " in line
        },
        "These items differ from added.txt. If users need them, run this step with MURMUR_RENEW_ITEMS=1": new
        ^ read(args.lists / "added.txt"),
    }
    for advice, lines in faults.items():
        if lines:
            print(f"{advice}:", *sorted(lines), sep="\n  ")
    print(f"{len(released & present)} of {len(released)} released lines hold, and {len(new)} are new")
    return int(any(faults.values()))


if __name__ == "__main__":
    sys.exit(main())
