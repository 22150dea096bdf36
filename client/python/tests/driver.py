#!/usr/bin/env python3
"""Translates JSON lines into calls of the public API, for the conformance scenarios and `chaos run --driver`."""

from __future__ import annotations

import argparse
import asyncio
import concurrent.futures
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import Any

import seriatim as s

Json = dict[str, Any]
EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


class BlockingSigner:
    def __init__(self, key: s.Key, fault: str | None) -> None:
        self.party, self.key, self.fault = key.party, key, fault
        self.public_key = key.public_key

    def sign(self, request: s.SigningRequest) -> bytes:
        if self.fault == "error":
            raise ConnectionError("the key service is down")
        if self.fault == "refuse":
            raise s.SignerRefusal("over the limit")
        if self.fault == "hang":
            threading.Event().wait()
        return bytes(64) if self.fault == "invalid_signature" else self.key.sign(request)


class AsyncSigner:
    def __init__(self, key: s.Key, fault: str | None) -> None:
        self.party, self.blocking = key.party, BlockingSigner(key, fault)
        self.public_key = key.public_key

    async def sign(self, request: s.SigningRequest) -> bytes:
        await (asyncio.Event().wait() if self.blocking.fault == "hang" else asyncio.sleep(0))
        return self.blocking.sign(request)


