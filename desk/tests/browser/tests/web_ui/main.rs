//! End-to-end tests of the web UI, with a real browser and `seriatim dev`.

mod browser;

use std::path::Path;
use std::process::Output;

use browser::{Browser, seriatim_command};
use thirtyfour::By;

async fn enter_proposal(browser: &Browser, party: &str, reference: &str, dollars: &str) {
    browser.navigate("/new").await;
    let delivered = [("party", party), ("deliver", dollars), ("deliver_asset", "USD")];
    browser.fill(&delivered).await;
    browser
        .send(&[("counterparty", "bob"), ("receive", "5"), ("receive_asset", "BOND"), ("reference", reference)])
        .await;
}

async fn propose(browser: &Browser, party: &str, reference: &str, dollars: &str) {
    enter_proposal(browser, party, reference, dollars).await;
    browser.confirm("would propose").await;
}

async fn pay(browser: &Browser, party: &str, to: &str, reference: &str, dollars: &str) {
    enter_payment(browser, party, to, reference, dollars).await;
    browser.confirm("would pay").await;
}

async fn enter_payment(browser: &Browser, party: &str, to: &str, reference: &str, dollars: &str) {
    browser.navigate("/new?action=pay").await;
    browser
        .send(&[
            ("party", party),
            ("deliver", dollars),
            ("deliver_asset", "USD"),
            ("counterparty", to),
            ("reference", reference),
        ])
        .await;
}

/// Runs the verification command shown in the web UI against `file`.
fn verify(command: &str, file: &Path) -> Output {
    let options = command.split_whitespace().skip(4).filter(|word| *word != "\\").map(|word| word.trim_matches('\''));
    let ledger = file.with_file_name("ledger");
    seriatim_command().current_dir(ledger).args(["verify", "proof"]).arg(file).args(options).output().unwrap()
}

#[tokio::test]
async fn two_parties_swap_manually_and_the_proof_verifies_offline() {
    let mut browser = Browser::open().await;
    browser.check_layout("first").await;
    for (party, symbol, decimals, amount) in [("alice", "USD", "2", "50000.00"), ("bob", "BOND", "0", "50")] {
        browser.follow("Parties").await;
        browser.send(&[("name", party)]).await;
        browser.confirm("will create a key").await;
        browser.wait_for_text("table", party).await;
        browser
            .send(&[("issuer", party), ("symbol", symbol), ("asset-name", "An asset"), ("decimals", decimals)])
            .await;
        browser.confirm("can never be changed").await;
        browser.wait_for_text(".columns + .columns table", symbol).await;
        browser.navigate("/new?action=issue").await;
        browser.send(&[("party", party), ("deliver", amount), ("deliver_asset", symbol)]).await;
        browser.confirm("would issue").await;
        browser.wait_for_text("h1", "settled").await;
    }
    enter_proposal(&browser, "alice", "T-1", "1000.50").await;
    browser.wait_for_text("#review", "alice pays 1000.50 USD to bob").await;
    // Pressing Enter again must not confirm the review screen.
    browser.send(&[]).await;
    browser.check_layout("review").await;
    browser.click("#back").await;
    browser.wait_for_text("h1", "New settlement").await;
    browser.check_layout("new").await;
    browser.click("[value=propose]").await;
    browser.confirm("alice pays 1000.50 USD to bob").await;
    browser.wait_for_text("h1", "T-1 open").await;
    browser.check_layout("proposal").await;
    browser.follow("Blotter").await;
    browser.wait_for_text("#positions", "1000.50 USD locked\nuntil").await;
    browser.check_layout("blotter").await;
    browser.follow("T-1").await;
    browser.click("[value=accept]").await;
    browser.confirm("would accept").await;
    browser.wait_for_text("h1", "T-1 settled").await;
    browser.wait_for_text("#proof", "Anyone can verify this file offline").await;
    let life = browser.wait_for_text("#life", "Settled").await;
    assert!(
        ["50000.00 USD", "alice, locked", "48999.50 USD", "45 BOND"].iter().all(|shown| life.contains(shown)),
        "{life}"
    );
    browser.check_layout("settlement").await;
    browser.click("#offline summary").await;
    let command = browser.wait_for_text("#command", "--strict --trust trust.toml").await;
    browser.click("#download").await;
    let file = browser.downloaded("T-1.proof").await;
    browser.click("#life a").await;
    browser.wait_for_text("#attested", "Proved by prover").await;

    browser.stop_cluster();
    let verified = verify(&command, &file);
    let said = String::from_utf8_lossy(&verified.stdout);
    assert!(verified.status.success(), "{verified:?}");
    assert_eq!(
        (
            said.matches("attested by 1 of 1 trusted prover").count(),
            said.starts_with("settled: ") && said.contains("1000.50 USD")
        ),
        (2, true),
        "{said}"
    );
    assert!(!verify(&command.replace("'T-1'", "other"), &file).status.success());
    browser.close().await;
}

