//! Tests access control by calling every route in `routes.txt` as every kind of caller, and checks that the file lists
//! exactly the routes that the servers define.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use ledger::Quantity;
use ledger::identifier::canonical_bytes;
use serde_json::json;
use test_cluster::clients::long_deadline_client;
use tls::Role;

use super::super::basics::run;
use super::super::support::{asset, build_signed_issuance, commit, key};
use super::super::support_bundle::unpack_bundle;
use super::grpc;
use super::venue::{RawResponse, Venue, contains, https_request};

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy)]
struct RouteRow {
    server: &'static str,
    route: &'static str,
    access_level: &'static str,
    example: &'static str,
    body: &'static str,
}

/// The response that a caller must get from a route, including whether it may contain Alice's or Bob's private data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedResponse {
    /// Status 401 or 403, with no private data in the body.
    Refused,
    /// Status 401 or 403. The body may be a web UI page with private data that the caller is allowed to see.
    Forbidden,
    /// Any response that contains no private data.
    NoPrivateData,
    /// The request is not refused, and the response contains no private data.
    Served,
    /// The request is not refused, and the response may contain anything.
    Permitted,
    /// Status 200, with Alice's private data in the body.
    PrivateData,
    Anything,
}

use ExpectedResponse::{Anything, Forbidden, NoPrivateData, Permitted, PrivateData, Refused, Served};

const NODE_ACCESS_LEVELS: [&str; 6] = ["public", "own", "everything", "admin", "nodes", "provers"];
/// The callers of a node: the TLS role, the party whose read credential is presented, and the expected response for
/// each level in `NODE_ACCESS_LEVELS`.
const NODE_CALLERS: [(Option<Role>, Option<&str>, [ExpectedResponse; 6]); 11] = [
    (None, None, [Served, Refused, Refused, Refused, Refused, Refused]),
    (Some(Role::Client), None, [Served, Refused, Refused, Refused, Refused, Refused]),
    (Some(Role::Desk), None, [Served, Refused, Refused, Refused, Refused, Refused]),
    (Some(Role::Validator), None, [Served, Refused, Refused, Refused, Refused, Refused]),
    (None, Some("carol"), [Served, NoPrivateData, Refused, Refused, Refused, Refused]),
    // The issuing bank must not see who holds its asset after issuance.
    (Some(Role::Desk), Some("bank"), [Served, NoPrivateData, Refused, Refused, Refused, Refused]),
    (None, Some("marked-alice"), [Served, PrivateData, Refused, Refused, Refused, Refused]),
    (Some(Role::Auditor), None, [Served, PrivateData, Permitted, Refused, Refused, Refused]),
    (Some(Role::Prover), None, [Served, PrivateData, Permitted, Refused, Refused, Permitted]),
    (Some(Role::Operator), None, [Served, PrivateData, Permitted, Permitted, Refused, Refused]),
    (Some(Role::Node(9)), None, [Served, PrivateData, Permitted, Permitted, Anything, Refused]),
];

const DESK_ACCESS_LEVELS: [&str; 4] = ["public", "own", "signed-in", "admin"];
/// The callers of a desk: the kind of token, and the expected response for each level in `DESK_ACCESS_LEVELS`. Callers
/// that may act for Alice do not submit forms, because that would change the test data.
const DESK_CALLERS: [(&str, [ExpectedResponse; 4]); 5] = [
    ("none", [Served, Refused, Refused, Refused]),
    ("confined to carol", [Served, NoPrivateData, NoPrivateData, Refused]),
    ("confined to marked-alice", [Served, PrivateData, Anything, Forbidden]),
    ("acting for carol", [Served, PrivateData, Anything, Forbidden]),
    ("administrator", [Served, PrivateData, Anything, Permitted]),
];

fn route_rows() -> Vec<RouteRow> {
    let lines = include_str!("routes.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let row = |line: &'static str| {
        let mut cells = line.split('|').map(str::trim);
        let [server, route, access, example, body] = std::array::from_fn(|_| cells.next().unwrap_or_default());
        RouteRow { server, route, access_level: access, example, body }
    };
    lines.map(row).collect()
}

impl RouteRow {
    /// Returns the HTTP method and path, and the body, of this route's example request, with the placeholders filled
    /// in.
    fn request(&self, venue: &Venue, token: &str) -> [String; 2] {
        let (method, path) = self.route.split_once(' ').unwrap();
        let text = |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let values = [
            ("{alice}", venue.key("marked-alice").party().to_string()),
            ("{bank}", venue.key("bank").party().to_string()),
            ("{transaction}", text(&venue.open_proposal["transaction"])),
            ("{terms}", text(&venue.open_proposal["terms"])),
            ("{settled-terms}", text(&venue.settled_swap["terms"])),
            ("{batch}", text(&venue.open_proposal["batch"])),
            ("{position}", text(&venue.open_proposal["position"])),
            ("{token}", token.to_owned()),
            ("\\n", "\n".to_owned()),
        ];
        let fill = |text: &str| values.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value));
        [format!("{method} {}", fill(if self.example.is_empty() { path } else { self.example })), fill(self.body)]
    }
}

