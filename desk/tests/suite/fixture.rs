//! A test fixture that runs a desk and calls its API.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use client::testkit::{LocalLedger, LocalNode};
use desk::{ContentionStrategySettings, Desk, DeskFault, DeskOptions, KeyDirectory};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tower::ServiceExt;

/// The time limit for a test, which is longer than any passing test takes.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `work` on its own runtime to simulate a process. When it completes, every task stops abruptly, as in a crash.
pub(crate) fn run_process<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(TEST_TIMEOUT, Box::pin(work)).await.unwrap() })
}

pub(crate) fn options(directory: &Path, name: &str) -> DeskOptions {
    DeskOptions {
        data_dir: directory.join(name),
        key_service: Arc::new(KeyDirectory(directory.join("keys"))),
        address_book: directory.join("address-book.toml"),
        token_file: directory.join("admin.token"),
        strategies: ContentionStrategySettings {
            default_strategy: "shards:4:50".parse().unwrap(),
            asset_overrides: Vec::new(),
        },
        should_rebuild_journal: false,
    }
}

#[derive(Clone)]
pub(crate) struct TestDesk {
    router: Router,
    pub(crate) desk: Arc<Desk>,
    pub(crate) token: String,
    pub(crate) node: Arc<LocalNode>,
}

impl TestDesk {
    /// Opens the named desk. All desks in a directory share their keys, address book and administrator token.
    pub(crate) async fn open(ledger: &LocalLedger, directory: &Path, name: &str) -> Self {
        Self::open_with_options(ledger, options(directory, name)).await.unwrap()
    }

    pub(crate) async fn open_with_options(ledger: &LocalLedger, options: DeskOptions) -> Result<Self, DeskFault> {
        Self::open_with_node(ledger, ledger.node(), options).await
    }

    pub(crate) async fn open_with_node(
        ledger: &LocalLedger,
        node: Arc<LocalNode>,
        options: DeskOptions,
    ) -> Result<Self, DeskFault> {
        let token_file = options.token_file.clone();
        let desk = Desk::open(ledger.client_builder().node(node.clone()).connect().unwrap(), options)?;
        tokio::select! {
            fault = tokio::spawn(Arc::clone(&desk).run()) => return Err(fault.unwrap()),
            () = desk.wait_until_started() => {}
        }
        Ok(Self {
            router: desk.router(),
            token: std::fs::read_to_string(token_file).unwrap().trim().to_owned(),
            node,
            desk,
        })
    }

    /// Opens a desk, creates the parties Alice and Bob, and issues 1000.00 USD to Alice and 50 BOND to Bob.
    pub(crate) async fn open_funded(ledger: &LocalLedger, directory: &Path) -> Self {
        let desk = Self::open(ledger, directory, "first").await;
        for (party, symbol, decimals, amount) in [("alice", "USD", 2, "1000 USD"), ("bob", "BOND", 0, "50 BOND")] {
            desk.post_ok("parties", json!({ "name": party })).await;
            desk.post_ok("assets", json!({ "issuer": party, "symbol": symbol, "name": symbol, "decimals": decimals }))
                .await;
            desk.settle(json!({ "action": "issue", "reference": symbol, "party": party, "deliver": amount })).await;
        }
        desk
    }

    /// Redirects later calls to another desk in the same directory.
    pub(crate) fn switch_to(&mut self, desk: &Arc<Desk>) {
        (self.router, self.desk) = (desk.router(), Arc::clone(desk));
    }

    pub(crate) fn with_token(&self, token: &Value) -> Self {
        Self { token: token.as_str().unwrap().to_owned(), ..self.clone() }
    }

    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Response {
        let request = Request::builder().method(method).uri(format!("/v1/{path}"));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let request = request.header("authorization", format!("Bearer {}", self.token)).body(body.into()).unwrap();
        self.call(request).await
    }

