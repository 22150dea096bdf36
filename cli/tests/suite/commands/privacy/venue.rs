//! The fixture of the privacy tests: a `seriatim dev` cluster whose desk serves Alice, Bob, Carol and a bank. Alice and
//! Bob have already traded.

use std::path::PathBuf;
use std::time::Duration;

use client::{Access, Key, TlsFiles, TlsIdentity};
use http_body_util::BodyExt;
use ledger::Pass;
use serde_json::{Value, json};
use test_cluster::clients::long_deadline_client;
use tls::{Authority, Role};

use super::super::support::with_timeout;
use crate::fixtures::http::Request;
use crate::fixtures::process::{TestProcess, dev_command};

/// The amounts that Alice and Bob trade, and Alice's remaining balance, in minor units.
const AMOUNTS: [i128; 6] = [71_234_501, 72_345_602, 73_456_703, 74_567_804, 75_678_905, 682_963_194];
/// The reference of the last event of both Carol and Alice, which marks where to stop reading a stream.
pub(super) const LAST_REFERENCE: &str = "THE-END";

pub(super) struct Venue {
    pub(super) dev: TestProcess,
    pub(super) directory: tempfile::TempDir,
    /// The desk's response to Alice's trade proposal, which is still open.
    pub(super) open_proposal: Value,
    pub(super) settled_swap: Value,
}

/// An HTTP or gRPC response. A status of 0 means that there was no response.
pub(super) struct RawResponse {
    pub(super) status: u16,
    pub(super) body: Vec<u8>,
}

impl Venue {
    pub(super) async fn start(flags: &[&str]) -> Self {
        Self::start_with_environment(flags, &[]).await
    }

    pub(super) async fn start_with_environment(flags: &[&str], variables: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let default_flags = ["--nodes", "1", "--validators", "0", "--data-dir", directory.path().to_str().unwrap()];
        let mut command = dev_command(&[flags, &default_flags].concat());
        command.envs(variables.iter().copied());
        let dev = tokio::task::block_in_place(|| TestProcess::spawn_and_read_addresses(&mut command, None)).unwrap();
        let mut venue = Self { dev, directory, open_proposal: Value::Null, settled_swap: Value::Null };
        for name in ["bank", "marked-alice", "marked-bob", "carol"] {
            venue.call_desk_as_admin("POST /v1/parties", &json!({ "name": name }));
        }
        for (symbol, decimals) in [("USD", 2), ("BOND", 0)] {
            venue.call_desk_as_admin(
                "POST /v1/assets",
                &json!({ "issuer": "bank", "symbol": symbol, "name": symbol, "decimals": decimals }),
            );
        }
        let settle = |action: &str, reference: &str, [party, counterparty]: [&str; 2], amounts: &[&str]| {
            let mut instruction =
                json!({ "action": action, "reference": reference, "party": party, "counterparty": counterparty });
            for (field, amount) in ["deliver", "receive"].into_iter().zip(amounts) {
                instruction[field] = json!(amount);
            }
            venue.call_desk_as_admin("POST /v1/settlements", &instruction)
        };
        settle("issue", "a", ["bank", "marked-alice"], &["9000000.00 USD"]);
        settle("issue", "b", ["bank", "marked-bob"], &["900000000 BOND"]);
        settle("issue", "c", ["bank", "carol"], &["5 BOND"]);
        let both = ["marked-alice", "marked-bob"];
        settle("pay", "MARK-PAID", both, &["712345.01 USD"]);
        let settled_swap = settle("swap", "MARK-SETTLED", both, &["723456.02 USD", "74567804 BOND"]);
        let open_proposal = settle("propose", "MARK-OPEN", both, &["734567.03 USD", "75678905 BOND"]);
        let queued = json!({
            "action": "trade", "reference": "MARK-KEPT", "party": both[0], "counterparty": both[1],
            "deliver": "712345.01 USD", "receive": "74567804 BOND",
        });
        venue.call_desk_as_admin("POST /v1/instructions", &queued);
        settle("pay", LAST_REFERENCE, ["carol", "bank"], &["1 BOND"]);
        settle("issue", LAST_REFERENCE, ["bank", "marked-alice"], &["1 BOND"]);
        (venue.open_proposal, venue.settled_swap) = (open_proposal, settled_swap);
        venue
    }

    pub(super) fn announced_value(&self, field: &str) -> &str {
        let printed = &self.dev.announcement[field];
        printed.get(0).unwrap_or(printed).as_str().unwrap()
    }

