"""The blocking API on the in-memory ledger. The conformance scenarios cover the settlement rules in depth."""

import gc
import itertools
import math
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import seriatim as s
from fixtures import ALICE, ALICE_KEY, BOB, HANG_SECONDS, Funded
from seriatim import _calls, _native


class Blocking(Funded):
    def test_threads_pay_each_reference_once_despite_lost_messages(self) -> None:
        self.local.lose_responses(2)
        self.local.lose_requests(2)
        with ThreadPoolExecutor(16) as pool:
            paid = list(pool.map(lambda n: self.alice.pay(f"P-{n // 2}", to=BOB, amount=self.usd(1)), range(100)))
        self.assertEqual(len(set(paid)), 50)
        self.assertEqual({balance.available for balance in self.bob.balances()}, {self.usd(50), self.bond(100)})

    def test_a_timed_out_write_outlives_its_garbage_collected_connection(self) -> None:
        alice = self.local.connect().account(ALICE_KEY)
        self.local.hold_writes()
        with self.assertRaises(s.OutcomeUnknown) as raised:
            alice.pay("P", to=BOB, amount=self.usd(6000), timeout=0.1)
        self.assertEqual((raised.exception.code, raised.exception.reference), (304, "P"))
        del alice, raised
        gc.collect()
        self.local.recover()
        self.assertEqual(self.alice.pay("P", to=BOB, amount=self.usd(6000)), self.alice.lookup("P"))
        self.assertEqual(self.bob.balance(self.usd).available, self.usd(6000))

    def test_a_controller_restricts_holders(self) -> None:
        keys, powers = (
            {"issuer_key": s.Key.generate(), "controller_key": s.Key.generate()},
            s.Powers(has_allow_list=True),
        )
        issuer = self.ledger.create_issuer(powers, **keys)
        self.assertEqual((self.ledger.create_issuer(powers, **keys), s.Powers.of(issuer)), (issuer, powers))
        mint = self.ledger.account_with_keys(issuer, [keys["issuer_key"]])
        controller = self.ledger.controller(issuer, [keys["controller_key"]])
        coin = mint.define_asset("COIN", name="Coin", decimals=0)
        controller.allow([ALICE, BOB])
        mint.issue("I", to=ALICE, amount=coin(10))
        for restriction, impose, lift, subject in [
            ("frozen", controller.freeze, controller.unfreeze, [ALICE]),
            ("not_allowed", controller.disallow, controller.allow, [ALICE]),
            ("paused", controller.pause, controller.resume, coin),
        ]:
            impose(subject)
            self.assertEqual(self.alice.balance(coin).restriction, restriction)
            self.assertRaisesRegex(s.Rejected, "by the issuer", self.alice.pay, restriction, to=BOB, amount=coin(1))
            lift(subject)
            self.alice.pay(restriction, to=BOB, amount=coin(1))
        self.assertEqual((controller.frozen(), controller.allowed()), ([], sorted([ALICE, BOB])))
        self.assertEqual(
            {it.party: it.total for it in self.ledger.holders(coin).holders}, {ALICE: coin(7), BOB: coin(3)}
        )
        self.assertRaisesRegex(s.Invalid, "never", mint.force, "F", controller, from_=ALICE, to=BOB, amount=coin(1))

    def test_references_are_normalised(self) -> None:
        paid = self.alice.pay("caf\u00e9", to=BOB, amount=self.usd(1))
        self.assertEqual(self.alice.pay("cafe\u0301", to=BOB, amount=self.usd(1)), paid)

    def test_proposals_are_rejected_withdrawn_or_expire(self) -> None:
        hour, cash, bonds = timedelta(hours=1), self.usd(1), self.bond(1)
        for reference in "ABC":
            proposed = self.alice.propose(reference, to=BOB, deliver=cash, receive=bonds, expires_in=hour)
        self.assertEqual(proposed.expires_at, self.local.now() + hour)
        self.assertEqual(self.alice.balance(self.usd).locked, self.usd(3))
        self.assertEqual(self.bob.reject("A", from_=ALICE).state, "rejected")
        self.assertEqual(self.alice.withdraw("B").state, "withdrawn")
        self.local.advance(2 * hour)
        self.assertRaises(s.Rejected, self.bob.accept, "C", from_=ALICE, deliver=bonds, receive=cash)
        self.assertEqual(self.alice.wait("C").state, "expired")

    def test_invalid_arguments_are_named(self) -> None:
        valid = {"reference": "P", "to": BOB, "amount": self.usd(1)}
        for kind, word, arguments in [
            (s.Invalid, "reference", {"reference": ""}),
            (TypeError, "str", {"reference": 1}),
            (s.Invalid, "party", {"to": "bob"}),
            (TypeError, "account.party", {"to": self.bob}),
            (s.Invalid, "timeout", {"timeout": -1}),
            (s.Invalid, "timeout", {"timeout": math.nan}),
            (TypeError, "timeout", {"timeout": "1s"}),
            (s.Invalid, "time zone", {"not_after": self.local.now().replace(tzinfo=None)}),
            (TypeError, "not_after", {"not_after": 5}),
        ]:
            self.assertRaisesRegex(kind, word, self.alice.pay, **valid | arguments)
        self.assertFalse(self.alice.pay(**valid, timeout=math.inf).is_repeat)
        self.assertRaisesRegex(s.Invalid, "cursor", self.alice.events, after="7")
        self.assertRaisesRegex(s.Invalid, "endpoint", s.connect, [], ledger="test")
        self.assertRaisesRegex(s.Invalid, "mutual TLS", s.connect, [], ledger="test", cert="a.crt", key="a.key")
        self.assertRaisesRegex(TypeError, "signer", self.ledger.account, "alice.key")

    def test_the_cursor_does_not_pass_buffered_events(self) -> None:
        cursor = self.ledger.cursor()
        with ThreadPoolExecutor(10) as pool:
            paid = set(pool.map(lambda n: self.alice.pay(f"P-{n}", to=BOB, amount=self.usd(1)), range(10)))
        while paid:
            with self.bob.events(after=cursor) as events:
                paid.remove(events.poll(HANG_SECONDS).settlement)
            cursor = events.cursor

    def test_the_cursor_advances_while_the_party_is_idle(self) -> None:
        start = self.ledger.cursor()
        events = self.bob.events(after=start)
        self.alice.issue("I", to=ALICE, amount=self.usd(1))
        while events.cursor == start:
            self.assertIsNone(events.poll(0))

    def test_a_stream_continues_after_an_outage(self) -> None:
        with self.local.connect(timeout=2) as ledger:
            events = ledger.account(ALICE_KEY).events()
            self.local.stop()
            self.assertRaises(s.Unavailable, next, events)
            self.local.recover()
            self.assertEqual(next(events).settlement, self.alice.lookup("cash"))

    def test_streams_report_pruning_and_restores(self) -> None:
        early, backup = self.ledger.cursor(), self.local.backup()
        for reference in "ABC":
            self.alice.pay(reference, to=BOB, amount=self.usd(1))
        late = self.ledger.cursor()
        self.local.prune()
        self.assertRaises(s.Pruned, next, self.bob.events(after=early))
        self.assertRaises(s.Invalid, s.testing.LocalLedger("other").restore, backup)
        self.local.restore(backup)
        with self.local.connect() as restored:
            self.assertRaises(s.Restored, next, restored.account(ALICE_KEY).events(after=late))

    def test_closing_ends_an_iteration_in_another_thread(self) -> None:
        first, second = (self.bob.events(after=self.ledger.cursor()) for _ in range(2))
        with ThreadPoolExecutor() as pool:
            for events, closable in (first, first), (second, self.ledger):
                waiting = pool.submit(list, events)
                closable.close()
                self.assertEqual((waiting.result(HANG_SECONDS), events.closed), ([], True))
        self.assertRaisesRegex(s.Error, "closed", self.alice.pay, "P", to=BOB, amount=self.usd(1))

    def test_a_proof_needs_the_trusted_keys(self) -> None:
        paid = self.alice.pay("P", to=BOB, amount=self.usd(1))
        proof = self.alice.proof("P")
        self.assertEqual(s.verify_proof(proof, self.local.trusted).transfers, paid.transfers)
        self.assertRaises(s.Invalid, s.verify_proof, proof[:-9], self.local.trusted)
        wrong = s.TrustedKeys.of("test", [BOB], required=1), self.local.trusted.with_provers([BOB], required=1)
        for content, trusted in itertools.product([proof, proof.encode()], [*wrong, "missing.toml"]):
            self.assertRaises(s.Invalid, s.verify_proof, content, trusted)

    def test_a_panic_is_an_unknown_outcome(self) -> None:
        with self.assertRaisesRegex(s.OutcomeUnknown, "injected by a test") as raised:
            _calls.run(_native.panicking_call(), "P")
        self.assertEqual(raised.exception.reference, "P")
        self.alice.pay("P", to=BOB, amount=self.usd(1))