    pub(crate) async fn call(&self, request: Request<Body>) -> Response {
        self.router.clone().oneshot(request).await.unwrap()
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> Value {
        response_json(self.send("POST", path, &[], body.to_string()).await).await
    }

    pub(crate) async fn get(&self, path: &str) -> Value {
        response_json(self.send("GET", path, &[], ()).await).await
    }

    pub(crate) async fn post_ok(&self, path: &str, body: Value) -> Value {
        let response_body = self.post(path, body).await;
        assert!(response_body.get("code").is_none(), "{response_body}");
        response_body
    }

    pub(crate) async fn settle(&self, instruction: Value) -> Value {
        self.post_ok("settlements", instruction).await
    }

    /// Submits an instruction and returns the error code of its failure.
    pub(crate) async fn error_code(&self, instruction: Value) -> Value {
        self.post("settlements", instruction).await["code"].clone()
    }

    /// Returns a party's free balances, sorted as text.
    pub(crate) async fn free_balances(&self, party: &str) -> Vec<String> {
        let mut free = strings_at(&self.get(&format!("parties/{party}/balances")).await, "/free");
        free.sort();
        free
    }
}

/// Parses a response body as JSON. Asserts that an error response is `application/problem+json` and repeats the HTTP
/// status.
pub(crate) async fn response_json(response: Response) -> Value {
    let (parts, body) = response.into_parts();
    let response_body: Value = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap_or_default();
    if !parts.status.is_success() {
        assert_eq!(parts.headers["content-type"], "application/problem+json");
        assert_eq!(response_body["status"], parts.status.as_u16());
    }
    response_body
}

/// Returns the string at a JSON pointer in each item of a list, or an empty string if it is absent.
pub(crate) fn strings_at(list: &Value, pointer: &str) -> Vec<String> {
    let text = |item: &Value| item.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    list.as_array().unwrap().iter().map(text).collect()
}

/// Returns a copy of an instruction with the given fields replaced. A null value removes its field.
pub(crate) fn with_fields(instruction: &Value, changes: Value) -> Value {
    let mut fields = instruction.as_object().unwrap().clone();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    fields.into()
}

pub(crate) fn pay(reference: &str, amount: &str) -> Value {
    json!({ "action": "pay", "reference": reference, "party": "alice", "counterparty": "bob", "deliver": amount })
}

pub(crate) fn propose(reference: &str) -> Value {
    with_fields(&pay(reference, "100.50 USD"), json!({ "action": "propose", "receive": "5 BOND" }))
}

pub(crate) fn swap(reference: &str) -> Value {
    with_fields(&propose(reference), json!({ "action": "swap" }))
}

pub(crate) fn accept(reference: &str) -> Value {
    json!({
        "action": "accept", "reference": reference, "party": "bob", "counterparty": "alice",
        "deliver": "5 BOND", "receive": "100.50 USD",
    })
}

/// Runs a test with a funded desk on a new ledger.
pub(crate) fn with_desk(test: impl AsyncFnOnce(TestDesk, &LocalLedger, &Path)) {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    run_process(async {
        test(TestDesk::open_funded(&ledger, directory.path()).await, &ledger, directory.path()).await
    });
}

/// Pays `cents` from Alice to Bob directly on the ledger, bypassing the desk's holds and cancellations.
pub(crate) async fn pay_by_wallet(ledger: &LocalLedger, directory: &Path, reference: &str, cents: i128) {
    let [alice, bob] =
        ["alice", "bob"].map(|name| client::Key::load(&directory.join(format!("keys/{name}.key"))).unwrap());
    let asset = ledger::AssetType { issuer: alice.party(), symbol: "USD".parse().unwrap() };
    let account =
        client::Account::open(&ledger.client(), alice).await.unwrap().with_reference(reference.parse().unwrap());
    assert!(account.transfer(bob.party(), asset, ledger::Quantity::new(cents)).await.unwrap().is_committed());
}