#[tokio::test]
async fn the_blotter_stays_current_through_a_leader_crash_and_a_restart() {
    let mut browser = Browser::with_example().await;
    let blotter = browser.driver.window().await.unwrap();
    browser.evaluate("return window.loadedOnce = 1").await;
    browser.driver.switch_to_window(browser.driver.new_window().await.unwrap()).await.unwrap();
    propose(&browser, "alice", "Before", "10").await;
    browser.wait_for_text("h1", "Before open").await;
    browser.click("[value=reject]").await;
    browser.confirm("would reject").await;
    browser.wait_for_text("h1", "Before rejected").await;
    browser.follow("Ledger").await;
    let row = browser.wait_for_text("#nodes tr:has(.badge.settled)", "leader").await;
    let leader = row[..1].to_owned();
    for (section, text) in [
        ("#validators", "Each bundle needs 1 certificate"),
        ("#backups", "No backup process"),
        ("#governors", "no governors"),
        ("#conditions", "No responding node reports a problem"),
        ("#batches tbody tr", "proved"),
    ] {
        browser.wait_for_text(section, text).await;
    }
    browser.kill_node(&leader);
    browser.wait_for_text(&format!("[data-node='{leader}']"), "not responding").await;
    browser.wait_for_text("#nodes .badge.settled", "leader").await;
    browser.check_layout("ledger").await;
    browser.follow("Parties").await;
    browser.wait_for_text("#silent", &format!("Node {leader} is not responding")).await;
    propose(&browser, "alice", "After", "20").await;
    browser.click("[value=withdraw]").await;
    browser.confirm("would withdraw").await;
    browser.wait_for_text("h1", "After withdrawn").await;

    browser.driver.switch_to_window(blotter).await.unwrap();
    assert!(browser.wait_for_text("#settlements", "withdrawn").await.contains("rejected"));
    browser.stop_cluster();
    browser.wait_for_text("#cut-off", "out of date").await;
    browser.restart_cluster();
    pay_elsewhere(&browser, "Again").await;
    browser.wait_for_text("#settlements", "Again").await;
    assert_eq!(browser.evaluate("return window.loadedOnce * document.querySelector('#cut-off').hidden").await, 1);
    browser.close().await;
}

/// Makes a payment in a new browser window, then switches back.
async fn pay_elsewhere(browser: &Browser, reference: &str) {
    let here = browser.driver.window().await.unwrap();
    browser.driver.switch_to_window(browser.driver.new_window().await.unwrap()).await.unwrap();
    pay(browser, "alice", "bob", reference, "1").await;
    browser.wait_for_text("h1", "settled").await;
    browser.driver.switch_to_window(here).await.unwrap();
}

