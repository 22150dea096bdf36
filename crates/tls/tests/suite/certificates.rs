//! Tests TLS connections over loopback, with both sides' certificates read from files.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use tls::{
    AcceptedStream, ApplicationProtocol, Authority, ConnectFault, Connector, Files, Identity, IssuedCertificate,
    OwnFiles, Peer, Role, TlsFault,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(86_400);

pub(crate) struct TestAuthority {
    pub(crate) directory: TempDir,
    pub(crate) authority: Authority,
}

impl TestAuthority {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::create(&directory.path().join("authority")).unwrap();
        Self { directory, authority }
    }

    pub(crate) fn issue(&self, role: Role, file: &str) -> IssuedCertificate {
        self.authority.issue(role, &[], CERTIFICATE_VALIDITY, self.directory.path(), file).unwrap()
    }

    fn issue_expired(&self, role: Role, file: &str) -> IssuedCertificate {
        let yesterday = SystemTime::now() - CERTIFICATE_VALIDITY;
        self.authority.issue_with_expiry(role, &[], yesterday, self.directory.path(), file).unwrap()
    }

    fn anonymous_identity(&self) -> Identity {
        Identity::calling(Files { authority: self.authority.certificate_path(), own: None }).unwrap()
    }
}

/// Starts a TLS server that sends each client the role in that client's certificate, and then echoes every byte.
pub(crate) async fn serve(identity: Identity) -> SocketAddr {
    serve_at("127.0.0.1:0", identity).await
}

async fn serve_at(listen: &str, identity: Identity) -> SocketAddr {
    let listener = TcpListener::bind(listen).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = AcceptedStream::secured(stream, &identity, ApplicationProtocol::Grpc).unwrap();
            tokio::spawn(async move {
                if stream.write_all(b"?").await.is_err() {
                    return;
                }
                let peer = format!("{:?}", stream.peer().peer());
                drop(stream.write_all(&[u8::try_from(peer.len()).unwrap()]).await);
                drop(stream.write_all(peer.as_bytes()).await);
                let mut byte = [0];
                while stream.read_exact(&mut byte).await.is_ok() && stream.write_all(&byte).await.is_ok() {}
            });
        }
    });
    address
}

async fn connect(connector: &Connector, host: &str, port: u16) -> Result<tls::SecuredStream, ConnectFault> {
    connector.connect(host, port).await
}

/// Reads the test server's greeting, which contains the role that the server found in the client's certificate.
async fn read_client_role(stream: &mut tls::SecuredStream) -> String {
    assert_eq!(stream.read_u8().await.unwrap(), b'?');
    let mut name = vec![0; usize::from(stream.read_u8().await.unwrap())];
    stream.read_exact(&mut name).await.unwrap();
    String::from_utf8(name).unwrap()
}

fn refusal_message(result: Result<tls::SecuredStream, ConnectFault>) -> String {
    let fault = result.map(|_| ()).unwrap_err();
    assert!(fault.is_refusal(), "{fault:?}");
    fault.to_string()
}

#[tokio::test]
async fn both_sides_learn_the_others_role() {
    let ca = TestAuthority::new();
    let server = Identity::serving(ca.issue(Role::Node(3), "node-3").files, Role::Node(3)).unwrap();
    let address = serve(server).await;
    let callers = [
        (ca.anonymous_identity(), Peer::WithoutCertificate),
        (Identity::calling(ca.issue(Role::Client, "client").files).unwrap(), Peer::WithRole(Role::Client)),
        (Identity::calling(ca.issue(Role::Node(2), "node-2").files).unwrap(), Peer::WithRole(Role::Node(2))),
    ];
    for (identity, expected) in callers {
        let connector = Connector::for_node_connections(identity);
        let mut stream = connect(&connector, "localhost", address.port()).await.unwrap();
        assert_eq!(read_client_role(&mut stream).await, format!("{expected:?}"));
        assert_eq!(connector.last_server_role(), Some(Role::Node(3)));
    }
}

