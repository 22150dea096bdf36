//! Tests that the engine runs without a real disk, a real clock or a second thread.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::testkit::{LocalLedger, Mishap};
use client::{Client, Key, Signer};
use desk_engine::{
    Caller, ContentionStrategySettings, DeskFault, Engine, EngineError, EngineOptions, FileOptions, Instruction,
    InstructionAction, KeyService, LineStatus, MemoryDisk, UnrestrictedCaller,
};
use futures::{TryStreamExt, stream};
use ledger::Party;

const TRADE_FILE: &str = "action,reference,party,counterparty,deliver\npay,P,alice,bob,10 USD\n";

#[derive(Debug)]
struct SingleKeyService;

impl KeyService for SingleKeyService {
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault> {
        let signer: Arc<dyn Signer> = Arc::new(Key::from_seed([1; 32]));
        Ok(BTreeMap::from([("alice".to_owned(), signer)]))
    }

    fn create_key(&self, _name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        Err(DeskFault::InvalidSettings("there is one key".to_owned()))
    }
}

/// Runs an engine on its own runtime. When `work` completes, every task stops abruptly, as in a crash.
fn run_process<T>(ledger: &LocalLedger, disk: &MemoryDisk, work: impl AsyncFnOnce(&Engine) -> T) -> T {
    run_with_client(|| ledger.client(), disk, work)
}

pub(crate) fn run_with_client<T>(
    client: impl FnOnce() -> Client,
    disk: &MemoryDisk,
    work: impl AsyncFnOnce(&Engine) -> T,
) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    // Panic if the engine starts a blocking-pool thread. Tokio calls this closure to name each new thread.
    runtime.enable_time().start_paused(true).thread_name_fn(|| panic!("the engine has started a thread"));
    let process = async {
        let options = EngineOptions {
            disk: Arc::new(disk.clone()),
            // nothing can be created below this path on a real disk
            data_dir: "/dev/null/desk".into(),
            key_service: Arc::new(SingleKeyService),
            address_book_path: "/dev/null/address-book.toml".into(),
            contention_strategies: ContentionStrategySettings {
                default_strategy: "shards:4:50".parse().unwrap(),
                asset_overrides: Vec::new(),
            },
            rebuild_journal: false,
        };
        let engine = Engine::open(client(), options).unwrap();
        tokio::select! {
            fault = seams::tasks::spawn(Arc::clone(&engine).run()) => panic!("{fault:?}"),
            () = engine.wait_until_started() => work(&engine).await,
        }
    };
    let with_timeout = async { tokio::time::timeout(Duration::from_secs(600), Box::pin(process)).await };
    runtime.build().unwrap().block_on(with_timeout).unwrap()
}

/// Executes an instruction for Alice and returns its transaction id.
pub(crate) async fn settle(
    engine: &Engine,
    action: InstructionAction,
    reference: &str,
    amount: &str,
) -> Result<String, EngineError> {
    let instruction = Instruction {
        action,
        party: "alice".to_owned(),
        reference: Some(reference.to_owned()),
        counterparty: (action == InstructionAction::Pay).then(|| "bob".to_owned()),
        deliver: Some(amount.to_owned()),
        receive: None,
        expires_in: None,
        counterparty_reference: None,
        terms: None,
        legs: None,
        not_after: None,
        legacy_references: Vec::new(),
        additional_references: desk_engine::AdditionalReferences::default(),
    };
    Ok(engine.settler().settle(Arc::new(UnrestrictedCaller), 0, instruction).await?.transaction)
}

async fn free_balances(engine: &Engine, party: &Party) -> Vec<String> {
    engine.holdings().balances(party).await.unwrap().values().map(|held| held.free.to_string()).collect()
}

