"""An in-memory ledger for the tests of applications."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from . import _native, aio
from ._blocking import Ledger
from ._calls import run
from ._convert import Duration, from_unix_millis, to_millis
from ._errors import Invalid
from ._proofs import TrustedKeys

__all__ = ["Backup", "LocalLedger"]


@dataclass(frozen=True)
class Backup:
    """The state of an in-memory ledger at one point in time, created by `LocalLedger.backup`."""

    ledger: str
    _state: _native.Backup


class LocalLedger:
    """An in-memory ledger that applies the production rules. The test controls its clock and its failures.

    The ledger outlives its connections, so a test can simulate an application's restart by connecting again.
    """

    def __init__(self, name: str = "test") -> None:
        self._name = name
        self._native = _native.LocalLedger(name)

    def connect(self, *, timeout: Duration = 30) -> Ledger:
        """Open a blocking connection. Timeouts are measured in real time."""
        return Ledger(self._name, run(self._native.connect(to_millis("timeout", timeout))))

    def connect_async(self, *, timeout: Duration = 30) -> aio.Connecting:
        """Open an asyncio connection. Timeouts are measured in real time."""
        return aio.Connecting(self._name, self._native.connect(to_millis("timeout", timeout)))

    @property
    def trusted(self) -> TrustedKeys:
        """The keys that verify this ledger's proofs."""
        return TrustedKeys(self._native.trusted())

    def now(self) -> datetime:
        """Return the ledger's time, which starts at the current time and changes only through `advance`."""
        return from_unix_millis(self._native.now())

    def advance(self, duration: Duration) -> None:
        """Move the clock forward, so that proposals, offers and ``not_after`` times expire."""
        self._native.advance(to_millis("duration", duration))

    def lose_responses(self, count: int = 1) -> None:
        """Execute the next `count` submissions, but lose their responses. The SDK retries them."""
        self._native.lose_responses(count)

    def lose_requests(self, count: int = 1) -> None:
        """Lose the next `count` submissions before they are executed. The SDK retries them."""
        self._native.lose_requests(count)

    def hold_writes(self) -> None:
        """Delay all submissions until `recover`. Writes raise `OutcomeUnknown` at their timeout, and commit later."""
        self._native.hold_writes()

    def stop(self) -> None:
        """Make the ledger unreachable until `recover` is called."""
        self._native.stop()

    def recover(self) -> None:
        """Make the ledger reachable, execute held writes, and cancel the failures that have not happened yet."""
        self._native.recover()

    def prune(self, *, references: bool = False) -> None:
        """Prune all batches except the latest, with their events and proofs, and optionally their references."""
        self._native.prune(references)

    def backup(self) -> Backup:
        """Copy the ledger's current state."""
        return Backup(self._name, self._native.backup())

    def restore(self, backup: Backup) -> None:
        """Discard everything since the backup. Existing connections and all existing cursors then raise `Restored`."""
        if backup.ledger != self._name:
            raise Invalid(f"the backup belongs to the ledger {backup.ledger!r}, not to {self._name!r}")
        self._native.restore(backup._state)
