//! Tests of issuer controls through the wallet, and of the nodes' list of holders.

use std::fs;

use client::Key;
use client::settle::{Ledger, Powers};
use futures::future::join_all;
use ledger::controls::{HolderRows, HoldersPage};
use ledger::protocol::Protocol;
use proto::{convert, wire};
use tokio::net::TcpListener;
use tokio::task::block_in_place;

use super::basics::stdout_text;
use super::interrupts::relay_until;
use super::support::{TEST_CLUSTER_NAME, TestCluster, with_timeout};
use super::wallet_keys::WalletShell;
use crate::fixtures::process::start_dev;

/// Alice and Bob are allowed and hold 100 coins each. `w mint` is the issuer, and `w compliance` its controller.
const CREATE_ISSUER_SCRIPT: &str = "
    for it in alice bob carol; do w $it name $it $(w $it keygen) || exit; done
    w mint issuer create --controller compliance.party --allow-list --forced-transfers => can force transfers
    w mint describe COIN Coin --decimals 2 && w compliance issuer allow alice bob
    w mint issue COIN 100.00 --to alice && w mint issue COIN 100.00 --to bob";

async fn start_with_issuer() -> (TestCluster, WalletShell) {
    let cluster = TestCluster::start(1).await;
    cluster.wait_for_node_keys(1).await;
    let mut shell = WalletShell::for_endpoint(cluster.address(1));
    shell.environment.push(("TRUST", format!("--cluster {TEST_CLUSTER_NAME} --node-key {}", cluster.node_keys()[0])));
    shell.assert_script(CREATE_ISSUER_SCRIPT);
    (cluster, shell)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_the_issuer_guide_work() {
    let cluster = TestCluster::start(1).await;
    let (shell, page) = (
        WalletShell::for_endpoint(cluster.address(1)),
        include_str!("../../../../docs/applications/issuers.md"),
    );
    let script: String = page.split("```sh").skip(1).filter_map(|block| block.split("```").next()).collect();
    let (has_succeeded, printed) =
        shell.run(&format!("set -e{}", script.replace("request sign", "request sign --yes")));
    assert!(has_succeeded, "{printed}");
    for expected in [
        "frozen by the issuer",
        "forced by the issuer",
        "2 holders of 1000.00 USD@mint",
        "would freeze bob",
        "unfreeze alice",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    for encoding in ["FROZEN", "LISTED", "grant", "MissingSigner"] {
        assert!(!printed.contains(encoding), "{encoding}: {printed}");
    }
    shell.assert_script("cat holders.csv => ,alice,650.00,0.00,frozen");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wallet_explains_restrictions_and_refuses_mistakes() {
    let (_cluster, shell) = start_with_issuer().await;
    let old = TestCluster::start_with_protocol(1, Protocol::new(12).unwrap()).await;
    let old = format!("--endpoint {}", old.address(1));
    shell.assert_script(&format!(
        r#"w mint issuer create --controller compliance.party --allow-list --forced-transfers => created the issuer
        w mint issuer create --controller compliance.party !> other keys or options
        w alice issuer create --controller other.party !> can never gain controls
        w bob issue BOND 1 {old} && w early issuer create --controller late.party {old} !> protocol 13
        w nobody issuer powers COIN@mint --tls-ca missing => allows only listed holders
        w nobody issuer powers alice => has no controls
        w alice transfer carol 1.00 COIN@mint !> the receiver is frozen by the issuer, or is not on its allow list
        w compliance issuer freeze alice && w alice balance => frozen by the issuer
        w alice transfer bob 1.00 COIN@mint > refused 2>&1 || ! grep -i -e signer -e grant refused
        w alice transfer bob 1.00 COIN@mint --json !> "code":116
        w alice history > seen && w alice balance >> seen && ! grep -e FROZEN -e LISTED -e grant seen
        w compliance issuer pause coin !> case-sensitive
        w compliance issuer pause COIN && w mint issue COIN 1.00 !> paused by the issuer
        w mint issuer holders CION !> neither described nor issued
        w compliance issuer unfreeze bob => bob is already unfrozen
        seriatim explain restricted => has frozen a party
        w mint issuer freeze bob !> not a controller
        w compliance issuer freeze mint !> pause its asset
        w compliance transfer bob 1.00 COIN@mint !> controller
        w mint issuer force alice carol 1.00 COIN --reference O !> the controller must sign too
        w mint issuer force alice carol 100.01 COIN --reference O --controller compliance.party !> alice holds too little
        w mint issuer force alice carol 30.00 COIN --reference O --controller compliance.party => committed
        w mint issuer force alice carol 30.00 COIN --reference O --controller compliance.party !> 214
        w mint issuer force alice carol 31.00 COIN --reference O --controller compliance.party !> 419
        w alice history => forced by the issuer
        w alice proof O --of mint -o proof && seriatim verify proof proof $TRUST => without the payer's consent
        w mint issuer holders COIN --json => "supply":"20000""#
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_reads_lists_as_people_save_them_and_changes_nothing_if_a_row_is_unclear() {
    let (_cluster, shell) = start_with_issuer().await;
    let text =
        "Name;Party;Status\r\n\"Smith; A.\";alice;Frozen\r\n\r\nJones; bob ;ALLOWED\r\nKim;carol;allowed\r\n;;\r\n";
    let utf16: Vec<u8> =
        format!("\u{feff}{}", text.replace(';', "\t")).encode_utf16().flat_map(u16::to_le_bytes).collect();
    let files: [&[u8]; 6] = [
        text.as_bytes(),
        &utf16,
        b"\xef\xbb\xbfSanctions, June\nparty,status\nalice,allowed\nalice,frozen\nbob,allowed\ncarol,allowed",
        b"alice,frozen\nbob,allowed\ncarol,allowed\n",
        b"# Reviewed in June\nalice,frozen\nbob,allowed\n# bob,frozen\ncarol,allowed\n",
        b"#,party,status\n#1042,alice,frozen\n#case 7,bob,allowed\n#,carol,allowed\n",
    ];
    for file in files {
        fs::write(shell.directory.path().join("list"), file).unwrap();
        let planned = shell.run("w compliance issuer sync list --dry-run");
        assert_eq!(planned, (true, "would freeze alice\nwould allow carol\n".to_owned()), "{}", file.escape_ascii());
    }
    shell.assert_script(
        r"printf 'party,status\nalice,frozen\nbobb,allowed\n' > bad && w compliance issuer sync bad --yes !> line 3
        printf 'party,status\nalice,maybe\n' > bad && w compliance issuer sync bad --yes !> must be `frozen` or `allowed`
        printf 'party,status\n#N/A,frozen\n' > bad && w compliance issuer sync bad --yes !> line 2
        echo alice > bad && w compliance issuer sync bad --yes !> no `status` column
        w open issuer create --controller watch.party && echo bob > plain && w watch issuer sync plain => froze bob
        printf 'party,frozen\nalice,1\nbob,0\n' > bad && w watch issuer sync bad !> no `status` column
        printf 'party,match\nalice,Yes\nbob,No\n' > bad && w watch issuer sync bad !> no `status` column
        : > bad && w compliance issuer sync bad --yes !> empty
        w compliance issuer sync list => froze alice
        w compliance issuer lists --csv > saved && w compliance issuer sync saved => nothing to change
        echo party,status > none && w compliance issuer sync none !> would remove 4 of the 4
        w compliance issuer sync none --yes && w compliance issuer lists => no party is frozen
        w compliance issuer sync saved => allowed alice",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_freeze_without_a_response_has_an_unknown_outcome() {
    let (cluster, shell) = start_with_issuer().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let script = format!("w compliance issuer freeze alice --json --endpoint {}", listener.local_addr().unwrap());
    let output = tokio::process::Command::from(shell.command(&script)).output();
    // Only the submitted transaction names the flag.
    drop(with_timeout(relay_until(&listener, cluster.address(1).as_str(), b"FROZEN")).await);
    drop(listener);
    let report: serde_json::Value = serde_json::from_str(&stdout_text(&output.await.unwrap())).unwrap();
    assert_eq!(report["outcome"], "unknown", "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs softhsm2"]
async fn officers_of_both_roles_sign_a_forced_transfer_with_files_and_an_hsm() {
    let (_cluster, mut shell) = start_with_issuer().await;
    let configuration = shell.directory.path().join("softhsm2.conf");
    fs::write(&configuration, format!("directories.tokendir = {}/tokens\n", shell.directory.path().display())).unwrap();
    let key = "pkcs11:token=bank;object=officer?module-path=/usr/lib/softhsm/libsofthsm2.so&pin-source=env:PIN";
    let variables = [("SOFTHSM2_CONF", configuration.to_str().unwrap()), ("PIN", "4711"), ("HSM", key)];
    shell.environment.extend(variables.map(|(name, value)| (name, value.to_owned())));
    shell.assert_script(
        "mkdir tokens && softhsm2-util --init-token --free --label bank --pin $PIN --so-pin 0000
        seriatim key $HSM --algorithm p256 && keys ann ben
        w compliance policy set --spend ann.key --spend ben.key --spend $HSM --spend-threshold 2 => 2 of 3
        w compliance issuer freeze alice --prepare freeze && sign freeze ann => freeze alice for all assets of the issuer mint
        sign freeze ben && w nobody request submit freeze && w alice balance => frozen by the issuer
        w mint issuer force alice bob 40.00 COIN --reference O --prepare force && w nobody request submit force !> controller
        cp force copy && sign copy ann mint => FORCE a transfer without the payer's consent
        seriatim wallet request sign force --yes --key $HSM && w nobody request submit force !> controller
        w nobody request merge force copy && w nobody request submit force && w nobody request submit force => committed
        w alice balance => 60.00  COIN",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_ledger_shows_holders_and_lists_only_to_the_issuer_its_controller_and_auditors() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().to_str().unwrap();
    let private = start_dev(&["--private", "--nodes=1", "--validators=0", "--provers=0", "--data-dir", path]).await;
    let mut shell = WalletShell::for_endpoint(private.announcement["endpoints"][0].as_str().unwrap());
    shell.environment.extend([("SERIATIM_TLS_CA", format!("{path}/tls/ca.crt")), ("TLS", format!("{path}/tls"))]);
    shell.assert_script(CREATE_ISSUER_SCRIPT);
    shell.assert_script(
        "w compliance issuer allow carol && w alice transfer carol 10.00 COIN@mint && w compliance issuer freeze carol bob
        w carol balance => frozen by the issuer
        w bob history --json > seen && ! grep $(w carol party --json | grep -o '[0-9a-f]\\{64\\}') seen
        w eve keygen && w eve issue E 1 && w eve propose carol 1 E 1.00 COIN@mint => committed
        w alice issuer holders COIN@mint !> only the issuer
        w alice issuer lists mint !> only the issuer
        w mint issuer holders COIN => 3 holders of 200.00
        w compliance issuer holders COIN && w mint issuer lists => frozen   carol
        w nobody issuer holders COIN@mint --tls-certificate $TLS/auditor.crt --tls-key $TLS/auditor.key => 3 holders
        w mint issuer force carol alice 4.00 COIN --reference O --controller compliance.party
        w carol proof O --of mint -o proof && w carol history => forced by the issuer",
    );
    assert!(block_in_place(|| private.interrupt()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_a_list_reflect_one_head_while_holders_pay_and_after_a_restart() {
    let mut cluster = TestCluster::start(1).await;
    let ledger = Ledger::builder(TEST_CLUSTER_NAME).endpoints([cluster.address(1).as_str()]).connect().await.unwrap();
    let key = |seed| Key::from_seed([seed; 32]);
    let issuer = ledger.create_issuer(Powers::default(), &key(100), &key(101)).await.unwrap();
    let mint = ledger.account_with_keys(issuer, vec![std::sync::Arc::new(key(100))]).await.unwrap();
    let coin = mint.define_asset("COIN", "Coin", 0).await.unwrap();
    let holders = join_all((0..12).map(async |seed| {
        mint.issue(&seed.to_string(), key(seed).party(), coin.amount("10").unwrap()).await.unwrap();
        ledger.account(key(seed)).await.unwrap()
    }))
    .await;
    let read = async |cluster: &TestCluster, batch, after: Option<ledger::Party>, limit| {
        let after = after.map(|party| party.as_bytes().to_vec().into()).unwrap_or_default();
        let asset = Some(convert::asset_to_wire(&coin.id()));
        let request = wire::ListHoldersRequest { asset, after, batch, limit, passes: Vec::new() };
        HoldersPage::try_from(cluster.ledger_stub(1).await.list_holders(request).await.unwrap().get_ref()).unwrap()
    };
    let (whole, mut rows, mut after) = (read(&cluster, None, None, 0).await, HolderRows::new(), None);
    for (seed, holder) in (20..).zip(&holders) {
        holder.pay("all", key(seed).party(), coin.amount("10").unwrap()).await.unwrap();
        let page = read(&cluster, Some(whole.head.batch), after, 2).await;
        rows.extend(page.rows);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!((rows.len(), &rows), (12, &whole.rows));
    let newest = read(&cluster, None, None, 0).await.rows;
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    assert!(newest != rows && read(&cluster, None, None, 0).await.rows == newest);
}