#[test]
fn an_engine_reopened_on_an_in_memory_disk_does_not_pay_a_repeated_reference_twice() {
    let (ledger, disk) = (LocalLedger::new("desk"), MemoryDisk::default());
    let bob = Key::from_seed([2; 32]).party();
    let (paid, batch) = run_process(&ledger, &disk, async |engine| {
        engine.names().update_address_book(|book| book.name_party("bob", bob)).unwrap();
        engine.names().update_address_book(|book| book.name_asset(book.asset("USD@alice")?)).unwrap();
        settle(engine, InstructionAction::Issue, "funds", "100 USD").await.unwrap();
        let paid = settle(engine, InstructionAction::Pay, "P", "10 USD").await.unwrap();
        settle(engine, InstructionAction::Pay, "Q", "1 USD").await.unwrap();
        (paid, engine.follower().last_written_batch())
    });
    // Prune the ledger, so that the response can only come from the desk's disk.
    ledger.prune_before(batch);
    run_process(&ledger, &disk, async |engine| {
        assert_eq!(settle(engine, InstructionAction::Pay, "P", "10 USD").await.unwrap(), paid);
        let other = settle(engine, InstructionAction::Pay, "P", "11 USD").await;
        assert!(matches!(other, Err(EngineError::ReferenceTaken(_))), "{other:?}");

        let file = engine.spool().receive(stream::iter([Ok::<_, Infallible>(Bytes::from(TRADE_FILE))])).await.unwrap();
        let run =
            engine.trade_file_service().run(Arc::new(UnrestrictedCaller), file, FileOptions::default()).await.unwrap();
        let reports: Vec<_> = run.reports.try_collect().await.unwrap();
        assert_eq!((reports.len(), reports[0].status), (1, LineStatus::Settled), "{reports:?}");
        assert_eq!(reports[0].settlement.as_ref().unwrap().transaction, paid);
        assert_eq!(free_balances(engine, &bob).await, ["11"]);
    });
}

#[test]
fn later_instructions_in_a_request_do_not_overtake_one_with_an_unknown_outcome() {
    let (ledger, disk) = (LocalLedger::new("desk"), MemoryDisk::default());
    let node = ledger.node();
    let client = || ledger.client_builder().node(node.clone()).connect().unwrap();
    run_with_client(client, &disk, async |engine| {
        settle(engine, InstructionAction::Issue, "first use", "1 USD@alice").await.unwrap();
        let request: Arc<dyn Caller> = Arc::new(UnrestrictedCaller);
        let issue = async |reference: &str, amount: &str| {
            let instruction = Instruction {
                action: InstructionAction::Issue,
                party: "alice".to_owned(),
                reference: Some(reference.to_owned()),
                counterparty: None,
                deliver: Some(format!("{amount} USD@alice")),
                receive: None,
                expires_in: None,
                counterparty_reference: None,
                terms: None,
                legs: None,
                not_after: None,
                legacy_references: Vec::new(),
                additional_references: desk_engine::AdditionalReferences::default(),
            };
            engine.settler().begin(Arc::clone(&request), 0, instruction).await.unwrap()
        };
        node.plan(vec![Mishap::LoseRequest; 10_000]);
        let (first, waiting) = (issue("R", "10").await, issue("R", "200").await);
        assert!(
            first.result().await.unwrap_err().is_outcome_unknown()
                && waiting.result().await.unwrap_err().is_outcome_unknown()
        );
        // Wait until the desk has given up on the first instruction.
        tokio::time::sleep(Duration::from_secs(300)).await;
        node.forget_plans();
        let later = issue("R", "3000").await.result().await.unwrap_err();
        assert!(later.is_outcome_unknown() && later.detail().contains("an earlier instruction"), "{later}");
        issue("other", "40000").await.result().await.unwrap();
        issue("R", "10").await.result().await.unwrap();
        assert!(matches!(issue("R", "200").await.result().await, Err(EngineError::ReferenceTaken(_))));
        assert_eq!(free_balances(engine, &Key::from_seed([1; 32]).party()).await, ["40011"]);
    });
}
