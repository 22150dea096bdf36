//! `seriatim desk backup`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::BinaryBytes;
use service::settings::read_file;

use super::{DATA_DIR, DeskSettings};
use crate::cli::progress;

/// Back a desk up, whether it runs or not
///
/// The backup has the journal as of one moment, the keys, the address book, the tokens and all else in the data directory. It is a
/// data directory itself. Run it on the desk's machine, as the desk's user.
#[derive(Debug, Args)]
#[command(after_help = "\
The backup has the keys, unencrypted. To put it back, stop the desk, move its data directory away, and copy the backup there:
    seriatim desk backup /backups/desk-monday
    cp -a /backups/desk-monday data/desk")]
pub(super) struct DeskBackupArgs {
    /// A directory that does not exist yet, or is empty
    #[arg(value_name = "DIRECTORY")]
    target: PathBuf,
    /// The desk's TOML file with settings
    #[arg(long, env = "SERIATIM_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The desk's data directory [default: data/desk]
    #[arg(long, env = "SERIATIM_DATA_DIR", value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    /// Its directory of keys [default: the one that it used last]
    #[arg(long, env = "SERIATIM_KEYS", value_name = "DIRECTORY")]
    keys: Option<PathBuf>,
    /// Its address book [default: the one that it used last]
    #[arg(long, env = "SERIATIM_ADDRESS_BOOK", value_name = "FILE")]
    address_book: Option<PathBuf>,
    /// Its file with the administrator's token [default: the one that it used last]
    #[arg(long, env = "SERIATIM_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

impl DeskBackupArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        let Self { target, config, data_dir, keys, address_book, token_file, json } = self;
        let file: DeskSettings = config.as_deref().map(read_file).transpose()?.unwrap_or_default();
        let data_dir = data_dir.or(file.data_dir).unwrap_or_else(|| DATA_DIR.into());
        let given = desk_engine::DeskLocations {
            keys: keys.or(file.keys),
            address_book: address_book.or(file.address_book),
            token_file: token_file.or(file.token_file),
        };
        let copy = move || desk_engine::back_up(&data_dir, given, &target, &progress::backup("Copying the desk"));
        let backup = tokio::task::spawn_blocking(copy).await??;
        if backup.keys == 0 {
            eprintln!("The backup has no keys. If the desk has some, name their directory with --keys.");
        }
        if json {
            println!("{}", serde_json::to_string(&backup)?);
        } else {
            let desk_engine::DeskBackup { directory, batch, keys, files, bytes } = backup;
            let size = BinaryBytes(bytes);
            println!("{}: the journal up to batch {batch}; keys: {keys}; {files} files, {size}", directory.display());
        }
        Ok(ExitCode::SUCCESS)
    }
}
