"""Verifies a settlement's proof by encoding.md alone, and prints its verdict. Needs `pip install blake3 pynacl`."""

import argparse
import hashlib
import io
import json
import re
import sys
from collections.abc import Iterator
from decimal import Decimal
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace as Value
from typing import Any, NamedTuple

from blake3 import blake3
from nacl import bindings as sodium
from nacl.exceptions import CryptoError

# The page's tables. `|` separates kinds, in the order of their tags. An Id also stands for a Party: both are 32 bytes.
TYPES = {
    "Transaction": "body:Body atomic:Id? signatures:[Signature]",
    "Body": "cluster:Id group:u16 valid_until:u64 nonce:u64 seen_head:SeenHead? signers:[Id] notes:Notes intent:Intent",
    "SeenHead": "size:u64 log_root:Id",
    "Asset": "issuer:Id symbol:Symbol",
    "Input": "transaction:Id index:u16 contract:Contract unlock:Unlock",
    "GrantReference": "transaction:Id index:u16 contract:Contract",
    "SupplyChange": "asset:Asset quantity:Quantity",
    "TermsEntry": "action:Action terms:Terms",
    "Terms": "legs:[Leg] nonce:u64",
    "Leg": "payer:Id receiver:Id asset:Asset quantity:Quantity",
    "Intent": "movements inputs:[Input] references:[GrantReference] outputs:[Contract] supply:[SupplyChange] terms:[TermsEntry] | command command:Command",
    "Command": "transfer asset:Asset payer:Id owner:Id quantity:Quantity | settle terms:Terms",
    "Contract": "position asset:Asset owner:Id quantity:Quantity | grant asset:Asset owner:Id"
    " | allocation terms:Id leg:u16 asset:Asset quantity:Quantity payer:Id return_to:Id expires_at:u64",
    "Note": "reference party:Id reference:Text140 target:Target | description asset:Asset name:Text64 decimals:Decimals",
    "Target": "payment index:u16 | terms index:u16",
    "Unlock": "owner | settle | withdrawn | reject | expired",
    "Action": "proposed | settled | rejected",
    "Record": "sequence:u64 transaction:Id stamp:u64 log_time:u64 outcome:u8 chosen:[Id]",
    "Head": "cluster:Id group:u16 batch:u64 size:u64 log_root:Id unspent:Id log_time:u64 epoch:u64",
    "Signed": "key:Id signature:Signature",
    "SignedDescription": "description:FirstDescription signatures:[Signed]",
    "FirstDescription": "cluster:Id group:u16 sequence:u64 asset:Asset name:Text64 decimals:Decimals",
    "Findings": "statement:Statement verdict:Verdict checker:u16 encoder:u16 solver:String patterns:[Id] "
    + "_:u64 " * 9
    + "undecided:u64 _:u64 _:u64 predecessor:Id",
    "Statement": "version:u16 cluster:Id group:u16 first_batch:u64 last_batch:u64 before:Frontier after:Frontier evidence:[Id]",
    "Frontier": "batch:u64 standing:Flag size:u64 log_root:Id unspent:Id real_time:u64 log_time:u64 epoch:u64",
    "Named": "sequence:u64? transaction:Id",
    "Verdict": "proved | refuted invariant:Invariant transactions:[Named] input:u16? output:Id? words:String | inconclusive why:String",
    "TransactionProof": "transaction:Bytes record:Record inclusion:[Id] head:Head signatures:[Signed] attestations:[Attested]",
    "Attested": "findings:Findings prover:Signed consistency:[Id]",
}
NUMBERS = {"u8": 1, "u16": 2, "u32": 4, "u64": 8, "Quantity": 16}
LARGEST = {"Flag": 1, "Invariant": 12, "Decimals": 38}
ORDER = 2**252 + 27742317777372353535851937790883648493
NEUTRAL = (1).to_bytes(32, "little")
STATES = ["settled", "proposed", "rejected", "withdrawn", "expired"]


class Trust(NamedTuple):
    ledger: str
    nodes: set[bytes]
    nodes_required: int
    provers: set[bytes]
    provers_required: int


def require(holds: object, otherwise: str) -> None:
    if not holds:
        raise ValueError(otherwise)


