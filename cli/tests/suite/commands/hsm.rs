//! Tests of `seriatim key` and of the HSM guide's commands.

use std::process::Command;

use serde_json::Value;

use super::basics::{seriatim, stderr_text, stdout_text};
use super::support::TestCluster;
use super::wallet_keys::WalletShell;

#[test]
fn the_key_command_creates_and_shows_both_kinds_of_key_file() {
    let directory = tempfile::tempdir().unwrap();
    let key = |line: &str| {
        let output = seriatim(&["key"]).args(line.split(' ')).current_dir(&directory).output().unwrap();
        if output.status.success() { Ok(stdout_text(&output).trim().to_owned()) } else { Err(stderr_text(&output)) }
    };
    let (plain, policy) = (key("plain.key").unwrap(), key("--policy new/officer.key").unwrap());
    assert_eq!(key("--show plain.key"), Ok(format!("ed25519:{plain}")));
    for again in ["--policy new/officer.key", "--show new/officer.key", "new/officer.key"] {
        assert_eq!(key(again).unwrap(), policy);
    }
    let json = |line| serde_json::from_str::<Value>(&key(line).unwrap()).unwrap();
    assert_eq!(json("plain.key --show --json")["party"], plain);
    assert_eq!(json("new/officer.key --json")["party"], Value::Null);
    for (line, advice) in [
        ("--show missing.key", "missing.key"),
        ("missing.party", "missing.party"),
        ("--algorithm p256 missing.key", "PKCS#11"),
        ("plain.key --party-file plain.key", "not be overwritten"),
        ("new/officer.key --party-file officer.party", "attach"),
        ("pkcs11:object=k?pin-value=secret", "pin-source"),
    ] {
        let message = key(line).unwrap_err();
        assert!(message.contains(advice) && !message.contains("secret"), "{line}: {message}");
    }
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs softhsm2"]
async fn the_hsm_guide_works_with_softhsm() {
    let (cluster, directory) = (TestCluster::start(1).await, tempfile::tempdir().unwrap());
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/applications/hsm.md")).unwrap();
    let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let guide: String = blocks.filter(|block| !block.contains("docker")).collect();
    let script = format!(
        r#"seriatim() {{ "$PROGRAM" "$@"; }}
        seriatim wallet --key alice.key keygen
        {guide}
        rm alice.key
        for party in alice.party treasury.party; do seriatim wallet --key $party issue CASH 5; done
        cat alice.party treasury.party
        echo example-pin-mistyped >pin
        ! seriatim wallet --key treasury.party issue CASH 5"#
    );
    let mut shell = Command::new("bash");
    shell.args(["-euc", &script]).current_dir(&directory).env("PROGRAM", env!("CARGO_BIN_EXE_seriatim"));
    shell.env("XDG_STATE_HOME", directory.path()).env("SERIATIM_ENDPOINTS", cluster.address(1).to_string());
    let output = tokio::task::spawn_blocking(move || shell.output().unwrap()).await.unwrap();
    let shown = stdout_text(&output) + &stderr_text(&output);
    assert!(
        output.status.success() && shown.contains("rejected the PIN") && !shown.contains("example-pin"),
        "{shown}"
    );
}

/// Sets up a funded wallet and two HSM tokens, `bank` and `spare`, behind a PKCS#11 module that imitates vendor quirks
/// (`hsm_quirks.c`). The shell variables `$BANK` and `$SPARE` contain the URIs of their keys.
async fn wallet_with_quirky_hsm() -> (TestCluster, WalletShell) {
    let (cluster, mut shell) = WalletShell::with_funded_parties().await;
    let root = shell.directory.path().display().to_string();
    std::fs::write(format!("{root}/quirks.c"), include_str!("hsm_quirks.c")).unwrap();
    let access = format!("module-path={root}/quirks.so&pin-source=file:{root}/pin");
    shell.environment.extend([
        ("SOFTHSM2_CONF", format!("{root}/softhsm2.conf")),
        ("BANK", format!("pkcs11:token=bank;object=key?{access}")),
        ("SPARE", format!("pkcs11:token=spare;object=key?{access}")),
        ("HSM", access),
    ]);
    shell.assert_script(
        "cc -shared -fPIC -o quirks.so quirks.c -ldl && mkdir tokens && echo directories.tokendir = $PWD/tokens > softhsm2.conf
        for token in bank spare; do softhsm2-util --init-token --free --label $token --pin right-pin --so-pin 0000; done
        umask 077 && echo right-pin > pin && seriatim key $BANK --algorithm p256 && seriatim key $SPARE --algorithm p256",
    );
    (cluster, shell)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs softhsm2"]
async fn keys_are_generated_and_used_despite_hsm_vendor_quirks() {
    let (_cluster, shell) = wallet_with_quirky_hsm().await;
    for quirk in ["yubihsm", "cloudhsm", "luna", "odd-clock", "nul-padding"] {
        let key = format!("\"pkcs11:token=bank;object={quirk}?$HSM\"");
        shell.assert_script(&format!(
            "touch {quirk} && seriatim key {key} --algorithm ed25519 && w alice rotate --new-key {key}
            w alice issue CASH 1 && rm {quirk}"
        ));
    }
    shell.assert_script("test $(grep -c open calls) = $(grep -c close calls)");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs softhsm2"]
async fn an_outdated_pin_is_sent_once_and_only_for_a_needed_signature() {
    let (_cluster, shell) = wallet_with_quirky_hsm().await;
    shell.assert_script(
        "w alice policy set --admin $BANK => alice.party now lists the admin key pkcs11:token=bank
        echo wrong-pin > pin && : > calls && w alice balance && w alice transfer bob 1 CASH && ! grep . calls
        for run in 1 2 3 4; do w alice request cancel & done; wait => rejected the PIN
        test $(grep -c login calls) = 1 && ! grep -r wrong-pin seriatim
        seriatim key --retry-pin $BANK; seriatim key --show $BANK; test $(grep -c login calls) = 2
        echo right-pin > pin && touch last-attempt && seriatim key --retry-pin $BANK !> on its last attempt
        test $(grep -c login calls) = 2 && rm last-attempt
        w alice policy set --spend $BANK --spend $SPARE --spend-threshold 1
        echo wrong-pin > pin && umask 077 && echo right-pin > other && sed -i '/token=spare/s,/pin,/other,' alice.party
        w alice transfer bob 1 CASH => token \"bank\": the token rejected the PIN",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs softhsm2, curl"]
async fn an_unresponsive_token_affects_only_its_own_key() {
    let (_cluster, mut shell) = wallet_with_quirky_hsm().await;
    shell.assert_script(
        "w alice rotate --new-key $BANK && w bob policy set --spend $BANK --spend $SPARE --spend-threshold 1
        mkdir -p desk/keys && mv alice.* bob.* desk/keys && touch silent
        seriatim key --show \"$BANK&x-timeout=1\" !> the token is not responding
        w desk/keys/alice balance && w desk/keys/bob issue BOND 1",
    );
    shell.environment.push(("DESK", test_cluster::addresses::reserve_free_addresses(1)[0].to_string()));
    let mut desk =
        tokio::process::Command::from(shell.command("exec seriatim desk --data-dir desk --http-listen $DESK"));
    let mut desk = desk.kill_on_drop(true).spawn().unwrap();
    let wait_for_output = |command: &str, text: &str| {
        shell.assert_script(&format!(
            "for try in $(seq 600); do {command} | grep -F '{text}' && exit; sleep 0.2; done; {command}; false"
        ));
    };
    let issue = |party: &str| {
        let body = serde_json::json!({ "action": "issue", "reference": "R", "party": party, "deliver": format!("1 X@{party}") });
        format!(
            "curl -s $DESK/v1/settlements -H \"Authorization: Bearer $(cat desk/admin.token)\" -H 'Content-Type: application/json' -d '{body}'"
        )
    };
    wait_for_output(&issue("bob"), "\"settled\"");
    wait_for_output("curl -s $DESK/health/conditions", r#"token \"bank\": the token is not responding"#);
    wait_for_output(&format!("{} | grep Unreachable", issue("alice")), "resumes when the token works again");
    shell.assert_script("rm silent");
    wait_for_output(&issue("alice"), "\"settled\"");
    wait_for_output("curl -s $DESK/health/conditions | grep -c hsm_unavailable", "0");
    shell.assert_script(&format!("touch silent && sleep 4 && kill {}", desk.id().unwrap()));
    assert!(super::support::with_timeout(desk.wait()).await.unwrap().success());
}
