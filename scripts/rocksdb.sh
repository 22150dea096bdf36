#!/usr/bin/env bash
# Compiles the RocksDB library that all builds share: rocksdb.sh DIRECTORY. The sources and settings are those of librocksdb-sys.
# The source files are combined into one piece for each core. Their headers are then parsed once per piece, which takes a fifth of
# the work.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/prepare.sh
PIECES=$(rocksdb_pieces)

case "$(uname -m)" in
# as in .cargo/config.toml
x86_64) cpu=(-march=x86-64-v3 -mpclmul) ;;
aarch64) cpu=(-march=armv8-a+crc+crypto) ;;
*) echo "error: RocksDB for $(uname -m) is not known here: build it, and name its folder in ROCKSDB_LIB_DIR" >&2; exit 1 ;;
esac

folder="$1" work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
sources_of() {
    cargo metadata --locked --format-version 1 --filter-platform "$(rustc -vV | sed -n 's/^host: //p')" | python3 -c '
import json, os, sys
packages = json.load(sys.stdin)["packages"]
print(next(os.path.dirname(package["manifest_path"]) for package in packages if package["name"] == sys.argv[1]))' "$1"
}
rocksdb=$(sources_of librocksdb-sys)
lz4=$(sources_of lz4-sys)

grep -v '^util/build_version.cc$' "$rocksdb/rocksdb_lib_sources.txt" | sed 's/.*/#include "&"/' >"$work/sources"
echo '#include "build_version.cc"' >>"$work/sources"
split --number="r/$PIECES" --numeric-suffixes=1 --additional-suffix=.cc "$work/sources" "$work/piece-"
export flags="-O2 -fPIC -std=c++20 -w -include cstdint ${cpu[*]} -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT
    -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    -I$rocksdb -I$rocksdb/rocksdb -I$rocksdb/rocksdb/include -I$lz4/liblz4/lib"
# shellcheck disable=SC2016 # expanded there
printf '%s\n' "$work"/piece-*.cc | xargs -P "$(compilers)" -I '{}' sh -c \
    'clang++ $flags -c "$1" -o "$1.o" && echo "  RocksDB: $(ls "$(dirname "$1")" | grep -c "\.o$") of $2 pieces" >&2' - '{}' "$PIECES"

ar crs "$work/librocksdb.a" "$work"/*.o
mkdir -p "$folder"
# others may be doing the same
cp "$work/librocksdb.a" "$folder/librocksdb.a.$$"
mv "$folder/librocksdb.a.$$" "$folder/librocksdb.a"
