"""A real private ledger, reached over TLS."""

import contextlib
import multiprocessing
import os
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import seriatim as s
from fixtures import ALICE, ALICE_KEY, BOB, BOB_KEY, ENVIRONMENT, HANG_SECONDS, PROGRAM, cluster, fund

# Makes the first host name lookup hang, and announces it with a signal.
HUNG_LOOKUP = r"""
#include <dlfcn.h>
#include <signal.h>
#include <unistd.h>
int getaddrinfo(void *host, void *port, void *hints, void *result) {
    static int calls;
    if (calls++ == 0) for (kill(getpid(), SIGUSR1);;) pause();
    return ((__typeof__(&getaddrinfo))dlsym(RTLD_NEXT, "getaddrinfo"))(host, port, hints, result);
}
"""
FORK_DURING_LOOKUP = """
import os, signal, sys, threading, seriatim
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
connect = lambda: seriatim.connect(sys.argv[1], ledger="dev", ca=sys.argv[2])
threading.Thread(target=connect, daemon=True).start()
signal.sigwait([signal.SIGUSR1])
if os.fork():
    sys.exit(os.wait()[1] != 0)
connect()
"""


def pay_in_child(options: dict[str, str], amount: s.Amount) -> list[s.Settlement]:
    with s.connect(**options) as ledger:
        alice = ledger.account(ALICE_KEY)
        return [alice.pay(f"F-{n}", to=BOB, amount=amount) for n in range(5)]


class PrivateLedger(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        cls.scratch = stack.enter_context(tempfile.TemporaryDirectory())
        cls.dev = stack.enter_context(cluster("--private"))
        ca, cls.cert, cls.key = cls.dev["tls_flags"].split()[1::2]
        cls.options = {"endpoints": cls.dev["endpoints"], "ledger": "dev", "ca": ca}
        cls.ledger = stack.enter_context(s.connect(**cls.options))
        cls.alice, cls.bob, cls.usd, cls.bond = fund(cls.ledger)

    def test_an_application_pays_proposes_and_follows_events(self) -> None:
        cursor, applied = self.ledger.cursor(), []
        with s.connect(**self.options) as ledger:
            alice = ledger.account(ALICE_KEY)
            usd, bond = ledger.asset(self.usd.id), ledger.asset(self.bond.id)
            paid = alice.pay("P-1", to=BOB, amount=usd("100.50"))
            proposed = alice.propose("T-1", to=BOB, deliver=usd("1000.50"), receive=bond("5"))
            for event in alice.events(after=cursor):
                applied.append(event.settlement)
                if len(applied) == 2:
                    ledger.close()
        self.assertEqual(applied, [paid, proposed])

    def test_an_external_signer_signs_read_credentials(self) -> None:
        kinds = set()
        signer = SimpleNamespace(party=ALICE, sign=lambda request: kinds.add(request.kind) or ALICE_KEY.sign(request))
        with s.connect(**self.options) as ledger:
            with self.assertRaisesRegex(s.Unavailable, "invalid signature"):
                ledger.account(SimpleNamespace(party=ALICE, sign=BOB_KEY.sign)).balances()
            ledger.account(signer).pay("E", to=BOB, amount=self.usd(1))
        self.assertEqual(kinds, {"read_credential", "transaction"})

    def test_the_node_checks_the_client_certificate(self) -> None:
        with s.connect(**self.options, cert=self.cert, key=self.key) as ledger:
            ledger.account(ALICE_KEY).pay("M", to=BOB, amount=self.usd(1))
        for command in "cert authority other", "cert issue client --authority other --out client":
            subprocess.check_output([PROGRAM, *command.split()], cwd=self.scratch, env=ENVIRONMENT)
        # The client trusts both CAs, so only the node can refuse the foreign certificate.
        ca, cert, key = (Path(self.scratch, "client", name) for name in ("ca.crt", "client.crt", "client.key"))
        ca.write_text(ca.read_text() + Path(self.options["ca"]).read_text())
        s.connect(**self.options | {"ca": ca}).close()
        self.assertRaises(s.Unavailable, s.connect, **self.options | {"ca": ca}, cert=cert, key=key, timeout=1)

    def test_an_attested_proof_verifies_with_a_trust_file_or_keys(self) -> None:
        paid = self.alice.pay("A", to=BOB, amount=self.usd(1))
        self.ledger.wait_for_attestation(paid)
        keys = s.TrustedKeys.of("dev", self.dev["node_keys"], required=1)
        for trusted in self.dev["trust_file"], keys.with_provers(self.dev["prover_keys"], required=1):
            self.assertEqual(s.verify_proof(self.alice.proof("A"), trusted).transfers, paid.transfers)

    def test_forked_workers_pay_each_reference_once(self) -> None:
        before = self.bob.balance(self.usd).available
        with ProcessPoolExecutor(3, multiprocessing.get_context("fork")) as pool:
            results = list(pool.map(pay_in_child, [self.options] * 3, [self.usd(1)] * 3))
            self.assertRaises(s.ReferenceConflict, pool.submit(pay_in_child, self.options, self.usd(2)).result)
        self.assertEqual(results, [[self.alice.lookup(f"F-{n}") for n in range(5)]] * 3)
        self.assertEqual(self.bob.balance(self.usd).available - before, self.usd(5))

    def test_a_child_does_not_wait_for_its_parents_host_name_lookup(self) -> None:
        library, endpoint = f"{self.scratch}/lookup.so", self.dev["endpoints"][0].replace("127.0.0.1", "localhost")
        compiler = "cc", "-D_GNU_SOURCE", "-shared", "-fPIC", "-o", library, "-xc", "-"
        subprocess.run(compiler, input=HUNG_LOOKUP, text=True, check=True)
        command = sys.executable, "-c", FORK_DURING_LOOKUP, endpoint, self.options["ca"]
        subprocess.run(command, env=os.environ | {"LD_PRELOAD": library}, timeout=HANG_SECONDS, check=True)
