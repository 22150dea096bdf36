# Sourced by .ci/run and scripts/nightly: the parts that they run, and how a part is run.

. deploy/blocks.sh

# typed PAGE WORDS: types the one block of commands of a page that has these words
typed() {
    local commands
    commands=$(block "$1" "$2") || stop "$1 has no block of commands, or several, with: $2"
    bash -euo pipefail -c "$commands"
}

# require_parts NAME...: stops unless $PARTS has each of these names
require_parts() {
    local name
    for name; do
        [[ -n $name && " ${PARTS[*]} " == *" $name "* && $name != *' '* ]] || stop "unknown part $name. Choose from: ${PARTS[*]}"
    done
}

results=() failures=0 replays="$target_dir/failed-seeds.txt"
# part SECONDS NAME [ARGUMENT...]: runs one of the functions below. If it is not done in time, it has failed.
part() {
    local seconds="$1" began=$SECONDS code=124 result=passed
    shift
    say "Part $*"
    if [ "$seconds" -gt 0 ]; then
        code=0
        timeout --kill-after=60 "$seconds" bash -euo pipefail -c '. scripts/prepare.sh; . scripts/ci.sh; "$@"' part "$@" </dev/null || code=$?
    fi
    if [ $code -ne 0 ]; then
        failures=$((failures + 1)) result="FAILED with exit code $code"
        [ $((SECONDS - began)) -lt "$seconds" ] || result="FAILED: out of time"
    fi
    results+=("$(printf '%6d s  %-20s %s' $((SECONDS - began)) "$*" "$result")")
}

# Prints how the parts ended, and fails if one did.
finish() {
    say "Parts"
    printf '%s\n' "${results[@]}" >&2
    [ ! -f "$replays" ] || { cat "$replays" >&2 && rm "$replays"; }
    [ $failures -eq 0 ] || stop "$failures of ${#results[@]} parts failed"
}

lints() { ./lint; }

tests() {
    typed README.md './test'
}

long_tests() { ./test --long; }

# After ./test, plain Cargo must find the same libraries without the scripts' variables, and so compile nothing.
plain_cargo() {
    local command compiled
    ./test --no-run
    # ./test compiles `prerequisites` only for build scripts.
    for command in "build --workspace --exclude prerequisites" "test --tests --no-run"; do
        # shellcheck disable=SC2086 # several words
        compiled=$(cargo $command --locked --message-format json-render-diagnostics | sed -n '/"fresh":false/s/.*"package_id":"\([^"]*\)".*/\1/p')
        [ -z "$compiled" ] || stop "cargo $command does not reuse the build of ./test. It compiled: $compiled"
    done
}

# Tests share a process here, and get none of the variables that ./test exports.
cargo_test() {
    scripts/setup
    cargo test --locked --no-fail-fast
}

compatibility() { scripts/check-compatibility; }

# new_seeds [SECONDS [DESK_SECONDS]]: simulates new seeds, by default for two minutes. Governors, SDK applications and signing policies
# get an eighth of the time each. Swaps, archives, private ledgers, impairments and split votes get a sixteenth, which books
# and issuer controls share. DESK_SECONDS, less than a quarter, go to desks and settlement days.
new_seeds() {
    [ $# -gt 0 ] || set -- 120
    local program="$target_dir/debug/seriatim-lab" reports code=0
    prepare
    build_quickly seriatim-lab
    reports=$(mktemp)
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 4 - ${2:-0}))s" --json >"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 8))s" --governors --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --swaps --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --archive --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --private --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 32))s" --books --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 32))s" --controls --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --sdk --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --sdk --private --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --policies --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --policies --private --json >>"$reports" || code=$?
    for workload in ${2:+--desks --day}; do
        "$program" chaos sim --seed "$(date +%s)" --for "$(($2 / 2))s" "$workload" --json >>"$reports" || code=$?
    done
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --faults SplitVote --json >>"$reports" || code=$?
    "$program" chaos sim --seed "$(date +%s)" --for "$(($1 / 16))s" --impairments --steps 1 --json >>"$reports" || code=$?
    # what failed; the commands that run it again come last in the log
    grep '"verdict":"violated"' "$reports" >&2 || true
    sed -n '/"verdict":"violated"/s/.*"replay":"\([^"]*\)".*/failed: \1/p' "$reports" >"$replays"
    rm "$reports"
    return $code
}

# All tests, with new cases for the property tests and enough seeds for the simulator's floors.
new_cases() {
    export PROPTEST_RNG_SEED=$(date +%s) SERIATIM_SIM_SEEDS=200
    say "PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
    ./test --all
}

contention() { scripts/find-flaky-tests; }

planted_bugs() {
    prepare
    cargo test --locked "${ALL_FEATURES[@]}" -p chaos-tests -p sequencer -p ledger -p state -p client -p seriatim-lab --features seriatim-lab/injected-bugs,client/injected-bugs,chaos-tests/injected-bugs,sequencer/injected-bugs,ledger/injected-bugs,state/injected-bugs \
        --lib --test suite --no-fail-fast -- --nocapture injected_bugs:: injected_bugs_are_detected
}

# build_release COMMIT: builds an earlier release, and prints the binary's path
build_release() {
    local source="$target_dir/release-$1"
    mkdir -p "$source"
    git archive "$1" | tar -xC "$source"
    (cd "$source" && cargo build --locked -p seriatim --target-dir target) && echo "$source/target/debug/seriatim"
}

