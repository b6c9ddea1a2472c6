"""Compares two versions of an API in rustdoc's JSON.

The comparison starts at the documented items of the stable crates. It follows re-exports and every type in a
signature, also into internal crates. Types are paired by their place in a signature, so they may move or be renamed.
"""

import json
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

# Auto traits that a program cannot name, or that a private field changes without harm.
IGNORED_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
# Parts of an item that a caller's program does not depend on.
IGNORED_KEYS = {"has_body", "const", "value", "expr", "is_const"}
# Parts of a type or a trait, other than its members, that a program depends on.
DECLARATION_KEYS = ("generics", "bounds", "is_unsafe", "is_dyn_compatible")


class Api:
    def __init__(self, directory: Path) -> None:
        self.crates = {file.stem: json.loads(file.read_text()) for file in directory.glob("graven*.json")}
        self.definitions = {
            (entry["kind"], *entry["path"]): Item(self, name, number)
            for name, crate in self.crates.items()
            for number, entry in crate["paths"].items()
            if entry["crate_id"] == 0 and number in crate["index"]
        }

    def root(self, crate: str) -> "Item":
        return Item(self, crate, str(self.crates[crate]["root"]))


@dataclass(frozen=True)
class Item:
    api: Api = field(repr=False)
    crate: str
    number: str

    @property
    def json(self) -> Any:
        return self.api.crates[self.crate]["index"][self.number]

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Any:
        return self.json["inner"][self.kind]

    def has(self, attribute: str) -> bool:
        return attribute in str(self.json["attrs"])

    def is_const_function(self) -> bool:
        return self.kind == "function" and bool(self.inner["header"]["is_const"])

    def is_public(self) -> bool:
        return self.json["visibility"] in ("public", "default")

    def local(self, numbers: Iterable[int | None]) -> list["Item"]:
        return [Item(self.api, self.crate, str(number)) for number in numbers if number is not None]

    def resolve(self, number: int) -> "Item | str":
        """The item with this id, or its name if it is not of graven. Plain aliases are followed."""
        crate = self.api.crates[self.crate]
        entry = crate["paths"].get(str(number), {"crate_id": 0})
        if entry["crate_id"] == 0:
            item = Item(self.api, self.crate, str(number))
        elif found := self.api.definitions.get((entry["kind"], *entry["path"])):
            item = found
        else:
            return "::".join(entry["path"])

        target = item.inner["type"].get("resolved_path") if item.kind == "type_alias" else None
        return item.resolve(target["id"]) if target and not target["args"] else item

    def parts(self) -> list["Item"]:
        """The fields or variants, or the required items of a trait."""
        if self.kind == "enum":
            return self.local(self.inner["variants"])
        if self.kind == "trait":
            items = self.local(self.inner["items"])
            return [item for item in items if not item.inner.get("has_body", item.inner.get("value"))]
        if self.kind not in ("struct", "variant") or isinstance(self.inner["kind"], str):
            return []
        (shape,) = self.inner["kind"].values()
        return self.local(shape["fields"] if isinstance(shape, dict) else shape)

    def is_exhaustive(self) -> bool:
        return not self.has("non_exhaustive") and all(part.is_public() for part in self.parts())

    def members(self, *, documented: bool) -> dict[str, "Item | str"]:
        """Everything that a program can name below this item."""
        found: dict[str, Item | str] = {}
        children = self.parts() + self.local(self.inner.get("items", ()))
        for block in self.local(self.inner.get("impls", ())):
            trait = block.inner["trait"]
            if documented and block.has("doc(hidden)"):
                continue
            if not trait:
                children += block.local(block.inner["items"])
            elif not block.inner["blanket_impl"] and not block.inner["is_negative"]:
                implemented = self.resolve(trait["id"])
                name = implemented.split("::")[-1] if isinstance(implemented, str) else implemented.json["name"]
                if name not in IGNORED_TRAITS and (isinstance(implemented, str) or implemented.is_public()):
                    found[f"impl {name}"] = name

        for child in children:
            if not child.is_public() or (documented and child.has("doc(hidden)")):
                continue
            target = self.resolve(child.inner["id"] if child.kind == "use" else int(child.number))
            if child.kind == "use" and child.inner["is_glob"] and isinstance(target, Item):
                found = target.members(documented=documented) | found
            elif not (documented and isinstance(target, Item) and target.has("doc(hidden)")):
                is_function = isinstance(target, Item) and target.kind == "function"
                found[(child.json["name"] or child.inner["name"]) + "()" * is_function] = target
        return found


class Comparison:
    def __init__(self) -> None:
        self.breaks: list[str] = []
        self.partners: dict[Item, Item] = {}
        self._pending: deque[tuple[str, Item, Item]] = deque()

    def run(self, old: Api, new: Api, crates: Iterable[str]) -> None:
        for crate in crates:
            self.pair(crate, old.root(crate), new.root(crate))
        while self._pending:
            self.compare(*self._pending.popleft())

    def pair(self, path: str, old: Item | str, new: Item | str) -> bool:
        """Schedules the comparison of two items. Returns false if they cannot be the same."""
        if isinstance(old, str) or isinstance(new, str):
            return old == new
        if old.kind != new.kind:
            return False
        if old not in self.partners:
            self.partners[old] = new
            self._pending.append((path, old, new))
        return self.partners[old] == new

    def compare(self, path: str, old: Item, new: Item) -> None:
        if old.kind not in ("module", "struct", "enum", "variant", "trait"):
            if not self.is_same(path, old, new, old.inner, new.inner):
                self.breaks.append(f"{path} has another signature")
            if old.is_const_function() and not new.is_const_function():
                self.breaks.append(f"{path} is not const")
            return

        if not all(self.is_same(path, old, new, old.inner.get(key), new.inner.get(key)) for key in DECLARATION_KEYS):
            self.breaks.append(f"{path} has other parameters or bounds")
        if old.is_exhaustive() and (not new.is_exhaustive() or len(new.parts()) > len(old.parts())):
            self.breaks.append(f"{path} has more fields, variants or required items")

        members = new.members(documented=False)
        documented = new.members(documented=True)
        for name, member in old.members(documented=True).items():
            if name in members and name not in documented:
                self.breaks.append(f"{path}::{name} is hidden")
            elif name not in members or not self.pair(f"{path}::{name}", member, members[name]):
                self.breaks.append(f"{path}::{name} is gone")

    def is_same(self, path: str, old: Item, new: Item, before: Any, after: Any) -> bool:
        """Compares a part of the JSON of `old` with the same part of `new`."""
        if isinstance(before, list) and isinstance(after, list):
            pairs = zip(before, after, strict=False)
            return len(before) == len(after) and all(self.is_same(path, old, new, *pair) for pair in pairs)
        if not isinstance(before, dict) or not isinstance(after, dict):
            return bool(before == after)

        keys = before.keys() - IGNORED_KEYS
        if before.keys() != after.keys():
            return False
        if "id" in before:
            keys = {"args"}
            if not self.pair(f"{path} > {before['path']}", old.resolve(before["id"]), new.resolve(after["id"])):
                return False
        if "is_c_variadic" in before:
            before, after = ({**sig, "inputs": [kind for _name, kind in sig["inputs"]]} for sig in (before, after))
        return all(self.is_same(path, old, new, before[key], after[key]) for key in sorted(keys))
