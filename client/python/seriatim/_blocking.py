"""The blocking API. `seriatim.aio` mirrors it, and a test compares their signatures."""

from __future__ import annotations

import os
from collections.abc import Iterable
from datetime import datetime
from typing import TYPE_CHECKING

from . import _native
from ._base import (
    BaseAccount,
    BaseEvents,
    BaseLedger,
    Legs,
    connection,
    step_from,
    to_amount,
    to_parties,
    to_payments,
    to_trade,
)
from ._calls import run
from ._changes import PolicyChange, PolicyStatus, Rotation, rotation_from, status_after_change, status_from
from ._convert import Duration, FilePath, to_cursor, to_millis, to_party, to_unix_millis
from ._issuers import BaseController, Holders, Powers, holders_from, to_asset_id
from ._policy import PublicKey, RecoveryStatus, recovery_from
from ._signing import KeySigner, Signer
from ._values import Amount, Asset, Balance, Cursor, Event, Party, Settlement, balance_from

if TYPE_CHECKING:
    from typing_extensions import Self


def connect(
    endpoints: str | Iterable[str],
    *,
    ledger: str,
    ca: FilePath | None = None,
    cert: FilePath | None = None,
    key: FilePath | None = None,
    timeout: Duration = 30,
    strategy: str | None = None,
    conceal_balances: bool = True,
) -> Ledger:
    """Connect to a cluster.

    Args:
        endpoints: The ``host:port`` addresses of all nodes, as a list or separated by commas.
        ledger: The ledger's name. Nodes of any other ledger are refused.
        ca: The PEM file of the cluster's CA certificate, which enables TLS.
        cert: The PEM file of this client's certificate, for mutual TLS.
        key: The PEM file of that certificate's private key.
        timeout: The default timeout of each call, including retries, in seconds or as a timedelta.
        strategy: The contention strategy of accounts. The default is ``"shards:4:200"``.
        conceal_balances: On a private ledger, hide the payer's balance from receivers, at the cost of a second commit.

    Raises:
        Invalid: An address, a file or the strategy is invalid.
        Unavailable: No node of the ledger responded in time.
    """
    return Ledger(ledger, run(connection(endpoints, ledger, ca, cert, key, timeout, strategy, conceal_balances)))


def in_memory(*, timeout: Duration = 30) -> Ledger:
    """Create an empty in-memory ledger and connect to it.

    Use `seriatim.testing.LocalLedger` to inject failures or advance the clock.
    """
    return Ledger("memory", run(_native.LocalLedger("memory").connect(to_millis("timeout", timeout))))


