"""An account on a real private ledger, whose keys are rotated through another connection."""

import unittest
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import seriatim as s
from fixtures import ALICE, ALICE_KEY, BOB, cluster, fund


class PrivateRotation(unittest.TestCase):
    def test_payments_reads_and_streams_continue(self) -> None:
        keys = [ALICE_KEY, *(s.Key.from_seed(bytes([seed] * 32)) for seed in range(11, 16))]
        with cluster("--private") as dev:

            def connect() -> s.Ledger:
                return s.connect(dev["endpoints"], ledger="dev", ca=dev["tls_flags"].split()[1])

            with ThreadPoolExecutor(9) as pool, connect() as ledger, connect() as elsewhere:
                retired, bob, usd, _ = fund(elsewhere)
                alice = ledger.account_with_keys(ALICE, keys)
                references = (event.settlement.reference_of(ALICE) or "" for event in alice.events())
                streamed = pool.submit(lambda: set(islice((it for it in references if it.startswith("P-")), 100)))

                def pay(number: int) -> None:
                    paid = alice.pay(f"P-{number}", to=BOB, amount=usd(1))
                    self.assertEqual(alice.lookup(f"P-{number}"), paid)

                for index, key in enumerate(keys[1:]):
                    only = s.Quorum(1, [key.public_key])
                    change = elsewhere.policy(ALICE).set(s.Policy(only, only)).signed_by(keys[index], key)
                    payments = pool.map(pay, range(20 * index, 20 * index + 20))
                    elsewhere.change_policy(change)
                    list(payments)
                self.assertEqual(len(streamed.result(60)), 100)
                self.assertRaisesRegex(s.Error, "current keys", retired.pay, "Q", to=BOB, amount=usd(1))
                self.assertEqual(bob.balance(usd).available, usd(100))
