"""Verifies a settlement's proof by encoding.md alone, and prints its verdict.

Needs `pip install blake3 pynacl`, and `cryptography` for proofs with P-256 keys.
"""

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
from typing import Any

from blake3 import blake3
from nacl import bindings as sodium

# The page's tables. `|` begins a kind, in the order of the tags. Id also stands for Party, and u64 for Time.
LAYOUT = """
Transaction body:Body atomic:Id? signatures:[Signature] authorizations:Extension;
Asset issuer:Id symbol:Symbol;  SeenHead size:u64 log_root:Id;
Body cluster:Id group:u16 valid_until:u64 nonce:u64 seen_head:SeenHead? signers:[Id] notes:Notes intent:Intent;
Intent | movements inputs:[Input] references:[Output] outputs:[Contract] supply:[SupplyChange] terms:[TermsEntry]
    | command command:Command;  Command | transfer asset:Asset payer:Id owner:Id quantity:Quantity | settle terms:Terms;
Input output:Output unlock:Unlock;  Output transaction:Id index:u16 contract:Contract;  Terms legs:[Leg] nonce:u64;
Contract | position asset:Asset owner:Id quantity:Quantity | grant asset:Asset owner:Id
    | allocation terms:Id leg:u16 asset:Asset quantity:Quantity payer:Id return_to:Id expires_at:u64;
Leg payer:Id receiver:Id asset:Asset quantity:Quantity;  SupplyChange asset:Asset quantity:Quantity;
TermsEntry action:Action terms:Terms;  Action | proposed | settled | rejected;
Note | reference party:Id reference:Text140 target:Target | description asset:Asset name:Text64 decimals:Decimals;
Target | payment index:u16 | terms index:u16;  Unlock | owner | settle | withdrawn | reject | expired;
TransactionProof transaction:Bytes record:Record inclusion:[Id] head:Head signatures:[Signed] attestations:[Attested];
Record sequence:u64 transaction:Id stamp:u64 log_time:u64 outcome:Outcome;  Outcome | committed chosen:[Id];
Head cluster:Id group:u16 batch:u64 size:u64 log_root:Id unspent:Id log_time:u64 epoch:u64;
Attested findings:Findings prover:Signed consistency:[Id];  Signed key:Id signature:Signature;
Findings statement:Statement verdict:Verdict checker:u16 encoder:u16 solver:String patterns:[Id]
    _:u64 _:u64 _:u64 _:u64 _:u64 _:u64 _:u64 _:u64 _:u64 undecided:u64 _:u64 _:u64 predecessor:Id;
Statement version:u16 cluster:Id group:u16 first:u64 last:u64 before:Frontier after:Frontier evidence:[Id];
Frontier batch:u64 standing:Flag size:u64 log_root:Id unspent:Id real_time:u64 log_time:u64 epoch:u64;
Verdict | proved | refuted invariant:Invariant transactions:[Named] input:u16? output:Id? words:String
    | inconclusive why:String;  Named sequence:u64? transaction:Id;
Authorization | founding signature:Signature | policy id:PolicyId signatures:{KeySignature};
PolicyId version:u64 hash:Id;  KeySignature key:Key signature:Signature;  Key | ed25519 point:Id | p256 point:Point;
Policy spend:Quorum admin:Quorum readers:{Key} recovery:Recovery?;  Quorum threshold:u8 keys:{Key};
Recovery quorum:Quorum delay:u64;  SignedPolicy statement:PolicyStatement signatures:[Signed];
PolicyStatement cluster:Id group:u16 party:Id id:PolicyId policy:Policy since:u64 until:u64;
SignedDescription description:FirstDescription signatures:[Signed];
FirstDescription cluster:Id group:u16 sequence:u64 asset:Asset name:Text64 decimals:Decimals
"""
TYPES = {each.split()[0]: [kind.split() for kind in each.split("|")] for each in LAYOUT.split(";")}
SIZES = {"u8": 1, "u16": 2, "u32": 4, "u64": 8, "Quantity": 16, "Id": 32, "Point": 33, "Signature": 64}
LARGEST = {"Flag": 1, "Invariant": 12, "Decimals": 38, "Symbol": 16, "Text64": 64, "Text140": 140}
ORDER = 2**252 + 27742317777372353535851937790883648493
P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
NEUTRAL = (1).to_bytes(32, "little")
MARKERS = ("HOLD-MARKER", "seriatim.marker")
STATES = ["settled", "proposed", "rejected", "withdrawn", "expired"]


def require(holds: object, otherwise: str) -> None:
    if not holds:
        raise ValueError(otherwise)