/// Describes how a response differs from `expected`, if it does. `canaries` are private values that must not leak, but
/// the response may echo any that the request contains.
fn response_mismatch(
    expected: ExpectedResponse,
    canaries: &[Vec<u8>],
    request: &[u8],
    response: &RawResponse,
) -> Option<String> {
    let request_bytes = [request, hex::encode(request).as_bytes()].concat();
    let is_in_request = |canary: &Vec<u8>| {
        let named = String::from_utf8_lossy(canary).parse::<ledger::Party>();
        contains(&request_bytes, canary)
            || named.is_ok_and(|party| {
                [party.as_bytes(), party.to_string().as_bytes()].iter().any(|it| contains(request, it))
            })
    };
    let mut shown = canaries.iter().filter(|canary| contains(&response.body, canary));
    let (has_canaries, leak) = (shown.clone().next().is_some(), shown.find(|canary| !is_in_request(canary)));
    let is_refused = [401, 403].contains(&response.status);
    let is_expected = match expected {
        Refused => is_refused && leak.is_none(),
        Forbidden => is_refused,
        NoPrivateData => leak.is_none(),
        Served => !is_refused && leak.is_none(),
        Permitted => !is_refused,
        PrivateData => response.status == 200 && has_canaries,
        Anything => true,
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(300)]).into_owned();
    (!is_expected || response.status == 0).then(|| {
        format!("not {expected:?}: {} {:?} {}", response.status, leak.map(|it| text(it)), text(&response.body))
    })
}

async fn check_node_and_prover_routes(venue: &Venue) -> Vec<String> {
    let (canaries, mut faults) = (venue.canaries(), Vec::new());
    for (role, party, expected) in NODE_CALLERS {
        let (files, mut credentials) = (venue.tls_files(role), Vec::new());
        if let Some(party) = party {
            credentials.push(venue.read_credential(&venue.key(party), HOUR).await);
        }
        let channel = venue.access(&files).channel(venue.announced_value("endpoints"), HOUR, |it| it).await.unwrap();
        let headers: Vec<String> =
            credentials.iter().map(|credential| format!("Seriatim-Pass: {credential}")).collect();
        let credentials: Vec<Bytes> = credentials.iter().map(|credential| canonical_bytes(credential).into()).collect();
        for row in route_rows().into_iter().filter(|row| row.server != "desk") {
            let (request, response) = if row.server == "grpc" {
                let request = grpc::request(venue, row.route, row.example, credentials.clone());
                (request.clone(), grpc::call(channel.clone(), row.route, request).await)
            } else {
                let [call, body] = row.request(venue, "");
                let address = venue.announced_value(if row.server == "node" { "http_endpoints" } else { "provers" });
                (
                    format!("{call} {body}").into_bytes(),
                    https_request(&files, address, &call, &headers, &body, "data:"),
                )
            };
            let expected = expected[NODE_ACCESS_LEVELS.iter().position(|access| *access == row.access_level).unwrap()];
            faults.extend(
                response_mismatch(expected, &canaries, &request, &response)
                    .map(|fault| format!("{role:?} {party:?} {row:?}: {fault}")),
            );
        }
    }
    faults
}

