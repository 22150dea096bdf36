//! Tests `seriatim status --watch` in a real terminal, against `seriatim dev --example`.

use super::wallet_keys::WalletShell;

/// The test's shell script. Its function `shows SESSION PATTERN` waits until the tmux session displays a matching line,
/// and saves the terminal's content in the file `screen`.
const SCRIPT: &str = r#"
set -e
unset SERIATIM_ENDPOINTS
t() { tmux -S socket "$@"; }
trap 't kill-server' EXIT
shows() { for try in $(seq 900); do t capture-pane -pJ -t $1 > screen; grep -qE "$2" screen && return; sleep 0.2; done; cat screen; false; }
start() {
    t new-session -d -s $1 -x 250 -y 60 "seriatim dev --example $2; echo ended with \$?; sleep 600"
    shows $1 'try: seriatim verify'
    cp screen started
    export SERIATIM_ENDPOINTS=$(awk '/^node . .*gRPC/ { print $4 }' started | paste -sd, -)
}
start first
t new-session -d -s view -x 80 -y 24 "seriatim status --watch --endpoint $SERIATIM_ENDPOINTS"
for line in 'Validators .* healthy' 'Provers .* attested up to batch' 'Backups +no backup' 'transactions/s' 'Leader +node'; do shows view "$line"; done
leader=$(awk '/^Leader/ { print $3 }' screen)
kill -9 $(sed -n "s/^node $leader .* process //p" started)
for line in "^$leader .*UNREACHABLE" "Leader +node [^$leader]" "node [^$leader] became the leader"; do shows view "$line"; done
before=$(awk '/^Ledger/ { print $2 }' screen)
w data/desk/keys/alice rotate
shows view "Ledger +($(seq -s '|' $((before + 1)) $((before + 20)))) transactions"
test $(grep -c ^NODE screen) = 1
t send-keys -t first C-c; shows first 'ended with 0'; shows view 'Leader +NONE'
start second '--nodes 1 --validators 0 --provers 0'
w data/desk/keys/alice transfer bob 1.00 USD
t send-keys -t second C-c; shows second 'ended with 0'
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs tmux"]
async fn the_status_view_survives_a_failover_and_the_example_restarts_after_a_rotation() {
    let (has_succeeded, printed) = WalletShell::for_endpoint("").run(SCRIPT);
    assert!(has_succeeded, "{printed}");
}
