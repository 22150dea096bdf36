# Sourced by ./test: probes what tests declare with `#[ignore = "needs ..."]`. A test whose requirement is missing counts as skipped.

export PATH="$PATH:$cache_dir-rclone/bin"
# Debian keeps PostgreSQL's server programs outside the path.
for folder in /usr/lib/postgresql/*/bin; do [ ! -d "$folder" ] || PATH="$PATH:$folder"; done
if [ -n "${SERIATIM_TEST_DATA:-}" ]; then
    # Tests run in their crates' directories, so the path has to be absolute.
    SERIATIM_TEST_DATA=$(cd "$SERIATIM_TEST_DATA" && pwd) || stop "SERIATIM_TEST_DATA is not a directory: correct it or unset it"
fi

has_data() { [ -n "${SERIATIM_TEST_DATA:-}" ] && [ -e "$SERIATIM_TEST_DATA/$1" ]; }
may_isolate() { has_program ip && has_program nsenter && unshare --net --pid --fork --mount mount -t tmpfs tmpfs /tmp; }
may_limit_cpu() { [ -w /sys/fs/cgroup/cpu/cpu.cfs_quota_us ] || { [ -w /sys/fs/cgroup ] && grep -qw cpu /sys/fs/cgroup/cgroup.subtree_control; }; }

# require DESCRIPTION PROBE...: prints the description if the probe fails
require() { "${@:2}" >/dev/null 2>&1 || echo "$1"; }

# missing NEED: prints what to install, or nothing if this machine has it. lab/architecture reads the labels.
missing() {
    case "$1" in
    curl | go | jq | nginx | node | npm | npx | openssl | prometheus | tmux | xmllint | xxd) require "$1" has_program "$1" ;;
    bitcoin-block) require "the Bitcoin block in SERIATIM_TEST_DATA (CONTRIBUTING.md)" has_data bitcoin-block-574200.raw ;;
    cpu-cgroup) require "a writable cgroup CPU controller" may_limit_cpu ;;
    iso20022-schemas) require "iso20022 in SERIATIM_TEST_DATA (CONTRIBUTING.md)" has_data iso20022 ;;
    postgresql) require "PostgreSQL" eval 'has_program initdb && has_program psql' ;;
    python-sdk) require "Python 3.10 or newer" python3 -c 'import sys; sys.exit(sys.version_info < (3, 10))' ;;
    python3-gevent) require python3-gevent /usr/bin/python3 -c 'import gevent, sys; sys.exit(sys.version_info < (3, 10))' ;;
    python3-venv) require python3-venv python3 -c 'import ensurepip, venv' ;;
    rclone) require "rclone 1.65 or newer" rclone serve s3 --auth-key a,b --help ;;
    root) require "root with iproute2" may_isolate ;;
    script) require "script of util-linux" script --quiet --return --command true /dev/null ;;
    second-solver) require cvc5 has_program cvc5 ;;
    softhsm2) require SoftHSM2 eval 'has_program softhsm2-util && [ -e /usr/lib/softhsm/libsofthsm2.so ]' ;;
    *) stop "a test needs $1, which scripts/needs.sh does not know: add it there" ;;
    esac
}
