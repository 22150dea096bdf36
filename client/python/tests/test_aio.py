"""The asyncio API."""

import asyncio
import gc
import inspect
import unittest
from concurrent.futures import ThreadPoolExecutor

import seriatim as s
from fixtures import ALICE, ALICE_KEY, BOB, HANG_SECONDS, Funded
from seriatim import _calls, _native


class Asyncio(Funded, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.connection = await asyncio.create_task(self.local.connect_async())
        self.payer = await self.connection.account(ALICE_KEY)

    async def test_each_concurrent_call_gets_its_own_result(self) -> None:
        references = [f"P-{n}" for n in range(3 * _calls.BATCH_MAX)]
        panic, conflict, *paid = await asyncio.gather(
            _calls.run_async(_native.panicking_call()),
            *(self.payer.pay(reference, to=BOB, amount=self.usd(1)) for reference in ["cash", *references]),
            return_exceptions=True,
        )
        self.assertEqual((type(panic), type(conflict)), (s.OutcomeUnknown, s.ReferenceConflict))
        self.assertEqual([settlement.reference_of(ALICE) for settlement in paid], references)
        events = self.payer.events()
        self.assertLess(set(paid), {(await anext(events)).settlement for _ in ["cash", *references]})

    async def test_a_cancelled_write_continues(self) -> None:
        events, references = self.payer.events(after=await self.connection.cursor()), []

        async def pay() -> None:
            try:
                await self.payer.pay("P", to=BOB, amount=self.usd(1))
            except asyncio.CancelledError as error:
                references.append(error.reference)
                raise

        self.local.hold_writes()
        task = asyncio.create_task(pay())
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        self.assertEqual((task.cancelled(), references), (True, ["P"]))
        del task
        gc.collect()
        self.local.recover()
        self.assertEqual((await events.poll(HANG_SECONDS)).settlement.reference_of(ALICE), "P")

    async def test_a_cancelled_wait_loses_no_event(self) -> None:
        async with self.payer.events(after=await self.connection.cursor()) as events:
            for n in range(20):
                waiting = asyncio.ensure_future(anext(events))
                for _ in range(n % 4):
                    await asyncio.sleep(0)
                # This call blocks the loop, so the event can arrive but not be delivered.
                paid = self.alice.pay(f"P-{n}", to=BOB, amount=self.usd(1))
                self.assertTrue(waiting.cancel())
                self.assertEqual((await events.poll(HANG_SECONDS)).settlement, paid)
        self.assertEqual([event async for event in events], [])

    async def test_an_account_works_in_many_loops_and_leaks_no_ports(self) -> None:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(asyncio.run, (self.payer.pay(f"P-{n}", to=BOB, amount=self.usd(1)) for n in range(12))))
        self.assertEqual(self.bob.balance(self.usd).available, self.usd(12))
        gc.collect()
        self.assertEqual(list(_calls.PORTS), [id(asyncio.get_running_loop())])


class Parity(unittest.TestCase):
    def test_both_apis_have_the_same_documented_methods(self) -> None:
        def describe(function: object) -> object:
            return list(inspect.signature(function).parameters.values()), function.__doc__.splitlines()[0]

        def methods(cls: type) -> object:
            members = inspect.getmembers(cls, inspect.isfunction)
            return {name: describe(method) for name, method in members if not name.startswith("_")}

        for name in "connect", "in_memory", "verify_proof":
            self.assertEqual(describe(getattr(s, name)), describe(getattr(s.aio, name)))
        for name in "Ledger", "Account", "Controller", "Events":
            self.assertEqual(methods(getattr(s, name)), methods(getattr(s.aio, name)))
