"""Lists what a crate promises to the programs that use it, one promise a line.

A promise is worded so that every compatible change keeps its line: a later release must have all lines of an earlier one. The
list covers what the crate re-exports, and every type of the documented crates that a signature leads to.
"""

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from signatures import Json, Signatures, variant

TYPES = ("struct", "enum", "trait", "type_alias")
# rustdoc lists these, but no program can name them
UNSTABLE_TRAITS = ("Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone")
# The types in this module are documented as non-exhaustive. The workspace's own crates construct and match them in full.
EXTENSIBLE = "::extensible::"


class Item(NamedTuple):
    crate: str
    id: int


class Api:
    """The API of one crate, from a folder with rustdoc's JSON of it and of the crates behind it."""

    def __init__(self, folder: Path, root: str, names: Mapping[str, str]) -> None:
        """`names` has the name that an earlier list gave to the type at a path: a type may be renamed if its paths stay."""
        self.crates = {file.stem: json.loads(file.read_text()) for file in folder.glob("*.json")}
        self.definitions = {
            (summary["kind"], *summary["path"]): Item(name, int(number))
            for name, crate in self.crates.items()
            for number, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and number in crate["index"]
        }
        self.hidden: set[str] = set()
        self.exports = list(self.exported(Item(root, self.crates[root]["root"]), root))
        self.names = {item: names[path] for path, item in self.exports if isinstance(item, Item) and path in names}
        self.paths = {item: path for path, item in sorted(self.exports, key=lambda export: -len(export[0]))}
        # A new type is named by its path if its name is ambiguous, as with `settle::Account` and `Account`.
        # Extensible types keep the names under which releases listed them before they were exported.
        uses = Counter(self.default_name(item) for item in self.paths if isinstance(item, Item))
        for item, path in self.paths.items():
            if isinstance(item, Item) and uses[self.default_name(item)] > 1 and EXTENSIBLE not in path:
                self.names.setdefault(item, path.removeprefix(f"{root}::"))
        self.reached: list[Item] = []

    def read(self, item: Item) -> Json:
        return self.crates[item.crate]["index"][str(item.id)]

    def find(self, crate: str, number: int) -> Item | str:
        """The item with this number in a crate's JSON, or only its name if it is a third party's."""
        summary = self.crates[crate]["paths"].get(str(number))
        if summary is None or summary["crate_id"] == 0:
            return Item(crate, number) if str(number) in self.crates[crate]["index"] else "(private)"
        return self.definitions.get((summary["kind"], *summary["path"]), str(summary["path"][-1]))

    def exported(self, module: Item, path: str) -> Iterator[tuple[str, Item | str]]:
        for number in self.read(module)["inner"]["module"]["items"]:
            item: Item | str = Item(module.crate, number)
            entry = self.read(Item(module.crate, number))
            kind, content = variant(entry["inner"])
            inner = f"{path}::{entry['name']}"
            if kind == "use":
                item = self.find(module.crate, content["id"])
                inner = path if content["is_glob"] else f"{path}::{content['name']}"
            if isinstance(item, Item) and "module" in self.read(item)["inner"]:
                yield from self.exported(item, inner)
            else:
                yield inner, item

    def name(self, item: Item | str) -> str:
        if isinstance(item, str):
            return item
        if item not in self.reached:
            self.reached.append(item)
        return self.names.get(item, self.default_name(item))

    def default_name(self, item: Item) -> str:
        return f"{item.crate}.{self.read(item)['name']}"

    def name_in(self, crate: str, path: Json) -> str:
        item = self.find(crate, path["id"])
        if isinstance(item, str):
            summary = self.crates[crate]["paths"].get(str(path["id"]))
            if summary is None or summary["path"][0] in self.crates:
                self.hidden.add(f"{path['path']} (private or hidden)")
        return self.name(item)

    def signatures(self, item: Item) -> Signatures:
        return Signatures(partial(self.name_in, item.crate))

    def members(self, item: Item, numbers: list[int | None]) -> list[Item]:
        return [Item(item.crate, number) for number in numbers if number is not None]

    def promises(self) -> set[str]:
        lines: set[str] = set()
        for path, item in self.exports:
            if isinstance(item, str) or variant(self.read(item)["inner"])[0] in TYPES:
                lines.add(f"{path} is {self.name(item)}")
            else:
                lines.update(self.of_value(item, path))
        # grows while it is read
        for item in self.reached:
            lines.update(self.of_type(item))
        return lines

    def unimportable(self) -> list[str]:
        """The types of the documented crates that the API exposes but does not export."""
        self.promises()
        return sorted(self.hidden | {self.name(item) for item in self.reached if item not in self.paths})

    def of_value(self, item: Item, path: str) -> Iterator[str]:
        write = self.signatures(item)
        kind, content = variant(self.read(item)["inner"])
        if kind == "function":
            yield f"{path}: {write.function(content)}"
            if content["header"]["is_const"]:
                yield f"{path} can be called in constants"
        elif kind in ("constant", "assoc_const", "static"):
            yield f"{path}: {kind.removeprefix('assoc_')} {write.type(content['type'])}"
        elif kind == "assoc_type":
            yield f"{path}: type {write.type(content['type']) if content['type'] else write.bounds(content['bounds'])}"
        elif kind in ("macro", "proc_macro"):
            yield f"{path}: macro"
        else:
            raise ValueError(f"{path} is a kind of item that is unknown here: {kind}")

    def of_type(self, item: Item) -> Iterator[str]:
        name, write = self.name(item), self.signatures(item)
        kind, content = variant(self.read(item)["inner"])
        lifetimes = sum("lifetime" in parameter["kind"] for parameter in content["generics"]["params"])
        yield f"{name}: {kind}{write.generics(content['generics'])}" + f" with {lifetimes} lifetimes" * (lifetimes > 0)
        if kind == "type_alias":
            yield f"{name} stands for {write.type(content['type'])}"
        elif kind == "trait":
            yield from self.of_trait(item, name, content)
        elif kind == "struct":
            yield from self.of_fields(item, name, content["kind"], self.is_exhaustive(item))
        else:
            variants = {self.read(each)["name"]: each for each in self.members(item, content["variants"])}
            if self.is_exhaustive(item) and not content["has_stripped_variants"]:
                yield f"{name} has exactly the variants {', '.join(variants)}"
            for label, each in variants.items():
                inner = self.read(each)["inner"]["variant"]
                yield f"{name}::{label}: variant" + (
                    f" = {inner['discriminant']['value']}" if inner["discriminant"] else ""
                )
                yield from self.of_fields(each, f"{name}::{label}", inner["kind"], self.is_exhaustive(item, each))
        for block in self.members(item, content.get("impls", content.get("implementations", []))):
            yield from self.of_impl(block, name)

    def is_exhaustive(self, *items: Item) -> bool:
        """Whether a program can list all parts of a type, or of a variant of it. For that, it must be able to name the type."""
        path = self.paths.get(items[0])
        return path is not None and EXTENSIBLE not in path and "non_exhaustive" not in self.read(items[-1])["attrs"]

    def of_fields(self, item: Item, name: str, shape: Json, is_exhaustive: bool) -> Iterator[str]:
        content = variant(shape)[1]
        if isinstance(content, dict):
            numbers, has_private = content["fields"], content["has_stripped_fields"]
        else:
            numbers, has_private = content or [], None in (content or [])
        fields = [self.read(each) for each in self.members(item, numbers)]
        for field in fields:
            yield f"{name}.{field['name']}: {self.signatures(item).type(field['inner']['struct_field'])}"
        if is_exhaustive and not has_private:
            brackets = "{}" if isinstance(content, dict) else "()" if content is not None else ""
            labels = ", ".join(sorted(field["name"] for field in fields))
            yield f"{name} can be written whole {brackets[:1]}{labels}{brackets[1:]}".strip()

    def of_trait(self, item: Item, name: str, content: Json) -> Iterator[str]:
        required = []
        for member in self.members(item, content["items"]):
            entry = self.read(member)
            yield from self.of_value(member, f"{name}::{entry['name']}")
            kind, inner = variant(entry["inner"])
            if not inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]:
                required.append(entry["name"])
        yield f"{name} requires exactly [{self.signatures(item).bounds(content['bounds'])}] {sorted(required)}"
        if content["is_dyn_compatible"]:
            yield f"{name} can be used with dyn"

    def of_impl(self, block: Item, name: str) -> Iterator[str]:
        content, write = self.read(block)["inner"]["impl"], self.signatures(block)
        if content["blanket_impl"] or content["is_negative"]:
            return
        members = self.members(block, content["items"])
        if content["trait"] is None:
            generics = write.generics(content["generics"])
            for member in members:
                yield from self.of_value(member, f"{name}{generics}::{self.read(member)['name']}")
        elif self.name_in(block.crate, content["trait"]) not in UNSTABLE_TRAITS:
            line = f"{write.type(content['for'])} implements{write.generics(content['generics'])} {write.path(content['trait'])}"
            yield line
            for member in members:
                if "assoc_type" in self.read(member)["inner"]:
                    yield from self.of_value(member, f"{line}, {self.read(member)['name']}")
