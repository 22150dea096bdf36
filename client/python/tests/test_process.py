"""Fork, signals, the GIL and exit. Each scenario runs in its own interpreter, which must exit cleanly."""

import asyncio
import gc
import itertools
import os
import signal
import subprocess
import sys
import threading
import unittest
from datetime import datetime, timezone
from types import SimpleNamespace

import seriatim as s
from fixtures import ALICE, ALICE_KEY, BOB, HANG_SECONDS, fund

check = unittest.TestCase()


def pay_forever(account: s.Account, amount: s.Amount, running: threading.Event) -> None:
    for n in itertools.count():
        account.pay(f"{threading.get_ident()}-{n}", to=BOB, amount=amount)
        running.set()


def first_transaction() -> str:
    """The id of a transaction that differs between calls only by its nonce."""
    local = s.testing.LocalLedger()
    local.advance(datetime(2100, 1, 1, tzinfo=timezone.utc) - local.now())

    async def issue() -> str:
        async with local.connect_async() as ledger:
            alice, raw = await ledger.account(ALICE_KEY), await ledger.asset(f"RAW@{ALICE}")
            return (await alice.issue("I", to=BOB, amount=raw.minor_units(1))).transaction

    return asyncio.run(issue())


def fork_under_load() -> None:
    check.assertEqual(len(os.listdir("/proc/self/task")), 1, "importing must not start the runtime")
    ledger, running = s.in_memory(), threading.Event()
    alice, bob, usd, _ = fund(ledger)
    events = bob.events()
    next(events)
    threading.Thread(target=pay_forever, args=(alice, usd("0.01"), running), daemon=True).start()
    running.wait()
    reader, writer = os.pipe()
    for _ in range(4):
        if (child := os.fork()) == 0:
            signal.alarm(HANG_SECONDS)
            check.assertRaisesRegex(s.Invalid, "fork", alice.pay, "P", to=BOB, amount=usd(1))
            check.assertRaisesRegex(s.Invalid, "fork", next, events)
            events.close()
            ledger.close()
            ledger = alice = bob = events = None
            gc.collect()
            os.write(writer, f"{first_transaction()} {s.Key.generate().party} ".encode())
            return
        check.assertEqual(os.waitpid(child, 0)[1], 0)
    check.assertEqual(len({first_transaction(), *os.read(reader, 4096).decode().split()}), 9)
    check.assertFalse(alice.pay("P", to=BOB, amount=usd(1)).is_repeat)


def interrupt_a_write() -> None:
    local, first, interrupted = s.testing.LocalLedger(), threading.Lock(), threading.Event()
    alice, bob, usd, _ = fund(local.connect())

    def sign(request: s.SigningRequest) -> bytes:
        if first.acquire(blocking=False):
            os.kill(os.getpid(), signal.SIGINT)
        interrupted.wait()
        return ALICE_KEY.sign(request)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    with check.assertRaises(KeyboardInterrupt) as raised, local.connect(timeout=10 * HANG_SECONDS) as ledger:
        ledger.account(SimpleNamespace(party=ALICE, sign=sign)).pay("P", to=BOB, amount=usd(6000))
    check.assertEqual(raised.exception.reference, "P")
    interrupted.set()
    paid = next(event.settlement for event in bob.events() if event.settlement.reference_of(ALICE) == "P")
    check.assertEqual(alice.pay("P", to=BOB, amount=usd(6000)), paid)


def wait_without_the_gil() -> None:
    # The interpreter no longer preempts threads, so the signer's thread runs only if the payment releases the GIL.
    sys.setswitchinterval(10 * HANG_SECONDS)
    s.in_memory().account(SimpleNamespace(party=ALICE, sign=ALICE_KEY.sign)).define_asset("USD", "US dollar", 2)


def exit_with_open_calls() -> None:
    local, running, signing = s.testing.LocalLedger(), threading.Event(), threading.Event()
    alice, bob, usd, _ = fund(local.connect())
    hung = SimpleNamespace(party=ALICE, sign=lambda _: signing.set() or threading.Event().wait())
    for account in alice, alice, local.connect(timeout=10 * HANG_SECONDS).account(hung):
        threading.Thread(target=pay_forever, args=(account, usd("0.01"), running), daemon=True).start()
    threading.Thread(target=list, args=(bob.events(),), daemon=True).start()
    running.wait()
    signing.wait()

    async def leave_calls_open() -> None:
        payer = await (await local.connect_async()).account(ALICE_KEY)
        tasks = [asyncio.create_task(payer.pay(f"A-{n}", to=BOB, amount=usd(1))) for n in range(500)]
        await asyncio.wait(tasks, timeout=0)

    asyncio.run(leave_calls_open())


class Process(unittest.TestCase):
    def test_scenarios(self) -> None:
        for scenario in fork_under_load, interrupt_a_write, wait_without_the_gil, exit_with_open_calls:
            with self.subTest(scenario.__name__):
                # Python 3.12 and later warn about every fork of a process with threads.
                command = [sys.executable, "-Wignore:This process", __file__, scenario.__name__]
                done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
                self.assertEqual((done.returncode, done.stderr), (0, ""), done.stderr)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