def take(source: io.BytesIO, size: int) -> bytes:
    require(len(taken := source.read(size)) == size, "the bytes end too early")
    return taken


def read(source: io.BytesIO, name: str) -> Any:
    """The next value of the type `name`. One that has fields keeps its bytes as `raw`."""
    if size := SIZES.get(name):
        return take(source, size) if size > 16 else int.from_bytes(take(source, size), "little", signed=size == 16)
    if name in LARGEST:
        require((number := read(source, "u8")) <= LARGEST[name], f"{name} is out of range")
        if not name.startswith(("Symbol", "Text")):
            return number
        form = r"[A-Za-z0-9._-]+" if name == "Symbol" else r"(?! )[^\x00-\x1f\x7f-\x9f]+(?<! )"
        require(re.fullmatch(form, text := take(source, number).decode()), "a text is malformed")
        return text
    if name in ("Bytes", "String"):
        content = take(source, read(source, "u32"))
        return content if name == "Bytes" else content.decode()
    if name.endswith("?"):
        return read(source, name[:-1]) if read(source, "Flag") else None
    if name.startswith("["):
        return [read(source, name[1:-1]) for _ in range(read(source, "u32"))]
    if name.startswith("{"):
        items = read(source, f"[{name[1:-1]}]")
        require(all(a < b for a, b in pairwise(getattr(it, "key", it).raw for it in items)), "keys are out of order")
        return items
    if name == "Extension":
        require((marker := source.read(1)) in (b"", b"\2"), "an extension that no proof has")
        items = read(source, "[Authorization]") if marker else []
        require(not marker or any(it.kind == "policy" for it in items), "format 2 without a policy")
        return items
    start = source.tell()
    if name == "Notes":
        if not source.getvalue().startswith(b"\2", start):
            return []
        require(take(source, 1) and (notes := read(source, "[Note]")), "an empty list of notes")
        return notes
    plain, *kinds = TYPES[name]
    require(not kinds or (tag := read(source, "u8")) < len(kinds), f"a kind of {name} that no proof has")
    kind, *fields = kinds[tag] if kinds else plain
    values = {field: read(source, its_type) for field, its_type in (each.split(":") for each in fields)}
    return Value(kind=kind, raw=source.getvalue()[start : source.tell()], **values)


def decode(content: bytes, name: str) -> Any:
    value = read(source := io.BytesIO(content), name)
    require(not source.read(), "bytes follow the end")
    return value


def unhex(text: Any) -> bytes:
    require(isinstance(text, str) and re.fullmatch("[0-9a-fA-F]*", text), "not hexadecimal")
    return bytes.fromhex(text)


def unpack(file: bytes) -> tuple[bytes, bytes | None, list[Value], list[Value]]:
    """The canonical bytes, the subject, the descriptions and the policies of a file in any of its forms."""
    if file.startswith(b"\0"):
        return file, None, [], []
    text = file.decode("utf-16" if file[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    if not text.lstrip(" \t\r\n").startswith("{"):
        return unhex(re.sub("[ \t\r\n]", "", text)), None, [], []
    members = dict(pairs := json.loads(text, object_pairs_hook=tuple, parse_float=str))
    require(len(members) == len(pairs), "a member is there twice")
    require(members.pop("check_with", "seriatim verify proof") == "seriatim verify proof", "another check_with")
    canonical = unhex(members.pop("canonical", None))
    if not members:
        return canonical, None, [], []
    known = [(2, {"subject", "descriptions"}), (3, {"subject", "descriptions", "policies"})]
    require((members.pop("version", 1), set(members)) in known, "the members do not match a known version")
    policies = decode(unhex(members["policies"]), "[SignedPolicy]") if "policies" in members else []
    return canonical, unhex(members["subject"]), decode(unhex(members["descriptions"]), "[SignedDescription]"), policies


def digest(*parts: bytes) -> bytes:
    return blake3(b"".join(parts)).digest()


def signature_holds(key: bytes, message: bytes, signature: bytes) -> bool:
    """ZIP-215. libsodium's own verification is stricter, but it adds any points, and multiplies those of the group."""
    add, r, s = sodium.crypto_core_ed25519_add, signature[:32], int.from_bytes(signature[32:], "little")
    k = int.from_bytes(hashlib.sha512(r + key + message).digest(), "little") % ORDER
    try:
        for _ in range(3):
            r, key = add(r, r), add(key, key)
    except RuntimeError:  # no point of the curve
        return False
    times, base = sodium.crypto_scalarmult_ed25519_noclamp, sodium.crypto_scalarmult_ed25519_base_noclamp
    left = base((8 * s % ORDER).to_bytes(32, "little")) if s % ORDER else NEUTRAL
    return s < ORDER and left == add(r, times(k.to_bytes(32, "little"), key) if k and key != NEUTRAL else NEUTRAL)


def p256_signature_holds(key: bytes, message: bytes, signature: bytes) -> bool:
    # imported here, so that other proofs verify without this package
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric import ec, utils
    from cryptography.hazmat.primitives.hashes import SHA256

    r, s = int.from_bytes(signature[:32], "big"), int.from_bytes(signature[32:], "big")
    try:
        point = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), key)
        point.verify(utils.encode_dss_signature(r, s), message, ec.ECDSA(SHA256()))
    except (InvalidSignature, ValueError):
        return False
    return 2 * s < P256_ORDER


