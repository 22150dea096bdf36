# Checks the dependencies against the RustSec database, which ./lint cannot rely on reaching.
name: Advisories

on:
  schedule:
    - cron: "47 0 * * *"
  workflow_call:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: |
          cargo install --locked --debug cargo-deny
          cargo deny --locked check advisories
