"""Amounts, keys and pickling."""

import decimal
import pickle
import tempfile
from decimal import Decimal
from pathlib import Path

import seriatim as s
from fixtures import ALICE, ALICE_KEY, BOB, Funded


class Values(Funded):
    def test_the_largest_amounts_are_exact_in_any_decimal_context(self) -> None:
        big, text = self.alice.define_asset("BIG", "Big", 18), "170141183460469231731.687303715884105727"
        with decimal.localcontext(decimal.Context(prec=3, traps=[decimal.Rounded])):
            largest = big(Decimal(text))
            self.assertEqual(largest, big.minor_units(2**127 - 1))
            issued = self.alice.issue("I", to=BOB, amount=largest)
            self.assertEqual(issued.transfers[0].amount.decimal, Decimal(text))
            self.assertEqual(str(self.bob.balance(big).available), f"{text} BIG")
            self.assertEqual(sum([largest, largest]) - largest, largest)
        self.assertEqual(str(big(Decimal("1e-18"))), "0.000000000000000001 BIG")
        for amount in largest + largest, largest - largest, big(1) - largest:
            self.assertRaises(s.Invalid, self.bob.pay, "P", to=ALICE, amount=amount)

    def test_inexact_and_malformed_amounts_are_refused(self) -> None:
        for value in 1.5, 1.0, True, None, b"1":
            self.assertRaises(TypeError, self.usd, value)
            self.assertRaises(TypeError, self.usd.minor_units, value)
        decimals = map(Decimal, ["NaN", "sNaN", "Infinity", "1e999999999", "1e-999999999", "-0"])
        for value in "", "0", "-1", "1.001", "1,000", "1e3", 2**127, 10**5000, *decimals:
            self.assertRaises(s.Invalid, self.usd, value)
        for count in 0, -1, 2**127:
            self.assertRaises(s.Invalid, self.usd.minor_units, count)
        self.assertRaisesRegex(TypeError, "Amount", self.alice.pay, "P", to=BOB, amount=Decimal(1))

    def test_amounts_compare_with_zero_but_with_no_other_number(self) -> None:
        balance = self.alice.balance(self.usd)
        self.assertTrue(balance.locked == 0 and balance.available > 0 and balance.available != 0)
        self.assertRaises(TypeError, lambda: balance.available > 1)

    def test_both_parties_get_equal_settlements(self) -> None:
        gold = self.bob.define_asset("GOLD", "Gold", 0)
        self.bob.issue("gold", to=BOB, amount=gold(1))
        self.alice.propose("T", to=BOB, deliver=self.usd(1), receive=gold(1))
        accepted = self.bob.accept("B", from_=ALICE, deliver=gold(1), receive=self.usd(1), their_reference="T")
        self.assertEqual(accepted, self.alice.wait("T"))

    def test_assets_with_the_same_symbol_do_not_mix(self) -> None:
        other = self.bob.define_asset("USD", "US dollar", 2)
        self.assertNotEqual(self.usd(1), other(1))
        self.assertRaises(s.Invalid, lambda: self.usd(1) + other(1))
        self.assertRaises(s.Invalid, lambda: self.usd(1) <= other(1))

    def test_an_undescribed_asset_needs_minor_units(self) -> None:
        raw = self.ledger.asset(f"RAW@{ALICE}")
        self.assertRaisesRegex(s.Invalid, "minor_units", raw, "1")
        amount = self.alice.issue("I", to=BOB, amount=raw.minor_units(7)).transfers[0].amount
        self.assertEqual((amount.decimal, amount.minor_units), (None, 7))

    def test_an_amount_works_on_another_connection_only_with_the_same_decimals(self) -> None:
        amount = pickle.loads(pickle.dumps(self.usd(1)))
        with self.local.connect() as same, s.in_memory() as other:
            alice = same.account(ALICE_KEY)
            self.local.stop()
            self.assertRaises(s.OutcomeUnknown, alice.pay, "P", to=BOB, amount=amount, timeout=0.05)
            self.local.recover()
            alice.pay("P", to=BOB, amount=amount)
            alice = other.account(ALICE_KEY)
            alice.define_asset("USD", "US dollar", 0)
            self.assertRaisesRegex(s.Invalid, "decimals", alice.issue, "I", to=BOB, amount=amount)

    def test_pickles_of_the_previous_release_load(self) -> None:
        balance, event = self.alice.balance(self.usd), next(self.alice.events())
        settlement = s.Settlement(event.settlement.__reduce__()[1][0][:8])
        self.assertEqual((settlement, settlement.kind, settlement.time), (event.settlement, s.Kind.OTHER, None))
        for value in balance, event:
            old = object.__new__(type(value))
            old.__setstate__(value.__getstate__()[:2])
            self.assertEqual(pickle.loads(pickle.dumps(old)), value)

    def test_values_survive_pickling(self) -> None:
        proposed = self.alice.propose("T", to=BOB, deliver=self.usd(1), receive=self.bond(1))
        values = self.usd, proposed, proposed.state, proposed.transfers, self.local.trusted
        for value in *values, self.alice.balance(self.usd), next(self.alice.events()):
            copy = pickle.loads(pickle.dumps(value))
            self.assertEqual((copy, hash(copy), repr(copy)), (value, hash(value), repr(value)))
        for value in ALICE_KEY, self.ledger, self.alice, self.alice.events():
            self.assertRaisesRegex(TypeError, "connect again|secret", pickle.dumps, value)

    def test_exceptions_survive_pickling(self) -> None:
        paid = self.alice.pay("P", to=BOB, amount=self.usd(1))
        for reference, kind in ("Q", s.Rejected), ("P", s.ReferenceConflict):
            with self.assertRaises(kind) as raised:
                self.alice.pay(reference, to=BOB, amount=self.usd(20_000))
            error, copy = raised.exception, pickle.loads(pickle.dumps(raised.exception))
            self.assertEqual((repr(copy), copy.code, copy.reference), (repr(error), error.code, reference))
        self.assertEqual(copy.original, paid)

    def test_key_files_are_private_and_never_replaced(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "alice.key")
            self.assertRaisesRegex(s.Invalid, "alice.key", s.Key.load, path)
            ALICE_KEY.save(path)
            self.assertRaises(s.Invalid, s.Key.generate().save, path)
            self.assertEqual(s.Key.load(path).party, ALICE)
            path.chmod(0o644)
            self.assertRaisesRegex(s.Invalid, "chmod", s.Key.load, path)
        self.assertRaises(s.Invalid, s.Key.from_seed, b"short")
        self.assertRaises(TypeError, s.Key.from_seed, 32)
