//! Tests of key rotation, signing policies and signing requests, written as shell commands.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

use client::Consistency;
use client::party_file::{PartyFile, read_key};
use ledger::protocol::Protocol;
use tokio::net::TcpListener;
use tokio::task::block_in_place;

use super::basics::{stderr_text, stdout_text};
use super::interrupts::relay_until;
use super::support::{TEST_CLUSTER_NAME, TestCluster, with_timeout};
use crate::fixtures::process::start_dev;

/// Shell functions for the test scripts. `w NAME` runs the wallet with `NAME.key`. `sign FILE NAME...` signs a request
/// offline: it passes a missing CA file, so that the wallet cannot connect.
const SHELL_FUNCTIONS: &str = r#"
w() { name=$1; shift; seriatim wallet --key $name.key "$@"; }
sign() { file=$1; shift; for officer; do w $officer request sign $file --yes --tls-ca missing || return; done; }
keys() { for name; do seriatim key --policy $name.key > $name.pub || return; done; }
terms() { sed -n 's/^terms //p' $1; }
approve() { request=$1; shift; w alice "$@" --prepare $request >&2 && sign $request ann ben >&2; }
"#;

const CREATE_PARTIES_SCRIPT: &str = "
    w alice name alice $(w alice keygen) && w bob name bob $(w bob keygen) && cp -p alice.key stolen.key
    w alice issue CASH 1000 --reference FIRST && w bob issue BOND 50";

const TWO_OF_THREE_POLICY_SCRIPT: &str = "
    keys ann ben cat boss
    w alice policy set --spend $(cat ann.pub) --spend $(cat ben.pub) --spend $(cat cat.pub) --spend-threshold 2 \
        --admin $(cat boss.pub) --prepare policy => first signing policy
    sign policy ann ben boss && w alice request submit policy !> 1 of the new keys
    sign policy cat && w alice request submit policy => spend: 2 of 3";

/// A fixture that runs shell scripts with `seriatim wallet` commands in a temporary directory.
pub(super) struct WalletShell {
    pub(super) directory: tempfile::TempDir,
    pub(super) environment: Vec<(&'static str, String)>,
}

impl WalletShell {
    pub(super) fn for_endpoint(endpoint: impl ToString) -> Self {
        let binaries = Path::new(env!("CARGO_BIN_EXE_seriatim")).parent().unwrap();
        let path = format!("{}:{}", binaries.display(), env::var("PATH").unwrap());
        let variables = vec![("PATH", path), ("SERIATIM_ENDPOINTS", endpoint.to_string())];
        Self { directory: tempfile::tempdir().unwrap(), environment: variables }
    }

    pub(super) async fn with_funded_parties() -> (TestCluster, Self) {
        let cluster = TestCluster::start(1).await;
        cluster.wait_for_node_keys(1).await;
        let mut shell = Self::for_endpoint(cluster.address(1));
        shell
            .environment
            .push(("TRUST", format!("--cluster {TEST_CLUSTER_NAME} --node-key {}", cluster.node_keys()[0])));
        shell.assert_script(CREATE_PARTIES_SCRIPT);
        (cluster, shell)
    }

