apiVersion: v2
name: seriatim
description: A distributed settlement ledger, with its nodes, validators, a prover and optionally a desk
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
