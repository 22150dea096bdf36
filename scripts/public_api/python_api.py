"""Checks the Python package's public names against the lists of earlier releases. Run scripts/check-compatibility.

A list has one fact on each line, such as a method, or the position of a parameter. Programs can depend on each of them.
"""

import argparse
import dataclasses
import enum
import importlib
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import ModuleType

REQUIRES = " requires "
# The special methods that a program uses through syntax or a built-in function.
PROTOCOLS = {
    f"__{name}__"
    for name in (
        *("enter", "exit", "aenter", "aexit", "iter", "next", "aiter", "anext", "await", "call"),
        *("add", "radd", "sub", "neg", "mul", "abs", "bool", "bytes", "int", "len", "getitem", "contains", "fspath"),
        *("lt", "le", "gt", "ge", "hash"),
    )
}


def parameter_facts(name: str, function: Callable[..., object]) -> Iterator[str]:
    try:
        parameters = [it for it in inspect.signature(function).parameters.values() if it.name != "self"]
    except ValueError:
        # Built-in classes, such as exceptions, have no signature.
        return
    required = []
    for position, parameter in enumerate(parameters):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield f"{name} takes any {parameter.kind.description} arguments"
            continue
        if parameter.kind != parameter.KEYWORD_ONLY:
            yield f"{name} takes {parameter.name} at position {position}"
        if parameter.kind != parameter.POSITIONAL_ONLY:
            yield f"{name} takes {parameter.name} by keyword"
        if parameter.default is parameter.empty:
            required.append(parameter.name)
    yield f"{name}{REQUIRES}({', '.join(required)})"


def function_facts(name: str, function: Callable[..., object]) -> Iterator[str]:
    yield f"{name} is {'a coroutine function' if inspect.iscoroutinefunction(function) else 'a function'}"
    yield from parameter_facts(name, function)


def class_facts(name: str, item: type, package: str) -> Iterator[str]:
    yield f"{name} is a class"
    for base in item.__mro__[1:-1]:
        if not base.__name__.startswith("_") and not base.__module__.startswith(f"{package}._"):
            yield f"{name} extends {base.__name__}"
    if issubclass(item, enum.Enum):
        yield from (f"{name}.{key} = {member.value!r}" for key, member in item.__members__.items())
        return
    # Only the package itself calls a constructor that has a private parameter or type.
    constructor = list(parameter_facts(name, item))
    if constructor and not re.search(r"\b_", str(inspect.signature(item))):
        yield from constructor

    members = {field.name for field in dataclasses.fields(item)} if dataclasses.is_dataclass(item) else set()
    for owner in item.__mro__:
        if owner.__module__.partition(".")[0] == package:
            members.update(vars(owner), inspect.get_annotations(owner))
    for member in members:
        value = getattr(item, member, None)
        if member in PROTOCOLS and value is not None:
            yield f"{name} supports {member}"
        elif member.startswith("_"):
            continue
        elif inspect.isroutine(value):
            yield from function_facts(f"{name}.{member}", value)
        else:
            yield f"{name}.{member} is an attribute"


def module_facts(module: ModuleType) -> Iterator[str]:
    for member in [*module.__all__, *(["__version__"] if hasattr(module, "__version__") else [])]:
        name, item = f"{module.__name__}.{member}", getattr(module, member)
        yield name
        if inspect.ismodule(item):
            yield from module_facts(item)
        elif inspect.isroutine(item):
            yield from function_facts(name, item)
        elif inspect.isclass(item) and item.__module__ != "builtins":
            yield from class_facts(name, item, module.__name__.partition(".")[0])


def required_parameters(fact: str) -> tuple[str, set[str]]:
    name, _, listed = fact.partition(REQUIRES)
    return name, set(listed.strip("()").split(", ")) - {""}


def broken(released: Sequence[str], current: set[str]) -> list[str]:
    """The facts of a release that are no longer true. A required parameter may become optional."""
    required_now = dict(required_parameters(fact) for fact in current if REQUIRES in fact)

    def holds(fact: str) -> bool:
        if REQUIRES not in fact:
            return fact in current
        name, required = required_parameters(fact)
        return name in required_now and required_now[name] <= required

    return [fact for fact in released if not holds(fact)]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lists", type=Path, nargs="*", help="the lists of earlier releases")
    parser.add_argument("--print", action="store_true", help="print the current list, for a release")
    options = parser.parse_args(arguments)
    if not options.print and not options.lists:
        parser.error("name the lists to check, or pass --print")

    current = set(module_facts(importlib.import_module("seriatim")))
    if options.print:
        print(*sorted(current), sep="\n")
    findings = 0
    for file in options.lists:
        released = file.read_text().splitlines()
        gone = broken(released, current)
        findings += len(gone)
        print(*(f"no longer true: {fact}\n" for fact in gone), sep="", end="")
        print(f"{file.parent.name}: {len(released) - len(gone)} of {len(released)} facts still hold")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
