"""A party's current policy, changes to it, and the file that records them."""

from __future__ import annotations

import inspect
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from . import _native
from ._convert import FilePath, to_party
from ._errors import Invalid
from ._policy import Policy, PublicKey, RecoveryStatus, policy_from, recovery_from, to_policy, to_public_key
from ._signing import LOG, KeySigner, SigningRequest, to_signature
from ._values import Party


@dataclass(frozen=True, slots=True)
class PolicyChange:
    """A change of a party's policy, with the signatures collected so far. `PolicyStatus` prepares it.

    Send ``bytes(change)`` to each officer, who decodes it with `from_bytes`, reviews the attributes, and signs it.
    This needs no connection. A change does not expire while the policy that it names is in force.

    Attributes:
        ledger: The ledger's id. Compare it with `ledger_id`.
        party: The party whose policy changes.
        previous: The id of the policy that must be in force, or None for the party's first policy.
        action: What the change does.
        attempt: The number of the recovery, unless the action is ``"set"``.
        policy: The new policy, for ``"set"`` and ``"start_recovery"``.
        signers: The keys that have signed. Their signatures are valid.
    """

    _encoded: bytes = field(repr=False)
    ledger: str = field(init=False)
    party: Party = field(init=False)
    previous: str | None = field(init=False)
    action: Literal["set", "start_recovery", "veto", "complete_recovery"] = field(init=False)
    attempt: int | None = field(init=False)
    policy: Policy | None = field(init=False)
    signers: tuple[PublicKey, ...] = field(init=False)

    def __post_init__(self) -> None:
        request, signatures = _native.decode_change(self._encoded)
        body = SigningRequest.from_bytes(request).body
        for name in "ledger", "party", "action", "attempt", "policy":
            object.__setattr__(self, name, body[name])
        object.__setattr__(self, "previous", body.get("policy_id"))
        object.__setattr__(self, "signers", tuple(key for key, _ in signatures))

    @classmethod
    def from_bytes(cls, encoded: bytes) -> PolicyChange:
        """Decode a change, and raise `Invalid` if it is malformed or has an invalid signature."""
        return cls(bytes(memoryview(encoded)))

    def __bytes__(self) -> bytes:
        return self._encoded

    @property
    def request(self) -> SigningRequest:
        """The request that each key signs."""
        return SigningRequest.from_bytes(_native.decode_change(self._encoded)[0])

    def signed_by(self, *keys: KeySigner) -> PolicyChange:
        """Return a copy that these keys have also signed. The call blocks while they sign."""
        change = self
        for key in keys:
            if inspect.iscoroutinefunction(key.sign):
                raise TypeError("for an async key, call with_signature(key.public_key, await key.sign(change.request))")
            change = change.with_signature(key.public_key, to_signature(key.sign(self.request)))
        return change

    def with_signature(self, key: PublicKey, signature: bytes) -> PolicyChange:
        """Return a copy with a key's signature of `request`, and raise `Invalid` if the signature does not verify."""
        return PolicyChange(_native.add_signatures(self._encoded, [(to_public_key(key), to_signature(signature))]))

    def merged_with(self, *copies: PolicyChange) -> PolicyChange:
        """Return a copy that also has the signatures of other copies of the same change."""
        if any(copy.request != self.request for copy in copies):
            raise Invalid("the changes differ: all officers must sign copies of one change")
        signatures = [signature for copy in copies for signature in _native.decode_change(bytes(copy))[1]]
        return PolicyChange(_native.add_signatures(self._encoded, signatures))


