"""The content of a signing policy."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TypeAlias

from . import _native
from ._convert import MILLISECOND, from_unix_millis, to_millis
from ._errors import Invalid

PublicKey: TypeAlias = str
"""``ed25519:`` or ``p256:``, followed by the key in hexadecimal. A party's id stands for its founding key."""

KEYS_MAX = 16


@dataclass(frozen=True, slots=True)
class Quorum:
    """Any `threshold` of up to 16 different public keys."""

    threshold: int
    keys: Collection[PublicKey]

    def __post_init__(self) -> None:
        object.__setattr__(self, "keys", to_public_keys(self.keys))
        if not 1 <= self.threshold <= len(self.keys) <= KEYS_MAX:
            raise Invalid(
                f"the quorum requires {self.threshold} of {len(self.keys)} different keys: "
                f"list at most {KEYS_MAX} keys, and set a threshold between 1 and their number"
            )


@dataclass(frozen=True, slots=True)
class Policy:
    """The keys that act for a party. Derive one policy from another with `dataclasses.replace`.

    Attributes:
        spend: Signs transactions, including issuance.
        admin: Changes the policy, and vetoes a recovery.
        readers: Keys that only read on a private ledger. Spend and admin keys can read too.
        recovery: Replaces the policy if the admin keys are lost.
        recovery_delay: How long the admin keys have to veto a recovery, from one second to 365 days.
    """

    spend: Quorum
    admin: Quorum
    readers: Collection[PublicKey] = ()
    recovery: Quorum | None = None
    recovery_delay: timedelta = timedelta(hours=72)

    def __post_init__(self) -> None:
        if not all(isinstance(role, Quorum) for role in (self.spend, self.admin, self.recovery or self.admin)):
            raise TypeError("spend, admin and recovery must be quorums, such as Quorum(1, [key.public_key])")
        object.__setattr__(self, "readers", to_public_keys(self.readers))
        object.__setattr__(self, "recovery_delay", to_millis("recovery_delay", self.recovery_delay) * MILLISECOND)

    @classmethod
    def single(cls, key: PublicKey) -> Policy:
        """Return the policy in which one key both spends and administers."""
        return cls(Quorum(1, [key]), Quorum(1, [key]))


@dataclass(frozen=True, slots=True)
class RecoveryStatus:
    """A recovery that will replace a party's policy unless its admin keys veto it.

    Attributes:
        attempt: Counts the recoveries of the current policy, from 1.
        policy: The policy that the recovery will activate.
        started_at: The ledger's time at the start of the recovery.
        remaining: The rest of the delay at the time of the read.
    """

    attempt: int
    policy: Policy
    started_at: datetime
    remaining: timedelta


def to_public_key(key: PublicKey) -> PublicKey:
    if not isinstance(key, str):
        raise TypeError(f"a public key must be a str, such as key.public_key, not {type(key).__name__}")
    return _native.parse_public_key(key)


def to_public_keys(keys: Collection[PublicKey]) -> tuple[PublicKey, ...]:
    if isinstance(keys, str):
        raise TypeError("expected a list of public keys, not a single str")
    return tuple(sorted(set(map(to_public_key, keys))))


def to_policy(policy: Policy) -> _native._Policy:
    def fields(quorum: Quorum) -> _native._Quorum:
        return quorum.threshold, list(quorum.keys)

    recovery = None if policy.recovery is None else (fields(policy.recovery), policy.recovery_delay // MILLISECOND)
    return fields(policy.spend), fields(policy.admin), list(policy.readers), recovery


def policy_from(fields: _native._Policy) -> Policy:
    spend, admin, readers, recovery = fields
    if recovery is None:
        return Policy(Quorum(*spend), Quorum(*admin), readers)
    # A change from another machine may contain any delay.
    delay = to_millis("recovery_delay", recovery[1] / 1000) * MILLISECOND
    return Policy(Quorum(*spend), Quorum(*admin), readers, Quorum(*recovery[0]), delay)


def recovery_from(fields: _native._Recovery) -> RecoveryStatus:
    attempt, policy, started_at, remaining = fields
    return RecoveryStatus(attempt, policy_from(policy), from_unix_millis(started_at), remaining * MILLISECOND)
