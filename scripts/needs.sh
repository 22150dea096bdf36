# Sourced by ./test: the tests that need a program, a file or a privilege. Where that is missing, they are not started, and count as skipped.
# Started without it, they fail.

# a filter of nextest for the tests that cannot run here, and a line for each reason
cannot_run='none()' missing=()

# needs WHAT TESTS PROBE...: TESTS is a regular expression for their names
needs() {
    "${@:3}" >/dev/null 2>&1 && return
    cannot_run+=" or test(/$2/)"
    missing+=("$1 is missing, for $2")
}

installed() {
    local program
    for program; do command -v "$program" || return; done
}
has_data() { [ -n "${SERIATIM_TEST_DATA:-}" ] && [ -e "$SERIATIM_TEST_DATA/$1" ]; }
has_venv() { installed curl && python3 -c 'import ensurepip, venv'; }
has_other_solver() { installed cvc5 || installed cvc4 || installed yices-smt2; }
has_softhsm() { installed softhsm2-util && [ -e /usr/lib/softhsm/libsofthsm2.so ]; }
may_isolate() { installed ip nsenter && unshare --net --pid --fork --mount mount -t tmpfs tmpfs /tmp; }

find_what_is_missing() {
    export PATH="$PATH:$cache_dir-rclone/bin"
    needs "root with iproute2" 'namespaces::tests::|hardship::.*a_full_disk|is_process_1|a_killed_runner|two_development_clusters' may_isolate
    needs "curl, jq, openssl or xxd" 'the_page_of_the_desk_works|the_page_of_the_encoding' installed curl jq openssl xxd
    needs "python3-venv or curl" 'python_client|the_python_verifier|the_page_of_the_encoding|answer_as_their_documents_say' has_venv
    needs "Python 3.10 or newer" 'python_sdk_' python3 -c 'import sys; sys.exit(sys.version_info < (3, 10))'
    needs "Node.js or curl" 'typescript_client' installed node npm npx curl
    needs "script of util-linux" 'asks_at_a_terminal' script --quiet --return --command true /dev/null
    needs nginx 'pass_through_nginx' installed nginx
    needs SoftHSM2 'softhsm' has_softhsm
    needs Prometheus 'a_prometheus_evaluates' installed prometheus
    needs "rclone 1.65 or newer" 'from_an_s3_server' rclone serve s3 --auth-key a,b --help
    needs "cvc5, cvc4 or yices-smt2" 'other_solvers_answer' has_other_solver
    if [ -n "${SERIATIM_TEST_DATA:-}" ]; then
        # Tests run in their crates' directories, so the path has to be absolute.
        SERIATIM_TEST_DATA=$(cd "$SERIATIM_TEST_DATA" && pwd) || stop "SERIATIM_TEST_DATA is not a directory: correct it or unset it"
    fi
    needs "iso20022 in SERIATIM_TEST_DATA (CONTRIBUTING.md)" 'the_published_schema' has_data iso20022
    needs xmllint 'valid_against_the_published_schema' installed xmllint
    needs "the Bitcoin block in SERIATIM_TEST_DATA (CONTRIBUTING.md)" 'a_real_block_commits' has_data bitcoin-block-574200.raw
}
