"""The parts of the blocking and asyncio APIs that do not wait."""

from __future__ import annotations

import copy
import os
from asyncio import AbstractEventLoop, CancelledError
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, NoReturn

from . import _native
from ._convert import Duration, FilePath, from_unix_millis, to_millis, to_party, to_unix_millis
from ._errors import Invalid, Unavailable
from ._policy import PublicKey, to_public_key
from ._signing import KeySigner, Signers, StoredKey
from ._values import Amount, Cursor, Event, Party, Settlement, amount_from

if TYPE_CHECKING:
    from typing_extensions import Self


class Connected:
    def __reduce__(self) -> NoReturn:
        raise TypeError(f"{type(self).__name__} objects cannot be pickled: connect again in the other process")


class BaseLedger(Connected):
    def __init__(self, name: str, connection: _native._Connection) -> None:
        self._name = name
        self._native, queue = connection
        self._signers = Signers(queue)

    @property
    def name(self) -> str:
        """The ledger's name."""
        return self._name

    def now(self) -> datetime:
        """Return the time from which to compute ``not_after``: the local time, corrected if the ledger is ahead."""
        return from_unix_millis(self._native.now())

    def add_read_credential(self, credential: str) -> None:
        """Read a party's balances and events on a private ledger, with the output of ``seriatim wallet pass``."""
        self._native.add_read_credential(credential)

    def __repr__(self) -> str:
        return f"<Ledger {self._name!r}>"

    def _close_if_interrupted(self, error: BaseException | None) -> bool:
        """Close in the background after Ctrl-C or a cancellation, which must not wait for writes in flight."""
        interrupted = isinstance(error, (KeyboardInterrupt, CancelledError))
        if interrupted and (call := self._native.close()) is not None:
            call.start()
        return interrupted

    def _key(self, key: KeySigner, loop: AbstractEventLoop | None) -> _native.KeySigner:
        return self._signers.bind(self._native, key, loop)

    def _events(self, accounts: Iterable[BaseAccount], after: Cursor | None, until: Cursor | None) -> _native.Events:
        accounts = list(accounts)
        if not all(isinstance(account, BaseAccount) for account in accounts):
            raise TypeError("expected accounts from ledger.account(), not parties or keys")
        return self._native.events([account._native for account in accounts], after, until)

    def _attestation(self, settlement: Settlement) -> _native.Call[object]:
        if isinstance(settlement._source, tuple):
            raise Invalid("this settlement is a copy: pass the result of account.lookup() instead")
        return self._native.wait_for_attestation(settlement._source)


class BaseAccount(Connected):
    def __init__(self, ledger: BaseLedger, native: _native.Account, *, has_file: bool = False) -> None:
        self._ledger, self._has_file = ledger, has_file
        self._native = native
        self._party = native.party()

    @property
    def party(self) -> Party:
        """The party for which the account acts. Others use it to pay this account."""
        return self._party

    def __repr__(self) -> str:
        return f"<Account of {self._party}>"

    def _rotation(
        self, old: PublicKey, new: KeySigner, loop: AbstractEventLoop | None
    ) -> _native.Call[_native._Rotation]:
        source = new.source if self._has_file and isinstance(new, StoredKey) else None
        if self._has_file and source is None:
            raise Invalid("the account's party file must list the new key: pass StoredKey(path, create=True)")
        return self._native.rotate_key(to_public_key(old), self._ledger._key(new, loop), source)

    def _transfer(
        self, reference: str, legs: Legs, timeout: Duration | None, not_after: datetime | None
    ) -> _native.Call[_native.Settlement]:
        if not isinstance(legs, Legs):
            raise TypeError(f"expected seriatim.Legs, such as Legs().pay(alice, to=..., amount=...), not {type(legs)}")
        return self._limited(timeout, not_after).transfer(reference, legs._payments, legs._captures)

    def _owner(self, payer: Party | None) -> _native.Party:
        return to_party(self._party if payer is None else payer)

    def _limited(self, timeout: Duration | None, not_after: datetime | None = None) -> _native.Account:
        if timeout is None and not_after is None:
            return self._native
        return self._native.with_limits(
            None if timeout is None else to_millis("timeout", timeout),
            None if not_after is None else to_unix_millis("not_after", not_after),
        )


