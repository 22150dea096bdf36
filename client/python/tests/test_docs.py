"""Runs the tutorial, the benchmark and the docstring examples. scripts/check-sdk-packages also runs this module."""

import doctest
import inspect
import json
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from decimal import Decimal
from pathlib import Path

import seriatim as s
from fixtures import HANG_SECONDS, ROOT, cluster, fund


class Docs(unittest.TestCase):
    def test_the_tutorial_and_the_benchmark_run(self) -> None:
        page = (ROOT / "docs/applications/python.md").read_text()
        program = "\n".join(re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE))
        with cluster() as dev, tempfile.TemporaryDirectory() as directory:
            program, replaced = re.subn(r"(?m)^NODES = .*", f"NODES = {dev['endpoints']}", program)
            self.assertEqual(replaced, 1)
            Path(directory, "tutorial.py").write_text(program)
            shutil.copy(dev["trust_file"], Path(directory, "trust.toml"))
            # The second run repeats every write on the cluster.
            for _ in range(2):
                subprocess.run([sys.executable, "tutorial.py"], cwd=directory, timeout=HANG_SECONDS, check=True)
            options = "--endpoints", ",".join(dev["endpoints"]), "--seconds", "0.2", "--concurrency", "10"
            report = subprocess.check_output([sys.executable, ROOT / "client/python/benches/payments.py", *options])
            self.assertGreater(json.loads(report)["payments"], 0)

    def test_the_docstring_examples_run(self) -> None:
        runner, finder = doctest.DocTestRunner(verbose=False), doctest.DocTestFinder(recurse=False)
        classes = [cls for _, cls in inspect.getmembers(s, inspect.isclass)]
        methods = [method for cls in classes for _, method in inspect.getmembers(cls, inspect.isfunction)]
        for item in s, *classes, *methods:
            for test in (test for test in finder.find(item) if test.examples):
                with s.in_memory() as ledger:
                    test.globs = dict(
                        zip(["alice", "bob", "usd", "bond"], fund(ledger)), ledger=ledger, Decimal=Decimal
                    )
                    runner.run(test)
        self.assertEqual(runner.failures, 0)
        self.assertGreater(runner.tries, 15)

    def test_both_project_files_describe_the_same_package(self) -> None:
        self.assertIn((ROOT / "client/python/pyproject.toml").read_text(), (ROOT / "pyproject.toml").read_text())