#[tokio::test]
async fn invalid_input_is_reported_and_preserved_and_user_text_is_escaped() {
    let browser = Browser::with_example().await;
    for (to, dollars, place, why) in [
        ("bob", "1,000", "#deliver-hint", "Commas are ambiguous"),
        ("bob", "0.001", "#deliver-hint", "decimals"),
        ("bbo", "1", "#counterparty-hint", "bbo"),
        ("bob", "999999999999", ".problem", "has 100000000.00 USD available"),
    ] {
        enter_payment(&browser, "alice", to, "P-1", dollars).await;
        browser.wait_for_text(place, why).await;
        let typed = browser.driver.find(By::Id("deliver")).await.unwrap().value().await.unwrap();
        assert_eq!(typed.as_deref(), Some(dollars));
    }
    browser.check_layout("wrong-input").await;
    let hostile = "\"><img src=x onerror=alert(1)></title><script>alert(2)</script>";
    propose(&browser, "alice", hostile, "1").await;
    browser.wait_for_text("h1", hostile).await;
    browser.check_layout("long-reference").await;
    browser.follow("Blotter").await;
    browser.wait_for_text("#settlements", hostile).await;
    assert_eq!(browser.evaluate("return document.querySelectorAll('main :is(img, script)').length").await, 0);
    browser.navigate("/batches/999999").await;
    browser.wait_for_text(".problem", "no batch 999999").await;
    browser.check_layout("problem").await;
    browser.click(".who button").await;
    browser.send(&[("token", "guessed")]).await;
    browser.wait_for_text("#token-hint", "does not recognise").await;
    browser.check_layout("sign-in").await;
    browser.close().await;
}

#[tokio::test]
async fn a_browser_key_never_reaches_the_desk_and_a_rejected_double_spend_is_shown() {
    let browser = Browser::with_example().await;
    browser.follow("Parties").await;
    browser.send(&[("key", "browser"), ("name", "carol")]).await;
    browser.confirm("This browser will store").await;
    browser.wait_for_text("[data-key]", "in this browser").await;
    browser.check_layout("parties").await;
    assert_eq!(std::fs::read_to_string(browser.downloaded("carol.key").await).unwrap().len(), 65);
    assert!(!browser.file("ledger/desk/keys/carol.key").exists());
    pay(&browser, "alice", "carol", "To Carol", "100").await;
    browser.wait_for_text("h1", "settled").await;

    // Both proposals are prepared before either is signed, so they spend the same position.
    let first = browser.driver.window().await.unwrap();
    enter_proposal(&browser, "carol", "C-1", "30").await;
    browser.wait_for_text(".words", "carol pays 30.00 USD to bob").await;
    browser.check_layout("signing").await;
    browser.driver.switch_to_window(browser.driver.new_window().await.unwrap()).await.unwrap();
    enter_proposal(&browser, "carol", "C-2", "40").await;
    browser.click("#signing button").await;
    browser.click("[value=accept]").await;
    browser.confirm("would accept").await;
    browser.wait_for_text("h1", "C-2 settled").await;
    browser.driver.switch_to_window(first).await.unwrap();
    browser.click("#signing button").await;
    browser.wait_for_text(".problem", "206 InputSpent").await;

    browser.follow("Ledger").await;
    let races = browser.wait_for_text("#races", "to carol").await;
    assert!(races.contains("a position in USD") && races.contains("serial"), "{races}");
    browser.check_layout("races").await;
    browser.click(".heat a").await;
    browser.wait_for_text("table", "206 InputSpent lost to").await;
    browser.check_layout("batch").await;
    browser.navigate("/?party=carol").await;
    assert!(browser.wait_for_text("#positions", "60.00 USD").await.contains("5 BOND"));
    browser.close().await;
}

/// Uploads a file by simulating drag and drop.
async fn drop_file(browser: &Browser, name: &str, content: &[u8]) {
    std::fs::write(browser.file(name), content).unwrap();
    browser.navigate("/files").await;
    let data = serde_json::json!({ "items": [], "files": [browser.file(name)], "dragOperationsMask": 1 });
    for event in ["dragEnter", "dragOver", "drop"] {
        browser
            .devtools("Input.dispatchDragEvent", serde_json::json!({ "type": event, "x": 600, "y": 250, "data": data }))
            .await;
    }
    browser.wait_for_text("h1", name).await;
}