    pub(super) fn key_file(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("desk/keys/{name}.key"))
    }

    pub(super) fn key(&self, name: &str) -> Key {
        Key::load(&self.key_file(name)).unwrap()
    }

    /// Returns TLS files with the CA certificate and, if a role is given, a new certificate for that role.
    pub(super) fn tls_files(&self, role: Option<Role>) -> TlsFiles {
        let directory = self.directory.path().join("tls");
        let Some(role) = role else { return TlsFiles { authority: directory.join("ca.crt"), own: None } };
        let name = format!("caller-{}", role.to_string().replace(' ', "-"));
        Authority::open_or_create(&directory)
            .unwrap()
            .issue(role, &[], Duration::from_secs(3_600), &directory, &name)
            .unwrap()
            .files
    }

    pub(super) fn access(&self, files: &TlsFiles) -> Access {
        Access {
            addresses: vec![self.announced_value("endpoints").to_owned()],
            tls: Some(TlsIdentity::calling(files.clone()).unwrap()),
        }
    }

    pub(super) async fn read_credential(&self, key: &Key, validity: Duration) -> Pass {
        let client = long_deadline_client(&self.access(&self.tls_files(None))).connect().unwrap();
        client.prepare_pass(key.party(), validity).await.unwrap().sign(key.signing_key())
    }

    pub(super) fn admin_token(&self) -> String {
        std::fs::read_to_string(self.announced_value("desk_token_file")).unwrap().trim().to_owned()
    }

    pub(super) fn call_desk_as_admin(&self, call: &str, body: &Value) -> Value {
        let response =
            self.call_desk(&self.admin_token(), call, &if body.is_null() { String::new() } else { body.to_string() });
        assert_eq!(response.status, 200, "{call} {body}: {}", String::from_utf8_lossy(&response.body));
        serde_json::from_slice(&response.body).unwrap()
    }

    /// Sends an HTTPS request to the desk with `token` as the bearer token, or without authentication if `token` is
    /// empty.
    pub(super) fn call_desk(&self, token: &str, call: &str, body: &str) -> RawResponse {
        let mut headers =
            vec!["Sec-Fetch-Site: same-origin".to_owned(), format!("Origin: https://{}", self.announced_value("desk"))];
        headers.extend((!token.is_empty()).then(|| format!("Authorization: Bearer {token}")));
        headers.extend(call.starts_with("POST /v1/files").then(|| "Content-Type: text/csv".to_owned()));
        headers.extend(body.starts_with('{').then(|| "Content-Type: application/json".to_owned()));
        https_request(&self.tls_files(None), self.announced_value("desk"), call, &headers, body, LAST_REFERENCE)
    }

    /// Returns the canaries: every value that Carol must not learn, in every encoding that a response could use.
    pub(super) fn canaries(&self) -> Vec<Vec<u8>> {
        let mut texts = ["MARK-PAID", "MARK-SETTLED", "MARK-OPEN", "MARK-KEPT", "marked-alice", "marked-bob"]
            .map(str::to_owned)
            .to_vec();
        let mut binary: Vec<Vec<u8>> = texts.iter().map(|text| text.clone().into_bytes()).collect();
        for units in AMOUNTS {
            binary.push(units.to_le_bytes()[..8].to_vec());
            texts.extend([units.to_string(), format!("{}.{:02}", units / 100, units % 100)]);
        }
        for party in ["marked-alice", "marked-bob"].map(|name| self.key(name).party()) {
            binary.push(party.as_bytes().to_vec());
            texts.push(party.address());
        }
        for (settlement, field) in
            [(&self.open_proposal, "transaction"), (&self.open_proposal, "terms"), (&self.settled_swap, "transaction")]
        {
            binary.push(hex::decode(settlement[field].as_str().unwrap()).unwrap());
        }
        let hexadecimal: Vec<String> = binary.iter().map(hex::encode).collect();
        binary.into_iter().chain(texts.into_iter().chain(hexadecimal).map(String::into_bytes)).collect()
    }
}

pub(super) fn contains(bytes: &[u8], part: &[u8]) -> bool {
    memchr::memmem::find(bytes, part).is_some()
}

/// Sends an HTTPS request. `call` is a method and a path. An event stream is read up to the first data line that
/// contains `stop_text`.
pub(super) fn https_request(
    files: &TlsFiles,
    address: &str,
    call: &str,
    headers: &[String],
    body: &str,
    stop_text: &str,
) -> RawResponse {
    let mut request = Request::new(address, call).header("accept", "*/*").body(body);
    for (name, value) in headers.iter().map(|header| header.split_once(": ").unwrap()) {
        request = request.header(name, value);
    }
    if !body.is_empty() && !headers.iter().any(|header| header.to_lowercase().starts_with("content-type:")) {
        request = request.header("content-type", "application/x-www-form-urlencoded");
    }
    let exchange = async {
        let mut response = request.send_with_tls(&TlsIdentity::calling(files.clone()).unwrap()).await;
        let is_stream = response
            .headers()
            .get("content-type")
            .is_some_and(|media| media.as_bytes().starts_with(b"text/event-stream"));
        let is_last =
            |line: &[u8]| line.starts_with(b"data:") && line.ends_with(b"\n") && contains(line, stop_text.as_bytes());
        let mut body = Vec::new();
        while let Some(frame) = response.frame().await {
            body.extend_from_slice(&frame.unwrap().into_data().unwrap());
            if is_stream && body.split_inclusive(|byte| *byte == b'\n').any(is_last) {
                break;
            }
        }
        RawResponse { status: response.status().as_u16(), body }
    };
    tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(with_timeout(exchange)))
}
