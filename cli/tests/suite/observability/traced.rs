//! Checks that a settlement produces a single trace that covers the client and every process involved.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use client::{Account, Client, Key, Outcome};
use ledger::{Leg, Quantity, Terms};
use opentelemetry::global;
use opentelemetry::trace::{TraceContextExt, Tracer};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use test_cluster::clients::connect;
use tls::{Authority, Identity, Role};

use super::cluster::{DevCluster, get, wait_until};
use super::collector::{ReceivedSpan, SpanCollector, Trace};
use super::golden::Scrape;

/// How long to wait for spans. The attestation spans arrive last, because provers attest once a second.
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The spans expected for each transaction, as tuples of span name, parent span name and service name.
const STAGE_SPANS: [(&str, &str, &str); 16] = [
    ("submit", "settlement", "test-client"),
    ("submission", "submit", "seriatim-node"),
    ("admission", "submission", "seriatim-node"),
    ("queueing", "submission", "seriatim-node"),
    ("bundle", "submission", "seriatim-node"),
    ("validation", "bundle", "seriatim-node"),
    ("validate", "validation", "seriatim-node"),
    ("validate", "validate", "seriatim-validator"),
    ("check", "validate", "seriatim-validator"),
    ("ordering", "bundle", "seriatim-node"),
    ("forward", "ordering", "seriatim-node"),
    ("forward", "forward", "seriatim-node"),
    ("commit", "forward", "seriatim-node"),
    ("apply", "bundle", "seriatim-node"),
    ("attestation", "bundle", "seriatim-node"),
    ("response", "submission", "seriatim-node"),
];

/// Installs a global OpenTelemetry tracer provider and enables the client's traces, as an application would.
fn install_tracer_provider(endpoint: &str) -> SdkTracerProvider {
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint).build().unwrap();
    let resource = Resource::builder().with_service_name("test-client").build();
    let provider = SdkTracerProvider::builder().with_resource(resource).with_batch_exporter(exporter).build();
    global::set_text_map_propagator(TraceContextPropagator::new());
    global::set_tracer_provider(provider.clone());
    client::turn_on_traces();
    provider
}

/// Returns the gRPC address of a follower. A follower must forward submissions to the leader, which adds spans to the
/// trace.
fn follower_address(cluster: &DevCluster) -> String {
    let http = cluster.addresses_of("http_endpoints");
    let is_leader = |address: &String| scrape_metrics(address).sum("seriatim_raft_role", &[("role", "leader")]) > 0.5;
    let other = http.iter().position(|address| !is_leader(address)).unwrap();
    cluster.addresses_of("endpoints")[other].clone()
}

async fn wait_until_wallet_has_outcome(client: &Client, account: &Account, outcome: &Outcome) {
    let Outcome::Committed { batch, .. } = outcome else { panic!("not committed: {outcome:?}") };
    account.wallet().wait_until_batch(client, *batch).await.unwrap();
}

/// Settles a swap of Alice's dollars for Bob's euros in two transactions, and returns the trace id.
async fn settle(endpoint: &str) -> Vec<u8> {
    let client = connect([endpoint]);
    let open = |name: u8| Account::open(&client, Key::from_seed([name; 32]));
    let (bank, alice, bob) = (open(1).await.unwrap(), open(2).await.unwrap(), open(3).await.unwrap());
    for (account, asset) in [(&alice, "USD"), (&bob, "EUR")] {
        let issued = bank.issue(asset.parse().unwrap(), account.party(), Quantity::new(1_000)).await.unwrap();
        wait_until_wallet_has_outcome(&client, account, &issued).await;
    }
    let leg = |payer: &Account, receiver: &Account, asset: &str, units: i128| Leg {
        payer: payer.party(),
        receiver: receiver.party(),
        asset: bank.asset(asset.parse().unwrap()),
        quantity: Quantity::new(units),
    };
    let legs = vec![leg(&alice, &bob, "USD", 300), leg(&bob, &alice, "EUR", 200)];
    let terms = Terms { legs, nonce: client.nonce() };

    let tracer = global::tracer("application");
    let context = opentelemetry::Context::new().with_span(tracer.start("settlement"));
    let trace = context.span().span_context().trace_id().to_bytes().to_vec();
    let traded = async {
        let (outcome, _) = alice.propose(&terms, client.now().plus_millis(60_000)).await.unwrap();
        wait_until_wallet_has_outcome(&client, &bob, &outcome).await;
        let proposal = bob.wallet().proposal(&terms.id()).unwrap();
        assert!(bob.settle(&proposal).await.unwrap().is_committed());
    };
    opentelemetry::context::FutureExt::with_context(traded, context).await;
    trace
}

