//! `seriatim desk backup`: backs up a desk's journal, keys and other data.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::BinaryBytes;
use service::settings::read_settings_file;

use super::{DEFAULT_DATA_DIR, DeskSettings};
use crate::cli::progress;

/// Back up a running or stopped desk
///
/// The backup contains a consistent snapshot of the journal, plus the keys, the address book, the tokens and the rest
/// of the data directory. It can be used directly as a data directory. Run the command on the desk's machine, as the
/// user that runs the desk.
#[derive(Debug, Args)]
#[command(after_help = "\
The backup contains unencrypted private keys. To restore it, stop the desk, move its data directory
aside, and copy the backup into its place:
    seriatim desk backup /backups/desk-monday
    cp -a /backups/desk-monday data/desk")]
pub(super) struct DeskBackupArgs {
    /// Directory for the backup, which must be empty or not exist
    #[arg(value_name = "DIRECTORY")]
    target: PathBuf,
    /// The desk's TOML configuration file
    #[arg(long, env = "SERIATIM_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The desk's data directory [default: data/desk]
    #[arg(long, env = "SERIATIM_DATA_DIR", value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    /// The desk's key directory [default: the path that the desk last used]
    #[arg(long, env = "SERIATIM_KEYS", value_name = "DIRECTORY")]
    keys: Option<PathBuf>,
    /// The desk's address book [default: the path that the desk last used]
    #[arg(long, env = "SERIATIM_ADDRESS_BOOK", value_name = "FILE")]
    address_book: Option<PathBuf>,
    /// The desk's administrator token file [default: the path that the desk last used]
    #[arg(long, env = "SERIATIM_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

impl DeskBackupArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        let Self { target, config, data_dir, keys, address_book, token_file, json } = self;
        let file: DeskSettings = config.as_deref().map(read_settings_file).transpose()?.unwrap_or_default();
        let data_dir = data_dir.or(file.data_dir).unwrap_or_else(|| DEFAULT_DATA_DIR.into());
        let locations = desk_engine::DeskLocations {
            key_directory: keys.or(file.keys),
            address_book: address_book.or(file.address_book),
            token_file: token_file.or(file.token_file),
        };
        let copy = move || {
            desk_engine::back_up(&data_dir, locations, &target, &progress::backup_callback("Backing up the desk"))
        };
        let backup = tokio::task::spawn_blocking(copy).await??;
        for path in &backup.missing_keys {
            eprintln!(
                "A party file names {}, which does not exist. Restore that key unless it is retired.",
                path.display()
            );
        }
        for path in &backup.omitted_keys {
            eprintln!("The backup omits the admin or recovery key {}. Back it up separately.", path.display());
        }
        if backup.hsm_keys > 0 {
            eprintln!("The backup does not contain the keys that are in an HSM. Back them up with the vendor's tools.");
        } else if backup.keys == 0 {
            eprintln!("The backup contains no keys. If the desk has keys, specify their directory with --keys.");
        }
        if json {
            println!("{}", serde_json::to_string(&backup)?);
        } else {
            let desk_engine::DeskBackup { directory, batch, keys, files, bytes, .. } = backup;
            let size = BinaryBytes(bytes);
            println!("{}: the journal up to batch {batch}; keys: {keys}; {files} files, {size}", directory.display());
        }
        Ok(ExitCode::SUCCESS)
    }
}
