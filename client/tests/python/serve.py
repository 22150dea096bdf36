"""Lets one process of docs/verify_proof.py verify many files, for client/tests/suite/verdicts/python.rs.

A request is a line of JSON and a file. Its answer is a line of JSON: the verifier's lines, or why it refuses.
"""

import functools
import json
import sys
from pathlib import Path
from types import SimpleNamespace

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "docs"))
import verify_proof

REQUIRE = verify_proof.require
# most files differ from the one before in one byte
verify_proof.signature_holds = functools.cache(verify_proof.signature_holds)
verify_proof.p256_signature_holds = functools.cache(verify_proof.p256_signature_holds)
verify_proof.decode = functools.lru_cache(verify_proof.decode)


def answer(file: bytes, trust: SimpleNamespace, skipped: str | None) -> list[str] | str:
    """`skipped` names a check that the verifier leaves out."""

    def leniently(holds: object, otherwise: str) -> None:
        REQUIRE(holds or otherwise == skipped, otherwise)

    verify_proof.require = leniently if skipped else REQUIRE
    try:
        return verify_proof.verify(file, trust)
    except ValueError as problem:
        return str(problem)


for line in sys.stdin.buffer:
    request = json.loads(line)
    trusted = SimpleNamespace(**request["trust"])
    trusted.node_key = [bytes.fromhex(key) for key in trusted.node_key]
    trusted.prover_key = [bytes.fromhex(key) for key in trusted.prover_key]
    print(json.dumps(answer(sys.stdin.buffer.read(request["bytes"]), trusted, request["skipped"])), flush=True)
