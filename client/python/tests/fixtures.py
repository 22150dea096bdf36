"""Funded parties, and a development cluster."""

import contextlib
import json
import os
import subprocess
import tempfile
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import seriatim as s

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = os.environ.get("SERIATIM_PROGRAM", str(ROOT / "target/debug/seriatim"))
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("SERIATIM_")}
ALICE_KEY, BOB_KEY = s.Key.from_seed(bytes([1] * 32)), s.Key.from_seed(bytes([2] * 32))
ALICE, BOB = ALICE_KEY.party, BOB_KEY.party
# Only a failing test waits this long.
HANG_SECONDS = 120


def fund(ledger: s.Ledger) -> tuple[s.Account, s.Account, s.Asset, s.Asset]:
    alice, bob = ledger.account(ALICE_KEY), ledger.account(BOB_KEY)
    usd, bond = alice.define_asset("USD", "US dollar", 2), bob.define_asset("BOND", "Bond", 0)
    alice.issue("cash", to=ALICE, amount=usd(10_000))
    bob.issue("bonds", to=BOB, amount=bond(100))
    return alice, bob, usd, bond


class Funded(unittest.TestCase):
    def setUp(self) -> None:
        self.local = s.testing.LocalLedger()
        self.ledger = self.local.connect()
        self.addCleanup(self.ledger.close)
        self.addCleanup(self.local.recover)
        self.alice, self.bob, self.usd, self.bond = fund(self.ledger)


@contextlib.contextmanager
def cluster(*options: str) -> Iterator[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as directory:
        command = [PROGRAM, "dev", "--json", "--nodes", "1", "--validators", "0", "--data-dir", directory, *options]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT) as process:
            try:
                assert process.stdout is not None
                yield json.loads(process.stdout.readline())
            finally:
                process.terminate()
                process.communicate()
