"""The Python SDK of Seriatim, a distributed settlement ledger.

Every write takes a reference. To recover from any failure, repeat the call: a reference settles at most once, for as
long as the ledger retains it.

>>> import seriatim as s
>>> with s.in_memory() as ledger:  # or s.connect(["a:7400", "b:7400"], ledger="venue")
...     alice, bob = ledger.account(s.Key.generate()), ledger.account(s.Key.generate())
...     usd = alice.define_asset("USD", name="US dollar", decimals=2)
...     issued = alice.issue("I-1", to=alice.party, amount=usd("1000"))
...     for attempt in range(2):
...         paid = alice.pay("P-1", to=bob.party, amount=usd("100.50"))
...     print(bob.balance(usd).available)
100.50 USD

`seriatim.aio` has the same methods for asyncio, and `seriatim.testing` injects failures in tests.
"""

from . import _native, aio, testing
from ._base import Legs
from ._blocking import Account, Controller, Events, Ledger, connect, in_memory
from ._changes import PartyFile, PolicyChange, PolicyStatus, Rotation, ledger_id
from ._errors import (
    Error,
    Invalid,
    OutcomeUnknown,
    Pruned,
    ReferenceConflict,
    Rejected,
    Restored,
    SignerRefusal,
    Unavailable,
)
from ._issuers import Holder, Holders, Powers
from ._policy import Policy, PublicKey, Quorum, RecoveryStatus
from ._proofs import TrustedKeys, verify_proof
from ._signing import Key, KeySigner, Signer, SigningRequest, StoredKey
from ._values import (
    Amount,
    Asset,
    Balance,
    Cursor,
    Event,
    Kind,
    Party,
    Restriction,
    Settlement,
    State,
    Transfer,
    address,
    party_id,
)

__version__ = _native.VERSION

__all__ = [
    "Account",
    "Amount",
    "Asset",
    "Balance",
    "Controller",
    "Cursor",
    "Error",
    "Event",
    "Events",
    "Holder",
    "Holders",
    "Invalid",
    "Key",
    "KeySigner",
    "Kind",
    "Ledger",
    "Legs",
    "OutcomeUnknown",
    "Party",
    "PartyFile",
    "Policy",
    "PolicyChange",
    "PolicyStatus",
    "Powers",
    "Pruned",
    "PublicKey",
    "Quorum",
    "RecoveryStatus",
    "ReferenceConflict",
    "Rejected",
    "Restored",
    "Restriction",
    "Rotation",
    "Settlement",
    "Signer",
    "SignerRefusal",
    "SigningRequest",
    "State",
    "StoredKey",
    "Transfer",
    "TrustedKeys",
    "Unavailable",
    "address",
    "aio",
    "connect",
    "in_memory",
    "ledger_id",
    "party_id",
    "testing",
    "verify_proof",
]


def _use_public_names() -> None:
    """Keep the private modules' names out of tracebacks and stored pickles."""
    from dataclasses import is_dataclass
    from typing import get_type_hints

    for item in (globals()[name] for name in __all__):
        if is_dataclass(item):
            # Serialisation libraries would look up the annotations in the wrong module.
            item.__annotations__ = get_type_hints(item)
        if getattr(item, "__module__", "").startswith("seriatim._"):
            item.__module__ = __name__


_use_public_names()
