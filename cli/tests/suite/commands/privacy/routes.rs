//! Calls every row of `routes.txt` as every kind of caller, and compares that table with the routers.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use ledger::Quantity;
use ledger::identifier::canonical_bytes;
use serde_json::json;
use test_cluster::clients::patient;
use tls::Role;

use super::super::basics::run;
use super::super::support::{asset, commit, issue, key};
use super::super::support_bundle::unpacked;
use super::grpc;
use super::venue::{RawResponse, Venue, contains, https};

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy)]
struct RouteRow {
    server: &'static str,
    route: &'static str,
    access: &'static str,
    example: &'static str,
    body: &'static str,
}

/// The response that a caller must get from a route. A canary is a recognisable piece of Alice's or Bob's private data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedResponse {
    /// Status 401 or 403, with no private data in the body.
    Refused,
    /// Status 401 or 403, on a screen that may contain data that the caller is allowed to see.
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

const NODE_ACCESS: [&str; 6] = ["public", "own", "everything", "admin", "nodes", "provers"];
/// The callers of a node: the TLS role, the party whose read credential is presented, and the expected response for
/// each level in `NODE_ACCESS`.
const NODE_CALLERS: [(Option<Role>, Option<&str>, [ExpectedResponse; 6]); 11] = [
    (None, None, [Served, Refused, Refused, Refused, Refused, Refused]),
    (Some(Role::Client), None, [Served, Refused, Refused, Refused, Refused, Refused]),
    (Some(Role::Desk), None, [Served, Refused, Refused, Refused, Refused, Refused]),
    (Some(Role::Validator), None, [Served, Refused, Refused, Refused, Refused, Refused]),
    (None, Some("carol"), [Served, NoPrivateData, Refused, Refused, Refused, Refused]),
    // an issuer does not see who holds its asset afterwards
    (Some(Role::Desk), Some("bank"), [Served, NoPrivateData, Refused, Refused, Refused, Refused]),
    (None, Some("marked-alice"), [Served, PrivateData, Refused, Refused, Refused, Refused]),
    (Some(Role::Auditor), None, [Served, PrivateData, Permitted, Refused, Refused, Refused]),
    (Some(Role::Prover), None, [Served, PrivateData, Permitted, Refused, Refused, Permitted]),
    (Some(Role::Operator), None, [Served, PrivateData, Permitted, Permitted, Refused, Refused]),
    (Some(Role::Node(9)), None, [Served, PrivateData, Permitted, Permitted, Anything, Refused]),
];

const DESK_ACCESS: [&str; 4] = ["public", "own", "signed-in", "admin"];
/// The callers of a desk: the token, and the expected response for each level in `DESK_ACCESS`. Callers that may act
/// for Alice do not submit forms, because that would change the venue's state.
const DESK_CALLERS: [(&str, [ExpectedResponse; 4]); 5] = [
    ("none", [Served, Refused, Refused, Refused]),
    ("confined to carol", [Served, NoPrivateData, NoPrivateData, Refused]),
    ("confined to marked-alice", [Served, PrivateData, Anything, Forbidden]),
    ("acting for carol", [Served, PrivateData, Anything, Forbidden]),
    ("administrator", [Served, PrivateData, Anything, Permitted]),
];

fn rows() -> Vec<RouteRow> {
    let lines = include_str!("routes.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let row = |line: &'static str| {
        let mut cells = line.split('|').map(str::trim);
        let [server, route, access, example, body] = std::array::from_fn(|_| cells.next().unwrap_or_default());
        RouteRow { server, route, access, example, body }
    };
    lines.map(row).collect()
}

impl RouteRow {
    /// The method with its path, and the body.
    fn request(&self, venue: &Venue, token: &str) -> [String; 2] {
        let (method, path) = self.route.split_once(' ').unwrap();
        let text = |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let values = [
            ("{alice}", venue.key("marked-alice").party().to_string()),
            ("{bank}", venue.key("bank").party().to_string()),
            ("{transaction}", text(&venue.open["transaction"])),
            ("{terms}", text(&venue.open["terms"])),
            ("{settled-terms}", text(&venue.settled["terms"])),
            ("{batch}", text(&venue.open["batch"])),
            ("{position}", text(&venue.open["position"])),
            ("{token}", token.to_owned()),
            ("\\n", "\n".to_owned()),
        ];
        let fill = |text: &str| values.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value));
        [format!("{method} {}", fill(if self.example.is_empty() { path } else { self.example })), fill(self.body)]
    }
}

