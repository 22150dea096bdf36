"""Signing policies, beyond what the conformance scenarios cover."""

import os
import pickle
import subprocess
import tempfile
import unittest
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import seriatim as s
from fixtures import ALICE, ALICE_KEY, BOB, ENVIRONMENT, PROGRAM, Funded, cluster, fund

KEYS = [s.Key.from_seed(bytes([seed] * 32)) for seed in (11, 12, 13)]
TWO = s.Quorum(2, [key.public_key for key in KEYS])


class Remote:
    def __init__(self, key: s.Key | s.StoredKey) -> None:
        self.key, self.public_key = key, key.public_key
        self.seen: list[s.SigningRequest] = []

    def sign(self, request: s.SigningRequest) -> bytes:
        self.seen.append(s.SigningRequest.from_bytes(bytes(request)))
        return self.key.sign(self.seen[-1])


def temporary_directory(test: unittest.TestCase) -> Path:
    directory = tempfile.TemporaryDirectory()
    test.addCleanup(directory.cleanup)
    return Path(directory.name)


class Policies(Funded):
    def test_an_interrupted_rotation_is_repeated_from_the_same_file(self) -> None:
        path, backup = temporary_directory(self) / "alice.key", self.local.backup()
        ALICE_KEY.save(path)

        def rotate(timeout: float) -> s.Rotation:
            with self.local.connect(timeout=timeout) as ledger:
                new = s.StoredKey(path.with_name("new.key"), create=True)
                return ledger.account_from_file(path).rotate_key(ALICE, new)

        self.assertRaisesRegex(s.Invalid, "StoredKey", self.ledger.account_from_file(path).rotate_key, ALICE, KEYS[0])
        self.local.hold_writes()
        self.assertRaises((s.OutcomeUnknown, s.Unavailable), rotate, 0.3)
        self.local.recover()
        with self.assertLogs("seriatim", "WARNING"):
            rotation = rotate(30)
        path.unlink()
        self.ledger.account_from_file(path).pay("P", to=BOB, amount=self.usd(1))
        self.assertRaisesRegex(s.Invalid, "policy key", s.Key.load, path.with_name("new.key"))

        s.PartyFile(ALICE, [path.with_name("new.key")]).save(path.with_suffix(".party"))
        file, secret = s.PartyFile.load(path), self.ledger.marker_secret(ALICE, ALICE_KEY)
        self.assertEqual(
            (file.ledger, file.marker_secret, file.changes), (s.ledger_id("test"), secret, rotation.changes)
        )
        self.local.restore(backup)
        with self.local.connect() as ledger:
            self.assertRaises(s.Restored, ledger.account_from_file, path)

    def test_officers_sign_copies_of_a_change(self) -> None:
        policy = s.Policy(TWO, TWO, readers=[ALICE], recovery=TWO, recovery_delay=timedelta(days=2))
        status = self.ledger.policy(ALICE)
        change = self.alice.sign_policy_change(status.set(policy))
        self.assertEqual((change.action, change.policy, change.signers), ("set", policy, (ALICE_KEY.public_key,)))
        self.assertEqual(pickle.loads(pickle.dumps(change)), change)
        self.assertRaisesRegex(s.Rejected, "new key", status.check, change)
        self.assertRaises(s.Invalid, change.merged_with, status.set(replace(policy, readers=[])))
        for index in range(len(bytes(change))):
            altered = bytearray(bytes(change))
            altered[index] ^= 1
            self.assertRaises(s.Invalid, s.PolicyChange.from_bytes, altered)
        signed = change.merged_with(*(change.signed_by(key) for key in KEYS))
        self.assertEqual(self.ledger.change_policy(signed).policy, policy)
        self.assertEqual(self.ledger.policy_changes(ALICE), [signed])

    def test_callback_keys_see_the_payment_and_a_faulty_one_is_skipped(self) -> None:
        change = self.ledger.policy(ALICE).set(s.Policy(TWO, TWO))
        status, keys = self.ledger.change_policy(change.signed_by(ALICE_KEY, *KEYS)), [Remote(key) for key in KEYS]
        keys[0].key = ALICE_KEY
        alice = self.ledger.account_with_keys(ALICE, keys)
        paid = alice.pay("P", to=BOB, amount=self.usd(1))
        seen = [tuple(map(request.body.get, ("transaction", "party", "policy_id"))) for request in keys[2].seen]
        self.assertIn((paid.transaction, ALICE, status.id), seen)
        keys[1].key = ALICE_KEY
        self.assertRaises(s.Unavailable, alice.pay, "Q", to=BOB, amount=self.usd(1))

    def test_mistakes_are_explained(self) -> None:
        status = self.ledger.policy(ALICE)
        for kind, advice, function, *arguments in [
            (s.Invalid, "2 of 1", s.Quorum, 2, [ALICE, ALICE_KEY.public_key]),
            (s.Invalid, "public key", s.Quorum, 1, ["p256:00"]),
            (TypeError, "key.public_key", s.Quorum, 1, KEYS),
            (TypeError, "quorums", s.Policy, ALICE, ALICE),
            (s.Invalid, "delay", status.set, s.Policy(TWO, TWO, (), TWO, timedelta(0))),
            (s.Rejected, "not pending", status.veto),
            (TypeError, "account_with_keys", self.ledger.account, Remote(KEYS[0])),
            (TypeError, "StoredKey", self.alice.rotate_key, ALICE, "new.key"),
            (s.Invalid, "missing.key", s.StoredKey, "missing.key"),
            (s.Invalid, "pin-source", s.StoredKey, "pkcs11:?pin-value=1"),
            (s.Invalid, "not a signing request", s.SigningRequest.from_bytes, b"text"),
        ]:
            with self.subTest(advice):
                self.assertRaisesRegex(kind, advice, function, *arguments)