def signers(signatures: list[Value], message: bytes, what: str) -> set[bytes]:
    require(signatures and all(signature_holds(it.key, message, it.signature) for it in signatures), f"{what} is false")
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
    if small.size == large.size or not path:
        return not path and (small.size, small.log_root) == (large.size, large.log_root)
    start, *rest = [small.log_root, *path] if small.size.bit_count() == 1 else path
    index, last = small.size - 1, large.size - 1
    while index % 2:
        index, last = index // 2, last // 2
    return walk(start, index, last, rest) == (small.log_root, large.log_root)


def check_signatures(transaction: Value, record: Value, statements: list[Value]) -> None:
    """Rules 3.3 and 3.7, given the policy statements that enough trusted nodes signed."""
    body, group, its_id = transaction.body, transaction.atomic, record.transaction
    require(not (transaction.signatures and transaction.authorizations), "signatures in both formats")
    given = transaction.authorizations or [Value(kind="founding", signature=it) for it in transaction.signatures]
    require(len(given) == len(body.signers), "a party's signature is false")
    plain = b"seriatim sign gm" + digest(b"seriatim member.", group, its_id) if group else b"seriatim sign tx" + its_id
    for party, each in zip(body.signers, given):
        if each.kind == "founding":
            require(signature_holds(party, plain, each.signature), "a party's signature is false")
            continue
        approval = digest(b"seriatim approve", its_id, b"\1" + group if group else b"\0", party, each.id.raw)
        for it in each.signatures:
            holds = p256_signature_holds if it.key.kind == "p256" else signature_holds
            require(holds(it.key.point, b"seriatim sign pt" + approval, it.signature), "a party's signature is false")
        named, keys = (body.cluster, body.group, party, each.id), {it.key.raw for it in each.signatures}
        own = [it for it in statements if (it.cluster, it.group, it.party, it.id) == named]
        quorums = [it.policy.spend for it in own if it.since < record.sequence < it.until]
        is_met = any(keys <= {key.raw for key in it.keys} and len(keys) >= max(it.threshold, 1) for it in quorums)
        require(is_met, "the keys do not satisfy a stated policy")


def trusted_statements(policies: list[Value], trust: Value) -> Iterator[Value]:
    for each in policies:
        message = b"seriatim sign pf" + digest(b"seriatim inforce", each.statement.raw)
        if len(signers(each.signatures, message, "a policy statement") & set(trust.node_key)) >= trust.require:
            yield each.statement


def forced_holder(body: Value) -> Any:
    """The party whose funds a forced transaction moves. None for any other transaction."""
    if body.intent.kind == "command" or not (inputs := body.intent.inputs):
        return None
    intent, notes, asset = body.intent, body.notes, inputs[0].output.contract.asset
    issuer, own = asset.issuer, [it.output.contract for it in inputs] + intent.outputs[len(notes) :]
    holder, *others = {getattr(it, "return_to", None) or it.owner for it in own}
    has_power = issuer[0] in (2, 3) and issuer.endswith(b"CONTROL1") and asset.symbol not in MARKERS
    is_signed = {issuer, bytes([issuer[0] | 4]) + issuer[1:]} <= set(body.signers) and holder not in body.signers
    is_plain = all(it.kind != "grant" and it.asset == asset and it.quantity > 0 for it in own)
    if not (has_power and is_signed and is_plain) or others or intent.references or intent.supply or intent.terms:
        return None
    unlocks = {it.unlock.kind for it in inputs}
    match notes, intent.outputs:
        case [], _ if unlocks <= {"owner", "withdrawn"}:
            return holder
        case [Value(kind="reference") as note], [Value(kind="position") as paid, *_] if unlocks == {"owner"}:
            is_paid = (note.party, note.target.raw, paid.asset) == (issuer, bytes(3), asset) and paid.owner != holder
            return holder if is_paid else None
    return None


