"""The values of issuer controls, and the part of a controller that does not wait."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

from . import _native
from ._base import Connected
from ._convert import to_party
from ._values import Amount, Asset, Cursor, Party, Restriction, amount_from


@dataclass(frozen=True, slots=True)
class Powers:
    """The optional powers of an issuer with controls, which can always freeze holders and pause its assets.

    Attributes:
        has_allow_list: Only the parties on the controller's allow list can pay and receive the assets.
        can_force: The issuer and the controller together can transfer a holder's funds.
    """

    has_allow_list: bool = False
    can_force: bool = False

    @staticmethod
    def of(issuer: Party) -> Powers | None:
        """Return the powers that an issuer's id declares, or None if it has no controls. This works offline.

        >>> print(s.Powers.of(usd.issuer))
        None
        """
        fields = _native.issuer_powers(to_party(issuer))
        return None if fields is None else Powers(*fields)


@dataclass(frozen=True, slots=True)
class Holder:
    """One party's holding of an asset. `total` includes `locked`, and `restriction` says why it cannot move."""

    party: Party
    total: Amount
    locked: Amount
    restriction: Restriction | None


@dataclass(frozen=True, slots=True)
class Holders:
    """All holders of an asset at `cursor`, in ascending order of party. Their totals add up to `supply`."""

    holders: tuple[Holder, ...]
    supply: Amount
    cursor: Cursor


class BaseController(Connected):
    def __init__(self, native: _native.Controller) -> None:
        self._native = native

    @property
    def party(self) -> Party:
        """The controller's own id, under which `Ledger.change_policy` changes its keys."""
        return self._native.party()

    def __repr__(self) -> str:
        return f"<Controller {self.party}>"


def to_asset_id(asset: Asset) -> str:
    if not isinstance(asset, Asset):
        raise TypeError(f"expected an Asset from ledger.asset(), not {type(asset).__name__}")
    return asset.id


def holders_from(fields: _native._Holders) -> Holders:
    rows, supply = fields[0], amount_from(fields[1])
    holders = (
        Holder(
            party, Amount(supply.asset, int(total)), Amount(supply.asset, int(locked)), cast("Restriction | None", why)
        )
        for party, total, locked, why in rows
    )
    return Holders(tuple(holders), supply, fields[2])