/// Opens a trade of the large spreadsheet that shares its transaction, and returns the text of its lifecycle.
///
/// Timing decides which trades share a transaction, and any single trade may settle alone.
async fn open_shared_settlement(browser: &Browser) -> String {
    for number in (2_000..10_000).step_by(500) {
        browser.navigate(&format!("/blotter?reference=T-{number}")).await;
        browser.click("#settlements a").await;
        browser.wait_for_text("#proof", "Anyone can verify").await;
        let lifecycle = browser.wait_for_text("#life", "Settled").await;
        if lifecycle.contains("only this settlement's amounts") {
            return lifecycle;
        }
    }
    panic!("none of the sampled trades shares its transaction");
}

#[tokio::test]
async fn a_spreadsheet_of_ten_thousand_trades_uploaded_twice_settles_once() {
    let browser = Browser::with_example().await;
    browser.follow("Files").await;
    browser.check_layout("files").await;
    let mut file =
        b"Gesch\xe4fte vom 24.12.;;;;;;\r\n;;;;;;\r\nReference;Buyer;Seller;Quantity;Security;Amount;Currency\r\n"
            .to_vec();
    file.extend((1..=10_000).flat_map(|number| format!("T-{number};Alice;Bob;2;BOND;1.200,50;USD\r\n").into_bytes()));
    file.extend(b"T-0;Alice;Bbo;2;BOND;1,00;USD\r\n");
    for (name, state) in [("trades.csv", "checked, not settled"), ("again.csv", "already settled")] {
        drop_file(&browser, name, &file).await;
        browser.wait_for_text("h1", state).await;
        browser.wait_for_text("#lines", "1200.50 USD").await;
        browser.wait_for_text("#failed", "bbo").await;
        browser.check_layout(&format!("checked-{name}")).await;
        browser.click("[value=settle]").await;
        browser.wait_for_text("h1", "done, with failures").await;
        assert_eq!(browser.wait_for_text("[data-count=settled]", "").await, "10000");
    }
    browser.check_layout("settled-file").await;
    browser.click("#answer").await;
    let response = std::fs::read(browser.downloaded("again-answer.csv").await).unwrap();
    assert_eq!(String::from_utf8_lossy(&response).matches(";settled;").count(), 10_000);
    browser.follow("Blotter").await;
    assert!(browser.wait_for_text("#positions", "980000 BOND").await.contains("12005000.00 USD"));
    browser.check_layout("full-blotter").await;
    assert_eq!(open_shared_settlement(&browser).await.matches("\n2 BOND").count(), 2);
    browser.check_layout("shared-settlement").await;
    browser.follow("Ledger").await;
    browser.check_layout("busy-ledger").await;

    drop_file(&browser, "doubtful.csv", b"reference;payer;payee;amount;currency\nP-1;alice;bob;1,500;USD\n").await;
    browser.wait_for_text("legend", "is ambiguous").await;
    browser.check_layout("question").await;
    browser.click("[value=comma]").await;
    browser.click("#next button").await;
    browser.wait_for_text("#lines", "1.50 USD").await;
    drop_file(&browser, "trades.xlsx", b"PK\x03\x04\x14\0\0\0").await;
    browser.wait_for_text(".problem", "CSV").await;
    browser.close().await;
}

/// Queues an instruction through a form prefilled from `parameters`, and waits for it to reach `state`.
async fn queue(browser: &Browser, reference: &str, parameters: &str, state: &str) {
    browser.navigate(&format!("/instructions/new?{parameters}")).await;
    browser.send(&[("reference", reference)]).await;
    browser.confirm("will queue").await;
    browser.wait_for_text("h1", &format!("{reference} {state}")).await;
}