    pub(super) fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("{SHELL_FUNCTIONS}{script}")).current_dir(&self.directory);
        command.envs(self.environment.clone()).env("XDG_STATE_HOME", self.directory.path()).stdin(Stdio::null());
        command
    }

    pub(super) fn run(&self, script: &str) -> (bool, String) {
        let output = block_in_place(|| self.command(script).output().unwrap());
        (output.status.success(), stdout_text(&output) + &stderr_text(&output))
    }

    /// Runs each line as a command. The command must succeed and print the text after `=>`, or fail and print the text
    /// after `!>`.
    pub(super) fn assert_script(&self, lines: &str) {
        let mut failures = String::new();
        for line in lines.trim().lines() {
            let (script, expected) = line.split_once(" => ").or(line.split_once(" !> ")).unwrap_or((line, ""));
            let (has_succeeded, printed) = self.run(script);
            if has_succeeded == line.contains(" !> ") || !printed.contains(expected) {
                failures += &format!("\n$ {}\n{printed}", line.trim());
            }
        }
        assert!(failures.is_empty(), "{failures}");
    }

    fn load_alice_party_file(&self) -> PartyFile {
        PartyFile::load(&self.directory.path().join("alice.party")).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_the_key_guide_work() {
    let cluster = TestCluster::start(1).await;
    let (shell, page) =
        (WalletShell::for_endpoint(cluster.address(1)), include_str!("../../../../docs/applications/keys.md"));
    let script: String = page.split("```sh").skip(1).filter_map(|block| block.split("```").next()).collect();
    let script = script.replace("72h", "1s").replace("request sign", "request sign --yes");
    let (has_succeeded, printed) = shell.run(&format!("set -ex{script}"));
    assert!(has_succeeded && printed.contains("740  CASH@alice"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_rotation_preserves_an_issuers_state_and_retires_its_old_key() {
    let (_cluster, shell) = WalletShell::with_funded_parties().await;
    shell.assert_script(
        r#"
        w alice propose bob 7 CASH 1 BOND@bob > kept && w alice propose bob 9 CASH 1 BOND@bob > dropped
        w alice rotate > rotated => must upgrade
        grep $(terms kept) rotated => 7 CASH@alice until
        cmp alice.key stolen.key && test $(w alice party) = $(w stolen party)
        w stolen issue CASH 1 !> stolen.key is retired
        w stolen transfer bob 1 CASH --json !> "outcome":"failed"
        w stolen rotate !> is retired
        w stolen pass !> is retired
        w alice.1 balance !> create one with `policy attach PARTY`
        cp -p alice.key moved.key && w moved policy attach --json => "warnings":["no key in the party file
        rm alice.party && w alice policy attach && w alice pass
        w alice issue CASH 1000 --reference FIRST !> 214
        w alice issue CASH 5 && w bob accept $(terms kept) && w alice transfer bob 3 CASH --reference P
        w alice rotate --withdraw --json => "withdrawn":true
        w alice terms $(terms dropped) => withdrawn
        w alice rotate --new-key alice.1.key !> is a retired key
        w alice rotate --new-key alice.2.key --json => "earlier":true
        cp -p stolen.key second.key && w second rotate --old-key second.key --new-key alice.2.key && w second pass
        rm alice.key alice.1.key && w alice balance => 995  CASH
        w alice keygen !> stands for the party
        w alice proof P -o proof && seriatim verify proof proof $TRUST
        w alice proof P -o alice.2.key || w alice proof P -o alice.party !> will not be overwritten
        seriatim wallet --key alice.party history => -3 CASH@alice to bob
        printf 'reference,side,counterparty,quantity,security,amount,currency\nT,buy,bob,1,BOND@bob,2,CASH@alice\n' > t.csv
        w alice settle t.csv => 1 open
        w nobody policy show alice --history => change 2 at"#,
    );
    let file = shell.load_alice_party_file();
    assert_eq!((file.keys.len(), file.changes.len(), file.marker_secret.is_some()), (1, 2, true));

    // Simulate a restore to a point before the rotations by starting a new ledger with the same name.
    let restored = TestCluster::start(1).await;
    let other = format!("--endpoint {}", restored.address(1));
    shell.assert_script(&format!(
        "w alice balance {other} !> rolled back
        w alice policy show {other} => rolled back
        cp -p bob.key twin.key && w bob rotate && w twin rotate {other}
        w bob policy reapply --yes {other} !> add `--discard-from 1`
        w bob policy reapply --yes --discard-from 1 {other} && w bob policy attach --sign-with twin.1.key {other}
        w bob issue BOND 1 {other}
        w alice policy reapply {other} !> reapply change 2
        cp -p alice.party copy.party && w copy policy reapply --discard-from 2 --yes {other} => policy version 1
        w copy policy check {other} !> valid again after a restore
        w copy balance {other} && w copy policy reapply --discard-from 1 --yes {other} !> is on the ledger
        w alice policy reapply --yes {other} && w alice policy reapply {other} => policy version 2
        w alice issue CASH 1 {other}"
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_invalidates_swap_files_until_they_are_signed_again() {
    let (_cluster, shell) = WalletShell::with_funded_parties().await;
    let (offer, countersign) = (
        "w alice offer bob 10 CASH 1 BOND@bob -o offer",
        "w bob countersign offer -o accepted --expect alice 1 BOND 10 CASH@alice",
    );
    shell.assert_script(&format!(
        "{offer} && {countersign} && w alice rotate
        {countersign} !> current keys
        w alice submit accepted !> current keys
        {offer} && {countersign} && w bob rotate
        w alice submit accepted !> replaced the keys
        w alice submit accepted --json !> \"outcome\":\"unknown\"
        {countersign} && w alice submit accepted && w bob outcome accepted
        w alice balance => 990  CASH"
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_two_of_three_officers_commit_a_request_once() {
    let (_cluster, shell) = WalletShell::with_funded_parties().await;
    shell.assert_script(TWO_OF_THREE_POLICY_SCRIPT);
    shell.assert_script(
        "w alice transfer bob 1 CASH --sign-with ann.key --sign-with ann.key !> but this wallet has 1
        w alice transfer bob 100 CASH --reference P --prepare pay 2> warnings && ! grep . warnings
        cp pay a && cp pay b && cp pay c
        w alice policy set --spend ann.key !> --spend-threshold 1
        w alice transfer bob 100 CASH --prepare pay !> choose another file
        w alice transfer bob 100 CASH --prepare ann.key !> choose another file
        w alice transfer bob 5000 CASH --prepare large !> cannot pay
        w alice transfer bob 1 CASH --prepare late --submit-within 9days !> at most
        w alice settle trades.csv --prepare file !> cannot be prepared
        w alice transfer bob 1 CASH --sign-with ann.key --sign-with cat.key => committed
        (echo 'alice pays bob 1'; sed 's/^/> /' pay) > a && w ann request sign a !> alice pays bob 100 minor units
        sign a bob || sign a boss || sign a stolen !> no available key can sign
        sign a ann ann && w nobody request submit a !> 1 of the spend keys
        sign b ben && sign c cat && w nobody request merge a b && w nobody request merge c b
        w nobody request merge a policy !> the requests differ
        w nobody request submit a > first && w bob request submit c > second && cmp first second
        w alice balance => 899  CASH
        w alice proof P -o proof && seriatim verify proof proof $TRUST
        approve outdated transfer bob 1 CASH && w ann policy attach alice
        w ann rotate !> 1 of the admin keys
        w ann rotate --prepare rotation && sign rotation boss && seriatim admin reapply rotation => 1 reapplied
        w ann request submit rotation => policy version 2
        w ann request submit outdated !> policy has changed
        w ann request submit a => committed
        w ann transfer bob 1 CASH --sign-with ben.key && w alice balance => 898  CASH",
    );
    assert_eq!(shell.load_alice_party_file().changes.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn officers_can_sign_every_kind_of_write() {
    let (_cluster, shell) = WalletShell::with_funded_parties().await;
    shell.assert_script(TWO_OF_THREE_POLICY_SCRIPT);
    shell.assert_script(
        "approve 1 issue CASH 20 --to bob && w alice request submit 1 => balance of bob rises by 20
        approve 2 redeem CASH 100 --reference R && w alice request submit 2 && w alice request submit 2 => redeem 100
        approve 3 describe EUR Euro --decimals 2 && w alice request submit 3 => with 2 decimals
        approve 4 propose bob 5 CASH 1 BOND@bob && w alice request submit 4 > own => refundable to alice
        approve 5 withdraw $(terms own) && w alice request submit 5 => release 5
        w bob propose alice 1 BOND 10 CASH@alice > good && w bob propose alice 1 BOND 99 CASH@alice > bad
        approve 6 accept $(terms good) && w alice request submit 6 => balance of alice falls by 10
        approve 7 reject $(terms bad) && w alice request submit 7 => reject terms
        w bob offer alice 1 BOND 20 CASH@alice -o theirs && approve 8 countersign theirs -o answer
        w alice request submit 8 -o answer && w bob submit answer => committed
        w alice offer bob 30 CASH 1 BOND@bob -o ours --sign-with cat.key
        w bob countersign ours -o accepted --expect alice 1 BOND 30 CASH@alice
        w alice submit accepted --sign-with ann.key --sign-with ben.key !> confirm it with --expect
        approve 9 submit accepted && w alice request submit 9 && w alice request submit 9 => committed
        w alice balance => 840  CASH",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_in_a_policy_are_refused_before_anything_changes() {
    let (_cluster, shell) = WalletShell::with_funded_parties().await;
    shell.assert_script(
        "keys ann ben
        w alice policy set --spend ann.key --spend ben.key --spend-threshold 3 !> requires 3 of 2
        w alice policy set --admin ann.key --admin-threshold 0 !> requires 0 of 1
        w alice policy set --spend ann.key --spend ben.key !> --spend-threshold
        w alice policy set --spend ann.key --spend $(cat ann.pub) --spend-threshold 1 !> twice
        w alice policy set --admin $(cat ann.pub) !> 1 of the new keys
        w alice policy set --admin an.key !> there is no key file
        w alice policy set --recovery-delay 3h !> no recovery keys
        w alice policy set --recovery ann.key --recovery-delay 72 !> add a unit
        w alice rotate --new-key alice.key !> already signs
        w ann policy attach alice !> not in this party's policy
        seriatim wallet --key bob.party policy attach alice !> founding key of another party
        ! ls *.party && w alice policy show => has no signing policy
        w dan keygen --json > dan.party && w dan issue X 1
        w dan rotate !> dan.party exists
        w alice policy set --spend ann.key --recovery ben.key => remains an admin key
        w alice rotate !> --old-key
        w alice policy set --no-recovery => recovery keys are removed",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_needs_its_delay_and_can_be_vetoed() {
    let (_cluster, shell) = WalletShell::with_funded_parties().await;
    shell.assert_script(
        r#"
        keys spare && mkdir new && w alice party > id
        w new/alice policy recover $(cat id) --sign-with spare.key !> no recovery keys
        w alice policy set --recovery spare.key && test -z "$(w alice policy check 2>&1)"
        w new/alice policy recover $(cat id) 2>&1 | grep -v keygen => 1 of the recovery keys
        w new/alice policy recover $(cat id) --sign-with spare.key --prepare start && w bob request submit start
        w new/alice policy recover --sign-with spare.key --json => "attempt":1
        w nobody policy check alice; echo code $? => code 3
        w alice transfer bob 1 CASH --json > /dev/null => policy veto
        w alice find FIRST > /dev/null => policy veto
        w new/alice policy complete !> add --wait
        w new/alice transfer $(cat id) 1 CASH !> not active yet
        w alice policy veto && w alice policy veto => recovery 1 was vetoed
        w bob request submit start !> was later
        w alice policy check && w new/alice policy complete !> no recovery is pending
        w alice policy set --recovery-delay 1s => delay is only 1s
        rm new/* && w new/alice policy recover $(cat id) --sign-with spare.key
        w new/alice policy complete --wait && w new/alice policy complete => committed earlier
        w new/alice issue CASH 1 && w new/alice balance => 1000  CASH
        w alice issue CASH 1 !> is retired
        w alice policy check; echo code $? => code 4
        w nobody policy check alice --json !> its owner last recorded version 2
        w stolen policy check !> last recorded version 0
        test -z "$(w new/alice policy check 2>&1)"
        w alice policy attach && w alice policy check"#,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_and_concurrent_rotations_lose_no_key() {
    let (cluster, shell) = WalletShell::with_funded_parties().await;
    // Prepare a rotation without submitting it. Then run the rotation, and kill the wallet as soon as it has sent the
    // new key.
    shell.assert_script("w alice rotate --prepare first && cp alice.1.key copy");
    let new = read_key(&shell.directory.path().join("alice.1.key")).unwrap().party();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let rotate = format!("exec seriatim wallet --key alice.key rotate --endpoint {}", listener.local_addr().unwrap());
    let mut child = shell.command(&rotate).stderr(Stdio::null()).spawn().unwrap();
    let _sockets = with_timeout(relay_until(&listener, cluster.address(1).as_str(), new.as_bytes())).await;
    child.kill().and_then(|()| child.wait()).unwrap();
    let file = shell.load_alice_party_file();
    assert_eq!((file.keys.len(), file.changes.len(), file.marker_secret.is_some()), (2, 0, true));
    shell.assert_script(
        "cp -p alice.party unfinished && w alice rotate => policy version 1
        cp -p unfinished alice.party && w alice rotate => committed earlier
        cp -p unfinished alice.party && w alice rotate --withdraw => policy version 2
        w alice rotate --prepare unsent && w alice issue CASH 1 && w alice rotate => using the existing key alice.3.key
        w alice rotate & one=$!; w alice rotate & two=$!; w alice rotate && wait $one && wait $two
        w alice rotate --new-key x.key & w alice rotate --new-key y.key; wait; w alice issue CASH 1
        cmp alice.key stolen.key && cmp alice.1.key copy",
    );
    let status = cluster.client().policy(&file.party, Consistency::Linearizable).await.unwrap();
    assert_eq!(u64::try_from(shell.load_alice_party_file().changes.len()).unwrap(), status.revision());
    assert_eq!(shell.load_alice_party_file().marker_secret, file.marker_secret);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_revokes_the_old_key_on_a_private_ledger_but_not_on_other_ledgers() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().to_str().unwrap();
    let flags = ["--private", "--nodes=1", "--validators=0", "--provers=0", "--data-dir", path];
    let (private, old) = tokio::join!(start_dev(&flags), TestCluster::start_with_protocol(1, Protocol::NOTES));
    let mut shell = WalletShell::for_endpoint(private.announcement["endpoints"][0].as_str().unwrap());
    shell.environment.push(("SERIATIM_TLS_CA", format!("{path}/tls/ca.crt")));
    shell.assert_script(CREATE_PARTIES_SCRIPT);
    let on_other_ledger = format!("unset SERIATIM_TLS_CA; SERIATIM_ENDPOINTS={};", old.address(1));
    shell.assert_script(&format!(
        "w alice propose bob 7 CASH 1 BOND@bob && w alice rotate --withdraw => withdrew
        w alice history && w alice pass && w alice proof FIRST -o proof
        w stolen balance || w stolen find FIRST !> is retired
        keys clerk && w alice policy set --reader clerk.key && w clerk policy attach alice
        w clerk transfer bob 1 CASH !> but this wallet has 0
        w clerk transfer bob 1 CASH --prepare pay && sign pay alice && w nobody request submit pay
        w clerk balance => 999  CASH
        {on_other_ledger} w alice issue CASH 3 && w alice balance => 3  CASH
        {on_other_ledger} w clerk balance !> the party file is for ledger
        {on_other_ledger} w alice rotate !> copy the key to another name
        {on_other_ledger} w bob rotate !> protocol
        {on_other_ledger} w bob issue BOND 1"
    ));
    assert!(block_in_place(|| private.interrupt()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs softhsm2"]
async fn a_wallet_signs_with_both_algorithms_in_softhsm() {
    let (_cluster, mut shell) = WalletShell::with_funded_parties().await;
    let configuration = shell.directory.path().join("softhsm2.conf");
    fs::write(&configuration, format!("directories.tokendir = {}/tokens\n", shell.directory.path().display())).unwrap();
    shell.environment.extend([("SOFTHSM2_CONF", configuration.display().to_string()), ("PIN", "4711".to_owned())]);
    let access = "module-path=/usr/lib/softhsm/libsofthsm2.so&pin-source=env:PIN";
    shell.environment.extend(["ED", "EC"].map(|name| (name, format!("pkcs11:token=bank;object={name}?{access}"))));
    shell.assert_script(
        "mkdir tokens && softhsm2-util --init-token --free --label bank --pin $PIN --so-pin 0000
        seriatim key $ED --algorithm ed25519 --party-file firm.party && seriatim key $EC --algorithm p256
        w firm issue GOLD 1 && w firm rotate --new-key $EC && w firm issue GOLD 1 && grep marker firm.party
        w firm rotate !> the current key is in an HSM
        ! ls firm.*.key && w firm rotate --new-key file.key && w firm issue GOLD 1
        w alice rotate --new-key $EC && w alice pass && w alice offer bob 10 CASH 1 BOND@bob -o offer => p256:
        w bob countersign offer -o accepted --expect alice 1 BOND 10 CASH@alice && w alice submit accepted
        export PIN=0; w alice transfer bob 1 CASH !> PIN
        w alice transfer bob 1 CASH !> --retry-pin
        seriatim key --retry-pin $EC
        w alice policy set --spend $ED --spend $EC --spend-threshold 2 && w alice transfer bob 1 CASH --prepare pay
        seriatim wallet request sign pay --yes --key $ED --sign-with $EC && w nobody request submit pay
        w alice transfer bob 1 CASH && w alice balance => 988  CASH",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signing_requests_show_their_effects_and_staleness_and_admins_can_cancel_them() {
    let (_cluster, shell) = WalletShell::with_funded_parties().await;
    shell.assert_script("w alice describe CASH Cash --decimals 2");
    shell.assert_script(TWO_OF_THREE_POLICY_SCRIPT);
    shell.assert_script(
        r#"
        w alice transfer bob 2.50 CASH --prepare pay => alice pays bob 2.50 CASH (250 minor units
        w ann request show pay --tls-ca missing => the decimals are not verified
        w alice transfer bob 1 CASH --prepare brief --submit-within 1s && sleep 2 && w ann request show brief => Expired at
        w alice name ann $(cat ann.pub) && w alice name cat $(cat cat.pub) && w alice name ann $(cat ben.pub) !> already refers
        w alice policy set --spend $(cat ann.pub) --spend-threshold 1 --prepare alone => spend: 1 of 1 (was 2 of 3)
        sign alone boss > shown && grep remove shown => (cat)
        grep -c 'keep.*(ann)\|admin: 1 of 1 (unchanged)' shown => 2
        w alice request cancel alone --sign-with ann.key !> 1 of the admin keys
        w alice request cancel policy --sign-with boss.key !> has already committed
        w alice request cancel alone --prepare cancel && sign cancel boss && w alice request submit cancel => policy version 2
        w alice request cancel alone => can no longer commit
        w alice request show alone --tls-ca missing => this request is outdated
        ! w alice request submit alone && w alice policy check && w alice policy show => spend: 2 of 3
        keys spare && w alice policy set --recovery spare.key --sign-with boss.key --prepare weak => to take over the party
        w alice policy set --spend-threshold 2 --sign-with boss.key && ! w alice request submit weak => policy version 3
        w alice policy set --spend-threshold 2 => committed earlier"#,
    );
}