/// Describes how a response differs from the expectation, if it does. The response may echo canaries that the request
/// contains.
fn fault(expected: ExpectedResponse, marks: &[Vec<u8>], request: &[u8], answer: &RawResponse) -> Option<String> {
    let asked = [request, hex::encode(request).as_bytes()].concat();
    let is_asked = |mark: &Vec<u8>| {
        let named = String::from_utf8_lossy(mark).parse::<ledger::Party>();
        contains(&asked, mark)
            || named.is_ok_and(|party| {
                [party.as_bytes(), party.to_string().as_bytes()].iter().any(|it| contains(request, it))
            })
    };
    let mut shown = marks.iter().filter(|mark| contains(&answer.body, mark));
    let (has_marks, leak) = (shown.clone().next().is_some(), shown.find(|mark| !is_asked(mark)));
    let is_refused = [401, 403].contains(&answer.status);
    let holds = match expected {
        Refused => is_refused && leak.is_none(),
        Forbidden => is_refused,
        NoPrivateData => leak.is_none(),
        Served => !is_refused && leak.is_none(),
        Permitted => !is_refused,
        PrivateData => answer.status == 200 && has_marks,
        Anything => true,
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(300)]).into_owned();
    (!holds || answer.status == 0)
        .then(|| format!("not {expected:?}: {} {:?} {}", answer.status, leak.map(|it| text(it)), text(&answer.body)))
}

async fn faults_of_nodes_and_provers(venue: &Venue) -> Vec<String> {
    let (marks, mut faults) = (venue.marks(), Vec::new());
    for (role, party, expected) in NODE_CALLERS {
        let (files, mut passes) = (venue.files(role), Vec::new());
        if let Some(party) = party {
            passes.push(venue.pass(&venue.key(party), HOUR).await);
        }
        let channel = venue.access(&files).channel(venue.address("endpoints"), HOUR, |it| it).await.unwrap();
        let headers: Vec<String> = passes.iter().map(|pass| format!("Seriatim-Pass: {pass}")).collect();
        let passes: Vec<Bytes> = passes.iter().map(|pass| canonical_bytes(pass).into()).collect();
        for row in rows().into_iter().filter(|row| row.server != "desk") {
            let (request, answer) = if row.server == "grpc" {
                let request = grpc::request(venue, row.route, row.example, passes.clone());
                (request.clone(), grpc::call(channel.clone(), row.route, request).await)
            } else {
                let [call, body] = row.request(venue, "");
                let address = venue.address(if row.server == "node" { "http_endpoints" } else { "provers" });
                (format!("{call} {body}").into_bytes(), https(&files, address, &call, &headers, &body, "data:"))
            };
            let expected = expected[NODE_ACCESS.iter().position(|access| *access == row.access).unwrap()];
            faults.extend(
                fault(expected, &marks, &request, &answer).map(|fault| format!("{role:?} {party:?} {row:?}: {fault}")),
            );
        }
    }
    faults
}