def checked_body(proof: Value, trust: Value, statements: list[Value]) -> Any:
    """Rules 3.1 to 3.4, and 3.7."""
    head, record, transaction = proof.head, proof.record, decode(proof.transaction, "Transaction")
    require(head.cluster == digest(b"seriatim cluster", trust.cluster.encode()), "the head is of another ledger")
    nodes = signers(proof.signatures, b"seriatim sign hd" + digest(b"seriatim head...", head.raw), "a head")
    require(len(nodes & set(trust.node_key)) >= trust.require, "too few trusted nodes signed")
    root = walk(digest(b"\0", record.raw), record.sequence, head.size - 1, proof.inclusion)[1]
    require(record.sequence < head.size and root == head.log_root, "the record is not in the log")
    body = transaction.body
    require(record.transaction == digest(b"seriatim body...", body.raw), "the record is of another transaction")
    check_signatures(transaction, record, statements)
    require((body.cluster, body.group) == (head.cluster, head.group), "the transaction is for another ledger")
    payers = [note.party for note in body.notes if note.kind == "reference"]
    if command := getattr(body.intent, "command", None):
        payers += [leg.payer for leg in (command.terms.legs if command.kind == "settle" else [command])]
    elif not forced_holder(body):
        payers += [it.output.contract.owner for it in body.intent.inputs if it.output.contract.kind == "position"]
    require(body.signers == sorted({*body.signers, *payers}), "a payer is not among the signers, or they are unsorted")
    return body


def check_attestations(proof: Value, trust: Value) -> None:
    """Rules 3.5 and 3.6."""
    verdicts, head = set(), proof.head
    for attested in proof.attestations:
        found, said = attested.findings, attested.findings.statement
        signers([attested.prover], b"seriatim sign at" + digest(b"seriatim finding", found.raw), "an attestation")
        require((said.version, said.cluster, said.group) == (1, head.cluster, head.group), "a foreign attestation")
        require(said.before.batch + 1 == said.first <= said.last == said.after.batch, "batches do not fit")
        require(len(said.evidence) == said.last - said.first + 1 <= 1024, "evidence does not fit")
        require(not (found.verdict.kind == "proved" and found.undecided), "proved, yet undecided")
        require(said.before.size <= proof.record.sequence < said.after.size, "other transactions are attested")
        require(consistent(said.after, head, attested.consistency), "another log is attested")
        verdicts.add((attested.prover.key, found.verdict.kind))
    trusted = [verdict for prover, verdict in verdicts if prover in trust.prover_key]
    require("refuted" not in trusted, "a trusted prover refutes it")
    require(trusted.count("proved") >= trust.require_provers, "too few trusted provers proved it")


def events(body: Value) -> Iterator[tuple[bytes, str, list[Value], bool]]:
    """The id, the name and the legs of each event, and whether it is a payment."""
    command = getattr(body.intent, "command", None)
    if command and command.kind == "settle":
        yield digest(b"seriatim terms..", command.terms.raw), "settled", command.terms.legs, False
    for entry in [] if command else body.intent.terms:
        yield digest(b"seriatim terms..", entry.terms.raw), entry.action.kind, entry.terms.legs, False
    for spent in [] if command else body.intent.inputs:
        if spent.output.contract.kind == "allocation" and spent.unlock.kind in ("withdrawn", "expired"):
            yield spent.output.contract.terms, spent.unlock.kind, [], False
    for note in body.notes:
        if note.kind == "reference" and note.target.kind == "payment":
            paid: Any = dict(enumerate([command] if command else body.intent.outputs)).get(note.target.index)
            require(paid and paid.kind in ("position", "transfer"), "a reference to no payment")
            leg = Value(payer=note.party, receiver=paid.owner, asset=paid.asset, quantity=paid.quantity)
            if holder := forced_holder(body):
                leg.payer, leg.label = holder, ", forced by the issuer"
            yield digest(b"seriatim ref....", note.raw[1 : -len(note.target.raw)]), "settled", [leg], True


def is_backed(payment: Value, body: Value) -> bool:
    """Whether the receiver's surplus lets a payment count."""
    if body.intent.kind == "command" or payment.receiver not in body.signers:
        return True
    settled = [leg for _, name, legs, _ in events(body) if name == "settled" for leg in legs]
    moves = [(it.asset.issuer, it, -1) for it in body.intent.supply]
    moves += [(leg.payer, leg, 1) for leg in settled] + [(leg.receiver, leg, -1) for leg in settled]
    for sign, contracts in ((1, body.intent.outputs), (-1, [it.output.contract for it in body.intent.inputs])):
        moves += [(getattr(it, "return_to", None) or it.owner, it, sign) for it in contracts if it.kind != "grant"]
    own = [sign * it.quantity for party, it, sign in moves if (party, it.asset) == (payment.receiver, payment.asset)]
    return bool(sum(own) >= 0)


