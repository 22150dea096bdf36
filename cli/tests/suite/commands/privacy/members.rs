//! Tests of how participants use a private ledger: with the wallet, with the SDK, and through a desk that does not have
//! their keys.

use std::sync::Arc;
use std::time::Duration;

use client::{Account, Client, Consistency, Key, Outcome, Prepared, ProblemKind, Watch};
use futures::StreamExt;
use ledger::transaction::ReceivedTransaction;
use ledger::{Command, Intent, Leg, Quantity, Terms};
use serde_json::{Value, json};
use test_cluster::clients::long_deadline_client;
use tls::Role;

use super::super::basics::{run, stderr_text, stdout_text};
use super::super::support::{eventually, with_timeout};
use super::venue::{Venue, contains, https_request};

fn client(venue: &Venue) -> Client {
    long_deadline_client(&venue.access(&venue.tls_files(None))).connect().unwrap()
}

/// Runs a CLI command with a TLS client certificate for `role`, or without a client certificate if `role` is `None`.
pub(super) async fn run_as_role(venue: &Venue, role: Option<Role>, arguments: &[&str]) -> Result<String, String> {
    let flags = launcher::tls_flags(&venue.tls_files(role));
    let flags: Vec<&str> =
        flags.iter().map(String::as_str).chain(["--endpoint", venue.announced_value("endpoints")]).collect();
    let output = run(&[arguments, &flags].concat()).await;
    if output.status.success() { Ok(stdout_text(&output)) } else { Err(stdout_text(&output) + &stderr_text(&output)) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_change_feed_shows_only_what_its_credentials_permit() {
    let venue = Venue::start(&["--private"]).await;
    let passes = venue.directory.path().join("passes.txt").display().to_string();
    let pass = run_as_role(&venue, None, &["wallet", "--key", venue.key_file("carol").to_str().unwrap(), "pass"]).await;
    std::fs::write(&passes, format!("\u{feff}{}\r\n", pass.unwrap().trim())).unwrap();
    let [alice, carol] = ["marked-alice", "carol"].map(|name| venue.key(name).party().address());

    let own = run_as_role(&venue, None, &["changes", "--passes", &passes, "--party", &carol]).await.unwrap();
    assert_eq!(own.matches(&format!("\"party\":\"{carol}\",\"changes\"")).count(), 2, "{own}");
    assert!(venue.canaries().iter().all(|canary| !contains(own.as_bytes(), canary)), "{own}");
    for arguments in [&["changes"][..], &["changes", "--follow"], &["changes", "--passes", &passes, "--party", &alice]]
    {
        let refusal = run_as_role(&venue, None, arguments).await.unwrap_err();
        assert!(refusal.contains("private") && !refusal.contains("MARK"), "{arguments:?}: {refusal}");
    }
    let all = run_as_role(&venue, Some(Role::Auditor), &["changes"]).await.unwrap();
    assert!(all.contains("MARK-PAID") && all.contains(&carol), "{all}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wallet_reads_with_its_key_and_only_an_auditor_verifies_the_ledger() {
    let venue = Venue::start(&["--private"]).await;
    let file = |name: &str| venue.directory.path().join(name).display().to_string();
    let wallet = async |name: &str, arguments: &[&str]| {
        run_as_role(&venue, None, &[&["wallet", "--key", venue.key_file(name).to_str().unwrap()], arguments].concat())
            .await
    };
    let (terms, proof, trust) =
        (venue.open_proposal["terms"].as_str().unwrap(), file("swap.proof"), file("member.trust"));
    assert!(wallet("marked-alice", &["balance"]).await.unwrap().contains("6829631.94"));
    assert!(wallet("marked-bob", &["history"]).await.unwrap().contains("MARK-SETTLED"));
    assert!(wallet("marked-bob", &["proposals"]).await.unwrap().contains(terms));
    let [guessed, absent] = [terms.to_owned(), "7".repeat(64)];
    let look_up_terms =
        async |terms: &str| format!("{:?}", wallet("carol", &["terms", terms]).await).replace(terms, "TERMS");
    assert_eq!(look_up_terms(&guessed).await, look_up_terms(&absent).await);
    assert!(wallet("nobody", &["terms", terms]).await.unwrap_err().contains("the ledger is private"));

    wallet("marked-bob", &["accept", terms]).await.unwrap();
    wallet("marked-alice", &["proof", "MARK-OPEN", "-o", &proof]).await.unwrap();
    run_as_role(&venue, None, &["trust", "init", "--trust", &trust]).await.unwrap();
    run_as_role(&venue, None, &["trust", "update", "--trust", &trust]).await.unwrap();
    let verify = ["verify", "ledger", "--trust", &trust];
    assert!(run_as_role(&venue, None, &verify).await.unwrap_err().contains("is restricted to an auditor"));
    eventually(|| async { run_as_role(&venue, Some(Role::Auditor), &verify).await.ok() }).await;
    assert!(run_as_role(&venue, Some(Role::Operator), &["admin", "status"]).await.unwrap().contains("\nprivate: "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wallet_payment_signs_a_head_hides_the_balance_and_is_shown_in_a_conflict() {
    let venue = Venue::start(&["--private", "--provers", "0"]).await;
    let key = venue.key_file("marked-alice");
    let carol = venue.key("carol").party().to_string();
    let usd = format!("USD@{}", venue.key("bank").party());
    let pay = async |amount: &str| {
        let command = ["transfer", &carol, amount, &usd, "--reference", "W-1", "--json"];
        let output =
            run_as_role(&venue, None, &[&["wallet", "--key", key.to_str().unwrap()], &command[..]].concat()).await;
        serde_json::from_str::<Value>(output.unwrap_or_else(|both| both).lines().next().unwrap()).unwrap()
    };
    let paid = pay("12.34").await;
    let id = paid["transaction"].as_str().unwrap_or_else(|| panic!("{paid}"));

    let receiver = client(&venue);
    receiver.read_for(Arc::new(venue.key("carol")));
    let status = receiver.transaction(&id.parse().unwrap(), Consistency::Linearizable, true).await.unwrap();
    let body = ReceivedTransaction::decode(&status.body.unwrap()).unwrap().into_transaction().body;
    assert!(body.seen_head.is_some());
    let Intent::Movements(movements) = body.intent else { panic!("{body:?}") };
    let visible = movements.inputs.iter().map(|input| &input.contract).chain(&movements.outputs);
    assert_eq!(Vec::from_iter(visible.map(|it| it.value().unwrap().1)), [Quantity::new(1_234); 2]);

    assert_eq!(pay("12.34").await["detail"]["code"], 214);
    let conflict = pay("7.00").await;
    assert_eq!(conflict["detail"]["code"], 419);
    let message = conflict["detail"]["message"].as_str().unwrap();
    assert!(message.contains(id) && message.contains("12.34"), "{message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_clients_continue_when_their_ledger_becomes_private_and_outsiders_are_cut_off() {
    let venue = Venue::start(&["--tls", "--provers", "0"]).await;
    let (client, outsider) = (client(&venue), client(&venue));
    let account = Account::open(&client, Key::from_seed([1; 32])).await.unwrap();
    let mut outsider_updates = outsider.updates(&Watch::default()).await.unwrap();
    let admin =
        async |arguments: &[&str]| run_as_role(&venue, Some(Role::Operator), &[&["admin"], arguments].concat()).await;
    assert!(admin(&["status"]).await.unwrap().contains("\nopen: "));
    assert!(admin(&["make-private"]).await.unwrap_err().contains("--confirm"));
    admin(&["make-private", "--confirm"]).await.unwrap();
    assert_eq!(admin(&["make-private"]).await.unwrap(), "the ledger is already private\n");

    let usd = account.asset("USD".parse().unwrap());
    let Outcome::Committed { batch, record } =
        account.issue(usd.symbol, account.party(), Quantity::new(5)).await.unwrap()
    else {
        panic!("not issued")
    };
    account.wallet().wait_until_batch(&client, batch).await.unwrap();
    assert_eq!(account.wallet().balance(&account.party(), &usd).free, Quantity::new(5));
    assert_eq!(with_timeout(outsider_updates.next()).await.unwrap().unwrap_err().kind, ProblemKind::Unauthenticated);
    let lookup = outsider.transaction(&record.transaction, Consistency::Linearizable, false).await;
    assert_eq!(
        lookup.unwrap_err().kind,
        ProblemKind::Unauthenticated,
        "\"unknown\" could be mistaken for \"never happened\""
    );
    let paid =
        json!({ "action": "pay", "reference": "later", "party": "carol", "counterparty": "bank", "deliver": "1 BOND" });
    assert_eq!(venue.call_desk_as_admin("POST /v1/settlements", &paid)["status"], "settled");

    // A private ledger must refuse a jointly signed command, because its outcome would reveal the account's balance to
    // Carol.
    let carol = venue.key("carol");
    let leg = |payer, receiver| Leg { payer, receiver, asset: usd, quantity: Quantity::new(9) };
    let terms =
        Terms { legs: vec![leg(account.party(), carol.party()), leg(carol.party(), account.party())], nonce: 1 };
    let prepared = Prepared::command(&client.context().await.unwrap(), Command::Settle { terms }).unwrap();
    let signed = prepared.sign(&Key::from_seed([1; 32])).unwrap().sign(&carol).unwrap().finish().unwrap();
    assert!(
        matches!(client.submit(&signed).await, Outcome::Refused { problem } if problem.kind == ProblemKind::Forbidden)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_closes_when_its_read_credential_expires_unless_the_client_renews_it() {
    let venue = Venue::start(&["--private", "--provers", "0"]).await;
    let (carol, short) = (venue.key("carol"), Duration::from_secs(5));
    let (lapsing, renewing, credential) = (client(&venue), client(&venue), venue.read_credential(&carol, short).await);
    let mut streams = Vec::new();
    for client in [&lapsing, &renewing] {
        client.add_pass(credential).unwrap();
        streams.push(client.events(0, &[carol.party()]).await.unwrap());
    }
    renewing.read_for(Arc::new(carol.clone()));
    let header = [format!("Seriatim-Pass: {credential}")];
    let response = https_request(
        &venue.tls_files(None),
        venue.announced_value("http_endpoints"),
        "GET /v1/updates",
        &header,
        "",
        "expired",
    );
    assert!(contains(&response.body, b"has expired"), "{}", String::from_utf8_lossy(&response.body));
    assert_eq!(with_timeout(streams[0].next()).await.unwrap().unwrap_err().kind, ProblemKind::Unauthenticated);

    // Commit a payment after the renewing client's stream has expired and before it reconnects. The client must still
    // receive the event.
    let paid = json!({ "action": "pay", "reference": "between", "party": "carol", "counterparty": "bank", "deliver": "1 BOND" });
    venue.call_desk_as_admin("POST /v1/settlements", &paid);
    let batch = with_timeout(streams[1].next()).await.unwrap().unwrap();
    assert!(batch.events[0].has_reference(&carol.party(), &"between".parse().unwrap()), "{batch:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_desk_reads_for_an_externally_signing_party_while_it_has_a_read_credential() {
    let venue = Venue::start(&["--private", "--provers", "0"]).await;
    let (dave, token) = (Key::from_seed([4; 32]), venue.admin_token());
    let issue_credential =
        async || json!({ "pass": venue.read_credential(&dave, Duration::from_secs(3_600)).await.to_string() });
    let refusal = |call: &str, body: &str| String::from_utf8(venue.call_desk(&token, call, body).body).unwrap();
    assert!(refusal("POST /v1/passes", &issue_credential().await.to_string()).contains("does not follow this party"));
    venue.call_desk_as_admin(
        "POST /v1/parties",
        &json!({ "name": "dave", "address": dave.party().address(), "follow": true }),
    );
    for call in [
        "GET /v1/parties/dave/balances",
        "GET /v1/parties/dave/statement",
        "GET /v1/settlements/own?party=dave",
        "GET /v1/settlements",
    ] {
        assert!(refusal(call, "").contains("no valid read credential for dave"), "{call}: {}", refusal(call, ""));
    }

    let prepared = venue.call_desk_as_admin("POST /v1/prepare/pass", &json!({ "party": "dave" }));
    let message: [u8; 48] = hex::decode(prepared["message"].as_str().unwrap()).unwrap().try_into().unwrap();
    let credential =
        prepared["content"].as_str().unwrap().to_owned() + &hex::encode(dave.signing_key().sign(&message).as_bytes());
    assert_eq!(
        venue.call_desk_as_admin("POST /v1/passes", &json!({ "pass": credential }))["valid_until"],
        prepared["valid_until"]
    );
    assert_eq!(
        venue.call_desk_as_admin("POST /v1/passes", &issue_credential().await)["valid_until"],
        prepared["valid_until"],
        "the credential that expires later is retained"
    );
    let account = Account::open(&client(&venue), dave.clone()).await.unwrap().with_reference("own".parse().unwrap());
    assert!(account.issue("DAVE".parse().unwrap(), dave.party(), Quantity::new(7)).await.unwrap().is_committed());
    assert_eq!(venue.call_desk_as_admin("GET /v1/settlements/own?party=dave", &Value::Null)["status"], "settled");
    assert_eq!(venue.call_desk_as_admin("GET /v1/parties/dave/balances", &Value::Null)[0]["free_minor_units"], "7");
    let plain = Account::open(&client(&venue), dave.clone()).await.unwrap();
    assert!(plain.redeem("DAVE".parse().unwrap(), Quantity::new(7)).await.unwrap().is_committed());
    let movements = &venue.call_desk_as_admin("GET /v1/parties/dave/statement", &Value::Null)["movements"];
    assert_eq!(
        [&movements[0]["reference"], &movements[1]["kind"], &movements[1]["change"]["minor_units"]],
        ["own", "transfer", "-7"]
    );
    assert!(movements[1]["transaction"].is_string(), "{movements}");
    assert!(venue.call_desk_as_admin("GET /v1/settlements", &Value::Null).get("warnings").is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_desk_catches_up_with_a_new_read_credential_and_hides_the_gap_from_other_parties() {
    let venue = Venue::start(&["--private", "--provers", "0"]).await;
    let dave = Key::from_seed([4; 32]);
    venue.call_desk_as_admin(
        "POST /v1/parties",
        &json!({ "name": "dave", "address": dave.party().address(), "follow": true }),
    );
    let issue_credential = async |seconds| {
        let credential = venue.read_credential(&dave, Duration::from_secs(seconds)).await.to_string();
        venue.call_desk_as_admin("POST /v1/passes", &json!({ "pass": credential }));
    };
    let list = || venue.call_desk_as_admin("GET /v1/settlements?party=dave", &Value::Null);
    issue_credential(10).await;
    eventually(|| async { list().get("warnings").map(drop) }).await;
    let account = Account::open(&client(&venue), dave.clone()).await.unwrap().with_reference("own".parse().unwrap());
    assert!(account.issue("DAVE".parse().unwrap(), dave.party(), Quantity::new(7)).await.unwrap().is_committed());
    assert_eq!(list()["settlements"], json!([]));
    issue_credential(3_600).await;
    eventually(|| async { (list()["settlements"][0]["reference"] == "own").then_some(()) }).await;

    let carol = json!({ "name": "carol", "rights": ["see"], "parties": ["carol"], "confined": true });
    let carol = venue.call_desk_as_admin("POST /v1/tokens", &carol);
    assert!(list().get("gaps").is_some());
    assert!(!contains(
        &venue.call_desk(carol["secret"].as_str().unwrap(), "GET /v1/settlements", "").body,
        b"gaps"
    ));
}
