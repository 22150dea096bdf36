"""The exceptions. The extension creates them and sets their attributes."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from . import _native
    from ._values import Settlement


class Error(Exception):
    """The base class of the SDK's exceptions.

    Attributes:
        kind: The name of the error's category, such as ``"outcome_unknown"``.
        code: The error number, which ``seriatim explain`` describes.
        reference: The reference of the failed call, if it had one.
    """

    kind: ClassVar[str] = "error"
    code: int = 0
    reference: str | None = None


class Invalid(Error, ValueError):
    """An argument, a file or the state of the connection is invalid. This call submitted nothing."""

    kind = "invalid"
    code = 307


class Rejected(Error):
    """The call had no effect and never will, for example because of insufficient funds.

    An earlier call whose outcome is unknown may still settle, unless its ``not_after`` time has passed.
    """

    kind = "rejected"


class ReferenceConflict(Error):
    """The party has already used the reference for a different settlement."""

    kind = "reference_conflict"
    code = 419
    _original: _native._SettlementFields | None = None

    @property
    def original(self) -> Settlement | None:
        """The settlement that uses the reference, if the ledger still retains it."""
        from ._values import Settlement

        return None if self._original is None else Settlement(self._original)


class Unavailable(Error):
    """The ledger or the signer could not serve the call, which had no effect. Repeat it later."""

    kind = "unavailable"


class OutcomeUnknown(Error):
    """The write may have settled, or may still settle. Repeat the call with the same reference and arguments."""

    kind = "outcome_unknown"
    code = 304


class Pruned(Error):
    """The ledger no longer retains the history that the call needs. Reconcile from balances."""

    kind = "pruned"
    code = 308


class Restored(Error):
    """The ledger was restored from a backup and may have lost settlements. Connect again and reconcile."""

    kind = "restored"
    code = 321


class SignerRefusal(Exception):
    """Raise this in a signer to decline a transaction. The write then raises `Rejected` instead of `Unavailable`."""


BY_KIND = {error.kind: error for error in Error.__subclasses__()}
