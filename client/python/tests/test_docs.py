"""Runs the tutorial, the benchmark and the docstring examples. scripts/check-sdk-packages also runs this module."""

import contextlib
import doctest
import inspect
import json
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import unittest
from decimal import Decimal
from pathlib import Path

import seriatim as s
from fixtures import ALICE_KEY, HANG_SECONDS, ROOT, cluster, fund

PAGE = (ROOT / "docs/applications/python.md").read_text()
BLOCKS = re.findall(r"^```python\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)
# Kills the process before the SQL statement whose number is its argument.
KILLER = """
import itertools, os, sqlite3, sys
def connect(path, connect=sqlite3.connect, numbers=itertools.count(1)):
    db = connect(path)
    db.set_trace_callback(lambda _: next(numbers) == int(sys.argv[1]) and os.kill(os.getpid(), 9))
    return db
sqlite3.connect = connect
"""


class Docs(unittest.TestCase):
    def test_the_mirror_reconciles_after_a_kill_at_any_statement(self) -> None:
        with (
            cluster() as dev,
            tempfile.TemporaryDirectory() as directory,
            s.connect(dev["endpoints"], ledger="dev") as ledger,
        ):
            alice, bob, usd, _ = fund(ledger)
            ALICE_KEY.save(Path(directory, "alice.key"))
            command = [sys.executable, "-c", f"{KILLER}NODES = {dev['endpoints']}\n{BLOCKS[-1]}"]
            for statement in *range(1, 17), 0:
                alice.pay(f"P-{statement}", to=bob.party, amount=usd("1.07"))
                bob.pay(f"P-{statement}", to=alice.party, amount=usd("0.05"))
                alice.redeem(f"R-{statement}", amount=usd("0.01"))
                run = subprocess.run([*command, str(statement)], cwd=directory, timeout=HANG_SECONDS, check=False)
                self.assertEqual(run.returncode, -9 if statement else 0)
            with contextlib.closing(sqlite3.connect(Path(directory, "books.sqlite"))) as db:
                booked = db.execute("SELECT sum(minor_units), count(DISTINCT kind) FROM entries").fetchone()
            self.assertEqual(booked, (1_000_000 - 17 * 103, 3))

    def test_the_tutorial_and_the_benchmark_run(self) -> None:
        program = "\n".join(BLOCKS)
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
                        zip(["alice", "bob", "usd", "bond"], fund(ledger)), ledger=ledger, Decimal=Decimal, s=s
                    )
                    runner.run(test)
        self.assertEqual(runner.failures, 0)
        self.assertGreater(runner.tries, 15)

    def test_both_project_files_describe_the_same_package(self) -> None:
        self.assertIn((ROOT / "client/python/pyproject.toml").read_text(), (ROOT / "pyproject.toml").read_text())
