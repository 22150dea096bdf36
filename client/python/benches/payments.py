#!/usr/bin/env python3
"""Measures asyncio payments from one party to one receiver, and prints the result as JSON."""

import argparse
import asyncio
import json
import time

import seriatim as s


async def measure(options: argparse.Namespace) -> dict[str, float]:
    async with s.aio.connect(options.endpoints, ledger=options.ledger) as ledger:
        payer, receiver = await ledger.account(s.Key.generate()), s.Key.generate().party
        usd = await payer.define_asset("USD", name="US dollar", decimals=2)
        funds, amount = usd("1000000000000"), usd("0.01")
        await payer.issue("funds", to=payer.party, amount=funds)
        payments = 0

        async def pay_until(deadline: float) -> None:
            nonlocal payments
            while time.monotonic() < deadline:
                payments += 1
                await payer.pay(f"P-{payments}", to=receiver, amount=amount)

        started, thread_started, process_started = time.monotonic(), time.thread_time(), time.process_time()
        await asyncio.gather(*(pay_until(started + options.seconds) for _ in range(options.concurrency)))
        seconds = time.monotonic() - started
        result = {
            "payments_per_second": round(payments / seconds),
            "payments": payments,
            "seconds": round(seconds, 3),
            "concurrency": options.concurrency,
            "event_loop_cpu_us_per_payment": round((time.thread_time() - thread_started) * 1e6 / payments, 2),
            "process_cpu_us_per_payment": round((time.process_time() - process_started) * 1e6 / payments, 2),
        }
        spent = funds - (await payer.balance(usd)).available
        if spent.minor_units != payments * amount.minor_units:
            raise SystemExit(f"{payments} payments of {amount} were reported, but the payer spent {spent}")
        return result


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoints", required=True, help="the nodes' addresses, separated by commas")
    parser.add_argument("--ledger", default="dev", help="the ledger's name (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=10, help="the duration (default: %(default)s)")
    parser.add_argument("--concurrency", type=int, default=2000, help="payments in flight (default: %(default)s)")
    print(json.dumps(asyncio.run(measure(parser.parse_args()))))
