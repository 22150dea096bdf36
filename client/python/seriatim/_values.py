"""Immutable values. They are independent of any connection, and can be hashed and pickled."""

from __future__ import annotations

from dataclasses import MISSING, dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import Enum
from functools import total_ordering
from typing import TYPE_CHECKING, Literal, TypeAlias, cast

from . import _native
from ._convert import from_unix_millis, to_party
from ._errors import Invalid

Party: TypeAlias = str
"""A party's id in hexadecimal. Arguments may also be ``party1…`` addresses."""

Cursor: TypeAlias = str
"""An opaque position in the ledger's events, which remains valid across restarts."""

Restriction: TypeAlias = Literal["frozen", "not_allowed", "paused"]
"""Why an issuer stops a party from moving an asset: a freeze, the allow list, or a pause of the asset."""

# No valid amount comes close. The limit stops Decimal("1e999999999") from being expanded.
EXPONENT_MAX = 300


def address(party: Party) -> str:
    """Return a party's ``party1…`` address. Show addresses to people, because their checksum catches typing errors."""
    return to_party(party).address()


def party_id(address: str) -> Party:
    """Return the hexadecimal id of an address or an id, which is the form that results contain."""
    return str(to_party(address))


class Extended:
    """Supplies the defaults of fields that the pickles of release 0.4.0 lack."""

    __slots__ = ()

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            default = getattr(self.__dataclass_fields__.get(name), "default", MISSING)
            return object.__getattribute__(self, name) if default is MISSING else default


@dataclass(frozen=True, slots=True)
class Asset:
    """An asset, as returned by `Ledger.asset` and `Account.define_asset`. Call it to create an amount.

    Attributes:
        id: ``SYMBOL@ISSUER``. Assets are equal if their ids are equal.
        decimals: The number of decimal places, or None if the issuer has not described the asset.
        name: The name that the issuer gave the asset, if any.
    """

    id: str
    decimals: int | None = field(compare=False)
    name: str | None = field(compare=False)

    @property
    def symbol(self) -> str:
        """The symbol, such as ``USD``. Any issuer can use any symbol, so compare assets instead of symbols."""
        return self.id.rpartition("@")[0]

    @property
    def issuer(self) -> Party:
        """The party that issues the asset."""
        return self.id.rpartition("@")[2]

    def amount(self, value: str | Decimal | int) -> Amount:
        """Create a positive amount in the asset's main unit, without rounding. ``usd(value)`` does the same.

        >>> print(usd("100.5"), usd(Decimal("0.07")), usd(3))
        100.50 USD 0.07 USD 3.00 USD

        Raises:
            TypeError: The value is a float.
            Invalid: The value is out of range or has too many decimals, or the asset is not described.
        """
        if not isinstance(value, str):
            if isinstance(value, bool) or not isinstance(value, (Decimal, int)):
                raise TypeError(f'an amount must be a Decimal, an int or a str like "1.50", not {type(value).__name__}')
            value = Decimal(value)
            if abs(value.adjusted()) > EXPONENT_MAX:
                raise Invalid(f"invalid amount {value:.3e}: it must be between 1 and 2^127 - 1 minor units")
            value = format(value, "f")
        if self.decimals is None:
            raise Invalid(f"the issuer has not defined {self.id}: check the symbol and issuer, or use minor_units()")
        return Amount(self, int(_native.parse_amount(value, self.decimals)))

    __call__ = amount

    def minor_units(self, count: int) -> Amount:
        """Create a positive amount from a count of the asset's smallest unit.

        >>> print(usd.minor_units(10050))
        100.50 USD
        """
        amount = Amount(self, count)
        if not 0 < count < 1 << 127:
            raise Invalid("an amount must be between 1 and 2^127 - 1 minor units")
        return amount

    def __str__(self) -> str:
        return self.id