class Ledger(BaseLedger):
    """A connection to a ledger, created by `connect`. Threads can share it, but each process needs its own."""

    def account(self, signer: Signer, party: Party | None = None) -> Account:
        """Open a party's account. Keep it for the lifetime of the connection.

        Args:
            signer: A `Key` or an external `Signer`.
            party: The party to act for. The default is the signer's party.
        """
        return Account(self, run(self._signers.open_account(self._native, signer, party, None)))

    def account_with_keys(self, party: Party, keys: Iterable[KeySigner]) -> Account:
        """Open an account that signs under the party's policy, or with its founding key while it has none.

        The account collects a quorum from the keys that work, and follows policy changes while its keys suffice.

        Raises:
            Rejected: The policy names none of the keys (code 126).
        """
        bound = [self._key(key, None) for key in keys]
        return Account(self, run(self._native.account_with_keys(to_party(party), bound)))

    def account_from_file(self, path: FilePath) -> Account:
        """Open the account of a party file or a key file.

        A party file beside the key file takes precedence, so the same path works after a rotation.

        Raises:
            Invalid: A file is unusable, or belongs to another ledger.
            Restored: The ledger has lost a policy change that the party file records.
        """
        return Account(self, run(self._native.account_from_file(os.fspath(path))), has_file=True)

    def create_issuer(self, powers: Powers, *, issuer_key: KeySigner, controller_key: KeySigner) -> Party:
        """Create an issuer whose `Controller` can freeze holders and pause assets, and return its id.

        The id declares the powers, which never change. A repeat returns the same id. Open the issuer with
        `account_with_keys`, and the controller with `controller`. `change_policy` can replace either's key.

        >>> mint_key, compliance_key = s.Key.generate(), s.Key.generate()
        >>> issuer = ledger.create_issuer(s.Powers(can_force=True), issuer_key=mint_key, controller_key=compliance_key)
        >>> mint, controller = ledger.account_with_keys(issuer, [mint_key]), ledger.controller(issuer, [compliance_key])
        >>> coin = mint.define_asset("COIN", name="Stablecoin", decimals=2)
        >>> _ = mint.issue("I-1", to=alice.party, amount=coin(100))
        >>> controller.freeze([alice.party])
        >>> print(mint.force("Order 17", controller, from_=alice.party, to=issuer, amount=coin(40)).kind)
        forced
        >>> sorted((str(holder.total), holder.restriction) for holder in ledger.holders(coin).holders)
        [('40.00 COIN', None), ('60.00 COIN', 'frozen')]
        """
        issuer, controller = (self._key(key, None) for key in (issuer_key, controller_key))
        return run(self._native.create_issuer(issuer, controller, powers.has_allow_list, powers.can_force))

    def controller(self, issuer: Party, keys: Iterable[KeySigner]) -> Controller:
        """Open an issuer's controller, with keys that meet the controller's signing policy."""
        bound = [self._key(key, None) for key in keys]
        return Controller(run(self._native.controller(to_party(issuer), bound)))

    def controller_from_file(self, path: FilePath) -> Controller:
        """Open a controller from its party file, which ``seriatim wallet issuer create`` writes."""
        return Controller(run(self._native.controller_from_file(os.fspath(path))))

    def holders(self, asset: Asset) -> Holders:
        """List the holders of an asset whose issuer has controls.

        On a private ledger, this needs the issuer's account, its controller, or an auditor's certificate.
        """
        return holders_from(run(self._native.holders(to_asset_id(asset))))

    def policy(self, party: Party) -> PolicyStatus:
        """Read any party's signing policy and pending recovery."""
        return status_from(run(self._native.policy(to_party(party))))

    def policy_changes(self, party: Party) -> list[PolicyChange]:
        """Return a party's committed policy changes, oldest first."""
        return [PolicyChange(change) for change in run(self._native.policy_changes(to_party(party)))]

    def change_policy(self, change: PolicyChange) -> PolicyStatus:
        """Submit a signed policy change, and return the party's current policy. The call is safe to repeat.

        Raises:
            Rejected: The change lacks a signature or does not apply (code 320).
            OutcomeUnknown: The policy may have changed. Keep the old and the new keys, and repeat the call.
        """
        return status_after_change(run(self._native.change_policy(bytes(change))))

    def complete_recovery(self, party: Party) -> PolicyStatus:
        """Wait for the delay of a party's pending recovery, without a timeout, and complete the recovery.

        Raises:
            Rejected: The recovery was vetoed or never started (code 320).
        """
        return status_from(run(self._native.complete_recovery(to_party(party))))

    def marker_secret(self, party: Party, founding_key: KeySigner) -> bytes:
        """Derive the secret that a desk needs in the party's `PartyFile`. Store it before you destroy the key."""
        return run(self._native.marker_secret(to_party(party), self._key(founding_key, None)))

    def asset(self, id: str) -> Asset:
        """Look up an asset by its id, ``SYMBOL@ISSUER``.

        >>> ledger.asset(f"USD@{alice.party}").decimals
        2
        """
        return Asset(*run(self._native.asset(id)))

    def cursor(self) -> Cursor:
        """Return the position at the end of the log, from which `Account.events` yields only new events."""
        return run(self._native.cursor())

    def earliest_cursor(self) -> Cursor:
        """Return the position before the oldest retained event. It is the next to be pruned, so use it at once."""
        return run(self._native.earliest_cursor())

    def cursor_at_time(self, time: datetime) -> Cursor:
        """Return the position after all settlements up to and including a time, to the millisecond.

        Raises:
            Invalid: The time is in the future, or has no time zone.
            Pruned: The time precedes the retained history.
        """
        return run(self._native.cursor_at_time(to_unix_millis("time", time)))

    def events(
        self, accounts: Iterable[Account], after: Cursor | None = None, *, until: Cursor | None = None
    ) -> Events:
        """Stream the events of up to 16,384 accounts. A settlement between two of them has an event for each.

        Resume a cursor with the same accounts. For an added account, start from its balances at the cursor.

        >>> [str(event.changes[0]) for event in ledger.events([alice, bob], until=ledger.cursor())]
        ['10000.00 USD', '100 BOND']
        """
        return Events(self._events(accounts, after, until), has_end=until is not None)

    def follow(self, parties: Iterable[Party], after: Cursor | None = None, *, until: Cursor | None = None) -> Events:
        """Stream the events of up to 16,384 parties like `events`, but without their keys.

        On a private ledger, the connection needs an auditor's certificate, or `add_read_credential` for each party.

        >>> str(next(ledger.follow([bob.party])).changes[0])
        '100 BOND'
        """
        return Events(self._native.follow(to_parties(parties), after, until), has_end=until is not None)

    def follow_all(self, after: Cursor | None = None, *, until: Cursor | None = None) -> Events:
        """Stream the events of every party, including parties that appear later.

        On a private ledger, this needs an auditor's certificate. Without one, the stream has only the parties whose
        accounts or read credentials the connection has now.
        """
        return Events(self._native.follow(None, after, until), has_end=until is not None)

    def balances_at(self, parties: Iterable[Party], cursor: Cursor) -> dict[Party, list[Balance]]:
        """Return the balances of any number of parties at a retained position, from one pass over the later events.

        >>> print(ledger.balances_at([alice.party, bob.party], ledger.cursor())[bob.party][0].total)
        100 BOND
        """
        found = run(self._native.balances_at(to_parties(parties), to_cursor(cursor) or ""))
        return {party: [balance_from(fields) for fields in balances] for party, balances in found}

    def wait_for_attestation(self, settlement: Settlement) -> None:
        """Wait until the ledger's provers have attested a settlement, up to the connection's timeout.

        Raises:
            Unavailable: The timeout passed, the ledger has no provers, or a prover refuted the batch.
            Invalid: The settlement came from a proof, an exception or a pickle. Get it from `Account.lookup`.
        """
        run(self._attestation(settlement))

    def close(self) -> None:
        """Refuse new calls, end event streams, and wait up to the timeout for writes in flight."""
        if (call := self._native.close()) is not None:
            run(call)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not self._close_if_interrupted(error):
            self.close()


