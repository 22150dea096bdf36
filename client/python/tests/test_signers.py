"""External signers."""

import asyncio
import gc
import pickle
import sys
import threading
import unittest
from collections.abc import Callable
from dataclasses import dataclass

import seriatim as s
from fixtures import ALICE, ALICE_KEY, BOB, BOB_KEY, HANG_SECONDS, Funded


@dataclass
class External:
    sign: Callable[[s.SigningRequest], object]
    party: str = ALICE


class Signers(Funded, unittest.IsolatedAsyncioTestCase):
    def test_a_signer_sees_the_transaction_and_may_call_the_sdk(self) -> None:
        requests = {}

        def sign(request: s.SigningRequest) -> bytes:
            self.bob.balances()
            requests[request.body["transaction"]] = pickle.loads(pickle.dumps(request))
            return ALICE_KEY.sign(request)

        alice = self.ledger.account(External(sign))
        body = requests[alice.pay("P", to=BOB, amount=self.usd("1.50")).transaction].body
        self.assertEqual(body["references"], [{"party": ALICE, "reference": "P"}])
        self.assertIn({"type": "position", "owner": BOB, "asset": self.usd.id, "minor_units": 150}, body["outputs"])
        proposed = alice.propose("T", to=BOB, deliver=self.usd(1), receive=self.bond(2))
        [terms] = requests[proposed.transaction].body["terms"]
        self.assertEqual((terms["action"], terms["id"]), ("propose", proposed.terms))

    def test_a_failing_signer_pays_nothing_and_can_recover(self) -> None:
        signer = External(ALICE_KEY.sign)
        alice = self.ledger.account(signer)
        for sign, reason in [
            (lambda _: 1 / 0, "ZeroDivisionError"),
            (lambda _: sys.exit(), "SystemExit"),
            (lambda _: None, "64 bytes"),
            (lambda _: asyncio.sleep(0), "event loop"),
            (BOB_KEY.sign, "invalid signature"),
        ]:
            signer.sign = sign
            self.assertRaisesRegex(s.Unavailable, reason, alice.pay, "P", to=BOB, amount=self.usd(1))
        signer.sign = ALICE_KEY.sign
        self.assertFalse(alice.pay("P", to=BOB, amount=self.usd(1)).is_repeat)

    def test_a_hung_signer_times_out_and_does_not_block_other_signers(self) -> None:
        release = threading.Event()
        self.addCleanup(release.set)
        alice = self.ledger.account(External(lambda _: release.wait()))
        self.assertRaises((s.OutcomeUnknown, s.Unavailable), alice.pay, "P", to=BOB, amount=self.usd(1), timeout=0.1)
        self.ledger.account(External(BOB_KEY.sign, BOB)).pay("P", to=ALICE, amount=self.bond(1))

    def test_threads_end_when_the_connection_is_closed_or_dropped(self) -> None:
        for close in True, False:
            before, ledger = set(threading.enumerate()), self.local.connect()
            ledger.account(External(ALICE_KEY.sign)).pay(f"P-{close}", to=BOB, amount=self.usd(1))
            threads = set(threading.enumerate()) - before
            self.assertTrue(threads)
            if close:
                ledger.close()
            else:
                del ledger
                gc.collect()
            for thread in threads:
                thread.join(HANG_SECONDS)
                self.assertFalse(thread.is_alive())

    async def test_a_hung_async_signer_is_cancelled(self) -> None:
        cancelled = asyncio.Event()

        async def hang(_: s.SigningRequest) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()

        async with self.local.connect_async(timeout=2) as ledger:
            alice = await ledger.account(External(hang))
            with self.assertRaises((s.OutcomeUnknown, s.Unavailable)):
                await alice.issue("I", to=BOB, amount=self.usd(1))
            await asyncio.wait_for(cancelled.wait(), HANG_SECONDS)

    async def test_an_async_signer_runs_in_the_loop_and_a_blocking_signer_does_not(self) -> None:
        threads = set()

        def sign(request: s.SigningRequest) -> bytes:
            threads.add(threading.current_thread())
            return ALICE_KEY.sign(request)

        async def sign_async(request: s.SigningRequest) -> bytes:
            await asyncio.sleep(0)
            return sign(request)

        self.assertRaisesRegex(TypeError, "seriatim.aio", self.ledger.account, External(sign_async))
        for function in sign, sign_async:
            async with self.local.connect_async() as ledger:
                alice = await ledger.account(External(function))
                await alice.pay(function.__name__, to=BOB, amount=self.usd(1))
            self.assertEqual(threading.current_thread() in threads, function is sign_async)