def take(source: io.BytesIO, size: int) -> bytes:
    require(len(taken := source.read(size)) == size, "the bytes end too early")
    return taken


def read(source: io.BytesIO, name: str) -> Any:
    """The next value of the type `name`. One that has fields keeps its bytes as `raw`."""
    start = source.tell()
    if name in NUMBERS:
        return int.from_bytes(take(source, NUMBERS[name]), "little", signed=name == "Quantity")
    if name in LARGEST:
        require((number := read(source, "u8")) <= LARGEST[name], f"{name} is too large")
        return number
    if name in ("Id", "Signature"):
        return take(source, 32 if name == "Id" else 64)
    if name in ("Bytes", "String"):
        content = take(source, read(source, "u32"))
        return content if name == "Bytes" else content.decode()
    if name in ("Symbol", "Text64", "Text140"):
        text = take(source, read(source, "u8")).decode()
        form = r"[A-Za-z0-9._-]{1,16}" if name == "Symbol" else r"(?! )[^\x00-\x1f\x7f-\x9f]+(?<! )"
        require(re.fullmatch(form, text) and len(text.encode()) <= (140 if name == "Text140" else 64), f"malformed {name}")
        return text
    if name == "Notes":
        if take(source, 1) != b"\2":
            source.seek(start)
            return []
        require(notes := read(source, "[Note]"), "an empty list of notes")
        return notes
    if name.endswith("?"):
        return read(source, name[:-1]) if read(source, "Flag") else None
    if name.startswith("["):
        return [read(source, name[1:-1]) for _ in range(read(source, "u32"))]
    kinds = TYPES[name].split("|")
    require((tag := read(source, "u8") if kinds[1:] else 0) < len(kinds), f"unknown kind of {name}")
    kind, *fields = kinds[tag].split() if kinds[1:] else [name, *kinds[0].split()]
    values = {field: read(source, its_type) for field, its_type in (each.split(":") for each in fields)}
    return Value(kind=kind, raw=source.getvalue()[start : source.tell()], **values)


def decode(content: bytes, name: str) -> Any:
    value = read(source := io.BytesIO(content), name)
    require(not source.read(), f"bytes after {name}")
    return value


def unhex(text: object) -> bytes:
    require(isinstance(text, str) and re.fullmatch("[0-9a-fA-F]*", text), "not hexadecimal")
    return bytes.fromhex(str(text))


