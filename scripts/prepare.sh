# Sourced by ./demo, ./test and .ci/run: installs what the build needs, keeps RocksDB's library so that it is compiled
# once per machine and not once per checkout, and finds or fetches libz3.

say() { printf '\033[1m%s\033[0m\n' "$*" >&2; }
stop() { printf 'error: %s\n' "$*" >&2; exit 1; }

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

# Programs that some tests start. A test that lacks one says so and is left out.
install_what_tests_use() {
    if command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ]; then
        (apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
            chromium chromium-driver docker.io docker-compose debootstrap iproute2 iptables jq openssl patchelf procps prometheus python3-venv strace xxd >/dev/null) >&2 || true
    fi
    # An S3 server. The rclone of Debian 12 is too old for that.
    local rclone="${XDG_CACHE_HOME:-$HOME/.cache}/seriatim-rclone"
    if [ ! -x "$rclone/bin/rclone" ] && command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$rclone" --channel conda-forge rclone >&2 || true
    fi
    export PATH="$PATH:$rclone/bin"
}

# The cache's folder is named after all that the library depends on.
use_rocksdb() {
    [ -z "${ROCKSDB_LIB_DIR:-}" ] || return 0
    # elsewhere cargo compiles it, one file at a time
    [ "$(uname -s)" = Linux ] || return 0
    local version key cache
    version=$(grep -A1 'name = "librocksdb-sys"' Cargo.lock | sed -n 's/version = "\(.*\)"/\1/p')
    key=$( (clang++ --version | head -1; uname -m; cat scripts/rocksdb.sh) | cksum | cut -d' ' -f1)
    cache="${XDG_CACHE_HOME:-$HOME/.cache}/seriatim/rocksdb-$version-$key"
    # ./demo asks for less optimisation, unless the usual library is there already
    [ -f "$cache/librocksdb.a" ] || cache+="${rocksdb_level:+-O$rocksdb_level}"
    if [ ! -f "$cache/librocksdb.a" ]; then
        say "Compiling RocksDB, once on this machine; that takes some minutes"
        scripts/rocksdb.sh "$cache" "${rocksdb_level:-}" || stop "RocksDB cannot be compiled: build it, and name its folder in ROCKSDB_LIB_DIR"
    fi
    export ROCKSDB_LIB_DIR="$cache" ROCKSDB_STATIC=1
}

# The version that is fetched where the system has none, or one older than the bindings want.
Z3_VERSION=5.4.0
# later wheels for arm64 need a newer glibc than Debian 12 has (deploy/docker/check-arm64)
[ "$(uname -m)" != aarch64 ] || Z3_VERSION=4.15.4
Z3_VERSION_MIN=4.13.3

libz3_cache() {
    printf '%s/seriatim/libz3-%s-%s' "${XDG_CACHE_HOME:-$HOME/.cache}" "$Z3_VERSION" "$(uname -m)"
}

# The wheel `z3-solver` holds the library as its makers build it.
fetch_libz3() {
    local cache="$1" unpacked
    say "Fetching libz3 $Z3_VERSION"
    unpacked=$(mktemp -d)
    python3 -m pip download --quiet --disable-pip-version-check --no-deps --only-binary=:all: \
        --dest "$unpacked" "z3-solver==$Z3_VERSION.*" >&2 &&
        python3 -m zipfile -e "$unpacked"/*.whl "$unpacked" &&
        mkdir -p "$cache" && cp "$unpacked"/z3/lib/libz3.so* "$cache/" ||
        stop "libz3 $Z3_VERSION_MIN or newer is missing: install it, and set Z3_LIBRARY_PATH_OVERRIDE to its folder"
    rm -rf "$unpacked"
}

use_libz3() {
    [ -z "${Z3_LIBRARY_PATH_OVERRIDE:-}" ] || return 0
    pkg-config --atleast-version="$Z3_VERSION_MIN" z3 2>/dev/null && return 0
    local cache
    cache=$(libz3_cache)
    [ -f "$cache/libz3.so" ] || fetch_libz3 "$cache"
    export Z3_NO_PKG_CONFIG=1 Z3_LIBRARY_PATH_OVERRIDE="$cache" Z3_SYS_Z3_VERSION="$Z3_VERSION"
}

# The system's jemalloc, where there is one; else cargo compiles it.
use_jemalloc() {
    [ -z "${JEMALLOC_OVERRIDE:-}" ] || return 0
    local library
    for library in "/usr/lib/$(uname -m)"-*/libjemalloc_pic.a; do
        [ ! -f "$library" ] || export JEMALLOC_OVERRIDE="$library"
    done
}

use_libraries() {
    use_rocksdb
    use_jemalloc
    use_libz3
}

prepare() {
    install_packages
    use_libraries
}

# Tests that need a program which is not installed say so in this list, which is printed at the end: of ./test, or of .ci/run,
# which runs more than it.
list_what_is_skipped() {
    [ -z "${SERIATIM_SKIPPED_LIST:-}" ] || return 0
    SERIATIM_SKIPPED_LIST=$(mktemp)
    export SERIATIM_SKIPPED_LIST
    at_end print_what_was_skipped
}

print_what_was_skipped() {
    say "Skipped: $(wc -l <"$SERIATIM_SKIPPED_LIST")"
    sed 's/^/  /' "$SERIATIM_SKIPPED_LIST" >&2
    rm -f "$SERIATIM_SKIPPED_LIST"
}
