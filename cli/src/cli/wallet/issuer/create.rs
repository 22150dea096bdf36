//! `wallet issuer create`. It saves both keys and party files before it submits anything, so a repeat finishes an
//! interrupted run.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, ensure};
use client::party_file::{KeySource, PartyFile, write_policy_key};
use client::write::founding_changes;
use client::{AddressBook, Client, Key, KeySigner};
use ledger::Party;
use ledger::controls::Powers;
use seams::{Entropy, OsEntropy};

use super::super::policy::submit;
use super::{powers_json, powers_text};

#[derive(Debug, clap::Args)]
pub(in crate::cli::wallet) struct CreateArguments {
    /// The party file to create for the controller, such as compliance.party
    #[arg(long, value_name = "FILE")]
    controller: PathBuf,
    /// Let only the parties that the controller has allowed hold the assets
    #[arg(long)]
    allow_list: bool,
    /// Let the issuer and the controller together transfer a holder's funds
    #[arg(long)]
    forced_transfers: bool,
}

impl CreateArguments {
    pub(in crate::cli::wallet) async fn run(
        self,
        client: &Client,
        key: &Path,
        book_file: &Path,
        as_json: bool,
    ) -> anyhow::Result<ExitCode> {
        let (mut powers, mut book) = (Powers::default(), AddressBook::load(book_file)?);
        (powers.has_allow_list, powers.can_force) = (self.allow_list, self.forced_transfers);
        let paths = [key, &self.controller].map(PartyFile::beside);
        ensure!(paths[0] != paths[1], "the controller needs its own party file: pass another name to --controller");
        for path in &paths {
            let is_unused =
                !path.with_extension("key").exists() && (path.with_extension("1.key").exists() || !path.exists());
            ensure!(
                is_unused,
                "{} already belongs to a party, which can never gain controls: choose a new name",
                path.with_extension("").display()
            );
        }
        let cluster = client.cluster().await?.identity.cluster;
        let keys = [open_or_create_key(&paths[0])?, open_or_create_key(&paths[1])?];
        let (issuer, changes) = founding_changes(client, powers, &*keys[0].1, &*keys[1].1).await?;
        let parties = [issuer.party(), issuer.controller()];
        let mut files = Vec::new();
        for ((path, party), (source, _)) in paths.iter().zip(parties).zip(&keys) {
            let mut file = if path.exists() { PartyFile::load(path)? } else { new_party_file(party, source) };
            ensure!(
                file.party == party,
                "{} belongs to an issuer with other keys or options: repeat those, or choose a new name",
                path.display()
            );
            file.ledger.get_or_insert(cluster);
            file.check(client).await.with_context(|| format!("{} cannot be used", path.display()))?;
            files.push((path, file));
        }
        files.iter().try_for_each(|(path, file)| file.save(path))?;
        for ((path, mut file), change) in files.into_iter().rev().zip(&changes) {
            submit(client, change).await?;
            file.record_committed_changes(&client.policy_changes(&file.party).await?);
            file.approve_policy_version(file.approved_policy_version().max(1));
            file.save(path)?;
        }
        let name = paths[0].file_stem().unwrap_or_default().to_string_lossy();
        if book.name_of(&issuer.party()).is_none()
            && book.entry(&name).is_none()
            && book.name_party(&name, issuer.party()).is_ok()
        {
            book.save(book_file)?;
        }
        if as_json {
            println!("{}", powers_json(issuer.party()));
        } else {
            println!("created the issuer {}\nIt {}.", issuer.party().address(), powers_text(powers));
            for (role, (path, (source, _))) in ["issuer", "controller"].iter().zip(paths.iter().zip(&keys)) {
                println!("{role}: {}, with the key {source} (back up both)", path.display());
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn open_or_create_key(party_file: &Path) -> anyhow::Result<(KeySource, Arc<dyn KeySigner>)> {
    let path = party_file.with_extension("1.key");
    if !path.exists() {
        write_policy_key(&path, &Key::generate(&OsEntropy))?;
    }
    let source = KeySource::File(path);
    Ok((source.clone(), source.open()?))
}

fn new_party_file(party: Party, key: &KeySource) -> PartyFile {
    let mut file = PartyFile::new(party);
    file.add_key(key, None);
    // A desk needs this secret, and the party has no founding key from which to derive it.
    OsEntropy.fill(file.marker_secret.insert([0; 32]));
    file
}
