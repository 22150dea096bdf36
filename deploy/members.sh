# Sourced by the tests of the deployment guides, after blocks.sh.

members_page=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../docs/operating/admission.md")

# admit_and_revoke RETRY DEPLOY...: runs the blocks of docs/operating/admission.md on the running deployment secrets/venue,
# while the operator settles. RETRY is a function that repeats a command until it succeeds. DEPLOY applies the directory.
# MEMBER_ENDPOINT gives the member an address of its own.
admit_and_revoke() {
    local stream load member=(--tls-ca acme/ca.crt --tls-certificate acme/client.crt --tls-key acme.key)
    [ -z "${MEMBER_ENDPOINT:-}" ] || member+=(--endpoint "$MEMBER_ENDPOINT")
    is_refused() { local said; ! said=$("${@:2}" 2>&1) && [[ $said == *"$1"* ]]; }
    as_stranger() { (unset SERIATIM_TLS_CERTIFICATE SERIATIM_TLS_KEY && seriatim "$@"); }
    has_exited() { ! kill -0 "$1" 2>/dev/null; }
    has_one_list() { [[ $(seriatim doctor secrets/venue) == *"with revocation list 2-"* ]]; }

    for words in "openssl req" "--request" "keygen"; do eval "$(block "$members_page" "$words")"; done
    is_refused "admits only members" as_stranger wallet --key party.key issue SPAM 1 || fail "a stranger is admitted"
    seriatim changes --follow "${member[@]}" >member-stream 2>&1 &
    stream=$!
    "$1" grep -q TOKEN member-stream
    (while [ ! -e stop-load ]; do seriatim wallet --key party.key issue LOAD 1 >/dev/null || exit 1; sleep 1; done) &
    load=$!

    eval "$(block "$members_page" "cert revoke acme")"
    "${@:2}"
    "$1" has_one_list
    "$1" grep -q revoked member-stream
    "$1" has_exited $stream
    ! wait $stream || fail "the revoked member's stream ended without an error"
    "$1" is_refused revoked seriatim wallet --key party.key issue TOKEN 1 "${member[@]}"
    touch stop-load
    wait $load || fail "another member saw an error"
    echo "  a member was admitted and revoked" >&2
}
