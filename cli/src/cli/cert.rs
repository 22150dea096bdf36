//! `seriatim cert`: creates a CA for a cluster, and issues and revokes certificates for its roles.

mod revoke;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, value_parser};
use tls::{Authority, Files, LOOPBACK_NAMES, OwnFiles, REVOCATION_LIST_FILE, Role, default_subject};

const DAY: Duration = Duration::from_secs(86_400);

/// Create a certificate authority (CA) for a cluster, and issue and revoke TLS certificates.
#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    Authority(AuthorityArguments),
    Issue(IssueArguments),
    Revoke(revoke::RevokeArguments),
}

/// Create a CA: the public certificate ca.crt and the private key ca.key
///
/// An existing CA is never overwritten. Anyone with ca.key can issue certificates for any role, so do not store it on
/// the cluster's machines.
#[derive(Debug, Args)]
pub(crate) struct AuthorityArguments {
    /// Directory for the CA's files
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
}

/// Issue a TLS certificate for one process or person
///
/// The command generates a new key, unless you pass --request, and replaces existing files of the same name. A running
/// process reloads the files within seconds, without dropping connections.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim cert authority ./authority
  seriatim cert issue node/1 --authority ./authority --out ./node-1 --name a.example --name 10.0.0.1
  seriatim cert issue validator --authority ./authority --out ./validator
  seriatim cert issue operator --authority ./authority --out ~/.seriatim
  seriatim cert issue desk --subject desk-7 --name desk-7.example --authority ./authority \\
      --out ./desk-7
  seriatim cert issue client --subject acme --request acme.csr --authority ./authority --out ./acme
  seriatim node --id 1 --tls-ca authority/ca.crt --tls-certificate node-1/node-1.crt \\
      --tls-key node-1/node-1.key

See docs/operating/security.md for the permissions of each role.")]
pub(crate) struct IssueArguments {
    /// Role of the process or person: node/ID, validator, prover, desk, auditor, operator or client
    #[arg(value_name = "ROLE")]
    role: Role,
    /// Directory of the CA
    #[arg(long, value_name = "DIRECTORY")]
    authority: PathBuf,
    /// Name in the certificate. Clients with the same name share one rate limit (`--client-rate-max`), so give each
    /// client its own [default: the role]
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    subject: Option<String>,
    /// Certificate signing request (CSR) whose key to certify, so that the private key stays with its owner. Only the
    /// key is taken from the request
    #[arg(long, value_name = "FILE", requires_all = ["subject", "out"])]
    request: Option<PathBuf>,
    /// Host name or IP address at which clients reach the process; repeat for several. `localhost`, 127.0.0.1 and ::1
    /// are always included
    #[arg(long, value_name = "NAME")]
    name: Vec<String>,
    /// Days until the certificate expires
    #[arg(long, default_value_t = 365, value_parser = value_parser!(u32).range(1..=3_650))]
    days: u32,
    /// Directory for the certificate, its key, and copies of ca.crt and any ca.crl [default: the CA's directory]
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Name of the files, without .crt and .key [default: the role, as in node-1.crt and node-1.key]
    #[arg(long, value_name = "NAME")]
    file: Option<String>,
}

pub(crate) fn run(command: CertCommand) -> anyhow::Result<ExitCode> {
    match command {
        CertCommand::Authority(AuthorityArguments { directory }) => {
            let authority = Authority::open_or_create(&directory)?;
            println!("{}", authority.certificate_path().display());
            eprintln!(
                "the private key ca.key in the same directory can issue certificates for any role: do not store \
                 it on the cluster's machines"
            );
        }
        CertCommand::Issue(arguments) => issue(&arguments)?,
        CertCommand::Revoke(arguments) => revoke::run(&arguments)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn issue(arguments: &IssueArguments) -> anyhow::Result<()> {
    let IssueArguments { role, authority, subject, request, name, days, out, file } = arguments;
    let directory = out.as_ref().unwrap_or(authority);
    let uri = role.uri();
    let default_name = uri.trim_start_matches(Role::URI_PREFIX).replace('/', "-");
    let file_name = file.as_ref().unwrap_or(&default_name);
    let authority = Authority::open(authority)?;
    let subject = subject.clone().unwrap_or_else(|| default_subject(*role));
    let [certificate, key] = ["crt", "key"].map(|extension| directory.join(format!("{file_name}.{extension}")));
    match request {
        Some(request) => authority.issue_for_request(request, (&subject, *role, name), DAY * *days, &certificate)?,
        None => drop(authority.issue_with_subject(&subject, *role, name, DAY * *days, directory, file_name)?),
    }
    // Containers mount the CA read-only, and their certificates have the default subject.
    if let (Err(fault), Some(_)) = (authority.record(&certificate), &arguments.subject) {
        eprintln!("warning: keep {}, because revoking it will need that file: {fault}", certificate.display());
    }
    let mut files = Files { authority: authority.certificate_path(), own: Some(OwnFiles { certificate, key }) };
    if out.is_some() {
        files.authority = authority.copy_certificate_to(directory)?;
        if authority.revocation_list_path().exists() {
            let list = seams::files::read_limited(&authority.revocation_list_path())?;
            seams::files::replace_with_mode(&directory.join(REVOCATION_LIST_FILE), &list, 0o644)?;
        }
    }
    if request.is_some() {
        let directory = directory.display();
        eprintln!("send the files in {directory} to {subject}. None is secret. With its own key, it connects with:");
        let own = OwnFiles { certificate: format!("{file_name}.crt").into(), key: "KEY-FILE".into() };
        files = Files { authority: "ca.crt".into(), own: Some(own) };
    }
    println!("{}", launcher::tls_flags(&files).join(" "));
    if role.serves() {
        let names: Vec<&str> = name.iter().map(String::as_str).chain(LOOPBACK_NAMES).collect();
        eprintln!("issued a certificate for {role}, valid for {days} days, for connections to {}", names.join(", "));
    } else {
        eprintln!("issued a certificate for {role}, valid for {days} days");
    }
    Ok(())
}
