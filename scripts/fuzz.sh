#!/usr/bin/env bash
# Runs fuzz targets one after another, and prints a line of a table for each: fuzz.sh [SECONDS [TARGET...]], by default all of them for
# 60 seconds. A crash ends it, and leaves the input in lab/fuzz/artifacts. `./lint` compiles them.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/prepare.sh
prepare
use_cargo_tool fuzz
seconds=${1:-60} targets=("${@:2}")
[ ${#targets[@]} -gt 0 ] || mapfile -t targets < <(cargo fuzz list --fuzz-dir lab/fuzz)
# Without a sanitizer this runs on the stable toolchain. Our code has no `unsafe`.
options=(--fuzz-dir lab/fuzz --features libfuzzer --sanitizer none --dev --target-dir "$target_dir/fuzz")
cargo fuzz build "${options[@]}"
echo "| Target | Seconds | Executions |"
echo "|---|---|---|"
for name in "${targets[@]}"; do
    report=$(LD_LIBRARY_PATH="${Z3_LIBRARY_PATH_OVERRIDE:-}" cargo fuzz run "${options[@]}" "$name" -- \
        -max_total_time="$seconds" -print_final_stats=1 -rss_limit_mb=4096 2>&1) ||
        { printf '%s\n' "$report" | grep -v '^#' | tail -200 >&2; stop "$name failed"; }
    count=$(printf '%s\n' "$report" | sed -n 's/^stat::number_of_executed_units: *//p')
    echo "| $name | $seconds | $count |"
done