fn check_desk_routes(venue: &Venue) -> Vec<String> {
    let (canaries, mut faults) = (venue.canaries(), Vec::new());
    for (number, (caller, expected)) in DESK_CALLERS.into_iter().enumerate() {
        let token = match caller.rsplit_once(' ') {
            None if caller == "none" => String::new(),
            None => venue.admin_token(),
            Some((kind, party)) => {
                let (name, is_scoped) = (format!("token-{number}"), kind == "confined to");
                let new =
                    json!({ "name": name, "rights": ["see", "settle"], "parties": [party], "confined": is_scoped });
                venue.call_desk_as_admin("POST /v1/tokens", &new)["secret"].as_str().unwrap().to_owned()
            }
        };
        for row in route_rows().into_iter().filter(|row| row.server == "desk") {
            let expected = expected[DESK_ACCESS_LEVELS.iter().position(|access| *access == row.access_level).unwrap()];
            if expected == Anything {
                continue;
            }
            let [call, body] = row.request(venue, if token.is_empty() { "none" } else { &token });
            let found = response_mismatch(
                expected,
                &canaries,
                format!("{call} {body}").as_bytes(),
                &venue.call_desk(&token, &call, &body),
            );
            faults.extend(found.map(|fault| format!("{caller} {row:?}: {fault}")));
        }
    }
    faults
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_private_ledger_every_route_shows_callers_only_their_own_data() {
    let venue = Venue::start(&["--private"]).await;
    let faults = [check_node_and_prover_routes(&venue).await, check_desk_routes(&venue)].concat();
    assert!(faults.is_empty(), "{}", faults.join("\n"));

    // Cause a rejection, whose details include amounts, to check that they do not leak into the logs. The route calls
    // above have enabled debug logging.
    let unfunded_payment = json!({ "action": "pay", "reference": "MARK-PAID-2", "party": "marked-bob", "counterparty": "marked-alice", "deliver": "74567804.00 USD" });
    assert_ne!(
        venue.call_desk(&venue.admin_token(), "POST /v1/settlements", &unfunded_payment.to_string()).status,
        200
    );
    let file = |name: &str| venue.directory.path().join(name).display().to_string();
    let (bundle, logs) = (file("bundle.tar.gz"), [file("node-1.log"), file("prover-1.log")]);
    let mut command = vec!["support-bundle", "--out", &bundle, "--endpoint", venue.announced_value("endpoints")];
    command.extend(["--http", venue.announced_value("provers"), "--log", &logs[0], "--log", &logs[1]]);
    command.extend(venue.announced_value("tls_flags").split(' '));
    assert!(run(&command).await.status.success());
    for (name, text) in unpack_bundle(Path::new(&bundle)) {
        assert!(
            !venue.canaries().iter().any(|canary| contains(text.as_bytes(), canary)),
            "{name} contains private data"
        );
    }
    assert!(venue.dev.interrupt());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_an_open_ledger_a_scoped_token_sees_only_its_parties() {
    let venue = Venue::start(&["--tls", "--provers", "0"]).await;
    let screen = shared_payment_html(&venue, "mixed", "bank").await;
    assert!(screen.contains("with other parties."));
    // The diagram shows only this payment's input and output amounts, not the totals of its transaction.
    let diagram = screen.split_once("id=\"life\"").unwrap().1.split_once("id=\"proof\"").unwrap().0;
    assert_eq!(
        ["class=\"amount\"", "<span>1.00</span>"].map(|text| diagram.matches(text).count()),
        [2, 2],
        "{diagram}"
    );
    let faults = check_desk_routes(&venue);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(shared_payment_html(&venue, "alike", "marked-bob").await.contains("between the same parties."));
    assert_counterparties_are_separated(&venue);
}

/// Pays Bob and `other` in one transaction. Returns the web UI's HTML page for the payment to Bob.
///
/// The test builds the transaction itself, because a desk's batches depend on timing.
async fn shared_payment_html(venue: &Venue, prefix: &str, other: &str) -> String {
    let client = long_deadline_client(&venue.access(&venue.tls_files(None))).connect().unwrap();
    // Use a payer whose key the desk does not have, so that the desk cannot spend these funds first.
    let (payer, bank) = (key(9), venue.key("bank"));
    commit(&client, &build_signed_issuance(&client, &bank, payer.party(), 500).await).await;
    let mut transaction = client.begin().await.unwrap();
    transaction.spend_all(&client.all_holdings(&payer.party()).await.unwrap());
    for (number, to) in ["marked-bob", other].into_iter().enumerate() {
        transaction.transfer(payer.party(), venue.key(to).party(), asset(&bank), Quantity::new(100));
        transaction.reference(payer.party(), format!("{prefix}-{number}").parse().unwrap());
    }
    commit(&client, &transaction.prepare().unwrap().sign(&payer).unwrap().finish().unwrap()).await;
    let payment =
        venue.call_desk_as_admin(&format!("GET /v1/settlements/{prefix}-0?party={}", payer.party()), &json!(null));
    let call = format!("GET /settlements/{}", payment["position"].as_str().unwrap());
    String::from_utf8(venue.call_desk(&venue.admin_token(), &call, "").body).unwrap()
}

/// Submits Alice's alternating payments to Bob and to the bank in one request, and asserts that the desk never pays
/// both in the same transaction.
fn assert_counterparties_are_separated(venue: &Venue) {
    let payments = ["marked-bob", "bank"].into_iter().cycle().take(40).enumerate().map(|(number, to)| {
        json!({ "action": "pay", "reference": format!("apart-{number}"), "party": "marked-alice", "counterparty": to, "deliver": "1.00 USD" })
    });
    venue.call_desk_as_admin("POST /v1/settlements", &payments.collect());
    let mut transactions = [BTreeSet::new(), BTreeSet::new()];
    for number in 0..40 {
        let payment = venue.call_desk_as_admin(&format!("GET /v1/settlements/apart-{number}"), &json!(null));
        transactions[number % 2].insert(payment["transaction"].as_str().unwrap().to_owned());
    }
    assert!(transactions[0].is_disjoint(&transactions[1]), "{transactions:?}");
}

/// Extracts the HTTP method and path of every `.route(...)` call in `source`. Prepends `prefix` to every path except
/// `/metrics`.
fn extract_routes(source: &str, prefix: &str) -> Vec<String> {
    let source = source.split("#[cfg(test)]").next().unwrap();
    let calls = source.split(".route(").skip(1).filter_map(|call| call.trim_start().strip_prefix('"')?.split_once('"'));
    let mut found = Vec::new();
    for (path, rest) in calls {
        let mut depth = 1;
        let end = rest.find(|character| {
            depth += i32::from(character == '(') - i32::from(character == ')');
            depth == 0
        });
        let handlers = &rest[..end.unwrap()];
        let methods = ["get", "post", "put", "delete", "patch", "any"].into_iter();
        let methods =
            methods.filter(|method| [" ", "."].iter().any(|before| handlers.contains(&format!("{before}{method}("))));
        let prefix = if path == "/metrics" { "" } else { prefix };
        found.extend(methods.map(|method| format!("{} {prefix}{path}", method.to_uppercase())));
    }
    found
}

fn list_files_recursively(directory: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { list_files_recursively(&path) } else { vec![path] }).collect()
}

#[test]
fn the_route_table_lists_every_grpc_method_and_http_route() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut served = BTreeSet::new();
    let directories = [
        ("node/src", ["node"].as_slice()),
        ("desk/src", &["desk"]),
        ("crates/rest/src", &["node", "desk"]),
        ("crates/service/src", &["node", "prover", "desk"]),
        ("cli/src", &["prover"]),
    ];
    for (directory, servers) in directories {
        for file in list_files_recursively(&root.join(directory)) {
            let prefix = if file.ends_with("node/src/http.rs") { "/v1" } else { "" };
            for route in extract_routes(&std::fs::read_to_string(&file).unwrap_or_default(), prefix) {
                served.extend(servers.iter().map(|server| (*server, route.clone())));
            }
        }
    }
    // A desk serves every shared route except `/log-level`.
    served.retain(|(server, route)| !(*server == "desk" && route.ends_with("/log-level")));
    let definitions = std::fs::read_to_string(root.join("crates/proto/proto/seriatim.proto")).unwrap();
    for service in definitions.split("\nservice ").skip(1) {
        let (name, methods) = service.split_once(' ').unwrap();
        let methods = methods.split("\n  rpc ").skip(1).map(|method| method.split_once('(').unwrap().0);
        served.extend(methods.map(|method| ("grpc", format!("seriatim.v1.{name}/{method}"))));
    }
    let listed: BTreeSet<_> = route_rows().into_iter().map(|row| (row.server, row.route.to_owned())).collect();
    let differences: Vec<_> = served.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "only in routes.txt, or only in a router: {differences:?}");
}