/// The number of spans of a stage in a trace.
fn count_stage_spans(trace: &Trace, (name, parent, service): (&str, &str, &str)) -> usize {
    let is_part = |received: &&&ReceivedSpan| {
        received.service == service && trace.parent(received).is_some_and(|found| found.span.name == parent)
    };
    trace.spans_named(name).iter().filter(is_part).count()
}

/// Lists the spans that have not arrived yet. The trace must have two transactions, each with every stage and each
/// validated by two validators.
fn missing_spans(trace: &Trace) -> Vec<String> {
    let expected = |name: &str| if ["validate", "check"].contains(&name) { 4 } else { 2 };
    let stages = STAGE_SPANS.into_iter().filter(|stage| count_stage_spans(trace, *stage) < expected(stage.0));
    let stages = stages.map(|stage| format!("{stage:?}"));
    let orphans = trace
        .root_span_names()
        .into_iter()
        .filter(|name| *name != "settlement")
        .map(|name| format!("the parent of {name}"));
    stages.chain(orphans).collect()
}

/// Settles through a follower and returns the trace, or `None` if the follower became the leader in the meantime.
async fn settle_and_collect_trace(
    cluster: &DevCluster,
    collector: &SpanCollector,
    provider: &SdkTracerProvider,
) -> Option<Trace> {
    let node = follower_address(cluster);
    let trace_id = settle(&node).await;
    tokio::task::block_in_place(|| provider.force_flush()).unwrap();
    let started = Instant::now();
    loop {
        let trace = collector.trace(&trace_id);
        let missing = missing_spans(&trace);
        if missing.is_empty() {
            return Some(trace);
        }
        if follower_address(cluster) != node {
            return None;
        }
        assert!(started.elapsed() < TIMEOUT, "missing: {missing:?} in\n{}", trace.render_tree());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_settlement_produces_one_trace_with_a_span_for_every_stage() {
    // Run this test in a separate process, because tracing cannot be disabled once it is enabled.
    if !crate::own_process::ensure_own_process() {
        return;
    }
    let (collector, address) = SpanCollector::start().await;
    let endpoint = format!("http://{address}");
    let environment = [("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()), ("OTEL_BSP_SCHEDULE_DELAY", "100")];
    let cluster = tokio::task::block_in_place(|| {
        DevCluster::start(&["--nodes", "3", "--validators", "2", "--provers", "1"], &environment)
    });
    let required = Command::new(env!("CARGO_BIN_EXE_seriatim"))
        .args(["admin", "require-certificates", "2", "--endpoint", &follower_address(&cluster)])
        .output()
        .unwrap();
    assert!(required.status.success(), "{}", String::from_utf8_lossy(&required.stderr));

    let provider = install_tracer_provider(&endpoint);
    let trace = loop {
        if let Some(trace) = settle_and_collect_trace(&cluster, &collector, &provider).await {
            break trace;
        }
    };
    println!("{}", trace.render_tree());
    assert_well_formed(&trace);
    let is_counted = || cluster.addresses_of("http_endpoints").iter().any(|node| span_count(node, "sent") > 0.0);
    tokio::task::block_in_place(|| wait_until("sent spans are counted", is_counted));
    tokio::task::block_in_place(|| cluster.stop());
}

/// Returns how many spans of a process had the given export result: `sent`, `failed` or `dropped`.
fn span_count(address: &str, export_result: &str) -> f64 {
    scrape_metrics(address).sum("seriatim_trace_spans_total", &[("fate", export_result)])
}

fn scrape_metrics(address: &str) -> Scrape {
    Scrape::parse(&get(address, "/metrics").unwrap())
}

#[test]
fn an_unresponsive_collector_delays_no_settlement() {
    // The operating system accepts connections for this listener, but nothing ever responds.
    let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", unresponsive.local_addr().unwrap());
    let environment = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "600000"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "64"),
    ];
    let cluster =
        DevCluster::start(&["--nodes", "1", "--validators", "1", "--provers", "1", "--pairs", "4"], &environment);
    let node = &cluster.addresses_of("http_endpoints")[0];
    wait_until("spans are dropped", || span_count(node, "dropped") > 0.0);
    let committed = || scrape_metrics(node).sum("seriatim_ordered_transactions_total", &[("outcome", "committed")]);
    let before = committed();
    wait_until("settlements continue", || committed() > before + 500.0);
    let queued = scrape_metrics(node).sum("seriatim_trace_spans_queued", &[]);
    assert!(queued <= 64.0, "{queued} spans are held");
    assert!(span_count(node, "sent") < 0.5);
    cluster.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_are_sent_to_a_collector_over_tls() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::create(directory.path()).unwrap();
    let issue = |role, file| authority.issue(role, &[], Duration::from_secs(86_400), directory.path(), file).unwrap();
    let identity = Identity::serving(issue(Role::Prover, "collector").files, Role::Prover).unwrap();
    let client_files = issue(Role::Client, "own").files.own.unwrap();
    let (collector, address) = SpanCollector::start_with_tls(identity).await;
    // The exporter must also use TLS if the endpoint has no URL scheme.
    for scheme in ["https://", ""] {
        let endpoint = format!("{scheme}localhost:{}", address.port());
        let file = |path: &Path| path.to_str().unwrap().to_owned();
        let files = [file(&authority.certificate_path()), file(&client_files.certificate), file(&client_files.key)];
        let environment = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", &files[0]),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &files[1]),
            ("OTEL_EXPORTER_OTLP_CLIENT_KEY", &files[2]),
            ("OTEL_BSP_SCHEDULE_DELAY", "100"),
        ];
        tokio::task::block_in_place(|| {
            let cluster = DevCluster::start(&["--nodes", "1", "--validators", "1", "--pairs", "4"], &environment);
            let node = &cluster.addresses_of("http_endpoints")[0];
            wait_until("spans are sent", || span_count(node, "sent") > 0.0);
            assert!(collector.has_spans());
            cluster.stop();
        });
    }
}

/// Asserts that the trace has a single root and no orphaned spans, that bundle and submission spans link to each other,
/// and that the batches are attested.
fn assert_well_formed(trace: &Trace) {
    assert_eq!(trace.root_span_names(), ["settlement"], "{}", trace.render_tree());
    let names: BTreeSet<&str> = trace.spans.iter().map(|received| received.span.name.as_str()).collect();
    let known: BTreeSet<&str> = STAGE_SPANS.iter().map(|(name, _, _)| *name).chain(["settlement"]).collect();
    assert_eq!(names, known);
    for bundle in trace.spans_named("bundle") {
        let submission = trace.parent(bundle).unwrap();
        let links = |from: &ReceivedSpan, to: &ReceivedSpan| {
            from.span.links.iter().any(|link| link.span_id == to.span.span_id && link.trace_id == to.span.trace_id)
        };
        assert!(links(bundle, submission) && links(submission, bundle), "{}", trace.render_tree());
        assert!(bundle.attribute("seriatim.bundle").is_some_and(|digest| digest.len() == 64));
        assert!(submission.attribute("seriatim.batch").is_some());
        assert_eq!(submission.attribute("seriatim.outcome").as_deref(), Some("committed"));
    }
    for attestation in trace.spans_named("attestation") {
        assert_eq!(attestation.attribute("seriatim.attested").as_deref(), Some("true"));
    }
    let validators: BTreeSet<_> =
        trace.spans_named("check").iter().filter_map(|check| check.attribute("seriatim.validator")).collect();
    assert!(validators.len() >= 2, "each transaction was checked by two validators: {validators:?}");
    for call in ["validate", "forward", "submit", "submission"].into_iter().flat_map(|name| trace.spans_named(name)) {
        assert_eq!(call.attribute("rpc.system.name").as_deref(), Some("grpc"));
        assert!(call.attribute("rpc.method").is_some_and(|method| method.starts_with("seriatim.v1.")));
        assert!(call.span.kind() != SpanKind::Client || call.attribute("server.port").is_some());
    }
}
