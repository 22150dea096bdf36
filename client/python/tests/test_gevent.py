"""A waiting call lets other greenlets run."""

import seriatim as s
from fixtures import BOB, HANG_SECONDS, Funded
from gevent import Timeout, joinall, monkey, sleep, spawn

monkey.patch_all(ssl=False)


class Greenlets(Funded):
    def test_other_greenlets_run_while_writes_wait(self) -> None:
        self.local.hold_writes()
        payments = [spawn(self.alice.pay, f"P-{n}", to=BOB, amount=self.usd(1)) for n in range(50)]
        sleep(0)
        self.assertFalse(any(payment.ready() for payment in payments))
        self.local.recover()
        joinall(payments, HANG_SECONDS, raise_error=True)
        self.assertEqual(self.bob.balance(self.usd).total, self.usd(50))
        with self.assertRaises(s.ReferenceConflict):
            self.alice.pay("P-0", to=BOB, amount=self.usd(2))

    def test_an_interrupted_wait_loses_no_event(self) -> None:
        events = self.bob.events(after=self.ledger.cursor())
        with self.assertRaises(Timeout), Timeout(0.05):
            next(events)
        paid = self.alice.pay("P", to=BOB, amount=self.usd(1))
        with Timeout(HANG_SECONDS):
            self.assertEqual(next(events).settlement, paid)
