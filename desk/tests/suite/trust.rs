//! Tests that a desk verifies proofs against its trust file, and stops if the ledger forks.

use std::path::Path;
use std::sync::Arc;

use client::testkit::LocalLedger;
use client::trust::{Acceptance, Trust, TrustFile};
use client::{Account, Key};
use desk::{Desk, DeskFault};
use http_body_util::BodyExt;
use ledger::Quantity;
use tokio::task::JoinHandle;

use crate::fixture::{TestDesk, options, pay, run_process};
use crate::web_ui::{request_ui, session_cookie};

fn start_desk(ledger: &LocalLedger, directory: &Path, name: &str, trust: &Path) -> (Arc<Desk>, JoinHandle<DeskFault>) {
    let desk = Desk::open(ledger.client(), options(directory, name)).unwrap();
    desk.set_trust_file(TrustFile::open(trust).unwrap());
    (Arc::clone(&desk), tokio::spawn(desk.run()))
}

#[test]
fn a_desk_checks_proofs_against_its_trust_file_and_stops_after_a_fork() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let (directory, path) = (directory.path(), directory.path().join("our trust.toml"));
    run_process(async {
        let mut plain = TestDesk::open_funded(&ledger, directory).await;
        let mut file = TrustFile::create(&path, Trust::fetch(&ledger.client(), None).await.unwrap()).unwrap();
        let (desk, running) = start_desk(&ledger, directory, "second", &path);
        desk.wait_until_started().await;
        plain.switch_to(&desk);
        let paid = plain.settle(pay("P-1", "1 USD")).await;
        let (address, cookie) = (
            format!("/settlements/{}", paid["position"].as_str().unwrap()),
            session_cookie(&plain, &plain.token).await,
        );
        let page =
            request_ui(&plain, &address, &[("cookie", &cookie)], None).await.into_body().collect().await.unwrap();
        let page = String::from_utf8(page.to_bytes().into()).unwrap();
        for part in ["--trust 'our trust.toml'", &file.trust().fingerprint().to_string(), "passed\"><strong>Receipt."] {
            assert!(page.contains(part) && !page.contains("--node-key"), "{part}: {page}");
        }

        // Create a fork: a second ledger with the same name and node key but a different history.
        let fork = LocalLedger::new("desk");
        let bank = Account::open(&fork.client(), Key::from_seed([1; 32])).await.unwrap();
        for _ in 0..12 {
            assert!(bank.issue("EUR".parse().unwrap(), bank.party(), Quantity::new(1)).await.unwrap().is_committed());
        }
        let elsewhere = start_desk(&LocalLedger::new("other"), directory, "third", &path).1.await.unwrap().to_string();
        assert!(elsewhere.contains("not from the ledger \"desk\""), "{elsewhere}");
        let (at_fork, refusing) = start_desk(&fork, directory, "fourth", &path);
        for fault in [refusing.await.unwrap(), running.await.unwrap()] {
            assert!(fault.to_string().contains("does not trust its ledger: THE LEDGER HAS FORKED"), "{fault}");
        }
        assert!(futures::FutureExt::now_or_never(at_fork.wait_until_started()).is_none());
        file.update(&ledger.client(), Acceptance::default()).await.unwrap_err();
    });
}
