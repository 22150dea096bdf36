# Sourced by ./demo, ./test, ./lint and .ci/run: installs what the build needs, keeps RocksDB's library so that it is compiled
# once per machine and not once per checkout, and finds or fetches libz3.

say() { printf '\033[1m%s\033[0m\n' "$*" >&2; }
stop() { printf 'error: %s\n' "$*" >&2; exit 1; }

target_dir=${CARGO_TARGET_DIR:-target}
cache_dir="${XDG_CACHE_HOME:-$HOME/.cache}/seriatim"

at_end=()
# at_end FUNCTION: calls it when the script ends, however that is
at_end() {
    at_end+=("$1")
    trap 'for each in "${at_end[@]}"; do "$each"; done' EXIT
}

command -v cargo >/dev/null 2>&1 || stop "no Rust toolchain: install one with rustup (rustup.rs), then run this again"

# RocksDB is C++, and its bindings are made with libclang. The last two fetch libz3. Arguments are more packages.
install_packages() {
    local missing=() package
    for package in build-essential clang libclang-dev libjemalloc-dev pkg-config git python3 python3-pip "$@"; do
        dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
    done
    [ ${#missing[@]} -eq 0 ] && return
    command -v apt-get >/dev/null 2>&1 || stop "install by hand: ${missing[*]} (this is neither Debian nor Ubuntu)"
    say "Installing ${missing[*]}"
    local as_root=""
    [ "$(id -u)" -eq 0 ] || as_root="sudo"
    $as_root apt-get update -qq && $as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${missing[@]}" >/dev/null ||
        stop "installing ${missing[*]} failed"
}

# Programs that some tests start (scripts/needs.sh). Arguments are more packages.
install_what_tests_use() {
    if command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ]; then
        (apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
            cvc5 iproute2 iptables jq libxml2-utils nginx-light openssl procps prometheus python3-venv softhsm2 strace xxd z3 "$@" >/dev/null) >&2 || true
    fi
    # Debian 12 has no actionlint, and its rclone is too old to be an S3 server.
    local tool
    for tool in actionlint rclone; do
        if [ ! -x "$cache_dir-$tool/bin/$tool" ] && command -v micromamba >/dev/null; then
            micromamba create --quiet --yes --prefix "$cache_dir-$tool" --channel conda-forge $tool >&2 || true
        fi
    done
}

# use_rocksdb [--quick]. The folder is named after all that the library depends on.
use_rocksdb() {
    [ -z "${ROCKSDB_LIB_DIR:-}" ] || return 0
    # elsewhere cargo compiles it, one file at a time
    [ "$(uname -s)" = Linux ] || return 0
    local version key folder level=2
    version=$(grep -A1 'name = "librocksdb-sys"' Cargo.lock | sed -n 's/version = "\(.*\)"/\1/p')
    key=$( (clang++ --version | head -1; uname -m; cat scripts/rocksdb.sh) | cksum | cut -d' ' -f1)
    folder="$cache_dir/rocksdb-$version-$key"
    [ "${1:-}" != --quick ] || level=0 folder+=-O0
    if [ ! -f "$folder/librocksdb.a" ]; then
        say "Compiling RocksDB at optimisation level $level, once on this machine"
        scripts/rocksdb.sh "$folder" $level || stop "RocksDB cannot be compiled: build it, and name its folder in ROCKSDB_LIB_DIR"
    fi
    export ROCKSDB_LIB_DIR="$folder" ROCKSDB_STATIC=1
}

# The version that is fetched where the system has none, or one older than the bindings want.
Z3_VERSION=5.4.0
# later wheels for arm64 need a newer glibc than Debian 12 has (deploy/docker/check-arm64)
[ "$(uname -m)" != aarch64 ] || Z3_VERSION=4.15.4
Z3_VERSION_MIN=4.13.3

libz3_cache() {
    printf '%s/libz3-%s-%s' "$cache_dir" "$Z3_VERSION" "$(uname -m)"
}

# The wheel `z3-solver` holds the library as its makers build it.
fetch_libz3() {
    local folder="$1" unpacked
    say "Fetching libz3 $Z3_VERSION"
    unpacked=$(mktemp -d)
    python3 -m pip download --quiet --disable-pip-version-check --no-deps --only-binary=:all: \
        --dest "$unpacked" "z3-solver==$Z3_VERSION.*" >&2 &&
        python3 -m zipfile -e "$unpacked"/*.whl "$unpacked" &&
        mkdir -p "$folder" && cp "$unpacked"/z3/lib/libz3.so* "$folder/" ||
        stop "libz3 $Z3_VERSION_MIN or newer is missing: install it, and set Z3_LIBRARY_PATH_OVERRIDE to its folder"
    rm -rf "$unpacked"
}

use_libz3() {
    [ -z "${Z3_LIBRARY_PATH_OVERRIDE:-}" ] || return 0
    pkg-config --atleast-version="$Z3_VERSION_MIN" z3 2>/dev/null && return 0
    local folder
    folder=$(libz3_cache)
    [ -f "$folder/libz3.so" ] || fetch_libz3 "$folder"
    export Z3_NO_PKG_CONFIG=1 Z3_LIBRARY_PATH_OVERRIDE="$folder" Z3_SYS_Z3_VERSION="$Z3_VERSION"
}

# The system's jemalloc, where there is one; else cargo compiles it.
use_jemalloc() {
    [ -z "${JEMALLOC_OVERRIDE:-}" ] || return 0
    local library
    for library in "/usr/lib/$(uname -m)"-*/libjemalloc_pic.a; do
        [ ! -f "$library" ] || export JEMALLOC_OVERRIDE="$library"
    done
}

# Sets $llvm_profdata, the tool that merges profiles. It has to be of the compiler's LLVM.
use_llvm_profdata() {
    local version own
    version=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    own="$(rustc --print target-libdir)/../bin/llvm-profdata"
    [ -x "$own" ] || command -v "llvm-profdata-$version" >/dev/null || rustup component add llvm-tools >&2 ||
        install_packages "llvm-$version"
    llvm_profdata=$(command -v "$own" || command -v "llvm-profdata-$version") ||
        stop "llvm-profdata of LLVM $version is missing: rustup component add llvm-tools"
}

use_libraries() {
    use_rocksdb "$@"
    use_jemalloc
    use_libz3
}

# prepare --quick for the quick build, prepare for `cargo build --release`
prepare() {
    install_packages
    use_libraries "$@"
}

# With this package selected, every library has the same features, and so compiles once (lab/architecture/Cargo.toml).
ALL_FEATURES=(-p architecture)

# build_quickly PROGRAM: into $target_dir/debug
build_quickly() { cargo build --locked "${ALL_FEATURES[@]}" -p "$1" --bin "$1"; }

# use_cargo_tool NAME: installs `cargo NAME` into the cache if it is missing
use_cargo_tool() {
    export PATH="$PATH:$cache_dir/tools/bin"
    ! cargo "$1" --version >/dev/null 2>&1 || return 0
    say "Compiling cargo-$1, once on this machine; that takes some minutes"
    cargo install --locked --debug --root "$cache_dir/tools" "cargo-$1" || stop "install cargo-$1, then run this again"
}

# What this machine cannot test goes into a list, which the outermost script prints at its end.
list_what_is_skipped() {
    [ -z "${SERIATIM_SKIPPED_LIST:-}" ] || return 0
    SERIATIM_SKIPPED_LIST=$(mktemp)
    export SERIATIM_SKIPPED_LIST
    at_end print_what_was_skipped
}

print_what_was_skipped() {
    [ ! -s "$SERIATIM_SKIPPED_LIST" ] || say "Not tested on this machine"
    sort -u "$SERIATIM_SKIPPED_LIST" | sed 's/^/  /' >&2
    rm -f "$SERIATIM_SKIPPED_LIST"
}
