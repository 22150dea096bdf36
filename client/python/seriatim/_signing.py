"""Keys, and signers that keep their keys elsewhere."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import inspect
import itertools
import json
import logging
import os
import threading
from collections.abc import Awaitable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, NoReturn, Protocol

from . import _native
from ._calls import run
from ._convert import FilePath, from_unix_millis, to_party
from ._errors import Invalid, SignerRefusal
from ._policy import PublicKey, policy_from, to_public_key
from ._values import Party

LOG = logging.getLogger("seriatim")
IDLE_THREADS_MAX = 4
TIMEOUT_CHECK_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class SigningRequest:
    """A request for an external signer's signature.

    One transaction can carry many settlements, or none if it only splits or merges the party's own funds.

    Attributes:
        kind: ``"transaction"``, ``"read_credential"`` for reading a private ledger, or ``"policy_change"``, which only
            a `KeySigner` receives.
        message: The 48 bytes to sign.
        valid_until: The time at which the signature expires. A policy change does not expire.
        encoded: The canonical encoding of the content.
        body: The decoded content. A read credential has the keys ``ledger`` and ``party``. A transaction has
            ``ledger``, ``transaction``, ``signers``, and these lists of dictionaries:

            * ``references``: party, reference
            * ``inputs`` and ``outputs``: type (position, allocation or grant), owner, asset, minor_units.
              Allocations, which lock funds for a trade, also have terms, leg, return_to and expires_at.
            * ``terms``: action (propose, settle or reject), id, legs (payer, receiver, asset, minor_units)
            * ``command``: legs for which the ledger selects the inputs
            * ``supply``: asset, minor_units
            * ``assets``: asset, name, decimals

            A policy change has ``ledger``, ``party``, ``action``, ``attempt`` and ``policy``, as in `PolicyChange`.
            Once the party has a signing policy, every request has ``party`` and ``policy_id``.
    """

    kind: Literal["transaction", "read_credential", "policy_change"]
    message: bytes
    valid_until: datetime
    encoded: bytes = field(repr=False)
    body: Mapping[str, Any] = field(hash=False)
    _content: bytes = field(default=b"", repr=False, compare=False)

    @classmethod
    def from_bytes(cls, content: bytes) -> SigningRequest:
        """Decode ``bytes(request)`` on another machine. `message` is derived here, so it always matches `body`."""
        content = bytes(memoryview(content))
        message, encoded, decoded = _native.decode_request(content)
        body = json.loads(decoded, object_hook=convert_fields)
        return cls(body.pop("kind"), message, from_unix_millis(body.pop("valid_until")), encoded, body, content)

    def __bytes__(self) -> bytes:
        return self._content


class Signer(Protocol):
    """Signs for a party whose key is kept elsewhere, such as in an HSM or a key service."""

    @property
    def party(self) -> Party:
        """The party for which the signer signs."""

    def sign(self, request: SigningRequest, /) -> bytes | Awaitable[bytes]:
        """Return the 64-byte Ed25519 signature of ``request.message``, or raise an exception to refuse.

        A plain method runs on background threads, so it may block and must be thread-safe. With `seriatim.aio`, the
        method may also be ``async``. It then runs in the event loop that opened the account.
        """


class KeySigner(Protocol):
    """One key of a signing policy: a `Key`, a `StoredKey`, or your own object that calls a key service."""

    @property
    def public_key(self) -> PublicKey:
        """``ed25519:`` or ``p256:``, followed by the key in hexadecimal. A P-256 key is a SEC 1 point."""

    def sign(self, request: SigningRequest, /) -> bytes | Awaitable[bytes]:
        """As `Signer.sign`. A P-256 key signs the message's SHA-256 hash, and returns r and s, 32 bytes each."""


