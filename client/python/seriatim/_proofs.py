"""Offline verification of proofs."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass, replace

from . import _native
from ._calls import run
from ._convert import FilePath, to_party
from ._errors import Invalid
from ._values import Settlement


@dataclass(frozen=True, slots=True)
class TrustedKeys:
    """The public keys that a proof must be signed with. Get them from the operator, never from the proof's sender.

    Attributes:
        nodes: The ledger's id, the number of required signatures and the nodes' keys, separated by spaces.
        provers: The keys of the trusted provers.
        provers_required: The number of provers that must have attested the settlement.
    """

    nodes: str
    provers: tuple[str, ...] = ()
    provers_required: int = 0

    def __post_init__(self) -> None:
        if not bool(self.provers) <= self.provers_required <= len(self.provers):
            raise Invalid(f"cannot require {self.provers_required} attestations from {len(self.provers)} provers")

    @classmethod
    def of(cls, ledger: str, nodes: Iterable[str], *, required: int) -> TrustedKeys:
        """Require signatures from `required` of these nodes of the named ledger, normally a majority."""
        return cls(" ".join([_native.ledger_id(ledger), str(required), *nodes]))

    def with_provers(self, provers: Iterable[str], *, required: int) -> TrustedKeys:
        """Return keys that also require attestations from `required` of these provers."""
        return replace(self, provers=tuple(provers), provers_required=required)


def verify_proof(proof: str | bytes, trusted: TrustedKeys | FilePath) -> Settlement:
    """Verify a proof offline, and return the settlement that it proves.

    A valid proof may be for any settlement, so compare the transfers and references with those that you expect.

    Args:
        proof: The content of a proof, as returned by `Account.proof`.
        trusted: The path of a trust file from ``seriatim trust init``, or a fixed set of keys.

    Raises:
        Invalid: The proof does not prove exactly one completed settlement, or the trust file cannot be used.
    """
    return Settlement(run(verification(proof, trusted)))


def verification(proof: str | bytes, trusted: TrustedKeys | FilePath) -> _native.Call[_native.Settlement]:
    content = proof.encode() if isinstance(proof, str) else bytes(memoryview(proof))
    if isinstance(trusted, TrustedKeys):
        provers = [to_party(prover) for prover in trusted.provers]
        return _native.verify_with_keys(content, trusted.nodes, provers, trusted.provers_required)
    return _native.verify_with_file(content, os.fspath(trusted))
