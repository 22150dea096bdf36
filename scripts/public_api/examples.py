"""Finds the public functions whose documentation has no doctest."""

import re
from collections.abc import Iterator

from promises import Api, Item
from signatures import variant

CODE_BLOCK = re.compile(r"^ *```([^\n]*)\n.*?^ *```", re.MULTILINE | re.DOTALL)


def without_example(api: Api, module: str) -> list[str]:
    """The paths of a module's functions and methods that have no example which `cargo test --doc` runs."""
    return sorted(
        name
        for path, item in api.exports
        if path.startswith(f"{module}::") and isinstance(item, Item)
        for name, function in functions(api, path, item)
        if not {"", "rust"} & set(CODE_BLOCK.findall(api.read(function)["docs"] or ""))
    )


def functions(api: Api, path: str, item: Item) -> Iterator[tuple[str, Item]]:
    """The item if it is a function, or else its methods, excluding trait implementations."""
    kind, content = variant(api.read(item)["inner"])
    if kind == "function":
        yield path, item
    elif kind in ("struct", "enum"):
        for block in api.members(item, content["impls"]):
            yield from functions(api, path, block)
    elif kind == "trait" or (kind == "impl" and content["trait"] is None):
        for member in api.members(item, content["items"]):
            yield from functions(api, f"{path}::{api.read(member)['name']}", member)