#[tokio::test]
async fn a_server_sees_the_same_subject_after_a_renewal() {
    let ca = TestAuthority::new();
    let node = Identity::serving(ca.issue(Role::Node(3), "node-3").files, Role::Node(3)).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let subject_of = async |identity: Identity| {
        let connector = Connector::for_node_connections(identity);
        let calling = async {
            let mut stream = connect(&connector, "localhost", port).await.unwrap();
            stream.read_u8().await.unwrap()
        };
        let serving = async {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = AcceptedStream::secured(stream, &node, ApplicationProtocol::Grpc).unwrap();
            stream.write_all(b"!").await.unwrap();
            stream.flush().await.unwrap();
            stream.peer().subject()
        };
        let (_, subject) = tokio::join!(calling, serving);
        subject.map(|subject| subject.to_string())
    };
    let identity_for = |subject: &str, file: &str| {
        let issued = ca.authority.issue_with_subject(
            subject,
            Role::Client,
            &[],
            CERTIFICATE_VALIDITY,
            ca.directory.path(),
            file,
        );
        Identity::calling(issued.unwrap().files).unwrap()
    };
    assert_eq!(subject_of(ca.anonymous_identity()).await, None);
    assert_eq!(subject_of(identity_for("desk 7", "first")).await.as_deref(), Some("CN=desk 7"));
    assert_eq!(subject_of(identity_for("desk 7", "second")).await.as_deref(), Some("CN=desk 7"));
    let unnamed = Identity::calling(ca.issue(Role::Client, "client").files).unwrap();
    assert_eq!(subject_of(unnamed).await.as_deref(), Some("CN=Seriatim a client"));
}

#[tokio::test]
async fn a_server_with_an_unexpected_role_is_refused() {
    let ca = TestAuthority::new();
    let server = Identity::serving(ca.issue(Role::Node(5), "node-5").files, Role::Node(5)).unwrap();
    let node = serve(server).await;
    let server = Identity::serving(ca.issue(Role::Validator, "validator").files, Role::Validator).unwrap();
    let validator = serve(server).await;
    let node_3_connector =
        Connector::for_intra_cluster_traffic(ca.anonymous_identity(), || tls::ExpectedServerRole::Node(3));
    let refused = refusal_message(connect(&node_3_connector, "127.0.0.1", node.port()).await);
    assert!(refused.contains("belongs to node 5, not to node 3"), "{refused}");
    let client = Connector::for_node_connections(ca.anonymous_identity());
    let refused = refusal_message(connect(&client, "127.0.0.1", validator.port()).await);
    assert!(refused.contains("belongs to a validator, not to a node"), "{refused}");
    // services outside the cluster have no role to check
    let others = Connector::for_external_service(ca.anonymous_identity());
    assert!(connect(&others, "127.0.0.1", validator.port()).await.is_ok());
}

#[tokio::test]
async fn a_client_certificate_cannot_be_used_by_a_server() {
    let ca = TestAuthority::new();
    let issued = ca.issue(Role::Client, "client");
    assert!(matches!(Identity::serving(issued.files.clone(), Role::Client), Err(TlsFault::Unusable { .. })));
    // even if a process skips the check of its own certificate, its clients refuse it
    let address = serve(Identity::calling(issued.files).unwrap()).await;
    for connector in [
        Connector::for_node_connections(ca.anonymous_identity()),
        Connector::for_intra_cluster_traffic(ca.anonymous_identity(), || tls::ExpectedServerRole::AnyClusterServer),
    ] {
        let refused = refusal_message(connect(&connector, "127.0.0.1", address.port()).await);
        assert!(refused.contains("not accepted"), "{refused}");
    }
}

#[tokio::test]
async fn certificates_of_another_authority_are_refused_on_both_sides_with_advice() {
    let (ca, foreign) = (TestAuthority::new(), TestAuthority::new());
    let server = Identity::serving(ca.issue(Role::Node(1), "node-1").files, Role::Node(1)).unwrap();
    let address = serve(server).await;
    let by_name = Connector::for_node_connections(foreign.anonymous_identity());
    let by_role =
        Connector::for_intra_cluster_traffic(foreign.anonymous_identity(), || tls::ExpectedServerRole::Node(1));
    let others = Connector::for_external_service(foreign.anonymous_identity());
    for connector in [by_name, by_role, others] {
        let refused = refusal_message(connect(&connector, "127.0.0.1", address.port()).await);
        assert!(refused.contains("not issued by the CA in --tls-ca"), "{refused}");
    }
    // This client trusts the server's CA, but presents a certificate issued by a different CA.
    let mut files = foreign.issue(Role::Node(1), "node-1").files;
    assert!(matches!(
        Identity::calling(Files { authority: ca.authority.certificate_path(), ..files.clone() }),
        Err(TlsFault::Foreign { .. })
    ));
    let both = ca.directory.path().join("both.crt");
    let trusted_pem = fs::read_to_string(ca.authority.certificate_path()).unwrap();
    fs::write(&both, trusted_pem + &fs::read_to_string(foreign.authority.certificate_path()).unwrap()).unwrap();
    files.authority = both;
    let connector = Connector::for_node_connections(Identity::calling(files).unwrap());
    let refused = refusal_message(connect(&connector, "127.0.0.1", address.port()).await);
    assert!(refused.contains("the client certificate, which is from another CA"), "{refused}");
}