class Account(BaseAccount):
    """A party with its signer, created by `Ledger.account`. Concurrent calls are batched automatically.

    Every write takes a *reference*: your own id for the settlement, unique for this party. **To recover from any
    failure, repeat the call.** A repeat returns the original settlement for as long as the ledger retains the
    reference. Using the reference with different content raises `ReferenceConflict`.

    Every write also accepts these arguments:

    * ``timeout``: how long to wait before raising `OutcomeUnknown`, in seconds or as a timedelta.
    * ``not_after``: an aware datetime from which the write can no longer commit. It must be within the retention
      period, and at most 30 days ahead. Pass the same time in every repeat. `Rejected` with code 200 is then final,
      and a repeat that is too late to be checked raises `Pruned`.

    Interrupting or cancelling a write stops only the wait. The exception's ``reference`` attribute names the write.
    """

    def define_asset(
        self,
        symbol: str,
        name: str,
        decimals: int,
        *,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Asset:
        """Describe an asset that this party issues. The call can be repeated, but the description cannot change.

        >>> eur = alice.define_asset("EUR", name="Euro", decimals=2)
        """
        return Asset(*run(self._limited(timeout, not_after).define_asset(symbol, name, decimals)))

    def issue(
        self,
        reference: str,
        *,
        to: Party,
        amount: Amount,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Create units of an asset that this party issues, and credit them to a party.

        >>> print(alice.issue("I-1", to=bob.party, amount=usd("500")).state)
        settled
        """
        call = self._limited(timeout, not_after).issue(reference, to_party(to), to_amount(amount))
        return Settlement(run(call, reference))

    def pay(
        self,
        reference: str,
        *,
        to: Party,
        amount: Amount,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Pay another party, at most once per reference.

        >>> paid = alice.pay("P-1", to=bob.party, amount=usd("100.50"))
        >>> alice.pay("P-1", to=bob.party, amount=usd("100.50")) == paid
        True

        Raises:
            Rejected: The call had no effect, for example because of insufficient funds (code 400).
            ReferenceConflict: The reference belongs to a different settlement.
            Unavailable: The signer failed or the ledger is overloaded. Repeat the call.
            OutcomeUnknown: The payment may have settled. Repeat the call.
        """
        call = self._limited(timeout, not_after).pay(reference, to_party(to), to_amount(amount))
        return Settlement(run(call, reference))

    def pay_many(
        self,
        reference: str,
        payments: Iterable[tuple[Party, Amount]],
        *,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Make up to 64 payments, of which either all or none happen.

        A repeat may list them in any order. Each receiver can see all of them, even on a private ledger.

        >>> len(alice.pay_many("S-1", [(bob.party, usd("97")), (bob.party, usd("3"))]).transfers)
        2
        """
        call = self._limited(timeout, not_after).pay_many(reference, to_payments(payments))
        return Settlement(run(call, reference))

    def redeem(
        self, reference: str, *, amount: Amount, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Destroy units of an asset that this party issues, out of its own balance.

        >>> print(alice.redeem("R-1", amount=usd("500")).kind)
        redemption
        """
        call = self._limited(timeout, not_after).redeem(reference, to_amount(amount))
        return Settlement(run(call, reference))

    def force(
        self,
        reference: str,
        controller: Controller,
        *,
        from_: Party,
        to: Party,
        amount: Amount,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """As the issuer, transfer a holder's funds without its consent. The controller signs too.

        The issuer must have declared this power. The holder sees the reference. If its free funds do not suffice, its
        proposals and holds are withdrawn. Freeze it first, so that it cannot move the funds meanwhile.
        """
        account = self._limited(timeout, not_after)
        call = account.force(reference, controller._native, to_party(from_), to_party(to), to_amount(amount))
        return Settlement(run(call, reference))

    def hold(
        self,
        reference: str,
        *,
        to: Party,
        amount: Amount,
        expires_in: Duration,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Lock funds that only the receiver can capture. A repeat returns the hold's current state.

        The funds return after `expires_in`, or through `withdraw` or `reject`. **The payer can withdraw until the
        capture**, so a hold does not guarantee payment.

        >>> print(alice.hold("H-1", to=bob.party, amount=usd("40"), expires_in=3600).state)
        proposed
        >>> print(bob.capture("H-1", from_=alice.party).transfers[0].amount)
        40.00 USD
        """
        call = self._limited(timeout, not_after).hold(
            reference, to_party(to), to_amount(amount), to_millis("expires_in", expires_in)
        )
        return Settlement(run(call, reference))

    def capture(
        self,
        reference: str,
        *,
        from_: Party,
        amount: Amount | None = None,
        their_reference: str | None = None,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Receive `amount` of a hold, and return the rest to its payer. By default, receive all of it.

        The payer chooses the hold's amount, so pass `amount` or check the result's transfer. Pass `their_reference` if
        the payer's reference differs from this party's.

        Raises:
            Rejected: The hold does not exist (code 420), has ended (422), is too small (432), or was captured under
                another reference (213).
        """
        part = None if amount is None else to_amount(amount)
        call = self._limited(timeout, not_after).capture(reference, to_party(from_), their_reference, part)
        return Settlement(run(call, reference))

    def transfer(
        self, reference: str, legs: Legs, *, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Make up to 64 payments from several accounts atomically, and optionally capture a hold.

        Each payer needs funds only for its net payment. This party must pay or receive one of the payments, and must be
        the payer if there is only one. Each party can see all of them, even on a private ledger.

        >>> legs = s.Legs().pay(alice, to=bob.party, amount=usd("100")).pay(bob, to=alice.party, amount=bond("5"))
        >>> len(alice.transfer("X-1", legs).transfers)
        2
        """
        return Settlement(run(self._transfer(reference, legs, timeout, not_after), reference))

    def merge(self, asset: Asset) -> int:
        """Merge this party's many small positions in an asset, and return the number by which they were reduced.

        Call this periodically for an account that only receives, to keep `balance` and opening the account cheap. It
        changes no balance, has no event, and may run during payments.
        """
        return run(self._native.merge(str(asset)))

    def propose(
        self,
        reference: str,
        *,
        to: Party,
        deliver: Amount,
        receive: Amount,
        expires_in: Duration | None = None,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Propose a trade and lock the amount to deliver. A repeat returns the trade's current state.

        The proposal expires after `expires_in`, which defaults to ten minutes.

        >>> print(alice.propose("T-1", to=bob.party, deliver=usd("100"), receive=bond("5")).state)
        proposed
        >>> print(bob.accept("T-1", from_=alice.party, deliver=bond("5"), receive=usd("100")).state)
        settled
        """
        trade = to_trade(deliver, receive, expires_in)
        return Settlement(run(self._limited(timeout, not_after).propose(reference, to_party(to), trade), reference))

    def accept(
        self,
        reference: str,
        *,
        from_: Party,
        deliver: Amount,
        receive: Amount,
        their_reference: str | None = None,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Settle a counterparty's proposal if it has exactly these terms.

        Args:
            reference: This party's reference for the trade.
            from_: The proposer.
            deliver: The amount that this party pays.
            receive: The amount that the proposer pays.
            their_reference: The proposer's reference or the terms id. The default is `reference`.

        Raises:
            Rejected: The proposal does not exist, has ended or has other terms, or the funds are insufficient.
        """
        trade = to_trade(deliver, receive, None, their_reference)
        return Settlement(run(self._limited(timeout, not_after).accept(reference, to_party(from_), trade), reference))

    def reject(
        self, their_reference: str, *, from_: Party, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Reject a counterparty's proposal and release its funds.

        The call also succeeds if the proposal was withdrawn or has expired.

        Raises:
            Rejected: The trade has already settled (code 213).
        """
        call = self._limited(timeout, not_after).reject(their_reference, to_party(from_))
        return Settlement(run(call, their_reference))

    def withdraw(
        self, reference: str, *, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Withdraw this party's proposal and release its funds.

        The call also succeeds if the proposal was rejected or has expired.

        Raises:
            Rejected: The trade has already settled (code 213).
        """
        return Settlement(run(self._limited(timeout, not_after).withdraw(reference), reference))

    def offer(
        self,
        reference: str,
        *,
        to: Party,
        deliver: Amount,
        receive: Amount,
        expires_in: Duration | None = None,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> bytes | Settlement:
        """Start a swap that both parties sign in one transaction.

        The offer expires after `expires_in`, which defaults to 20 seconds.

        >>> cash, bonds = usd("100"), bond("5")
        >>> offer = alice.offer("S-1", to=bob.party, deliver=cash, receive=bonds)
        >>> acceptance = bob.countersign("S-1", offer, from_=alice.party, deliver=bonds, receive=cash)
        >>> print(alice.complete("S-1", acceptance, to=bob.party, deliver=cash, receive=bonds).state)
        settled

        Returns:
            The offer to send to the counterparty, or the settlement if the swap has already settled.
        """
        trade = to_trade(deliver, receive, expires_in)
        return step_from(run(self._limited(timeout, not_after).offer(reference, to_party(to), trade), reference))

    def countersign(
        self,
        reference: str,
        offer: bytes,
        *,
        from_: Party,
        deliver: Amount,
        receive: Amount,
        expires_in: Duration | None = None,
        their_reference: str | None = None,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> bytes | Settlement:
        """Sign a counterparty's offer if it has exactly these terms. Call `wait` to learn the outcome.

        A signature cannot be revoked, so an offer that is valid for longer than `expires_in` is refused. Pass
        `their_reference` if the counterparty's reference differs from this party's.

        Returns:
            The acceptance to send back, or the settlement if the swap has already settled.
        """
        trade = to_trade(deliver, receive, expires_in, their_reference)
        call = self._limited(timeout, not_after).countersign(reference, to_party(from_), trade, offer)
        return step_from(run(call, reference))

    def complete(
        self,
        reference: str,
        acceptance: bytes,
        *,
        to: Party,
        deliver: Amount,
        receive: Amount,
        expires_in: Duration | None = None,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Check, sign and submit the acceptance of this party's offer. This also works after a restart.

        Pass the same terms and `expires_in` as to `offer`.

        Raises:
            Rejected: The acceptance differs from the terms, or the offer has expired. Start again with `offer`.
        """
        trade = to_trade(deliver, receive, expires_in)
        call = self._limited(timeout, not_after).complete(reference, to_party(to), trade, acceptance)
        return Settlement(run(call, reference))

    def wait(self, reference: str, *, not_after: datetime | None = None, timeout: Duration | None = None) -> Settlement:
        """Wait until a proposal ends or a countersigned swap settles. Check the state of the result.

        Raises:
            Rejected: The offer that this process countersigned has expired, or the reference is unused at not_after.
            OutcomeUnknown: The trade was still open at the timeout.
        """
        return Settlement(run(self._limited(timeout, not_after).wait(reference), reference))

    def lookup(
        self, reference: str, *, payer: Party | None = None, timeout: Duration | None = None
    ) -> Settlement | None:
        """Return the settlement with this party's reference, or None. A write in flight may still use the reference.

        With `payer`, use that party's reference, and return None unless the settlement involves this party.
        """
        found = run(self._limited(timeout).lookup(reference, self._owner(payer)))
        return None if found is None else Settlement(found)

    def balance(self, asset: Asset, *, timeout: Duration | None = None) -> Balance:
        """Return the party's balance of one asset.

        >>> alice.balance(usd).available.decimal
        Decimal('10000.00')
        """
        return balance_from(run(self._limited(timeout).balance(str(asset))))

    def balances(self, *, at: Cursor | None = None, timeout: Duration | None = None) -> list[Balance]:
        """Return the balance of every asset that the party holds, now or at a retained position."""
        return [balance_from(fields) for fields in run(self._limited(timeout).balances(to_cursor(at)))]

    def proposals(self, *, timeout: Duration | None = None) -> list[Settlement]:
        """Return the open, unexpired proposals from and to this party."""
        return [Settlement(found) for found in run(self._limited(timeout).proposals())]

    def proof(self, reference: str, *, payer: Party | None = None, timeout: Duration | None = None) -> str:
        """Return a settlement's proof as JSON, for `verify_proof`. Fetch it before the ledger prunes the settlement.

        With `payer`, use that party's reference.
        """
        return run(self._limited(timeout).proof(reference, self._owner(payer)))

    def rotate_key(self, old: PublicKey, new: KeySigner) -> Rotation:
        """Replace one key in every role. The party keeps its id and holdings, and the account keeps working.

        **Store the new key durably first.** After a crash, open the account with both keys and repeat the call. An
        account from `Ledger.account_from_file` needs a `StoredKey`, and adds it to the party file before submitting.

        Args:
            old: The public key to replace. For the first rotation, pass `party`.
            new: Its replacement.

        Raises:
            Rejected: The account's keys are not an admin quorum (code 320).
            OutcomeUnknown: The key may have been replaced. Keep both keys, and repeat the call.
        """
        return rotation_from(run(self._rotation(old, new, None)))

    def sign_policy_change(self, change: PolicyChange) -> PolicyChange:
        """Return a copy of a change that the account's keys have also signed. Review the change first."""
        return PolicyChange(run(self._native.sign_policy_change(bytes(change))))

    def wait_for_recovery(self) -> RecoveryStatus:
        """Wait without a timeout until a recovery of this party is pending. `Ledger.policy` checks only once."""
        return recovery_from(run(self._native.wait_for_recovery()))

    def veto_recovery(self) -> PolicyStatus:
        """Cancel the pending recovery, if there is one.

        Raises:
            Rejected: The account's keys are not an admin quorum, or the recovery has already completed (code 320).
        """
        return status_from(run(self._native.veto_recovery()))

    def funded_proposals(self, *, timeout: Duration | None = None) -> list[Settlement]:
        """Return the open proposals that this party has funded, which can still settle after a rotation.

        After a theft, pass the ``terms`` of any that you do not recognise to `withdraw`.
        """
        return [Settlement(found) for found in run(self._limited(timeout).funded_proposals())]

    def events(self, after: Cursor | None = None, *, until: Cursor | None = None) -> Events:
        """Stream the party's events in log order, after a stored cursor or from the first batch.

        Every change of the party's holdings has an event. With `until`, the iteration ends at that cursor.

        >>> next(alice.events()).settlement.reference_of(alice.party)
        'cash'
        """
        return Events(self._native.events(after, until), has_end=until is not None)


class Controller(BaseController):
    """The controller of an issuer from `Ledger.create_issuer`.

    A change is in force when its call returns. It takes no reference, and is safe to repeat. After `OutcomeUnknown`,
    repeat the call before you make the opposite change. A write that a control stops raises `Rejected` with code 116.
    """

    def freeze(self, holders: Iterable[Party]) -> None:
        """Stop the holders from paying and receiving any of the issuer's assets."""
        run(self._native.set_frozen(to_parties(holders), is_set=True))

    def unfreeze(self, holders: Iterable[Party]) -> None:
        """Lift the holders' freezes."""
        run(self._native.set_frozen(to_parties(holders), is_set=False))

    def allow(self, holders: Iterable[Party]) -> None:
        """Add the holders to the allow list."""
        run(self._native.set_allowed(to_parties(holders), is_set=True))

    def disallow(self, holders: Iterable[Party]) -> None:
        """Remove the holders from the allow list. They keep their funds, but cannot move them."""
        run(self._native.set_allowed(to_parties(holders), is_set=False))

    def pause(self, asset: Asset) -> None:
        """Stop all payments of one of the issuer's assets, including issuance."""
        run(self._native.set_paused(to_asset_id(asset), is_set=True))

    def resume(self, asset: Asset) -> None:
        """Lift the pause of an asset."""
        run(self._native.set_paused(to_asset_id(asset), is_set=False))

    def frozen(self) -> list[Party]:
        """Return the frozen parties."""
        return run(self._native.frozen())

    def allowed(self) -> list[Party]:
        """Return the parties on the allow list."""
        return run(self._native.allowed())


class Events(BaseEvents):
    """An iterator over a party's events, which waits for new events until it or its ledger is closed.

    The stream reconnects automatically. It raises `Unavailable` if no node responds within the timeout, and can then
    be used again. It raises `Pruned` or `Restored` instead of skipping events.
    """

    def poll(self, timeout: Duration | None = None) -> Event | None:
        """Return the next event, or None if the timeout passes or the stream is closed.

        If the stream has an end, None means that it was reached, and a timeout raises `Unavailable`.
        """
        timeout_ms = None if timeout is None else to_millis("timeout", timeout)
        while (event := self._pop()) is None and run(self._native.fill(timeout_ms)):
            pass
        return self._checked(event)

    def __iter__(self) -> Events:
        return self

    def __next__(self) -> Event:
        if (event := self.poll()) is None:
            raise StopIteration
        return event