@dataclass(frozen=True, slots=True)
class PolicyStatus:
    """A party's policy at the time of a read. Its methods prepare unsigned changes for `Ledger.change_policy`.

    Attributes:
        party: The party.
        id: The id of the policy, or None while the founding key signs for the party.
        revision: The number of the party's committed changes, including recoveries and vetoes.
        policy: The policy, or None while the founding key signs for the party.
        pending_recovery: The recovery that has started, and has been neither vetoed nor completed.
    """

    party: Party
    id: str | None
    revision: int
    policy: Policy | None
    pending_recovery: RecoveryStatus | None
    _source: _native.PolicyStatus = field(repr=False, compare=False)

    def set(self, policy: Policy) -> PolicyChange:
        """Prepare a new policy. The current admin quorum, the new admin quorum and every new key must sign."""
        return PolicyChange(self._source.set(to_policy(policy)))

    def start_recovery(self, policy: Policy) -> PolicyChange:
        """Prepare a recovery. The recovery quorum, the new admin quorum and every new key must sign."""
        return PolicyChange(self._source.start_recovery(to_policy(policy)))

    def veto(self) -> PolicyChange:
        """Prepare the cancellation of the pending recovery. The admin quorum must sign."""
        return PolicyChange(self._source.veto())

    def complete_recovery(self) -> PolicyChange:
        """Prepare the completion of the pending recovery. It needs no signatures, but is refused during the delay."""
        return PolicyChange(self._source.complete_recovery())

    def check(self, change: PolicyChange) -> None:
        """Raise `Rejected` with the reason if the change lacks a signature or does not apply. Nothing is submitted."""
        self._source.check(bytes(change))


@dataclass(frozen=True, slots=True)
class Rotation:
    """A committed key rotation. Unless the account came from a file, store the last two attributes in a `PartyFile`.

    Attributes:
        status: The party's current policy.
        changes: All of the party's changes.
        marker_secret: Set if the founding key was replaced and is still among the account's keys.
    """

    status: PolicyStatus
    changes: tuple[PolicyChange, ...]
    marker_secret: bytes | None = field(repr=False)


@dataclass(frozen=True, slots=True)
class PartyFile:
    """A party and the locations of its keys, as `Ledger.account_from_file`, the wallet and desks read them.

    Attributes:
        party: The party.
        keys: Paths of key files, and PKCS#11 URIs.
        ledger: The id of the only ledger on which the file may be used. See `ledger_id`.
        marker_secret: The secret that a desk needs once the party has a policy. See `Ledger.marker_secret`.
        changes: The party's committed changes, which reveal and repair a rollback. See `Ledger.policy_changes`.
    """

    party: Party
    keys: Sequence[FilePath]
    ledger: str | None = None
    marker_secret: bytes | None = field(default=None, repr=False)
    changes: Sequence[PolicyChange] = field(default=(), repr=False)

    @classmethod
    def load(cls, path: FilePath) -> PartyFile:
        """Read a party file, or the party file beside a key file."""
        party, (keys, ledger, marker_secret, changes) = _native.load_party_file(os.fspath(path))
        return cls(party, tuple(keys), ledger, marker_secret, tuple(map(PolicyChange, changes)))

    def save(self, path: FilePath) -> None:
        """Create or update the file atomically. Attributes that have their defaults keep their stored values.

        Raises:
            Invalid: The file cannot be written, or holds anything other than this party's file.
        """
        if isinstance(self.keys, str):
            raise TypeError("keys must be a list of paths and URIs, not a single str")
        keys, changes = [os.fspath(key) for key in self.keys], [bytes(change) for change in self.changes]
        _native.save_party_file(os.fspath(path), to_party(self.party), (keys, self.ledger, self.marker_secret, changes))


def ledger_id(name: str) -> str:
    """Return the id of the ledger with this name, as it appears in signing requests and policy changes."""
    return _native.ledger_id(name)


def status_from(native: _native.PolicyStatus) -> PolicyStatus:
    party, id, revision, fields, recovery = native.fields()
    policy = None if fields is None else policy_from(fields)
    return PolicyStatus(party, id, revision, policy, None if recovery is None else recovery_from(recovery), native)


def status_after_change(native: _native.PolicyStatus) -> PolicyStatus:
    status = status_from(native)
    if status.revision == 1:
        LOG.warning(
            "%s now has a signing policy. Its desks, and counterparties that co-sign its swaps or verify its proofs, "
            "must upgrade to Seriatim 0.4.0 or later.",
            status.party,
        )
    return status


def rotation_from(fields: _native._Rotation) -> Rotation:
    status, changes, marker_secret = fields
    return Rotation(status_after_change(status), tuple(map(PolicyChange, changes)), marker_secret)
