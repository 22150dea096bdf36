"""The asyncio API. It has the same methods as the blocking API, and uses the same values and exceptions.

Cancelling a write stops only the wait: repeat the call to learn its outcome. Cancelling a wait for an event loses no
event.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Coroutine, Generator, Iterable
from datetime import datetime
from typing import TYPE_CHECKING, Any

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
from ._calls import run_async
from ._changes import PolicyChange, PolicyStatus, Rotation, rotation_from, status_after_change, status_from
from ._convert import Duration, FilePath, to_cursor, to_millis, to_party, to_unix_millis
from ._issuers import BaseController, Holders, Powers, holders_from, to_asset_id
from ._policy import PublicKey, RecoveryStatus, recovery_from
from ._proofs import TrustedKeys, verification
from ._signing import KeySigner, Signer
from ._values import Amount, Asset, Balance, Cursor, Event, Party, Settlement, balance_from

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["Account", "Connecting", "Events", "Ledger", "connect", "in_memory", "verify_proof"]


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
) -> Connecting:
    """Connect to a cluster.

    See `seriatim.connect`.
    """
    return Connecting(ledger, connection(endpoints, ledger, ca, cert, key, timeout, strategy, conceal_balances))


def in_memory(*, timeout: Duration = 30) -> Connecting:
    """Create an empty in-memory ledger and connect to it.

    See `seriatim.in_memory`.
    """
    return Connecting("memory", _native.LocalLedger("memory").connect(to_millis("timeout", timeout)))


async def verify_proof(proof: str | bytes, trusted: TrustedKeys | FilePath) -> Settlement:
    """Verify a proof offline, and return the settlement that it proves.

    See `seriatim.verify_proof`.
    """
    return Settlement(await run_async(verification(proof, trusted)))


class Ledger(BaseLedger):
    """A connection to a ledger, created by `connect`. Tasks can share it, but each process needs its own."""

    async def account(self, signer: Signer, party: Party | None = None) -> Account:
        """Open a party's account. Keep it for the lifetime of the connection.

        See `seriatim.Ledger.account`.
        """
        return Account(
            self, await run_async(self._signers.open_account(self._native, signer, party, asyncio.get_running_loop()))
        )

    async def account_with_keys(self, party: Party, keys: Iterable[KeySigner]) -> Account:
        """Open an account that signs under the party's policy, or with its founding key while it has none.

        See `seriatim.Ledger.account_with_keys`.
        """
        bound = [self._key(key, asyncio.get_running_loop()) for key in keys]
        return Account(self, await run_async(self._native.account_with_keys(to_party(party), bound)))

    async def account_from_file(self, path: FilePath) -> Account:
        """Open the account of a party file or a key file.

        See `seriatim.Ledger.account_from_file`.
        """
        return Account(self, await run_async(self._native.account_from_file(os.fspath(path))), has_file=True)

    async def create_issuer(self, powers: Powers, *, issuer_key: KeySigner, controller_key: KeySigner) -> Party:
        """Create an issuer whose `Controller` can freeze holders and pause assets, and return its id.

        See `seriatim.Ledger.create_issuer`.
        """
        issuer, controller = (self._key(key, asyncio.get_running_loop()) for key in (issuer_key, controller_key))
        return await run_async(self._native.create_issuer(issuer, controller, powers.has_allow_list, powers.can_force))

    async def controller(self, issuer: Party, keys: Iterable[KeySigner]) -> Controller:
        """Open an issuer's controller, with keys that meet the controller's signing policy."""
        bound = [self._key(key, asyncio.get_running_loop()) for key in keys]
        return Controller(await run_async(self._native.controller(to_party(issuer), bound)))

    async def controller_from_file(self, path: FilePath) -> Controller:
        """Open a controller from its party file, which ``seriatim wallet issuer create`` writes."""
        return Controller(await run_async(self._native.controller_from_file(os.fspath(path))))

    async def holders(self, asset: Asset) -> Holders:
        """List the holders of an asset whose issuer has controls.

        See `seriatim.Ledger.holders`.
        """
        return holders_from(await run_async(self._native.holders(to_asset_id(asset))))

    async def policy(self, party: Party) -> PolicyStatus:
        """Read any party's signing policy and pending recovery."""
        return status_from(await run_async(self._native.policy(to_party(party))))

    async def policy_changes(self, party: Party) -> list[PolicyChange]:
        """Return a party's committed policy changes, oldest first."""
        return [PolicyChange(change) for change in await run_async(self._native.policy_changes(to_party(party)))]

    async def change_policy(self, change: PolicyChange) -> PolicyStatus:
        """Submit a signed policy change, and return the party's current policy. The call is safe to repeat.

        See `seriatim.Ledger.change_policy`.
        """
        return status_after_change(await run_async(self._native.change_policy(bytes(change))))

    async def complete_recovery(self, party: Party) -> PolicyStatus:
        """Wait for the delay of a party's pending recovery, without a timeout, and complete the recovery.

        See `seriatim.Ledger.complete_recovery`.
        """
        return status_from(await run_async(self._native.complete_recovery(to_party(party))))

    async def marker_secret(self, party: Party, founding_key: KeySigner) -> bytes:
        """Derive the secret that a desk needs in the party's `PartyFile`. Store it before you destroy the key."""
        return await run_async(
            self._native.marker_secret(to_party(party), self._key(founding_key, asyncio.get_running_loop()))
        )

    async def asset(self, id: str) -> Asset:
        """Look up an asset by its id, ``SYMBOL@ISSUER``.

        See `seriatim.Ledger.asset`.
        """
        return Asset(*await run_async(self._native.asset(id)))

    async def cursor(self) -> Cursor:
        """Return the position at the end of the log, from which `Account.events` yields only new events."""
        return await run_async(self._native.cursor())

    async def earliest_cursor(self) -> Cursor:
        """Return the position before the oldest retained event. It is the next to be pruned, so use it at once."""
        return await run_async(self._native.earliest_cursor())

    async def cursor_at_time(self, time: datetime) -> Cursor:
        """Return the position after all settlements up to and including a time, to the millisecond.

        See `seriatim.Ledger.cursor_at_time`.
        """
        return await run_async(self._native.cursor_at_time(to_unix_millis("time", time)))

    def events(
        self, accounts: Iterable[Account], after: Cursor | None = None, *, until: Cursor | None = None
    ) -> Events:
        """Stream the events of up to 16,384 accounts. A settlement between two of them has an event for each.

        See `seriatim.Ledger.events`.
        """
        return Events(self._events(accounts, after, until), has_end=until is not None)

    def follow(self, parties: Iterable[Party], after: Cursor | None = None, *, until: Cursor | None = None) -> Events:
        """Stream the events of up to 16,384 parties like `events`, but without their keys.

        See `seriatim.Ledger.follow`.
        """
        return Events(self._native.follow(to_parties(parties), after, until), has_end=until is not None)

    def follow_all(self, after: Cursor | None = None, *, until: Cursor | None = None) -> Events:
        """Stream the events of every party, including parties that appear later.

        See `seriatim.Ledger.follow_all`.
        """
        return Events(self._native.follow(None, after, until), has_end=until is not None)

    async def balances_at(self, parties: Iterable[Party], cursor: Cursor) -> dict[Party, list[Balance]]:
        """Return the balances of any number of parties at a retained position, from one pass over the later events.

        See `seriatim.Ledger.balances_at`.
        """
        found = await run_async(self._native.balances_at(to_parties(parties), to_cursor(cursor) or ""))
        return {party: [balance_from(fields) for fields in balances] for party, balances in found}

    async def wait_for_attestation(self, settlement: Settlement) -> None:
        """Wait until the ledger's provers have attested a settlement, up to the connection's timeout."""
        await run_async(self._attestation(settlement))

    async def close(self) -> None:
        """Refuse new calls, end event streams, and wait up to the timeout for writes in flight."""
        if (call := self._native.close()) is not None:
            await run_async(call)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not self._close_if_interrupted(error):
            await self.close()


