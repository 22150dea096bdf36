//! Tests revocation lists and signing requests, with connections over loopback.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tls::{Authority, ConnectFault, Connector, Files, Identity, OwnFiles, Role, SecuredStream};
use tokio::io::AsyncReadExt;

use crate::certificates::{TestAuthority, serve};

impl TestAuthority {
    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Revokes the certificates with these file names, and returns the list.
    fn revoke(&self, names: &[&str]) -> Vec<u8> {
        let find = |name| self.authority.find(self.path(&format!("{name}.crt")).to_str().unwrap()).unwrap();
        self.authority.revoke(&names.iter().flat_map(find).collect::<Vec<_>>()).unwrap();
        fs::read(self.authority.revocation_list_path()).unwrap()
    }
}

fn start_node(files: &Files, list: &Path) -> std::io::Result<Identity> {
    let identity = Identity::serving(files.clone(), Role::Node(1)).unwrap();
    identity.use_revocation_list(list.to_owned(), Some(list.with_file_name("data"))).map(|()| identity)
}

async fn connect(files: &Files, server: SocketAddr) -> Result<SecuredStream, ConnectFault> {
    Connector::for_node_connections(Identity::calling(files.clone()).unwrap()).connect("localhost", server.port()).await
}

async fn assert_revoked(files: &Files, server: SocketAddr) {
    let refusal = connect(files, server).await.unwrap_err();
    assert!(refusal.is_refusal() && refusal.to_string().contains("is revoked"), "{refusal}");
}

#[tokio::test]
async fn a_bad_list_neither_readmits_a_peer_nor_locks_out_the_others() {
    let (ca, other_ca) = (TestAuthority::new(), TestAuthority::new());
    let [node, thief, member] = [(Role::Node(1), "node"), (Role::Operator, "thief"), (Role::Client, "member")]
        .map(|(role, name)| ca.issue(role, name).files);
    let (list, empty) = (ca.path("ca.crl"), ca.revoke(&[]));
    assert!(start_node(&node, &list).unwrap_err().to_string().contains("no earlier copy"));
    fs::write(&list, &empty).unwrap();
    let running = start_node(&node, &list).unwrap();
    let server = serve(running.clone()).await;
    let mut open = connect(&thief, server).await.unwrap();

    let current = ca.revoke(&["thief"]);
    fs::write(&list, &current).unwrap();
    running.refresh().unwrap();
    assert!(open.read_to_end(&mut Vec::new()).await.is_err(), "the server has not dropped the connection");

    let mut tampered = current.clone();
    tampered[current.len() - 40] ^= 1;
    let truncated = current[..current.len() / 2].to_vec();
    for bad_list in [None, Some(empty), Some(Vec::new()), Some(truncated), Some(tampered), Some(other_ca.revoke(&[]))] {
        bad_list.map_or_else(|| fs::remove_file(&list), |bytes| fs::write(&list, bytes)).unwrap();
        running.refresh().unwrap();
        for identity in [running.clone(), start_node(&node, &list).unwrap()] {
            assert!(identity.revocation_status().unwrap().problem.is_some());
            let server = serve(identity).await;
            assert_revoked(&thief, server).await;
            connect(&member, server).await.unwrap();
        }
    }
    fs::write(
        &list,
        [&b"\xef\xbb\xbf"[..], String::from_utf8(current).unwrap().replace('\n', "\r\n").as_bytes()].concat(),
    )
    .unwrap();
    running.refresh().unwrap();
    assert_eq!(running.revocation_status().unwrap().problem, None);
}

#[tokio::test]
async fn a_client_with_a_list_refuses_a_revoked_server() {
    let ca = TestAuthority::new();
    let node = ca.issue(Role::Node(1), "node").files;
    let server = serve(Identity::serving(node.clone(), Role::Node(1)).unwrap()).await;
    ca.revoke(&["node"]);
    let client = Identity::calling(ca.issue(Role::Prover, "prover").files).unwrap();
    client.use_revocation_list(ca.authority.revocation_list_path(), None).unwrap();
    let refusal = Connector::for_node_connections(client).connect("localhost", server.port()).await.unwrap_err();
    assert!(refusal.to_string().contains("the server's certificate is revoked"), "{refusal}");
    let status = start_node(&node, &ca.authority.revocation_list_path()).unwrap().revocation_status().unwrap();
    assert!(status.is_own_certificate_revoked);
}

