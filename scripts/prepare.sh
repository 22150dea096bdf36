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

has_program() { command -v "$1" >/dev/null 2>&1; }

# Clang takes the C++ library of the newest GCC on the machine, whose headers may not be installed.
clang_compiles() { echo '#include <cstdint>' | clang++ -std=c++20 -fsyntax-only -x c++ - 2>/dev/null; }

has_libclang() {
    [ -z "${LIBCLANG_PATH:-}" ] || return 0
    local file
    for file in /usr/lib{,64,/*-linux-gnu,/llvm*/lib,/llvm*/lib64}/libclang{,-[0-9]*}.so*; do
        [ ! -e "$file" ] || return 0
    done
    return 1
}

# has_package NAME: whether the machine has what this Debian package provides, however it was installed
has_package() {
    case "$1" in
    build-essential) has_program cc && has_program c++ && has_program make && has_program ar ;;
    clang) has_program clang++ ;;
    libclang-dev) has_libclang ;;
    # It only saves time: without it, Cargo compiles jemalloc.
    libjemalloc-dev) [ -n "$(system_jemalloc)" ] || ! has_program apt-get ;;
    procps) has_program pkill ;;
    python3-pip) python3 -c 'import pip' 2>/dev/null ;;
    *) has_program "$1" || [[ "$(dpkg-query -W -f '${Status}' "$1" 2>/dev/null)" == *'ok installed' ]] ;;
    esac
}

install_with_apt() {
    has_program apt-get || stop "these Debian packages, or their equivalents, are missing: $*
Install them with this system's package manager, then run this again."
    say "Installing $*"
    local as_root=""
    [ "$(id -u)" -eq 0 ] || as_root="sudo"
    $as_root apt-get update -qq && $as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@" >/dev/null ||
        stop "installing $* failed: install them as root, then run this again"
}