def inferred_legs(body: Value) -> list[Value] | None:
    """The legs of a transaction without events, if it is one party's payment or issue."""
    if body.intent.kind == "command":
        paid = body.intent.command
        return [Value(payer=paid.payer, receiver=paid.owner, asset=paid.asset, quantity=paid.quantity)]
    moves = [(it.output.contract, -1) for it in body.intent.inputs] + [(it, 1) for it in body.intent.outputs]
    if any(it.kind != "position" for it, _ in moves) or any(it.quantity <= 0 for it in body.intent.supply):
        return None
    gains: dict[tuple[bytes, bytes], Value] = {}
    for it, sign in moves:
        gain = gains.setdefault((it.asset.raw, it.owner), Value(receiver=it.owner, asset=it.asset, quantity=0))
        gain.quantity += sign * it.quantity
    payers = [it.receiver for it in gains.values() if it.quantity < 0] + [it.asset.issuer for it in body.intent.supply]
    received = [it for _, it in sorted(gains.items()) if it.quantity > 0]
    return [Value(payer=payers[0], **vars(it)) for it in received] if len(payers) == 1 else None


def verify(file: bytes, trust: Value) -> list[str]:
    """The verdict, then each settlement that it is about, with its legs. Raises ValueError if the file is refused."""
    canonical, subject, descriptions, policies = unpack(file)
    statements = list(trusted_statements(policies, trust))
    require(canonical[:1] == b"\0" and (proofs := decode(canonical[1:], "[TransactionProof]")), "no transaction")
    require(all(a.record.sequence < b.record.sequence for a, b in pairwise(proofs)), "transactions are out of order")
    found: dict[tuple[bytes, int], list[Value]] = {}
    for proof in proofs:
        happened, sequence = list(events(body := checked_body(proof, trust, statements))), proof.record.sequence
        check_attestations(proof, trust)
        if len(proofs) == 1 and subject == proof.record.transaction:
            if not happened and (inferred := inferred_legs(body)) is not None:
                found[proof.record.transaction, sequence] = [Value(name="settled", legs=inferred, sequence=sequence)]
            continue
        require(subject in [None, *(event[0] for event in happened)], "a transaction is not about the subject")
        for its_id, name, legs, paid in happened:
            if subject in (None, its_id) and (not paid or is_backed(legs[0], body)):
                found.setdefault((its_id, sequence * paid), []).append(Value(name=name, legs=legs, sequence=sequence))
    described, head = {}, proofs[-1].head
    for first, signatures in ((each.description, each.signatures) for each in descriptions):
        nodes = signers(signatures, b"seriatim sign ds" + digest(b"seriatim first..", first.raw), "a description")
        require((first.cluster, first.group) == (head.cluster, head.group), "a description is of another ledger")
        require(first.asset.raw not in described, "an asset is described twice")
        described[first.asset.raw] = len(nodes & set(trust.node_key)) >= trust.require and first
    states, lines = set(), []
    for (its_id, _), history in sorted(found.items()):
        decisive = [it.name for it in history if it.name == "settled" or it.sequence == history[-1].sequence]
        states.add(state := min(decisive, key=STATES.index))
        lines.append(f"{its_id.hex()}: {state}")
        for leg in max((it.legs for it in history), key=len):
            amount = f"{leg.quantity} minor units of"
            if (first := described.get(leg.asset.raw)) and first.sequence < history[0].sequence:
                amount = format(Decimal(f"{leg.quantity}e-{first.decimals}"), "f")
            asset = f"{leg.asset.symbol}@{leg.asset.issuer.hex()}"
            lines.append(
                f"  {amount} {asset} from {leg.payer.hex()} to {leg.receiver.hex()}{getattr(leg, 'label', '')}"
            )
    return ["mixed" if len(states) > 1 else min(states, default="committed"), *lines]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--cluster", required=True, help="the ledger's name")
    parser.add_argument("--node-key", required=True, action="append", type=unhex, help="more than half have to sign")
    parser.add_argument("--prover-key", default=[], action="append", type=unhex, help="one of them has to prove it")
    given = parser.parse_args(namespace=Value())
    given.require, given.require_provers = len(set(given.node_key)) // 2 + 1, min(len(given.prover_key), 1)
    try:
        print(*verify(given.file.read_bytes(), given), sep="\n")
    except (OSError, ValueError, RecursionError) as problem:
        sys.exit(f"refused: {problem}")
    print("taken on trust: these keys, and that validators checked the other rules that need no order")