class Account(BaseAccount):
    """A party with its signer, created by `Ledger.account`. Concurrent calls are batched automatically.

    See `seriatim.Account`.
    """

    async def define_asset(
        self,
        symbol: str,
        name: str,
        decimals: int,
        *,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Asset:
        """Describe an asset that this party issues. The call can be repeated, but the description cannot change.

        See `seriatim.Account.define_asset`.
        """
        return Asset(*await run_async(self._limited(timeout, not_after).define_asset(symbol, name, decimals)))

    async def issue(
        self,
        reference: str,
        *,
        to: Party,
        amount: Amount,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Create units of an asset that this party issues, and credit them to a party.

        See `seriatim.Account.issue`.
        """
        call = self._limited(timeout, not_after).issue(reference, to_party(to), to_amount(amount))
        return Settlement(await run_async(call, reference))

    async def pay(
        self,
        reference: str,
        *,
        to: Party,
        amount: Amount,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Pay another party, at most once per reference.

        See `seriatim.Account.pay`.
        """
        call = self._limited(timeout, not_after).pay(reference, to_party(to), to_amount(amount))
        return Settlement(await run_async(call, reference))

    async def pay_many(
        self,
        reference: str,
        payments: Iterable[tuple[Party, Amount]],
        *,
        not_after: datetime | None = None,
        timeout: Duration | None = None,
    ) -> Settlement:
        """Make up to 64 payments, of which either all or none happen.

        See `seriatim.Account.pay_many`.
        """
        call = self._limited(timeout, not_after).pay_many(reference, to_payments(payments))
        return Settlement(await run_async(call, reference))

    async def redeem(
        self, reference: str, *, amount: Amount, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Destroy units of an asset that this party issues, out of its own balance.

        See `seriatim.Account.redeem`.
        """
        call = self._limited(timeout, not_after).redeem(reference, to_amount(amount))
        return Settlement(await run_async(call, reference))

    async def force(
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

        See `seriatim.Account.force`.
        """
        account = self._limited(timeout, not_after)
        call = account.force(reference, controller._native, to_party(from_), to_party(to), to_amount(amount))
        return Settlement(await run_async(call, reference))

    async def hold(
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

        See `seriatim.Account.hold`.
        """
        call = self._limited(timeout, not_after).hold(
            reference, to_party(to), to_amount(amount), to_millis("expires_in", expires_in)
        )
        return Settlement(await run_async(call, reference))

    async def capture(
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

        See `seriatim.Account.capture`.
        """
        part = None if amount is None else to_amount(amount)
        call = self._limited(timeout, not_after).capture(reference, to_party(from_), their_reference, part)
        return Settlement(await run_async(call, reference))

    async def transfer(
        self, reference: str, legs: Legs, *, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Make up to 64 payments from several accounts atomically, and optionally capture a hold.

        See `seriatim.Account.transfer`.
        """
        return Settlement(await run_async(self._transfer(reference, legs, timeout, not_after), reference))

    async def merge(self, asset: Asset) -> int:
        """Merge this party's many small positions in an asset, and return the number by which they were reduced.

        See `seriatim.Account.merge`.
        """
        return await run_async(self._native.merge(str(asset)))

    async def propose(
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

        See `seriatim.Account.propose`.
        """
        trade = to_trade(deliver, receive, expires_in)
        return Settlement(
            await run_async(self._limited(timeout, not_after).propose(reference, to_party(to), trade), reference)
        )

    async def accept(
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

        See `seriatim.Account.accept`.
        """
        trade = to_trade(deliver, receive, None, their_reference)
        return Settlement(
            await run_async(self._limited(timeout, not_after).accept(reference, to_party(from_), trade), reference)
        )

    async def reject(
        self, their_reference: str, *, from_: Party, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Reject a counterparty's proposal and release its funds.

        See `seriatim.Account.reject`.
        """
        call = self._limited(timeout, not_after).reject(their_reference, to_party(from_))
        return Settlement(await run_async(call, their_reference))

    async def withdraw(
        self, reference: str, *, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Withdraw this party's proposal and release its funds.

        See `seriatim.Account.withdraw`.
        """
        return Settlement(await run_async(self._limited(timeout, not_after).withdraw(reference), reference))

    async def offer(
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

        See `seriatim.Account.offer`.
        """
        trade = to_trade(deliver, receive, expires_in)
        return step_from(
            await run_async(self._limited(timeout, not_after).offer(reference, to_party(to), trade), reference)
        )

    async def countersign(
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

        See `seriatim.Account.countersign`.
        """
        trade = to_trade(deliver, receive, expires_in, their_reference)
        call = self._limited(timeout, not_after).countersign(reference, to_party(from_), trade, offer)
        return step_from(await run_async(call, reference))

    async def complete(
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

        See `seriatim.Account.complete`.
        """
        trade = to_trade(deliver, receive, expires_in)
        call = self._limited(timeout, not_after).complete(reference, to_party(to), trade, acceptance)
        return Settlement(await run_async(call, reference))

    async def wait(
        self, reference: str, *, not_after: datetime | None = None, timeout: Duration | None = None
    ) -> Settlement:
        """Wait until a proposal ends or a countersigned swap settles. Check the state of the result.

        See `seriatim.Account.wait`.
        """
        return Settlement(await run_async(self._limited(timeout, not_after).wait(reference), reference))

    async def lookup(
        self, reference: str, *, payer: Party | None = None, timeout: Duration | None = None
    ) -> Settlement | None:
        """Return the settlement with this party's reference, or None. A write in flight may still use the reference.

        With `payer`, use that party's reference, and return None unless the settlement involves this party.
        """
        found = await run_async(self._limited(timeout).lookup(reference, self._owner(payer)))
        return None if found is None else Settlement(found)

    async def balance(self, asset: Asset, *, timeout: Duration | None = None) -> Balance:
        """Return the party's balance of one asset.

        See `seriatim.Account.balance`.
        """
        return balance_from(await run_async(self._limited(timeout).balance(str(asset))))

    async def balances(self, *, at: Cursor | None = None, timeout: Duration | None = None) -> list[Balance]:
        """Return the balance of every asset that the party holds, now or at a retained position."""
        return [balance_from(fields) for fields in await run_async(self._limited(timeout).balances(to_cursor(at)))]

    async def proposals(self, *, timeout: Duration | None = None) -> list[Settlement]:
        """Return the open, unexpired proposals from and to this party."""
        return [Settlement(found) for found in await run_async(self._limited(timeout).proposals())]

    async def proof(self, reference: str, *, payer: Party | None = None, timeout: Duration | None = None) -> str:
        """Return a settlement's proof as JSON, for `verify_proof`. Fetch it before the ledger prunes the settlement.

        With `payer`, use that party's reference.
        """
        return await run_async(self._limited(timeout).proof(reference, self._owner(payer)))

    async def rotate_key(self, old: PublicKey, new: KeySigner) -> Rotation:
        """Replace one key in every role. The party keeps its id and holdings, and the account keeps working.

        See `seriatim.Account.rotate_key`.
        """
        return rotation_from(await run_async(self._rotation(old, new, asyncio.get_running_loop())))

    async def sign_policy_change(self, change: PolicyChange) -> PolicyChange:
        """Return a copy of a change that the account's keys have also signed. Review the change first."""
        return PolicyChange(await run_async(self._native.sign_policy_change(bytes(change))))

    async def wait_for_recovery(self) -> RecoveryStatus:
        """Wait without a timeout until a recovery of this party is pending. `Ledger.policy` checks only once."""
        return recovery_from(await run_async(self._native.wait_for_recovery()))

    async def veto_recovery(self) -> PolicyStatus:
        """Cancel the pending recovery, if there is one.

        See `seriatim.Account.veto_recovery`.
        """
        return status_from(await run_async(self._native.veto_recovery()))

    async def funded_proposals(self, *, timeout: Duration | None = None) -> list[Settlement]:
        """Return the open proposals that this party has funded, which can still settle after a rotation.

        See `seriatim.Account.funded_proposals`.
        """
        return [Settlement(found) for found in await run_async(self._limited(timeout).funded_proposals())]

    def events(self, after: Cursor | None = None, *, until: Cursor | None = None) -> Events:
        """Stream the party's events in log order, after a stored cursor or from the first batch.

        See `seriatim.Account.events`.
        """
        return Events(self._native.events(after, until), has_end=until is not None)


class Controller(BaseController):
    """The controller of an issuer from `Ledger.create_issuer`.

    See `seriatim.Controller`.
    """

    async def freeze(self, holders: Iterable[Party]) -> None:
        """Stop the holders from paying and receiving any of the issuer's assets."""
        await run_async(self._native.set_frozen(to_parties(holders), is_set=True))

    async def unfreeze(self, holders: Iterable[Party]) -> None:
        """Lift the holders' freezes."""
        await run_async(self._native.set_frozen(to_parties(holders), is_set=False))

    async def allow(self, holders: Iterable[Party]) -> None:
        """Add the holders to the allow list."""
        await run_async(self._native.set_allowed(to_parties(holders), is_set=True))

    async def disallow(self, holders: Iterable[Party]) -> None:
        """Remove the holders from the allow list. They keep their funds, but cannot move them."""
        await run_async(self._native.set_allowed(to_parties(holders), is_set=False))

    async def pause(self, asset: Asset) -> None:
        """Stop all payments of one of the issuer's assets, including issuance."""
        await run_async(self._native.set_paused(to_asset_id(asset), is_set=True))

    async def resume(self, asset: Asset) -> None:
        """Lift the pause of an asset."""
        await run_async(self._native.set_paused(to_asset_id(asset), is_set=False))

    async def frozen(self) -> list[Party]:
        """Return the frozen parties."""
        return await run_async(self._native.frozen())

    async def allowed(self) -> list[Party]:
        """Return the parties on the allow list."""
        return await run_async(self._native.allowed())


class Events(BaseEvents):
    """An async iterator over a party's events, which waits for new events until it or its ledger is closed.

    See `seriatim.Events`.
    """

    async def poll(self, timeout: Duration | None = None) -> Event | None:
        """Return the next event, or None if the timeout passes or the stream is closed.

        If the stream has an end, None means that it was reached, and a timeout raises `Unavailable`.
        """
        timeout_ms = None if timeout is None else to_millis("timeout", timeout)
        while (event := self._pop()) is None and await run_async(self._native.fill(timeout_ms)):
            pass
        return self._checked(event)

    def __aiter__(self) -> Events:
        return self

    async def __anext__(self) -> Event:
        if (event := await self.poll()) is None:
            raise StopAsyncIteration
        return event

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()


class Connecting(Coroutine[Any, Any, Ledger]):
    """A coroutine that returns a `Ledger`. Await it, or use it directly in ``async with``."""

    def __init__(self, name: str, call: _native.Call[_native._Connection]) -> None:
        async def connect() -> Ledger:
            return Ledger(name, await run_async(call))

        self._coroutine = connect()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, Ledger]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> Ledger:
        self._ledger = await self
        return self._ledger

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._ledger.__aexit__(kind, error, traceback)