@total_ordering
@dataclass(frozen=True, slots=True, repr=False, eq=False)
class Amount:
    """A quantity of an asset. Amounts of one asset can be compared, added and subtracted exactly.

    >>> (usd("0.10") + usd("0.20")).decimal
    Decimal('0.30')

    Attributes:
        asset: The asset.
        minor_units: The quantity in the asset's smallest unit. It may be zero or negative in a balance or a change.
    """

    asset: Asset
    minor_units: int

    def __post_init__(self) -> None:
        if type(self.minor_units) is not int:
            raise TypeError(f"minor units must be an int, not {type(self.minor_units).__name__}")

    @property
    def decimal(self) -> Decimal | None:
        """The exact quantity in the asset's main unit, or None if the issuer has not described the asset.

        Amounts can have 39 digits, but `Decimal` arithmetic rounds to 28 by default. Calculate with amounts instead.
        """
        return None if self.asset.decimals is None else Decimal(f"{self.minor_units}e-{self.asset.decimals}")

    def __add__(self, other: Amount) -> Amount:
        return Amount(self.asset, self.minor_units + self._operand(other))

    def __radd__(self, other: int) -> Amount:
        # sum() starts with 0
        return self if other == 0 else NotImplemented

    def __sub__(self, other: Amount) -> Amount:
        return Amount(self.asset, self.minor_units - self._operand(other))

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Amount):
            return (self.asset, self.minor_units) == (other.asset, other.minor_units)
        # zero is the only number that needs no unit
        return self.minor_units == 0 and other == 0

    def __hash__(self) -> int:
        return hash(self.minor_units)

    def __lt__(self, other: Amount | int) -> bool:
        return self.minor_units < (0 if isinstance(other, int) and other == 0 else self._operand(other))

    def __bool__(self) -> bool:
        return self.minor_units != 0

    def __str__(self) -> str:
        quantity = f"{self.minor_units} minor units of" if self.decimal is None else f"{self.decimal:f}"
        return f"{quantity} {self.asset.symbol}"

    def __repr__(self) -> str:
        return f"<Amount {self}@{self.asset.issuer[:8]}>"

    def _operand(self, other: object) -> int:
        if not isinstance(other, Amount):
            raise TypeError(f'expected an Amount, such as usd("1.50"), not {type(other).__name__}')
        if other.asset != self.asset:
            raise Invalid(f"cannot combine amounts of different assets: {self.asset} and {other.asset}")
        return other.minor_units


@dataclass(frozen=True, slots=True)
class Balance(Extended):
    """A party's holdings of one asset.

    Attributes:
        available: The amount that the party can spend.
        locked: The amount that the party's proposals and holds have locked.
        cursor: The position of the balance, after which its events continue. Equality ignores it.
        restriction: Why the party cannot move the asset now, or None. Equality ignores it, and past balances omit it.
    """

    available: Amount
    locked: Amount
    cursor: Cursor = field(default="", compare=False, repr=False)
    restriction: Restriction | None = field(default=None, compare=False, repr=False)

    @property
    def total(self) -> Amount:
        """The available and the locked amount together. This is what `Event.changes` add up to."""
        return self.available + self.locked

    @property
    def asset(self) -> Asset:
        """The asset of both amounts."""
        return self.available.asset


@dataclass(frozen=True, slots=True)
class Transfer:
    """One leg of a settlement: `payer` pays `amount` to `receiver`."""

    payer: Party
    receiver: Party
    amount: Amount


class State(str, Enum):
    """The state of a settlement. Each member equals its name in lower case."""

    PROPOSED = "proposed"
    SETTLED = "settled"
    REJECTED = "rejected"
    WITHDRAWN = "withdrawn"
    EXPIRED = "expired"

    def __str__(self) -> str:
        return self.value


class Kind(str, Enum):
    """What a settlement does. Each member equals its name in lower case.

    A hold is a `PAYMENT` in the state `State.PROPOSED`. The transfer of a `REDEMPTION` names the holder twice. `OTHER`
    means that the ledger does not show who paid whom, or has pruned the details, so there may be no transfers. An
    issuer made a `FORCED` transfer from a holder's funds, under the issuer's reference.
    """

    PAYMENT = "payment"
    ISSUE = "issue"
    REDEMPTION = "redemption"
    TRADE = "trade"
    OTHER = "other"
    FORCED = "forced"

    def __str__(self) -> str:
        return self.value


