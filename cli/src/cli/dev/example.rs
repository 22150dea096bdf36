//! Creates the manual's example parties, Alice and Bob, through the desk's `/example` route, which the web UI also
//! uses.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use client::AddressBook;
use client::party_file::PartyFile;
use client::trust::TrustFile;
use desk::{DeskFault, KeyDirectory, KeyService};
use http_body_util::Full;
use hyper::{Request, StatusCode, header};
use launcher::{LocalCluster, LocalDesk};
use ledger::{AssetType, ClusterId};

use crate::cli::http::{ServerTrust, send};

/// Where `seriatim desk` looks for keys by default.
pub(super) const KEY_DIRECTORY: &str = "data/desk/keys";
/// The path to which the trust file is copied, so that it remains available after a temporary ledger is deleted.
const TRUST_FILE_PATH: &str = "data/dev-trust.toml";
/// The file that is locked while the cluster of [`TRUST_FILE_PATH`] runs.
const TRUST_LOCK_PATH: &str = "data/.dev-trust.lock";
/// The name of each example party, and the symbol of the asset that the party issues.
const PARTY_NAMES_AND_ASSET_SYMBOLS: [(&str, &str); 2] = [("alice", "USD"), ("bob", "BOND")];

/// Creates the example parties' missing keys before a new desk starts, and returns the key directory. A desk reads keys
/// only at start-up, so it would miss keys that a concurrent `seriatim dev` created later.
pub(super) fn prepare_keys(cluster: &LocalCluster) -> anyhow::Result<PathBuf> {
    let keys = KeyDirectory(std::path::absolute(KEY_DIRECTORY)?);
    // Create keys only for a new desk, so that an existing desk can detect a lost key.
    if !cluster.desk_directory().exists() {
        for (name, _) in PARTY_NAMES_AND_ASSET_SYMBOLS {
            rename_stale_party_file(&keys.0.join(format!("{name}.party")))?;
            match keys.create_key(name) {
                Ok(_) | Err(DeskFault::InUse(_)) => {}
                Err(fault) => return Err(fault).context("cannot create the example parties"),
            }
        }
    }
    Ok(keys.0)
}

/// Renames a `.party` file left over from an earlier development ledger, so that it is no longer used. The new ledger
/// has none of the file's signing policy changes, so the party signs with its founding key again.
fn rename_stale_party_file(path: &Path) -> anyhow::Result<()> {
    let Ok(file) = PartyFile::load(path) else { return Ok(()) };
    anyhow::ensure!(
        file.ledger.is_none_or(|ledger| ledger == ClusterId::of_name("dev")),
        "{} belongs to another ledger: run the example in another directory",
        path.display()
    );
    if let Some(last) = file.changes.last() {
        let renamed_path = path.with_extension(format!("party-{:.8}", last.change.hash().to_string()));
        std::fs::rename(path, &renamed_path).with_context(|| format!("moving {}", path.display()))?;
        eprintln!("{} belongs to an earlier ledger, and is now {}", path.display(), renamed_path.display());
    }
    Ok(())
}

/// Adds the example parties and assets to the wallet's address book, preserving the user's other entries.
fn write_address_book() -> anyhow::Result<()> {
    let (path, mut book) = (Path::new(KEY_DIRECTORY).join(AddressBook::FILE), AddressBook::default());
    for (name, symbol) in PARTY_NAMES_AND_ASSET_SYMBOLS {
        let issuer = PartyFile::open(&Path::new(KEY_DIRECTORY).join(format!("{name}.key")))?.party;
        book.name_party(name, issuer)?;
        book.name_asset(AssetType { issuer, symbol: symbol.parse()? })?;
    }
    // Copy the existing address book's entries. Ignore conflicts, which occur only if an example party's key was
    // replaced.
    let existing_book = AddressBook::load(&path)?;
    existing_book.parties().for_each(|(name, party)| drop(book.name_party(name, party)));
    existing_book.assets().for_each(|asset| drop(book.name_asset(asset)));
    Ok(book.save(&path)?)
}

/// Copies the trust file to [`TRUST_FILE_PATH`], unless the copy belongs to another running cluster. The caller keeps
/// the returned lock file open while its cluster runs.
pub(super) fn copy_trust_file(trust_file: &TrustFile) -> anyhow::Result<File> {
    let context = || format!("writing {TRUST_FILE_PATH}");
    std::fs::create_dir_all(KEY_DIRECTORY).with_context(context)?;
    let lock = File::create(TRUST_LOCK_PATH).with_context(context)?;
    if let Err(TryLockError::WouldBlock) = lock.try_lock() {
        eprintln!(
            "warning: {TRUST_FILE_PATH} belongs to another running `seriatim dev`. For this cluster, use {}",
            trust_file.path().display()
        );
    } else {
        std::fs::copy(trust_file.path(), TRUST_FILE_PATH).with_context(context)?;
    }
    Ok(lock)
}

/// Asks the desk to create the example parties and assets, then writes the address book. Idempotent.
pub(super) async fn create_parties(cluster: &LocalCluster, desk: Option<&LocalDesk>) -> anyhow::Result<()> {
    let (desk, access) = (desk.context("the desk is not running")?, cluster.access());
    let trust = access.tls.as_ref().map_or(ServerTrust::Plaintext, ServerTrust::AnyClusterServer);
    let token = seams::files::read_text(&desk.token_file)?;
    let request = Request::post("/example").header(header::AUTHORIZATION, format!("Bearer {}", token.trim()));
    let (status, _body) = send(trust, &desk.http_address, request.body(Full::default())?).await?;
    anyhow::ensure!(
        status == StatusCode::SEE_OTHER,
        "the desk returned {status}. To see the cause, start without --example and press \"Start with Alice and \
         Bob\" in the web UI"
    );
    write_address_book()
}