async def in_thread(function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    """Like asyncio.to_thread, but without a limit on concurrency, and without delaying the exit."""
    future: concurrent.futures.Future[Any] = concurrent.futures.Future()
    future.set_running_or_notify_cancel()

    def work() -> None:
        try:
            future.set_result(function(*arguments, **options))
        except Exception as error:  # noqa: BLE001 (the caller receives it)
            future.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return await asyncio.wrap_future(future)


def keys(seeds: list[str]) -> list[s.Key]:
    return [s.Key.from_seed(bytes.fromhex(seed)) for seed in seeds]


def policy(request: Json) -> s.Policy:
    roles = {name: s.Quorum(**request[name]) for name in ("spend", "admin", "recovery") if name in request}
    return s.Policy(**roles, recovery_delay=timedelta(milliseconds=request.get("delay_ms", 0)))


def encode(value: object) -> Json:
    match value:
        case s.Asset():
            return {"id": value.id, "decimals": value.decimals, "name": value.name}
        case s.Amount():
            decimal = None if value.decimal is None else f"{value.decimal:f}"
            return {"asset": value.asset.id, "decimal": decimal, "minor_units": str(value.minor_units)}
        case s.Balance():
            return {"available": value.available, "locked": value.locked, "total": value.total, "cursor": value.cursor}
        case s.Transfer():
            return {"payer": value.payer, "receiver": value.receiver, "amount": value.amount}
        case s.PolicyStatus():
            pending = value.pending_recovery
            return {"id": value.id, "revision": value.revision, "recovery": pending and pending.attempt}
        case s.Event():
            return {
                "settlement": value.settlement,
                "cursor": value.cursor,
                "party": value.party,
                "changes": value.changes,
            }
        case s.Settlement():
            fields = {name: getattr(value, name) for name in ("state", "transaction", "batch", "terms", "transfers")}
            references = [{"party": party, "reference": reference} for party, reference in value.references]
            time_ms = value.time and (value.time - EPOCH) // timedelta(milliseconds=1)
            return fields | {
                "references": references,
                "kind": value.kind,
                "time_ms": time_ms,
                "expires_ms": value.expires_at and (value.expires_at - EPOCH) // timedelta(milliseconds=1),
                "repeat": value.is_repeat,
            }
    raise TypeError(f"cannot encode {value!r}")


class Driver:
    def __init__(self, use_asyncio: bool) -> None:
        self.use_asyncio = use_asyncio
        self.api: Any = s.aio if use_asyncio else s
        self.ledger: Any = None
        self.accounts: dict[str, Any] = {}
        self.assets: dict[str, s.Asset] = {}

    async def serve(self) -> None:
        tasks = set()
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            if line.strip():
                task = asyncio.create_task(self.respond(line))
                tasks.add(task)
                task.add_done_callback(tasks.discard)

    async def respond(self, line: bytes) -> None:
        try:
            request = {name: value for name, value in json.loads(line).items() if value is not None}
            print(json.dumps({"id": request["id"]} | await self.outcome(request), default=encode), flush=True)
        except Exception:  # noqa: BLE001 (any other exception is a bug, which must fail the run)
            traceback.print_exc()
            os._exit(1)

    async def outcome(self, request: Json) -> Json:
        task = asyncio.create_task(self.execute(request))
        if "cancel_after_ms" in request:
            await asyncio.wait([task], timeout=request["cancel_after_ms"] / 1000)
            if task.cancel():
                return {"error": {"kind": "cancelled", "code": 0, "message": "the wait was cancelled"}}
        try:
            return {"ok": await task}
        except s.Error as error:
            fields = {name: getattr(error, name, None) for name in ("kind", "code", "reference", "original")}
            return {"error": fields | {"message": str(error)}}

    async def call(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        if self.use_asyncio:
            return await function(*arguments, **options)
        return await in_thread(function, *arguments, **options)

    async def execute(self, request: Json) -> object:
        match request["op"]:
            case "connect":
                options = {name: request.get(name) for name in ("endpoints", "ledger", "ca", "cert", "key")}
                timeout = request.get("timeout_ms", 30_000) / 1000
                self.ledger = await self.call(self.api.connect, timeout=timeout, **options)
                self.accounts, self.assets = {}, {}
                return None
            case "verify_proof":
                proof = request["proof"] if "proof" in request else bytes.fromhex(request["proof_hex"])
                provers = request.get("provers", [])
                trusted = s.TrustedKeys(request["trusted"]).with_provers(provers, required=len(provers))
                return await self.call(self.api.verify_proof, proof, trusted)
            case _ if self.ledger is None:
                raise s.Invalid("the driver is not connected")
            case "account":
                if "keys" in request:
                    signers = [self.signer(key, request) for key in keys(request["keys"])]
                    account = await self.call(self.ledger.account_with_keys, request["party"], signers)
                else:
                    account = await self.call(self.ledger.account, self.signer(*keys([request["seed"]]), request))
                self.accounts[request["account"]] = account
                return account.party
            case "cursor" | "earliest_cursor" | "close":
                return await self.call(getattr(self.ledger, request["op"]))
            case "cursor_at_time":
                return await self.call(self.ledger.cursor_at_time, EPOCH + timedelta(milliseconds=request["time_ms"]))
            case "follow":
                return await self.events(request)
            case "balances_at":
                balances = await self.call(self.ledger.balances_at, request["parties"], request["at"])
                return [balance for party in balances.values() for balance in party]
            case "transfer":
                return await self.transfer(request)
            case "merge":
                return await self.call(self.accounts[request["account"]].merge, await self.asset(request["asset"]))
            case "address":
                return {"address": s.address(request["message"]), "party": s.party_id(request["message"])}
            case "asset":
                return self.cache(await self.call(self.ledger.asset, request["asset"]))
            case "policy" | "complete_recovery":
                return await self.call(getattr(self.ledger, request["op"]), request["party"])
            case "prepare_change":
                status, action = await self.call(self.ledger.policy, request["party"]), request["action"]
                return bytes(getattr(status, action)(*([policy(request)] if "spend" in request else []))).hex()
            case "sign_change" | "change_policy":
                change = s.PolicyChange.from_bytes(bytes.fromhex(request["message"]))
                change = change.signed_by(*keys(request.get("keys", [])))
                if request["op"] == "sign_change":
                    return bytes(change).hex()
                return await self.call(self.ledger.change_policy, change)
            case _ if request["account"] not in self.accounts:
                raise s.Invalid("the account is not open")
            case "wait_for_attestation":
                settlement = await self.account_method(request | {"op": "wait"})
                return await self.call(self.ledger.wait_for_attestation, settlement)
            case "rotate_key":
                new = self.signer(*keys([request["new"]]), request)
                return (await self.call(self.accounts[request["account"]].rotate_key, request["old"], new)).status
            case "wait_for_recovery":
                return (await self.account_method(request)).attempt
            case "events":
                return await self.events(request)
        return await self.account_method(request)

    def signer(self, key: s.Key, request: Json) -> object:
        external = AsyncSigner if self.use_asyncio else BlockingSigner
        return external(key, request.get("signer_fault")) if request.get("external") else key

    async def account_method(self, request: Json, *further: object) -> Any:
        op = request["op"]
        arguments = [request[name] for name in ("reference", "symbol", "name", "decimals") if name in request]
        options: Json = {
            name: await self.amount(request[name]) for name in ("amount", "deliver", "receive") if name in request
        }
        if op == "balance":
            arguments.append(await self.asset(request["asset"]))
        options |= {name: request[name] for name in ("to", "payer", "at") if name in request}
        if op == "pay_many":
            arguments.append([(it["to"], await self.amount(it["amount"])) for it in request["payments"]])
        if op in ("propose", "offer", "complete"):
            options["to"] = request["counterparty"]
        if op in ("accept", "countersign", "reject", "capture"):
            options["from_"] = request["counterparty"]
        if op in ("accept", "countersign", "capture"):
            options["their_reference"] = request.get("their_reference")
        if op in ("countersign", "complete"):
            arguments.append(bytes.fromhex(request["message"]))
        if op in ("propose", "offer", "countersign", "complete", "hold") and "expires_in_ms" in request:
            options["expires_in"] = request["expires_in_ms"] / 1000
        if op not in ("proof", "balance", "balances", "proposals", "lookup") and "not_after_ms" in request:
            options["not_after"] = EPOCH + timedelta(milliseconds=request["not_after_ms"])
        if "timeout_ms" in request:
            options["timeout"] = request["timeout_ms"] / 1000
        result = await self.call(getattr(self.accounts[request["account"]], op), *arguments, *further, **options)
        if op in ("offer", "countersign"):
            return {"send": result.hex()} if isinstance(result, bytes) else {"settled": result}
        return self.cache(result) if op == "define_asset" else result

    async def transfer(self, request: Json) -> Any:
        legs = s.Legs()
        if "counterparty" in request:
            amount, theirs = await self.amount(request["amount"]), request.get("their_reference")
            legs = legs.capture(from_=request["counterparty"], amount=amount, their_reference=theirs)
        for leg in request["legs"]:
            legs = legs.pay(self.accounts[leg["account"]], to=leg["to"], amount=await self.amount(leg["amount"]))
        fields = {name: value for name, value in request.items() if name != "amount"}
        return await self.account_method(fields, legs)

    def stream(self, request: Json) -> Any:
        span = {name: request.get(name) for name in ("after", "until")}
        if "parties" in request:
            return self.ledger.follow(request["parties"], **span)
        if "account" not in request:
            return self.ledger.follow_all(**span)
        accounts = [self.accounts[name] for name in (request["account"], *request.get("also", []))]
        return self.ledger.events(accounts, **span) if "also" in request else accounts[0].events(**span)

    async def events(self, request: Json) -> list[s.Event]:
        found: list[s.Event] = []
        deadline = time.monotonic() + request["wait_ms"] / 1000
        with self.stream(request) as events:
            try:
                while len(found) < request["limit"]:
                    if (event := await self.call(events.poll, max(0, deadline - time.monotonic()))) is None:
                        break
                    found.append(event)
            except s.Error:
                if not found or "until" in request:
                    raise
        return found

    async def amount(self, fields: Json) -> s.Amount:
        try:
            asset = await self.asset(fields["asset"])
        except s.Unavailable as error:
            # From a write, Unavailable would claim that the reference is unused.
            raise s.OutcomeUnknown(str(error)) from error
        if fields.get("decimal") is not None:
            return asset(fields["decimal"])
        return asset.minor_units(int(fields["minor_units"]))

    async def asset(self, id: str) -> s.Asset:
        return self.assets.get(id) or self.cache(await self.call(self.ledger.asset, id))

    def cache(self, asset: s.Asset) -> s.Asset:
        if asset.decimals is not None:
            self.assets[asset.id] = asset
        return asset


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--asyncio", action="store_true", help="use seriatim.aio instead of threads")
    asyncio.run(Driver(parser.parse_args().asyncio).serve())
