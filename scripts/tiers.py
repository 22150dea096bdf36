"""Prints the tier that each test declares with `#[ignore = "..."]`, given the JSON output of `cargo nextest list`.

Each line has a test binary's id, a test's name and its declaration, separated by tabs.
"""

import json
import re
import subprocess
import sys

for binary, suite in json.load(sys.stdin)["rust-suites"].items():
    ignored = [name for name, case in suite["testcases"].items() if case["ignored"]]
    if not ignored:
        continue
    # A test binary lists no reasons, but prints them when it skips the tests.
    command = [suite["binary-path"], "--color=never", "--format=pretty", "--exact", *ignored]
    output = subprocess.run(command, cwd=suite["cwd"], check=True, stdout=subprocess.PIPE, text=True).stdout
    reasons = dict(re.findall(r"^test (\S+) .*\.\.\. ignored, (.+)$", output, re.MULTILINE))
    for name in ignored:
        if name not in reasons:
            sys.exit(f'error: {name} is ignored without a reason: declare its tier ("Test tiers" in CONTRIBUTING.md)')
        print(binary, name, reasons[name], sep="\t")