# RocksDB is C++, and its bindings are made with libclang. Python and pip fetch libz3. Arguments are more packages.
install_packages() {
    [ "$(uname -s)" = Linux ] ||
        stop "Seriatim builds only on Linux. On macOS and Windows, run it with Docker Compose: deploy/compose/README.md"
    local missing=() package gcc
    for package in build-essential clang libclang-dev libjemalloc-dev pkg-config git python3 python3-pip "$@"; do
        has_package "$package" || missing+=("$package")
    done
    [ ${#missing[@]} -eq 0 ] || install_with_apt "${missing[@]}"

    ! clang_compiles || return 0
    gcc=$(clang++ -v 2>&1 | sed -n 's|^Selected GCC installation: .*/\([0-9][0-9]*\)[^/]*$|\1|p')
    [ -z "$gcc" ] || install_with_apt "libstdc++-$gcc-dev"
    clang_compiles || stop "clang++ cannot compile C++20 with <cstdint>: install the C++ headers of the GCC that 'clang++ -v' selects"
}

# available_gib [ROOT]: the available memory in whole GiB, within the limits of this process's control group and its ancestors
available_gib() {
    local root=${1:-} bytes controllers group mount file limit
    bytes=$(($(sed -n 's/^MemAvailable: *\([0-9]*\) kB/\1/p' "$root/proc/meminfo") * 1024))
    [ ! -r "$root/proc/self/cgroup" ] || while IFS=: read -r _ controllers group; do
        case ",$controllers," in
        ,,) mount=/sys/fs/cgroup file=memory.max ;;
        *,memory,*) mount=/sys/fs/cgroup/memory file=memory.limit_in_bytes ;;
        *) continue ;;
        esac
        while :; do
            limit=$(cat "$root$mount$group/$file" 2>/dev/null) || limit=max
            [[ ! "$limit" =~ ^[0-9]{1,18}$ ]] || [ "$limit" -ge "$bytes" ] || bytes=$limit
            [[ "$group" == */* ]] || break
            group=${group%/*}
        done
    done <"$root/proc/self/cgroup"
    echo $((bytes >> 30))
}

# How many compilers may run at once: one for each core, but at most one for each 2 GiB of available memory, which is about what
# the largest crates need.
compilers() {
    local cores limit
    cores=$(nproc) limit=$(($(available_gib) / 2))
    echo $((limit < 1 ? 1 : limit < cores ? limit : cores))
}

# Into how many pieces RocksDB is split. Fewer pieces are less work in total, but only an eighth fits into one GiB.
rocksdb_pieces() {
    local cores
    cores=$(nproc)
    echo $((cores < 8 && $(available_gib) >= 3 + cores ? cores : 8))
}

# Programs that some tests start (scripts/needs.sh). Arguments are more packages.
install_what_tests_use() {
    if command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ]; then
        (apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
            cvc5 golang-go iproute2 iptables jq libxml2-utils nginx-light openssl postgresql procps prometheus python3-gevent python3-venv softhsm2 strace tmux xxd z3 "$@" >/dev/null) >&2 || true
    fi
    # Debian 12 has neither actionlint nor cargo-deny, and its rclone is too old to be an S3 server.
    local tool
    for tool in actionlint cargo-deny rclone; do
        if [ ! -x "$cache_dir-$tool/bin/$tool" ] && command -v micromamba >/dev/null; then
            micromamba create --quiet --yes --prefix "$cache_dir-$tool" --channel conda-forge $tool >&2 || true
        fi
    done
}

# The directory's name identifies everything that the library depends on.
use_rocksdb() {
    [ -z "${ROCKSDB_LIB_DIR:-}" ] || return 0
    local version key folder
    version=$(grep -A1 'name = "librocksdb-sys"' Cargo.lock | sed -n 's/version = "\(.*\)"/\1/p')
    key=$( (clang++ --version | head -1; uname -m; cat scripts/rocksdb.sh) | cksum | cut -d' ' -f1)
    folder="$cache_dir/rocksdb-$version-$key"
    if [ ! -f "$folder/librocksdb.a" ]; then
        say "Compiling RocksDB, once on this machine; that takes some minutes"
        scripts/rocksdb.sh "$folder" || stop "RocksDB cannot be compiled: build it, and name its folder in ROCKSDB_LIB_DIR"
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

system_jemalloc() {
    local library
    for library in "/usr/lib/$(uname -m)"-*/libjemalloc_pic.a; do
        [ ! -f "$library" ] || { echo "$library" && return; }
    done
}

# The system's jemalloc, where there is one; else cargo compiles it.
use_jemalloc() {
    local library=${JEMALLOC_OVERRIDE:-$(system_jemalloc)}
    [ -z "$library" ] || export JEMALLOC_OVERRIDE="$library"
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
    use_rocksdb
    use_jemalloc
    use_libz3
    [ -n "${CARGO_BUILD_JOBS:-}" ] || [ "$(compilers)" -eq "$(nproc)" ] || export CARGO_BUILD_JOBS=$(compilers)
}

# replace_file FILE: with standard input. It leaves an equal file alone, because editors reload the workspace when it changes.
replace_file() {
    cat >"$1.$$"
    if cmp -s "$1.$$" "$1"; then rm "$1.$$"; else mv "$1.$$" "$1"; fi
}

# Gives plain Cargo and editors the variables that use_libraries has exported, so that they share the scripts' build.
configure_cargo() {
    local name value
    {
        echo "# Written by scripts/setup for this machine. Do not edit."
        [ -z "${CARGO_BUILD_JOBS:-}" ] || echo "build.jobs = $(compilers)"
        echo "[env]"
        for name in ROCKSDB_LIB_DIR ROCKSDB_STATIC JEMALLOC_OVERRIDE Z3_NO_PKG_CONFIG Z3_LIBRARY_PATH_OVERRIDE Z3_SYS_Z3_VERSION; do
            value=${!name:-} && value=${value//\\/\\\\}
            [ -z "$value" ] || printf '%s = "%s"\n' $name "${value//\"/\\\"}"
        done
    } | replace_file .cargo/local.toml
}

prepare() {
    install_packages
    use_libraries
    configure_cargo
}

# With this package selected, every library has the same features, and so compiles once (lab/workspace-features/Cargo.toml).
ALL_FEATURES=(-p workspace-features)

# build_quickly PROGRAM: into $target_dir/debug
build_quickly() { cargo build --locked "${ALL_FEATURES[@]}" -p "$1" --bin "$1"; }

# link_as_release PROGRAM: links the quick build into $target_dir/release, unless Cargo has built the program there.
# Cargo's own file is a link to, or a copy of, one in release/build.
link_as_release() {
    local link="$target_dir/release/$1" built
    for built in "$target_dir/release/build/$1"/*/out/"$1"; do
        ! cmp -s "$built" "$link" || return 0
    done
    mkdir -p "$target_dir/release"
    ln -f "$target_dir/debug/$1" "$link"
}

# use_cargo_tool NAME [VERSION]: installs `cargo NAME` into the cache if it is missing
use_cargo_tool() {
    export PATH="$PATH:$cache_dir/tools/bin:$cache_dir-cargo-$1/bin"
    ! cargo "$1" --version >/dev/null 2>&1 || return 0
    say "Compiling cargo-$1, once on this machine; that takes some minutes"
    cargo install --locked --debug --root "$cache_dir/tools" "cargo-$1${2:+@$2}" || stop "install cargo-$1${2:+ $2 or later}, then run this again"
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