# Rolling upgrades from real builds of releases 0.4.0 and 0.5.0. OLD_SERIATIM names one old binary to use instead.
mixed_versions() {
    local release new="$target_dir/debug/seriatim"
    prepare
    build_quickly seriatim
    if [ -n "${OLD_SERIATIM:-}" ]; then
        scripts/rehearse-upgrade "$OLD_SERIATIM" "$new"
        return
    fi
    for release in e2d8b61a 3a009664; do scripts/rehearse-upgrade "$(build_release $release)" "$new"; done
}

# The test requires a minimum number of faults, and one round of table repairs can take minutes.
long_faults() { SERIATIM_CHAOS_SECONDS=600 ./test seriatim-lab real_processes; }

# Availability during partial failures: in simulation, on three local nodes, and on five nodes across sites.
partial_failures() {
    local program="$target_dir/debug/seriatim-lab" seed
    local faults=block-connections,silent-name-server,kill-leader-and-dns,slow-disk,stall-disk,one-way,bridge,deaf-leader,partition-followers,freeze-leader
    prepare
    build_quickly seriatim
    build_quickly seriatim-lab
    seed=$(date +%s)
    "$program" chaos sim --seed "$seed" --count 500 --steps 4 \
        --faults BlockConnections,CutOneWay,Bridge,Partition,IsolateLeader,ChangeDiskSpeed,StallNode,CrashLeader
    "$program" chaos sim --seed "$seed" --count 500 --steps 1 --impairments
    rm -rf "$target_dir/partial-failures"
    "$program" chaos run --duration 5m --faults impairments --usual-log --out "$target_dir/partial-failures/impairments"
    "$program" chaos run --duration 5m --faults $faults --out "$target_dir/partial-failures/local"
    "$program" chaos run --duration 5m --faults $faults --nodes 5 --rtt 70ms --out "$target_dir/partial-failures/sites"
}

# Python applications, blocking and with asyncio, that are killed, paused and duplicated during all other faults.
client_faults() {
    local program="$target_dir/debug/seriatim-lab" driver
    prepare
    build_quickly seriatim
    build_quickly seriatim-lab
    driver="PYTHONPATH='$(client/python/develop)' python3 client/python/tests/driver.py"
    rm -rf "$target_dir/client-faults"
    "$program" chaos run --duration 5m --workloads bank --clients 2 --driver "$driver" --out "$target_dir/client-faults/blocking"
    "$program" chaos run --duration 5m --workloads bank --clients 2 --driver "$driver --asyncio" --out "$target_dir/client-faults/asyncio"
}

# Key rotation and recovery: 1,000 new seeds, and real processes with Ed25519 and P-256 keys.
key_rotation() {
    local program="$target_dir/debug/seriatim-lab"
    prepare
    build_quickly seriatim
    build_quickly seriatim-lab
    "$program" chaos sim --seed "$(date +%s)" --count 500 --policies
    "$program" chaos sim --seed "$(date +%s)" --count 500 --policies --private
    rm -rf "$target_dir/key-rotation"
    "$program" chaos run --duration 5m --workloads bank,policies --clients 2 --out "$target_dir/key-rotation"
}

fuzz_targets() { scripts/fuzz.sh; }

# The number formats of many locales, saved by LibreOffice as xlsx, xls and ods.
spreadsheets() {
    SERIATIM_FORMATS=$(realpath -m "$target_dir/formats")
    export SERIATIM_FORMATS
    mkdir -p "$SERIATIM_FORMATS"
    /usr/bin/python3 desk/trades/tests/workbooks/formats.py "$SERIATIM_FORMATS" --all
    ./test trades formats::
}

browser() {
    prepare
    build_quickly seriatim
    desk/tests/browser/run
}

java_clients() {
    install_packages default-jdk-headless libjakarta-annotation-api-java
    prepare
    build_quickly seriatim
    SERIATIM_PROGRAM="$target_dir/debug/seriatim" desk/tests/outside/run java
}

# SERIATIM_PROGRAM names a binary to package instead of the optimised build.
packages() {
    SERIATIM_PROGRAM=$(realpath -e "${SERIATIM_PROGRAM:-$(scripts/build-optimised)}")
    export SERIATIM_PROGRAM
    deploy/package/build
    deploy/package/test
}

sdk_packages() { scripts/check-sdk-packages; }

# SERIATIM_IMAGE and SERIATIM_HARNESS_IMAGE name images for Compose to use instead of building them.
deployments() {
    deploy/docker/with-engine deploy/compose/test
    deploy/kubernetes/test
}

# Builds a release as its workflow does, and runs the demo from the archive and from the image.
release_files() {
    local directory="$target_dir/release-files"
    rm -rf "$directory"
    deploy/docker/with-engine bash -euo pipefail -c '
        scripts/build-release "$0"
        cd "$0"
        sha256sum --check --strict SHA256SUMS
        for kind in deb whl; do grep -q "\.$kind\$" SHA256SUMS; done
        tar -xzf seriatim-[0-9]*-linux.tar.gz
        seriatim-*-linux/bin/seriatim demo --seconds 6
        image=$(docker load --input seriatim-*-image.tar.gz | sed -n "s/^Loaded image: //p")
        docker run --rm --network none "$image" demo --seconds 6' "$directory"
}

installs() { scripts/check-installs; }

readme() {
    typed README.md './demo'
}