class Key:
    """An Ed25519 private key in this process. Create one with `generate`, `load` or `from_seed`."""

    __slots__ = ("_native",)

    def __init__(self, native: _native.Key) -> None:
        if not isinstance(native, _native.Key):
            raise TypeError("create a key with Key.generate(), Key.load() or Key.from_seed()")
        self._native = native

    @classmethod
    def generate(cls) -> Key:
        """Create a random key."""
        return cls.from_seed(os.urandom(32))

    @classmethod
    def from_seed(cls, seed: bytes) -> Key:
        """Derive a key from 32 secret bytes."""
        seed = bytes(memoryview(seed))
        if len(seed) != 32:
            raise Invalid(f"a seed must have 32 bytes, not {len(seed)}")
        return cls(_native.Key(seed))

    @classmethod
    def load(cls, path: FilePath) -> Key:
        """Read a file written by `save` or ``seriatim wallet keygen``.

        Raises:
            Invalid: The file is missing, malformed, or readable by other users.
        """
        return cls(_native.Key.load(os.fspath(path)))

    def save(self, path: FilePath) -> None:
        """Write the key to a new file that only its owner can read.

        Raises:
            Invalid: The file exists or cannot be written.
        """
        self._native.save(os.fspath(path))

    @property
    def party(self) -> Party:
        """The party for which the key signs."""
        return self._native.party()

    @property
    def public_key(self) -> PublicKey:
        """The key's name in a signing policy."""
        return f"ed25519:{self.party}"

    def sign(self, request: SigningRequest, /) -> bytes:
        """Sign a request. A `Signer` that enforces a policy can delegate to this method."""
        return self._native.sign(request.message)

    def __reduce__(self) -> NoReturn:
        raise TypeError("pickling a Key would expose its secret: pass the path of its file and call Key.load()")

    def __repr__(self) -> str:
        return f"<Key of {self.party}>"


class StoredKey:
    """A key in a file or an HSM. It does not identify a party, so pass it to `Ledger.account_with_keys`.

    Args:
        source: The path of a key file, or a PKCS#11 URI. The call blocks while it logs in to the HSM.
        create: Create the file with a new policy key if it does not exist. For an HSM, use ``seriatim key``.
    """

    __slots__ = ("_native", "_source")

    def __init__(self, source: FilePath, *, create: bool = False) -> None:
        self._native, self._source = run(_native.open_key(os.fspath(source), create))

    @property
    def source(self) -> str:
        """The key's absolute path or URI."""
        return self._source

    @property
    def public_key(self) -> PublicKey:
        """The key's name in a signing policy."""
        return self._native.public_key()

    def sign(self, request: SigningRequest, /) -> bytes:
        """Sign a request."""
        return run(self._native.sign(request.message))

    def __reduce__(self) -> NoReturn:
        raise TypeError("a StoredKey cannot be pickled: pass its source, and open it again")

    def __repr__(self) -> str:
        return f"<StoredKey {self.public_key}>"