#[tokio::test]
async fn expired_certificates_are_refused_on_both_sides_with_advice() {
    let ca = TestAuthority::new();
    let expired = ca.issue_expired(Role::Client, "expired");
    let fault = Identity::calling(expired.files.clone()).unwrap_err();
    assert!(
        matches!(fault, TlsFault::Expired { .. }) && fault.to_string().contains("seriatim cert issue"),
        "{fault}"
    );
    let address = {
        let server = Identity::serving(ca.issue(Role::Node(1), "node-1").files, Role::Node(1)).unwrap();
        serve(server).await
    };
    // certificates can also expire while they are in use
    let soon = SystemTime::now() + Duration::from_secs(8);
    let files = ca.authority.issue_with_expiry(Role::Node(2), &[], soon, ca.directory.path(), "soon").unwrap().files;
    let identity = Identity::serving(files, Role::Node(2)).unwrap();
    let expiring = serve(identity.clone()).await;
    let (expiring_client, anonymous_client) =
        (Connector::for_node_connections(identity), Connector::for_node_connections(ca.anonymous_identity()));
    let mut message = Vec::new();
    while message.len() < 2 {
        message.clear();
        message
            .extend(connect(&expiring_client, "127.0.0.1", address.port()).await.err().map(|fault| fault.to_string()));
        message.extend(
            connect(&anonymous_client, "127.0.0.1", expiring.port()).await.err().map(|fault| fault.to_string()),
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(message[0].contains("refuses the client certificate, which has expired"), "{message:?}");
    assert!(message[1].contains("the server's certificate has expired"), "{message:?}");
}

#[tokio::test]
async fn host_names_are_checked_by_clients_but_not_within_the_cluster() {
    let ca = TestAuthority::new();
    let named = [String::from("a.example")];
    let issued =
        ca.authority.issue(Role::Node(1), &named, CERTIFICATE_VALIDITY, ca.directory.path(), "node-1").unwrap();
    // all of 127.0.0.0/8 is loopback
    let address = serve_at("127.0.0.2:0", Identity::serving(issued.files, Role::Node(1)).unwrap()).await;
    for by_name in [
        Connector::for_node_connections(ca.anonymous_identity()),
        Connector::for_external_service(ca.anonymous_identity()),
    ] {
        let refused = refusal_message(connect(&by_name, "127.0.0.2", address.port()).await);
        assert!(refused.contains("does not contain the name 127.0.0.2"), "{refused}");
    }
    let by_role = Connector::for_intra_cluster_traffic(ca.anonymous_identity(), || tls::ExpectedServerRole::Node(1));
    assert!(connect(&by_role, "127.0.0.2", address.port()).await.is_ok());
}

#[tokio::test]
async fn connecting_to_a_plaintext_server_reports_that_it_does_not_use_tls() {
    let ca = TestAuthority::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        drop(stream.read_u8().await);
    });
    let refused =
        refusal_message(connect(&Connector::for_node_connections(ca.anonymous_identity()), "127.0.0.1", port).await);
    assert!(refused.contains("does not speak TLS"), "{refused}");
}

#[test]
fn unusable_files_are_refused_with_advice() {
    let ca = TestAuthority::new();
    let path = |name: &str| ca.directory.path().join(name);
    let good = ca.issue(Role::Node(1), "good").files;
    let other = ca.issue(Role::Node(1), "other").files;
    let (good_files, others) = (good.own.clone().unwrap(), other.own.unwrap());
    fs::write(path("empty"), "").unwrap();
    fs::set_permissions(path("empty"), fs::Permissions::from_mode(0o600)).unwrap();
    fs::copy(&good_files.key, path("open.key")).unwrap();
    fs::set_permissions(path("open.key"), fs::Permissions::from_mode(0o644)).unwrap();
    let files_with = |certificate: &Path, key: &Path| Files {
        own: Some(OwnFiles { certificate: certificate.to_owned(), key: key.to_owned() }),
        ..good.clone()
    };
    let table = [
        (files_with(&path("none"), &good_files.key), "No such file"),
        (files_with(&path("empty"), &good_files.key), "holds no certificate"),
        (files_with(&good_files.certificate, &path("empty")), "holds no private key"),
        (files_with(&good_files.certificate, &path("open.key")), "chmod 600"),
        (files_with(&good_files.certificate, &others.key), "does not belong to the certificate"),
        (Files { authority: path("empty"), ..good.clone() }, "holds no certificate"),
        (Files { authority: good_files.key.clone(), ..good.clone() }, "holds no certificate"),
    ];
    for (files, advice) in table {
        let fault = Identity::serving(files, Role::Node(1)).unwrap_err().to_string();
        assert!(fault.contains(advice), "{advice}: {fault}");
    }
    let fault = Identity::serving(good, Role::Node(2)).unwrap_err().to_string();
    assert!(fault.contains("belongs to node 1, but this process is node 2"), "{fault}");
}

