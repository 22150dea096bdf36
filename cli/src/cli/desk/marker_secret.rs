//! `seriatim desk new-marker-secret`: creates a party's marker secret. Desks need this secret to read the on-ledger
//! records that put the party's instructions on hold or cancel them.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;
use client::party_file::{KeySource, PartyFile, read_key};
use seams::{Entropy, OsEntropy};

/// Add a new marker secret to a party file that has none, so that desks can enforce holds and cancellations
///
/// Desks need a party's marker secret to read its holds and cancellations from the ledger. Create a new secret only if
/// the party never had one, or if every copy is lost. Desks cannot see the holds and cancellations that were recorded
/// with an earlier secret. See docs/desk/operations.md#marker-secret.
#[derive(Debug, Args)]
pub(super) struct NewMarkerSecretArgs {
    /// The party file, such as data/desk/keys/alice.party
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Confirm that the party's earlier holds and cancellations, if any, will no longer be enforced
    #[arg(long)]
    yes: bool,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

impl NewMarkerSecretArgs {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let (mut file, path) = (PartyFile::load(&self.file)?, self.file.display());
        let is_founding = |source: &KeySource| source.open().is_ok_and(|key| key.public_key() == file.party.into());
        let has_founding_key_file =
            read_key(&self.file.with_extension("key")).is_ok_and(|key| key.party() == file.party);
        ensure!(
            file.marker_secret.is_none(),
            "{path} already has a marker secret: copy it to the party's other desks"
        );
        ensure!(
            !has_founding_key_file && !file.keys.iter().any(is_founding),
            "{path} needs no new secret, because a desk derives the original from the founding key, which is still \
             available. Restart the desk if the key was added after it started"
        );
        ensure!(
            self.yes,
            "with a new secret, desks no longer enforce the party's earlier holds and cancellations. Look for the original \
             in other copies of the party file, and in marker-secrets/ of each desk and backup. If there is none, repeat \
             this command with --yes"
        );
        OsEntropy.fill(file.marker_secret.insert([0; 32]));
        file.save(&self.file)?;
        if self.json {
            println!("{}", serde_json::json!({ "party": file.party.address(), "file": path.to_string() }));
        } else {
            println!(
                "Added a marker secret to {path}. Copy it to the party's other party files, and send the party's holds \
                 and cancellations again."
            );
        }
        Ok(ExitCode::SUCCESS)
    }
}
