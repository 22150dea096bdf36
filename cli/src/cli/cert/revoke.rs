//! `seriatim cert revoke`: adds certificates to the CA's revocation list.

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use client::visible_text;
use serde_json::json;
use tls::{Authority, KnownCertificate, Role};

/// Revoke TLS certificates of any role
///
/// The command updates ca.crl in the CA's directory. Install that file wherever --tls-crl points. Every process then
/// closes the connections of the revoked certificates within seconds, and refuses new ones.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # every certificate that was issued with --subject acme
  seriatim cert revoke acme --authority ./authority
  seriatim cert revoke ./operator/operator.crt --authority ./authority
  # only create the list
  seriatim cert revoke --authority ./authority

A revocation cannot be undone. See docs/operating/admission.md.")]
pub(crate) struct RevokeArguments {
    /// A certificate's file, a subject that was passed to `seriatim cert issue`, or a role such as node/2 for the
    /// certificates that were issued without a subject
    #[arg(value_name = "CERTIFICATE")]
    certificates: Vec<String>,
    /// Directory of the CA
    #[arg(long, value_name = "DIRECTORY")]
    authority: PathBuf,
    /// Revoke a node's certificate without asking
    #[arg(long)]
    yes: bool,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &RevokeArguments) -> anyhow::Result<()> {
    let authority = Authority::open(&arguments.authority)?;
    let found = arguments.certificates.iter().map(|name| authority.find(name)).collect::<Result<Vec<_>, _>>()?;
    let revoked = found.concat();
    // The CA's machine usually cannot reach the cluster, so every node counts as a voter.
    for role in revoked.iter().filter_map(|it| it.role).filter(|role| role.is_node() && !arguments.yes) {
        let risk = format!(
            "if {role} is a voter and still uses this certificate, the cluster loses that vote until the node has \
             a new one, and stops without a majority. Check that the other voters are ready"
        );
        ensure!(io::stdin().is_terminal(), "{risk}, and confirm with --yes");
        eprintln!("warning: {risk}");
        ensure!(crate::cli::output::confirm("the revocation")?, "nothing was revoked");
    }
    let (lists, file) = (authority.revoke(&revoked)?, authority.revocation_list_path());
    let mut remaining = authority.unrevoked_certificates()?;
    remaining.retain(|other| revoked.iter().any(|it| it.subject == other.subject));
    if arguments.json {
        let view = |it: &KnownCertificate| json!({ "subject": it.subject, "role": it.role.map(Role::uri), "serial": hex::encode(&it.serial) });
        let [revoked, remaining] = [revoked, remaining].map(|it| it.iter().map(view).collect::<Vec<_>>());
        println!("{:#}", json!({ "revoked": revoked, "still_valid": remaining, "file": file, "list": lists.id() }));
        return Ok(());
    }
    revoked.iter().for_each(|it| println!("Revoked {}", describe(it)));
    remaining.iter().for_each(|it| {
        eprintln!("warning: this certificate has the same subject, and is not revoked: {}", describe(it))
    });
    println!(
        "{} is revocation list {}. Revoked certificates: {}",
        file.display(),
        lists.id(),
        lists.revoked_count()
    );
    println!(
        "Next, install it for every process. For a deployment's directory, repeat `seriatim init` and deploy the result."
    );
    Ok(())
}

fn describe(certificate: &KnownCertificate) -> String {
    let role = certificate.role.map_or_else(|| "no role".to_owned(), |role| role.to_string());
    format!("{} ({role}, serial {})", visible_text(&certificate.subject), hex::encode(&certificate.serial))
}