#[test]
fn an_authority_is_never_replaced_and_its_keys_are_private() {
    let ca = TestAuthority::new();
    let directory = ca.directory.path().join("authority");
    assert!(Authority::create(&directory).is_err());
    let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(directory.join("ca.key")), 0o600);
    let issued = Authority::open(&directory)
        .unwrap()
        .issue(Role::Prover, &[], CERTIFICATE_VALIDITY, &directory, "prover")
        .unwrap();
    assert_eq!(mode(issued.files.own.clone().unwrap().key), 0o600);
    // A certificate issued after reopening the CA must verify against the original CA certificate.
    Identity::serving(issued.files, Role::Prover).unwrap();
}

/// Emulates a secret that an orchestrator has mounted. Each file is a symlink through one directory symlink, which is
/// replaced atomically.
struct MountedSecret {
    directory: PathBuf,
}

impl MountedSecret {
    fn publish(&self, version: &str, issued: &IssuedCertificate) {
        let data = self.directory.join(version);
        fs::create_dir_all(&data).unwrap();
        let own = issued.files.own.as_ref().unwrap();
        fs::copy(&own.certificate, data.join("tls.crt")).unwrap();
        fs::copy(&own.key, data.join("tls.key")).unwrap();
        fs::copy(&issued.files.authority, data.join("ca.crt")).unwrap();
        self.switch_to_version(version);
    }

    fn switch_to_version(&self, version: &str) {
        symlink(version, self.directory.join("..data_tmp")).unwrap();
        fs::rename(self.directory.join("..data_tmp"), self.directory.join("..data")).unwrap();
    }

    fn files(&self) -> Files {
        let link = |name: &str| {
            let path = self.directory.join(name);
            if !path.is_symlink() {
                symlink(Path::new("..data").join(name), &path).unwrap();
            }
            path
        };
        Files { authority: link("ca.crt"), own: Some(OwnFiles { certificate: link("tls.crt"), key: link("tls.key") }) }
    }
}

/// Opens a new connection and returns the certificate that the server presents.
async fn server_certificate(connector: &Connector, port: u16) -> Vec<u8> {
    let stream = connect(connector, "127.0.0.1", port).await.unwrap();
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

#[tokio::test]
async fn new_connections_use_reloaded_certificates_unless_they_are_invalid() {
    let ca = TestAuthority::new();
    let mounted = MountedSecret { directory: ca.directory.path().join("mounted") };
    mounted.publish("..1", &ca.issue(Role::Node(1), "first"));
    let identity = Identity::serving(mounted.files(), Role::Node(1)).unwrap();
    let port = serve(identity.clone()).await.port();
    tokio::spawn(identity.clone().keep_fresh());
    let connector = Connector::for_node_connections(ca.anonymous_identity());
    let first = server_certificate(&connector, port).await;
    let mut open = connect(&connector, "127.0.0.1", port).await.unwrap();
    read_client_role(&mut open).await;

    mounted.publish("..2", &ca.issue(Role::Node(1), "second"));
    while server_certificate(&connector, port).await == first {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(identity.reloads(), (1, 0));
    let second = server_certificate(&connector, port).await;
    // the connection that was open before still works
    open.write_all(b"x").await.unwrap();
    assert_eq!(open.read_u8().await.unwrap(), b'x');

    // A reload is refused, and counted once, if the certificate has the wrong role or is expired, malformed or missing.
    mounted.publish("..3", &ca.issue(Role::Node(2), "another-role"));
    wait_for_refused_reloads(&identity, 1).await;
    mounted.publish("..4", &ca.issue_expired(Role::Node(1), "expired"));
    wait_for_refused_reloads(&identity, 2).await;
    fs::write(mounted.directory.join("broken"), "-----BEGIN CERTIFICATE-----\n").unwrap();
    fs::rename(mounted.directory.join("broken"), mounted.directory.join("..4/tls.crt")).unwrap();
    wait_for_refused_reloads(&identity, 3).await;
    fs::remove_file(mounted.directory.join("..4/tls.crt")).unwrap();
    wait_for_refused_reloads(&identity, 4).await;
    assert!(identity.refresh().is_ok(), "unusable files are reported once");
    assert_eq!(server_certificate(&connector, port).await, second);

    mounted.switch_to_version("..1");
    while server_certificate(&connector, port).await != first {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(identity.reloads(), (2, 4));
    open.write_all(b"y").await.unwrap();
    assert_eq!(open.read_u8().await.unwrap(), b'y');
}

async fn wait_for_refused_reloads(identity: &Identity, times: u64) {
    while identity.reloads().1 < times {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