/// Another test checks that `routes.txt` lists every route.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_except_probes_and_metrics_needs_a_certificate() {
    let venue = Venue::start_with_environment(&["--tls"], &[("SERIATIM_REQUIRE_CLIENT_CERTIFICATE", "true")]).await;
    let unlisted = |server, route| RouteRow { server, route, access_level: "public", example: "", body: "" };
    let mut rows = route_rows();
    rows.retain(|row| row.server != "desk");
    rows.extend([
        unlisted("node", "GET /health/../v1/status"),
        unlisted("prover", "GET /new"),
        unlisted("grpc", "new.Service/Call"),
    ]);
    for role in [None, Some(Role::Client)] {
        let files = venue.tls_files(role);
        let channel = venue.access(&files).channel(venue.announced_value("endpoints"), HOUR, |it| it).await.unwrap();
        for row in &rows {
            let response = if row.server == "grpc" {
                grpc::call(channel.clone(), row.route, grpc::request(&venue, row.route, row.example, Vec::new())).await
            } else {
                let [call, body] = row.request(&venue, "");
                let address = venue.announced_value(if row.server == "node" { "http_endpoints" } else { "provers" });
                https_request(&files, address, &call, &[], &body, "")
            };
            let is_probe = row.route.strip_prefix("GET /health/").is_some_and(|probe| !probe.contains('/'));
            let is_open = is_probe || ["GET /metrics", "grpc.health.v1.Health/Check"].contains(&row.route);
            let is_refused = response.status == 401 && contains(&response.body, b"admits only members");
            assert_eq!(is_refused, role.is_none() && !is_open, "{role:?} {row:?}: {}", response.status);
        }
    }
}