class Signers:
    """Serves one connection's signing requests on daemon threads, so that a hung signer cannot prevent an exit.

    One thread always waits for the next request. The extension limits the concurrent requests of each signer.
    """

    def __init__(self, queue: _native.SigningQueue) -> None:
        self.queue = queue
        self.ids = itertools.count()
        self.signers: dict[int, tuple[Signer | KeySigner, asyncio.AbstractEventLoop | None]] = {}
        self.lock = threading.Lock()
        self.idle_threads = 0

    def open_account(
        self, ledger: _native.Ledger, signer: Signer, party: Party | None, loop: asyncio.AbstractEventLoop | None
    ) -> _native.Call[_native.Account]:
        if hasattr(signer, "public_key") and not hasattr(signer, "party"):
            raise TypeError("this key does not identify a party: use account_with_keys(party, [key])")
        if not (hasattr(signer, "party") and callable(getattr(signer, "sign", None))):
            raise TypeError(f"a signer must be a Key or have `party` and `sign(request)`, not {type(signer).__name__}")
        owner = to_party(signer.party if party is None else party)
        # A subclass may override sign().
        if type(signer) is Key:
            return ledger.account(owner, signer._native)
        signer_id = next(self.ids)
        call = ledger.external_account(owner, to_party(signer.party), signer_id)
        self.register(signer_id, signer, loop)
        return call

    def bind(self, ledger: _native.Ledger, key: KeySigner, loop: asyncio.AbstractEventLoop | None) -> _native.KeySigner:
        if type(key) is Key:
            return key._native.signer()
        if type(key) is StoredKey:
            return key._native
        if not (hasattr(key, "public_key") and callable(getattr(key, "sign", None))):
            raise TypeError(
                f"a key must be a Key or a StoredKey, or have `public_key` and `sign(request)`, not {type(key).__name__}"
            )
        signer_id = next(self.ids)
        native = ledger.external_key(to_public_key(key.public_key), signer_id)
        self.register(signer_id, key, loop)
        return native

    def register(self, signer_id: int, signer: Signer | KeySigner, loop: asyncio.AbstractEventLoop | None) -> None:
        if loop is None and inspect.iscoroutinefunction(signer.sign):
            raise TypeError("an async signer needs an event loop: connect with seriatim.aio")
        self.signers[signer_id] = signer, loop
        with self.lock:
            self.ensure_idle_thread()

    def ensure_idle_thread(self) -> None:
        if self.idle_threads == 0:
            threading.Thread(target=self.serve, name="seriatim-signer", daemon=True).start()
            self.idle_threads = 1

    def serve(self) -> None:
        while (message := run(self.queue.receive())) is not None:
            signer_id, request = message
            if request is None:
                self.signers.pop(signer_id, None)
                continue
            # Without another thread, for example during interpreter shutdown, requests wait for this thread.
            with self.lock, contextlib.suppress(RuntimeError):
                self.idle_threads -= 1
                self.ensure_idle_thread()
            self.respond(signer_id, request)
            with self.lock:
                if self.idle_threads >= IDLE_THREADS_MAX:
                    return
                self.idle_threads += 1

    def respond(self, signer_id: int, request: _native.SigningRequest) -> None:
        entry = self.signers.get(signer_id)
        if entry is None or not request.is_awaited():
            request.fail("the request timed out")
            return
        signer, loop = entry
        try:
            signature = signer.sign(SigningRequest.from_bytes(request.content))
            if inspect.isawaitable(signature):
                signature = await_signature(signature, loop, request)
            request.respond(to_signature(signature))
        except SignerRefusal as refusal:
            request.refuse(str(refusal).encode(errors="replace").decode())
        except BaseException as error:
            request.fail(f"the signer raised {error!r}")
            LOG.info("An external signer failed", exc_info=True)


def convert_fields(fields: dict[str, Any]) -> dict[str, Any]:
    if "minor_units" in fields:
        fields["minor_units"] = int(fields["minor_units"])
    if "expires_at" in fields:
        fields["expires_at"] = from_unix_millis(fields["expires_at"])
    if fields.get("policy") is not None:
        fields["policy"] = policy_from(fields["policy"])
    return fields


def to_signature(signature: object) -> bytes:
    if not isinstance(signature, (bytes, bytearray)) or len(signature) != 64:
        raise TypeError("sign() must return the 64 bytes of an Ed25519 signature, or of r and s (not DER) for P-256")
    return bytes(signature)


def await_signature(
    signature: Awaitable[bytes], loop: asyncio.AbstractEventLoop | None, request: _native.SigningRequest
) -> bytes:
    """Await a signature in the loop, and cancel it if the request times out."""
    if loop is None or loop.is_closed():
        if inspect.iscoroutine(signature):
            signature.close()
        raise RuntimeError("an async signer needs an event loop: open the account with seriatim.aio in a running loop")

    async def wait() -> bytes:
        return await signature

    future = asyncio.run_coroutine_threadsafe(wait(), loop)
    while not future.done() and request.is_awaited():
        concurrent.futures.wait([future], TIMEOUT_CHECK_SECONDS)
    future.cancel()
    return future.result()