#[tokio::test]
async fn a_user_resolves_the_exceptions_on_the_today_page() {
    let browser = Browser::with_example().await;
    browser.follow("Settings").await;
    browser.fill(&[("approval_above", "1000000.00 USD")]).await;
    browser.check_layout("settings").await;
    browser.send(&[("time_zone", "Europe/Zurich")]).await;
    browser.wait_for_text("#review", "Europe/Zurich").await;
    browser.check_layout("settings-review").await;
    browser.confirm("1000000.00 USD").await;
    browser.wait_for_text("h1", "Settings").await;
    browser.follow("Parties").await;
    browser.send(&[("token", "checker"), ("party", "alice")]).await;
    browser.confirm("only the activity of alice").await;
    let checker = browser.wait_for_text("#secret", "seriatim_").await;

    enter_payment(&browser, "alice", "bob", "PAY-7", "50000000").await;
    browser.click("#keep").await;
    browser.wait_for_text("#last_day-hint", "30 days").await;
    browser.check_layout("keep").await;
    browser.click("main button.primary").await;
    browser.confirm("another token has approved it").await;
    browser.wait_for_text("h1", "PAY-7 awaiting approval").await;
    let trade = |party: &str, other: &str, [deliver, receive]: [&str; 2]| {
        let [deliver, receive] = [deliver, receive].map(|amount| amount.split_once(' ').unwrap());
        format!(
            "party={party}&counterparty={other}&deliver={}&deliver_asset={}&receive={}&receive_asset={}",
            deliver.0, deliver.1, receive.0, receive.1
        )
    };
    queue(&browser, "A-1", &trade("alice", "bob", ["1000.50 USD", "5 BOND"]), "unmatched").await;
    queue(&browser, "B-1", &trade("bob", "alice", ["5 BOND", "1000.00 USD"]), "unmatched").await;
    browser.check_layout("instruction").await;
    queue(
        &browser,
        "B-2",
        "action=pay&party=bob&counterparty=alice&deliver=400&deliver_asset=USD",
        "lacking funds",
    )
    .await;
    browser.follow("Today").await;
    browser.wait_for_text("#lacking_funds", "has 0.00 USD available").await;
    browser.check_layout("today").await;

    browser.click("[aria-label='Amend B-1']").await;
    browser.fill(&[("receive", "1000.50 USD")]).await;
    browser.check_layout("amend").await;
    browser.send(&[]).await;
    browser.confirm("You are about to amend").await;
    browser.wait_for_text("h1", "B-1 settled").await;
    browser.click("#settlement").await;
    browser.wait_for_text("#life", "Settled").await;
    browser.follow("Today").await;
    // Payment B-2 also settles, because the trade gave Bob the cash to fund it.
    browser.wait_for_text("#sums", "3 of 4 settled").await;
    let file = b"reference,payer,payee,amount\nF-1,alice,bob,600000.00 USD\nF-2,alice,bob,600000.00 USD\n";
    drop_file(&browser, "large.csv", file).await;
    browser.wait_for_text("h1", "checked, not settled").await;
    browser.click("[value=settle]").await;
    browser.wait_for_text("h1", "awaiting approval").await;
    browser.click(".who button").await;
    browser.wait_for_text("h1", "Sign in").await;
    browser.send(&[("token", &checker)]).await;
    browser.wait_for_text("#sums", "1 of 4 settled").await;
    browser.check_layout("today-of-a-member").await;
    browser.click("#attention a[href$='/approve']").await;
    browser.wait_for_text("#approval", "1200000.00 USD").await;
    browser.check_layout("file-approval").await;
    browser.click("#confirm").await;
    browser.wait_for_text("#approval", "No instruction in this file is awaiting").await;
    browser.follow("Today").await;
    browser.wait_for_text("#sums", "3 of 4 settled").await;
    browser.click("[value=approve]").await;
    browser.confirm("alice pays 50000000.00 USD to bob").await;
    browser.wait_for_text("#history", "checker approved it").await;
    browser.wait_for_text("h1", "PAY-7 settled").await;
    browser.follow("Instructions").await;
    browser.wait_for_text("#found", "A-1").await;
    browser.check_layout("instructions").await;
    browser.follow("Statements").await;
    browser.wait_for_text("main", "PAY-7").await;
    browser.check_layout("statement").await;
    browser.navigate("/failures").await;
    browser.check_layout("failures").await;
    browser.close().await;
}
