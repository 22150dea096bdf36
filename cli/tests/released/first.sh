#!/usr/bin/env bash
# A script that was written against the first release. It is never edited: what it does has to work for ever.
# ENDPOINT is a node's gRPC address, HTTP its HTTP address; `seriatim` is on the PATH.
set -euo pipefail
export SERIATIM_ENDPOINTS=$ENDPOINT
field() { python3 -c 'import json, sys; print(eval("it" + sys.argv[1], {"it": json.load(sys.stdin)}))' "$1"; }
expect() { [ "$1" = "$2" ] || { echo "line ${BASH_LINENO[0]}: $1 instead of $2" >&2; exit 1; }; }

ALICE=$(seriatim wallet --key alice.key keygen)
BOB=$(seriatim wallet keygen --key bob.key)
expect "$(seriatim wallet --key alice.key address)" "$ALICE"
expect "$(seriatim wallet --key alice.key party --json | field '["party"]')" "$ALICE"
expect "$(seriatim wallet --key alice.key issue CASH 1000 --json | field '["outcome"]')" committed
seriatim wallet --key bob.key issue BOND 50 | grep -q '^committed '
seriatim wallet --key alice.key propose "$BOB" 100 CASH 5 "BOND@$BOB" --expires-in 3600 | grep -q '^terms '
TERMS=$(seriatim wallet --key bob.key list-proposals --json | field '[0]["terms"]["id"]')
expect "$(seriatim wallet --key bob.key proposals | awk '/^terms/ { print $2 }')" "$TERMS"
TRANSACTION=$(seriatim wallet --key bob.key accept "$TERMS" --json | field '["detail"]["transaction"]')
expect "$(seriatim wallet --key alice.key balance --json | field '[0]["free"]')" "$(
    seriatim wallet --key alice.key balance | awk 'NR == 1 { print $1 }')"
expect "$(seriatim wallet --key bob.key history --json | field '[-1]["record"]["transaction"]')" "$TRANSACTION"
expect "$(seriatim wallet --key bob.key history --json | field '[-1]["net"][0]["quantity"] in ("100", "-5")')" True
expect "$(seriatim wallet --key bob.key transaction "$TRANSACTION" | field '["record"]["transaction"]')" "$TRANSACTION"
seriatim wallet --key bob.key transfer "$ALICE" 1 "CASH@$ALICE" >/dev/null
if seriatim wallet --key bob.key transfer "$ALICE" 1000000 "CASH@$ALICE" 2>/dev/null; then exit 1; fi

seriatim admin status --endpoint "$ENDPOINT" | grep -q ready
expect "$(seriatim admin members --json | field '["members"][0]["node"]')" 1
KEY=$(seriatim admin members --json | field '["members"][0]["key"]')
NAME=$(curl -sf "http://$HTTP/v1/cluster" | field '["name"]')
for _ in $(seq 50); do
    seriatim wallet --key bob.key receipt "$TRANSACTION" --output r.receipt
    if seriatim verify receipt r.receipt --cluster "$NAME" --node-key "$KEY" --require 1 2>/dev/null | grep -q '^proved'; then break; fi
    sleep 0.2
done
expect "$(seriatim verify receipt r.receipt --cluster "$NAME" --node-key "$KEY" --json | field '["valid"]')" True
expect "$(seriatim explain 206 --json | field '["name"]')" InputSpent

get() { curl -sf "http://$HTTP/v1/$1"; }
expect "$(get "holdings/$ALICE?limit=10" | field '["outputs"][0]["contract"]["kind"] in ("position", "allocation")')" True
expect "$(get "transactions/$TRANSACTION?consistency=local" | field '["record"]["outcome"]')" committed
expect "$(get status | field '["health"]')" ready
expect "$(get heads/latest | field '["head"]["batch"] > 0')" True
expect "$(get "receipts/$TRANSACTION" | field '["record"]["transaction"]')" "$TRANSACTION"
expect "$(get errors/308 | field '["name"]')" PositionUnavailable
expect "$(curl -s "http://$HTTP/v1/transactions/$ALICE" | field '["code"]')" 306
expect "$(curl -sN --max-time 2 "http://$HTTP/v1/updates?from=1&party=$BOB" | sed -n 's/^data: //p' | head -1 | field '["created"] != []')" True