fn faults_of_desk(venue: &Venue) -> Vec<String> {
    let (marks, mut faults) = (venue.marks(), Vec::new());
    for (number, (caller, expected)) in DESK_CALLERS.into_iter().enumerate() {
        let token = match caller.rsplit_once(' ') {
            None if caller == "none" => String::new(),
            None => venue.administrators_token(),
            Some((kind, party)) => {
                let (name, confined) = (format!("token-{number}"), kind == "confined to");
                let new =
                    json!({ "name": name, "rights": ["see", "settle"], "parties": [party], "confined": confined });
                venue.administer("POST /v1/tokens", &new)["secret"].as_str().unwrap().to_owned()
            }
        };
        for row in rows().into_iter().filter(|row| row.server == "desk") {
            let expected = expected[DESK_ACCESS.iter().position(|access| *access == row.access).unwrap()];
            if expected == Anything {
                continue;
            }
            let [call, body] = row.request(venue, if token.is_empty() { "none" } else { &token });
            let found = fault(expected, &marks, format!("{call} {body}").as_bytes(), &venue.desk(&token, &call, &body));
            faults.extend(found.map(|fault| format!("{caller} {row:?}: {fault}")));
        }
    }
    faults
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_private_ledger_every_route_shows_each_caller_only_what_is_its_own() {
    let venue = Venue::start(&["--private"]).await;
    let faults = [faults_of_nodes_and_provers(&venue).await, faults_of_desk(&venue)].concat();
    assert!(faults.is_empty(), "{}", faults.join("\n"));

    // The routes in the table have enabled debug logging, and a rejection includes amounts.
    let poor = json!({ "action": "pay", "reference": "MARK-PAID-2", "party": "marked-bob", "counterparty": "marked-alice", "deliver": "74567804.00 USD" });
    assert_ne!(venue.desk(&venue.administrators_token(), "POST /v1/settlements", &poor.to_string()).status, 200);
    let file = |name: &str| venue.directory.path().join(name).display().to_string();
    let (bundle, logs) = (file("bundle.tar.gz"), [file("node-1.log"), file("prover-1.log")]);
    let mut command = vec!["support-bundle", "--out", &bundle, "--endpoint", venue.address("endpoints")];
    command.extend(["--http", venue.address("provers"), "--log", &logs[0], "--log", &logs[1]]);
    command.extend(venue.address("tls_flags").split(' '));
    assert!(run(&command).await.status.success());
    for (name, text) in unpacked(Path::new(&bundle)) {
        assert!(!venue.marks().iter().any(|mark| contains(text.as_bytes(), mark)), "{name} contains private data");
    }
    assert!(venue.dev.interrupt());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_an_open_ledger_a_confined_token_sees_no_more() {
    let venue = Venue::start(&["--tls", "--provers", "0"]).await;
    let screen = screen_of_shared_payment(&venue, "mixed", "bank").await;
    assert!(screen.contains("with other parties."));
    // The diagram shows only this payment's input and output amounts, not the totals of its transaction.
    let picture = screen.split_once("id=\"life\"").unwrap().1.split_once("id=\"proof\"").unwrap().0;
    assert_eq!(
        ["class=\"amount\"", "<span>1.00</span>"].map(|text| picture.matches(text).count()),
        [2, 2],
        "{picture}"
    );
    let faults = faults_of_desk(&venue);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(screen_of_shared_payment(&venue, "alike", "marked-bob").await.contains("between the same parties."));
    assert_counterparties_are_separated(&venue);
}

/// Pays Bob and `other` in one transaction. Returns the screen of the payment to Bob.
///
/// The test builds the transaction itself, because a desk's batches depend on timing.
async fn screen_of_shared_payment(venue: &Venue, prefix: &str, other: &str) -> String {
    let client = patient(&venue.access(&venue.files(None))).connect().unwrap();
    // the desk does not have the payer's key, so it cannot spend these funds first
    let (payer, bank) = (key(9), venue.key("bank"));
    commit(&client, &issue(&client, &bank, payer.party(), 500).await).await;
    let mut transaction = client.begin().await.unwrap();
    transaction.spend_all(&client.all_holdings(&payer.party()).await.unwrap());
    for (number, to) in ["marked-bob", other].into_iter().enumerate() {
        transaction.transfer(payer.party(), venue.key(to).party(), asset(&bank), Quantity::new(100));
        transaction.reference(payer.party(), format!("{prefix}-{number}").parse().unwrap());
    }
    commit(&client, &transaction.prepare().unwrap().sign(&payer).unwrap().finish().unwrap()).await;
    let payment = venue.administer(&format!("GET /v1/settlements/{prefix}-0?party={}", payer.party()), &json!(null));
    let call = format!("GET /settlements/{}", payment["position"].as_str().unwrap());
    String::from_utf8(venue.desk(&venue.administrators_token(), &call, "").body).unwrap()
}

/// Alice pays Bob and the bank alternately, in one request. However the desk batches the payments, no transaction may pay both.
fn assert_counterparties_are_separated(venue: &Venue) {
    let payments = ["marked-bob", "bank"].into_iter().cycle().take(40).enumerate().map(|(number, to)| {
        json!({ "action": "pay", "reference": format!("apart-{number}"), "party": "marked-alice", "counterparty": to, "deliver": "1.00 USD" })
    });
    venue.administer("POST /v1/settlements", &payments.collect());
    let mut transactions = [BTreeSet::new(), BTreeSet::new()];
    for number in 0..40 {
        let payment = venue.administer(&format!("GET /v1/settlements/apart-{number}"), &json!(null));
        transactions[number % 2].insert(payment["transaction"].as_str().unwrap().to_owned());
    }
    assert!(transactions[0].is_disjoint(&transactions[1]), "{transactions:?}");
}

/// The methods and paths of all calls of `route` in a source file, whose paths begin with `prefix` unless they are probes.
fn routes_in(source: &str, prefix: &str) -> Vec<String> {
    let source = source.split("#[cfg(test)]").next().unwrap();
    let calls = source.split(".route(").skip(1).filter_map(|call| call.trim_start().strip_prefix('"')?.split_once('"'));
    let mut found = Vec::new();
    for (path, rest) in calls {
        let mut depth = 1;
        let end = rest.find(|sign| {
            depth += i32::from(sign == '(') - i32::from(sign == ')');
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

fn sources(folder: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
}

#[test]
fn the_table_has_every_method_and_route() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut served = BTreeSet::new();
    let folders = [
        ("node/src", ["node"].as_slice()),
        ("desk/src", &["desk"]),
        ("crates/rest/src", &["node", "desk"]),
        ("crates/service/src", &["node", "prover", "desk"]),
        ("cli/src", &["prover"]),
    ];
    for (folder, servers) in folders {
        for file in sources(&root.join(folder)) {
            let prefix = if file.ends_with("node/src/http.rs") { "/v1" } else { "" };
            for route in routes_in(&std::fs::read_to_string(&file).unwrap_or_default(), prefix) {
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
    let listed: BTreeSet<_> = rows().into_iter().map(|row| (row.server, row.route.to_owned())).collect();
    let differences: Vec<_> = served.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "only in routes.txt, or only in a router: {differences:?}");
}
