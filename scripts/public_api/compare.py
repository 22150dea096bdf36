"""Checks the SDK's public API against the released lists and the reviewed list of additions. Run scripts/check-sdk."""

import argparse
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from examples import without_example
from promises import Api

# The compiler derives these, so they are checked for removal but need no review.
AUTO_TRAIT = re.compile(r" implements.* (Send|Sync|Unpin|UnwindSafe|RefUnwindSafe)$")


def read_api(folder: Path, crate: str, released: Sequence[str]) -> Api:
    """The current API, with the names that a release used for its types."""
    names = (re.fullmatch(r"(\S+) is (\S+)", line) for line in released)
    return Api(folder, crate, {name[1]: name[2] for name in names if name})


def broken(folder: Path, crate: str, released: Sequence[str]) -> list[str]:
    """The promises of a release that the crate no longer keeps."""
    kept = read_api(folder, crate, released).promises()
    return [line for line in released if line not in kept]


def additions(api: Api, released: Sequence[str]) -> set[str]:
    """The promises made since a release. An item that is both in `toolkit` and at the crate root is listed once."""
    current = api.promises()
    aliases = {line.replace("::", "::toolkit::", 1) for line in current if "::" in line}
    return {line for line in current - aliases - set(released) if not AUTO_TRAIT.search(line)}


def report(label: str, lines: Sequence[str], remedy: str) -> int:
    """Prints the findings of one check, and returns their number."""
    if lines:
        print(*(f"{label}: {line}" for line in lines), remedy, "", sep="\n", file=sys.stderr)
    return len(lines)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="the directory with rustdoc's JSON")
    parser.add_argument("crate")
    parser.add_argument("lists", type=Path, help="the directory with released/*.txt and unreleased.txt")
    parser.add_argument("--update", action="store_true", help="rewrite unreleased.txt")
    parser.add_argument("--print", action="store_true", help="print the complete list, for a release")
    options = parser.parse_args(arguments)

    releases = {file.stem: file.read_text().splitlines() for file in sorted(options.lists.glob("released/*.txt"))}
    if not releases or not all(releases.values()):
        parser.error(f"a list in {options.lists}/released is missing or empty: restore it with git checkout")
    # Each release contains all earlier ones.
    latest = max(releases.values(), key=len)
    api = read_api(options.folder, options.crate, latest)
    if options.print:
        print(*sorted(api.promises()), sep="\n")
        return 0

    added, unreleased = additions(api, latest), options.lists / "unreleased.txt"
    if options.update:
        unreleased.write_text("".join(f"{line}\n" for line in sorted(added)))
    reviewed = set(unreleased.read_text().splitlines())

    findings = 0
    for name, released in releases.items():
        gone = broken(options.folder, options.crate, released)
        print(f"{name}: {len(released) - len(gone)} of {len(released)} promises hold")
        findings += report("no longer true", gone, "Leave released items unchanged, and add new types instead.")
    findings += report(
        "not reviewed",
        sorted(added - reviewed),
        "If applications need these items, run scripts/check-sdk --update. "
        "Otherwise make them pub(crate), or #[doc(hidden)] if another workspace crate uses them.",
    )
    findings += report("listed but absent", sorted(reviewed - added), "Run scripts/check-sdk --update.")
    findings += report(
        "not importable",
        api.unimportable(),
        f"Export these types in {options.lists}/src, or hide the signatures and impls that expose them.",
    )
    findings += report(
        "no example",
        without_example(api, f"{options.crate}::settle"),
        "Add a doctest to each of these functions. Blocks marked no_run or ignore do not count.",
    )
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