fn run_script(directory: &Path, script: &str) {
    let output = Command::new("bash").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn files_in(directory: &Path, name: &str) -> Files {
    let [certificate, key] = ["crt", "key"].map(|extension| directory.join(format!("{name}.{extension}")));
    Files { authority: directory.join("ca.crt"), own: Some(OwnFiles { certificate, key }) }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn an_expired_der_list_of_another_pkis_intermediate_ca_is_enforced() {
    let directory = tempfile::tempdir().unwrap();
    run_script(
        directory.path(),
        r#"
        issue() { openssl req -x509 -newkey rsa:2048 -nodes -keyout $1.key -out $1.crt -subj /O=Firm/CN=$1 "${@:2}"; }
        leaf() {
            issue $1 -CA issuing.crt -CAkey issuing.key -addext basicConstraints=CA:false -addext "subjectAltName=$2"
            cat issuing.crt >>$1.crt
        }
        issue ca
        issue issuing -CA ca.crt -CAkey ca.key
        leaf node DNS:localhost,URI:seriatim://role/node/1
        leaf thief DNS:thief
        leaf member DNS:member
        printf '%s\n' '[ca]' default_ca=it '[it]' database=index crlnumber=number default_md=sha256 >ca.cnf
        touch index && echo 8000000000000000000001 >number
        ca() { openssl ca -config ca.cnf -cert issuing.crt -keyfile issuing.key "$@"; }
        ca -revoke thief.crt -crl_reason keyCompromise
        ca -gencrl -crl_lastupdate 20200101000000Z -crl_nextupdate 20200102000000Z | openssl crl -outform DER -out list.der
        "#,
    );
    let files = |name| files_in(directory.path(), name);
    let node = start_node(&files("node"), &directory.path().join("list.der")).unwrap();
    assert!(node.revocation_status().unwrap().problem.unwrap().contains("expired at 2020-01-02"));
    let server = serve(node).await;
    assert_revoked(&files("thief"), server).await;
    connect(&files("member"), server).await.unwrap();
}

#[test]
#[ignore = "needs openssl"]
fn a_signing_request_supplies_only_its_key() {
    let directory = tempfile::tempdir().unwrap();
    let (path, authority) = (|name: &str| directory.path().join(name), Authority::create(directory.path()).unwrap());
    let issue = || {
        let validity = Duration::from_secs(60);
        authority.issue_for_request(&path("m.csr"), ("Société, Inc", Role::Client, &[]), validity, &path("m.crt"))
    };
    let request = |options: &str| {
        let role = "-addext subjectAltName=URI:seriatim://role/operator -addext basicConstraints=CA:true";
        run_script(
            directory.path(),
            &format!("openssl req -new -nodes -keyout m.key -subj /CN=other {role} -out m.csr -newkey {options}"),
        );
    };
    let curve = |name| format!("ec -pkeyopt ec_paramgen_curve:{name}");
    for options in [&curve("P-256"), &curve("P-384"), "ed25519 -newhdr", "rsa:2048 -outform DER"] {
        request(options);
        issue().unwrap();
        authority.record(&path("m.crt")).unwrap();
        assert_eq!(Identity::calling(files_in(directory.path(), "m")).unwrap().role(), Some(Role::Client), "{options}");
    }
    // The last key also gets a certificate with another subject.
    authority
        .issue_for_request(&path("m.csr"), ("desk", Role::Desk, &[]), Duration::from_secs(60), &path("d.crt"))
        .unwrap();
    authority.record(&path("d.crt")).unwrap();
    let serials = BTreeSet::from_iter(authority.find("desk").unwrap().into_iter().map(|it| it.serial));
    assert_eq!(serials.len(), 2);
    assert!(authority.find("Societe").unwrap_err().to_string().contains("\"Société, Inc\", \"desk\""));
    assert_eq!(authority.revoke(&authority.find("Société, Inc").unwrap()).unwrap().revoked_count(), 5);
    run_script(
        directory.path(),
        "openssl verify -crl_check -CRLfile ca.crl -CAfile ca.crt m.crt 2>&1 | grep revoked",
    );
    assert!(issue().unwrap_err().to_string().contains("has a key that is revoked"));

    let mut forged = fs::read(path("m.csr")).unwrap();
    *forged.last_mut().unwrap() ^= 1;
    fs::write(path("m.csr"), forged).unwrap();
    assert!(issue().unwrap_err().to_string().contains("invalid signature"));
    request("rsa:1024");
    assert!(issue().unwrap_err().to_string().contains("at least 2048 bits"));
}