def unpack(file: bytes) -> tuple[bytes, bytes | None, list[Value]]:
    """The canonical bytes, the subject and the signed descriptions of a file in any of its forms."""
    if file.startswith(b"\0"):
        return file, None, []
    text = file.decode("utf-16" if file[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    if not text.lstrip(" \t\r\n").startswith("{"):
        return unhex(re.sub("[ \t\r\n]", "", text)), None, []
    members = dict(pairs := json.loads(text, object_pairs_hook=tuple))
    require(len(members) == len(pairs), "a member is there twice")
    require(members.pop("check_with", "seriatim verify proof") == "seriatim verify proof", "another check_with")
    if set(members) == {"canonical"}:
        return unhex(members["canonical"]), None, []
    require(set(members) == {"canonical", "version", "subject", "descriptions"} and members["version"] == 2, "neither version 1 nor 2")
    return unhex(members["canonical"]), decode(unhex(members["subject"]), "Id"), decode(unhex(members["descriptions"]), "[SignedDescription]")


def digest(*parts: bytes) -> bytes:
    return blake3(b"".join(parts)).digest()


def signature_holds(key: bytes, message: bytes, signature: bytes) -> bool:
    """ZIP-215. libsodium's own verification is stricter, but it adds any points, and multiplies those of the group."""
    add, r, s = sodium.crypto_core_ed25519_add, signature[:32], int.from_bytes(signature[32:], "little")
    k = int.from_bytes(hashlib.sha512(r + key + message).digest(), "little") % ORDER
    try:
        for _ in range(3):
            r, key = add(r, r), add(key, key)
    except CryptoError:
        return False
    left = sodium.crypto_scalarmult_ed25519_base_noclamp((8 * s % ORDER).to_bytes(32, "little")) if s % ORDER else NEUTRAL
    right = sodium.crypto_scalarmult_ed25519_noclamp(k.to_bytes(32, "little"), key) if k and key != NEUTRAL else NEUTRAL
    return s < ORDER and left == add(r, right)


def signers(signatures: list[Value], message: bytes) -> set[bytes]:
    require(signatures and all(signature_holds(each.key, message, each.signature) for each in signatures), "a signature is missing or does not hold")
    return {each.key for each in signatures}


def walk(start: bytes, index: int, last: int, path: list[bytes]) -> tuple[bytes, bytes]:
    old = new = start
    for sibling in path:
        require(last, "a path is too long")
        if index % 2 or index == last:
            old, new = digest(b"\1", sibling, old), digest(b"\1", sibling, new)
            while index and not index % 2:
                index, last = index // 2, last // 2
        else:
            new = digest(b"\1", new, sibling)
        index, last = index // 2, last // 2
    require(not last, "a path is too short")
    return old, new


def consistent(one: Value, other: Value, path: list[bytes]) -> bool:
    small, large = sorted((one, other), key=lambda log: log.size)
    if small.size == large.size:
        return not path and small.log_root == large.log_root
    start, *rest = [small.log_root, *path] if small.size.bit_count() == 1 else path or [b""]
    index, last = small.size - 1, large.size - 1
    while index % 2:
        index, last = index // 2, last // 2
    return walk(start, index, last, rest) == (small.log_root, large.log_root)


def check_transaction(proof: Value, trust: Trust) -> Any:
    """Rules 3.1 to 3.3. Returns the body."""
    head, record, transaction = proof.head, proof.record, decode(proof.transaction, "Transaction")
    require(head.cluster == digest(b"seriatim cluster", trust.ledger.encode()), "the proof is of another ledger")
    nodes = signers(proof.signatures, b"seriatim sign hd" + digest(b"seriatim head...", head.raw))
    require(len(nodes & trust.nodes) >= trust.nodes_required, "too few trusted nodes signed")
    require(record.outcome == 0 and record.sequence < head.size, "not committed under this head")
    require(walk(digest(b"\0", record.raw), record.sequence, head.size - 1, proof.inclusion)[1] == head.log_root, "the record is not in the log")
    body, group = transaction.body, transaction.atomic
    require(record.transaction == digest(b"seriatim body...", body.raw), "the record is of another transaction")
    message = b"seriatim sign gm" + digest(b"seriatim member.", group, record.transaction) if group else b"seriatim sign tx" + record.transaction
    require(body.signers == sorted(set(body.signers)) and len(body.signers) == len(transaction.signatures), "not one signature for each signer")
    require(all(signature_holds(key, message, each) for key, each in zip(body.signers, transaction.signatures)), "a party's signature does not hold")
    return body


def check_attestations(proof: Value, trust: Trust) -> None:
    """Rules 3.5 and 3.6."""
    proved: set[bytes] = set()
    for attested in proof.attestations:
        findings, said, verdict = attested.findings, attested.findings.statement, attested.findings.verdict.kind
        prover = signers([attested.prover], b"seriatim sign at" + digest(b"seriatim finding", findings.raw)) & trust.provers
        require((said.version, said.cluster, said.group) == (1, proof.head.cluster, proof.head.group), "an attestation of another version or ledger")
        require(said.before.batch + 1 == said.first_batch <= said.last_batch == said.after.batch, "an attestation's batches do not fit")
        require(len(said.evidence) == said.last_batch - said.before.batch <= 1024, "an attestation's evidence does not fit")
        require(not (verdict == "proved" and findings.undecided), "proved, yet undecided")
        require(said.before.size <= proof.record.sequence < said.after.size, "an attestation of other transactions")
        require(consistent(said.after, proof.head, attested.consistency), "an attestation of another log")
        require(not (prover and verdict == "refuted"), "a trusted prover refutes it")
        proved |= prover if verdict == "proved" else set()
    require(len(proved) >= trust.provers_required, "too few trusted provers proved it")


def events(body: Value) -> Iterator[tuple[bytes, str, list[Value], bool]]:
    """The id, the event and the legs of each event, and whether it is a payment."""
    command = body.intent.command if body.intent.kind == "command" else None
    if command and command.kind == "settle":
        yield digest(b"seriatim terms..", command.terms.raw), "settled", command.terms.legs, False
    for entry in [] if command else body.intent.terms:
        yield digest(b"seriatim terms..", entry.terms.raw), entry.action.kind, entry.terms.legs, False
    for spent in [] if command else body.intent.inputs:
        if spent.contract.kind == "allocation" and spent.unlock.kind in STATES:
            yield spent.contract.terms, spent.unlock.kind, [], False
    for note in body.notes:
        if note.kind == "reference" and note.target.kind == "payment":
            paid = dict(enumerate([command] if command else body.intent.outputs)).get(note.target.index, note)
            require(paid.kind in ("position", "transfer"), "a reference to no payment")
            leg = Value(payer=note.party, receiver=paid.owner, asset=paid.asset, quantity=paid.quantity)
            yield digest(b"seriatim ref....", note.raw[1 : -len(note.target.raw)]), "settled", [leg], True


def verify(file: bytes, trust: Trust) -> tuple[str, list[Value]]:
    """The verdict, and the settlements that it is about. Raises ValueError if the file is refused."""
    canonical, subject, descriptions = unpack(file)
    require(canonical[:1] == b"\0" and (proofs := decode(canonical[1:], "[TransactionProof]")), "no proof of a transaction")
    require(all(a.record.sequence < b.record.sequence for a, b in pairwise(proofs)), "the transactions are out of order")
    found: dict[tuple[bytes, int], Value] = {}
    for proof in proofs:
        happened, sequence = list(events(check_transaction(proof, trust))), proof.record.sequence
        check_attestations(proof, trust)
        require(subject is None or any(event[0] == subject for event in happened), "a transaction is not about the subject")
        for its_id, event, legs, is_payment in happened:
            settlement = found.setdefault((its_id, sequence if is_payment else 0), Value(id=its_id, first=sequence, legs=[], events=[]))
            settlement.legs = settlement.legs or legs
            settlement.events.append((event != "settled", -sequence, STATES.index(event)))
            settlement.state = STATES[min(settlement.events)[2]]
    described: dict[bytes, Value | None] = {}
    for signed in descriptions:
        first, head = signed.description, proofs[-1].head
        nodes = signers(signed.signatures, b"seriatim sign ds" + digest(b"seriatim first..", first.raw))
        require((first.cluster, first.group) == (head.cluster, head.group) and first.asset.raw not in described, "a stray description")
        described[first.asset.raw] = first if len(nodes & trust.nodes) >= trust.nodes_required else None
    settlements = [found[key] for key in sorted(found) if subject in (None, key[0])]
    for settlement in settlements:
        for leg in settlement.legs:
            first = described.get(leg.asset.raw)
            leg.decimals = first.decimals if first and first.sequence < settlement.first else None
    states = {settlement.state for settlement in settlements} or {"committed"}
    return "mixed" if len(states) > 1 else states.pop(), settlements


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--cluster", required=True, help="the ledger's name")
    parser.add_argument("--node-key", required=True, action="append", type=unhex, help="a node that you trust; more than half have to sign")
    parser.add_argument("--prover-key", default=[], action="append", type=unhex, help="a prover that you trust; more than half have to prove")
    given = parser.parse_args()
    nodes, provers = set(given.node_key), set(given.prover_key)
    try:
        verdict, settlements = verify(given.file.read_bytes(), Trust(given.cluster, nodes, len(nodes) // 2 + 1, provers, len(provers) // 2 + bool(provers)))
    except (OSError, ValueError, RecursionError) as problem:
        sys.exit(f"refused: {problem}")
    print(verdict)
    for settlement in settlements:
        print(f"{settlement.id.hex()}: {settlement.state}")
        for leg in settlement.legs:
            amount = f"{leg.quantity} minor units of" if leg.decimals is None else f"{Decimal(f'{leg.quantity}e-{leg.decimals}'):f}"
            print(f"  {amount} {leg.asset.symbol}@{leg.asset.issuer.hex()} from {leg.payer.hex()} to {leg.receiver.hex()}")
    print("taken on trust: the keys that you gave, and that the transactions keep the rules that need no order (rule 3.4)")


if __name__ == "__main__":
    main()