class Legs:
    """The content of an `Account.transfer`: payments from open accounts, and at most one capture of a hold.

    Each method returns a new object, so calls can be chained.
    """

    def __init__(self) -> None:
        self._payments: list[tuple[_native.Account, _native.Party, _native._Amount]] = []
        self._captures: list[tuple[_native.Party, str | None, _native._Amount]] = []

    def pay(self, from_: BaseAccount, *, to: Party, amount: Amount) -> Legs:
        """Add a payment from an account of the same connection to any other party."""
        if not isinstance(from_, BaseAccount):
            raise TypeError("a payer must be an account from ledger.account(), not a party or key")
        legs = copy.copy(self)
        legs._payments = [*self._payments, (from_._native, to_party(to), to_amount(amount))]
        return legs

    def capture(self, *, from_: Party, amount: Amount, their_reference: str | None = None) -> Legs:
        """Capture `amount` of a hold for the account that makes the transfer, and return the rest to its payer.

        The hold must have the transfer's reference, unless you pass `their_reference`.
        """
        legs = copy.copy(self)
        legs._captures = [*self._captures, (to_party(from_), their_reference, to_amount(amount))]
        return legs


class BaseEvents(Connected):
    def __init__(self, native: _native.Events, *, has_end: bool = False) -> None:
        self._native, self._has_end = native, has_end

    @property
    def cursor(self) -> Cursor | None:
        """The position after the last returned event.

        It also advances over other parties' batches. Store it when `poll` returns None, so that an idle party's
        position is not pruned.
        """
        return self._native.cursor()

    @property
    def closed(self) -> bool:
        """Whether the stream has ended, because it has reached ``until``, or it or its ledger was closed."""
        return self._native.is_closed()

    def close(self) -> None:
        """End the stream, including an iteration that is waiting in another thread or task."""
        self._native.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _pop(self) -> Event | None:
        item = self._native.pop()
        return None if item is None else Event(Settlement(item[0]), item[1], item[2], tuple(map(amount_from, item[3])))

    def _checked(self, event: Event | None) -> Event | None:
        """Keep a timeout from looking like the end of a query."""
        if event is None and self._has_end and not self.closed:
            error = Unavailable("303 Timeout: the remaining events did not arrive in time: call again to continue")
            error.code = 303
            raise error
        return event


def connection(
    endpoints: str | Iterable[str],
    ledger: str,
    ca: FilePath | None,
    cert: FilePath | None,
    key: FilePath | None,
    timeout: Duration,
    strategy: str | None,
    conceal_balances: bool,
) -> _native.Call[_native._Connection]:
    addresses = [part.strip() for part in endpoints.split(",")] if isinstance(endpoints, str) else list(endpoints)
    own = None
    if cert is not None or key is not None:
        if ca is None or cert is None or key is None:
            raise Invalid("mutual TLS needs three files: pass ca, cert and key together")
        own = os.fspath(cert), os.fspath(key)
    authority = None if ca is None else os.fspath(ca)
    return _native.connect(addresses, ledger, authority, own, to_millis("timeout", timeout), strategy, conceal_balances)


def to_amount(amount: Amount) -> _native._Amount:
    if not isinstance(amount, Amount):
        raise TypeError(f'expected an Amount, such as usd("1.50"), not {type(amount).__name__}')
    return amount.asset.id, amount.asset.decimals, str(amount.minor_units)


def to_parties(parties: Iterable[Party]) -> list[_native.Party]:
    if isinstance(parties, str):
        raise TypeError("expected a list of parties, not one party")
    return [to_party(party) for party in parties]


def to_payments(payments: Iterable[tuple[Party, Amount]]) -> list[tuple[_native.Party, _native._Amount]]:
    pairs = payments.items() if isinstance(payments, Mapping) else payments
    return [(to_party(to), to_amount(amount)) for to, amount in pairs]


def to_trade(
    deliver: Amount, receive: Amount, expires_in: Duration | None = None, their_reference: str | None = None
) -> _native._Trade:
    expires_in_ms = None if expires_in is None else to_millis("expires_in", expires_in)
    return to_amount(deliver), to_amount(receive), expires_in_ms, their_reference


def step_from(step: bytes | _native.Settlement) -> bytes | Settlement:
    return step if isinstance(step, bytes) else Settlement(step)