class Hsm(unittest.TestCase):
    def test_keys_of_both_algorithms_sign_and_read_on_a_private_ledger(self) -> None:
        directory = temporary_directory(self)
        (directory / "tokens").mkdir()
        (directory / "conf").write_text(f"directories.tokendir = {directory}/tokens\n")
        os.environ.update(variables := {"SOFTHSM2_CONF": str(directory / "conf"), "HSM_PIN": "1234"})
        subprocess.check_output(["softhsm2-util", "--init-token", "--free", "--label=t", "--pin=1234", "--so-pin=5678"])
        query = "module-path=/usr/lib/softhsm/libsofthsm2.so&pin-source=env:HSM_PIN"
        uris = {algorithm: f"pkcs11:object={algorithm}?{query}" for algorithm in ("ed25519", "p256")}
        for algorithm, uri in uris.items():
            subprocess.check_output([PROGRAM, "key", uri, "--algorithm", algorithm], env=ENVIRONMENT | variables)
        keys = [s.StoredKey(uri) for uri in uris.values()]
        both, path = s.Quorum(2, [key.public_key for key in keys]), directory / "alice.party"
        s.PartyFile(ALICE, [key.source for key in keys]).save(path)

        with cluster("--private") as dev:

            def connect() -> s.Ledger:
                return s.connect(dev["endpoints"], ledger="dev", ca=dev["tls_flags"].split()[1])

            with connect() as ledger:
                retired, bob, usd, _ = fund(ledger)
                change = ledger.policy(ALICE).set(s.Policy(both, both)).signed_by(ALICE_KEY, *keys)
                ledger.change_policy(change)
                self.assertRaises(s.Error, retired.balances)
                ledger.account_with_keys(ALICE, map(Remote, reversed(keys))).pay("P", to=BOB, amount=usd(1))
                if (child := os.fork()) == 0:
                    try:
                        connect().account_from_file(path).pay("Q", to=BOB, amount=usd(1))
                    finally:
                        os._exit(0)
                os.waitpid(child, 0)
                ledger.account_from_file(path).pay("R", to=BOB, amount=usd(1))
                self.assertEqual(bob.balance(usd).available, usd(3))