class Settlement:
    """A payment, issue or trade, as the ledger recorded it. Equal values show one settlement in one state."""

    __slots__ = ("_converted", "_source")
    _converted: _native._SettlementFields

    def __init__(self, source: _native.Settlement | _native._SettlementFields) -> None:
        if isinstance(source, tuple) and not source[8:]:
            # a pickle of release 0.4.0
            source = (*source[:8], "other", None)
        self._source = source

    @property
    def kind(self) -> Kind:
        """What the settlement does."""
        return Kind(self._fields()[8])

    @property
    def time(self) -> datetime | None:
        """When the transaction committed, in UTC. Events and new writes always have a time.

        It is None for a listed proposal without a reference, and can be for the pruned end of a proposal.
        """
        millis = self._fields()[9]
        return None if millis is None else from_unix_millis(millis)

    @property
    def state(self) -> State:
        """The state when the settlement was read. Funds have changed hands only in `State.SETTLED`."""
        return State(self._fields()[0])

    @property
    def transaction(self) -> str:
        """The id of the transaction that led to this state. Several settlements can share a transaction."""
        return self._source[1] if isinstance(self._source, tuple) else self._source.transaction()

    @property
    def batch(self) -> int | None:
        """The transaction's batch. It is None in a verified proof, and for a proposal without a reference."""
        return self._fields()[2]

    @property
    def terms(self) -> str | None:
        """The id of the terms of a trade, a hold or a payment with several transfers."""
        return self._fields()[3]

    @property
    def transfers(self) -> tuple[Transfer, ...]:
        """The legs, which settle atomically."""
        return tuple(Transfer(payer, receiver, amount_from(amount)) for payer, receiver, amount in self._fields()[4])

    @property
    def references(self) -> tuple[tuple[Party, str], ...]:
        """Pairs of a party and its reference for this settlement."""
        return tuple(self._fields()[5])

    @property
    def expires_at(self) -> datetime | None:
        """The time at which a proposal expires, in UTC."""
        millis = self._fields()[6]
        return None if millis is None else from_unix_millis(millis)

    @property
    def is_repeat(self) -> bool:
        """Whether an earlier call with the same reference had already done the work."""
        return self._fields()[7]

    def reference_of(self, party: Party) -> str | None:
        """Return a party's reference for this settlement. Only events and proofs are sure to have the other party's."""
        party = str(to_party(party))
        return next((reference for owner, reference in self.references if owner == party), None)

    def __eq__(self, other: object) -> bool:
        return self._identity() == other._identity() if isinstance(other, Settlement) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._identity())

    def __reduce__(self) -> tuple[object, ...]:
        return Settlement, (self._fields(),)

    def __repr__(self) -> str:
        references = [reference for _, reference in self.references]
        legs = ", ".join(f"{leg.payer[:8]} pays {leg.receiver[:8]} {leg.amount}" for leg in self.transfers)
        if self.kind == Kind.REDEMPTION:
            legs = ", ".join(f"{leg.payer[:8]} redeems {leg.amount}" for leg in self.transfers)
        return f"<Settlement {references} {self.state}: {legs}>"

    def _identity(self) -> tuple[object, ...]:
        return self.state, self.transaction, self.terms or self.references or self.transfers

    def _fields(self) -> _native._SettlementFields:
        if not hasattr(self, "_converted"):
            self._converted = self._source if isinstance(self._source, tuple) else self._source.fields()
        return self._converted


@dataclass(frozen=True, slots=True)
class Event(Extended):
    """A change to one of a party's settlements.

    Attributes:
        settlement: The settlement in its new state.
        cursor: The position after this event. Store it in the same database transaction as the event's effects.
        party: The account that the event is for.
        changes: What the event adds to that account's `Balance.total` of each asset. A debit is negative. Locking and
            unlocking funds changes no total.
    """

    settlement: Settlement
    cursor: Cursor
    party: Party = field(default="", compare=False)
    changes: tuple[Amount, ...] = field(default=(), compare=False)


def amount_from(fields: _native._AmountFields) -> Amount:
    return Amount(Asset(*fields[0]), int(fields[1]))


def balance_from(fields: _native._BalanceFields) -> Balance:
    return Balance(amount_from(fields[0]), amount_from(fields[1]), fields[2], cast("Restriction | None", fields[3]))
