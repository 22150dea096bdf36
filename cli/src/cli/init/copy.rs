//! `seriatim copy-secrets`: copies the files of `seriatim init` into a container's volume.
//!
//! The command exists because only the operator may read the secrets on the host, and the container image has no shell
//! with which to copy them.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::Args;

/// Copy the files of a directory into another directory, so that only that directory's owner can read the keys
#[derive(Debug, Args)]
pub(in crate::cli) struct CopySecretsArguments {
    /// Directory with keys or certificates
    from: PathBuf,
    /// Destination directory, which must exist
    to: PathBuf,
}

pub(in crate::cli) fn copy_secrets(
    CopySecretsArguments { from, to }: &CopySecretsArguments,
) -> anyhow::Result<ExitCode> {
    let copied_count =
        copy_files(from, to).with_context(|| format!("copying {} to {}", from.display(), to.display()))?;
    ensure!(
        copied_count > 0,
        "{} has no files: check that it is mounted from the directory that `seriatim init` wrote",
        from.display()
    );
    Ok(ExitCode::SUCCESS)
}

fn copy_files(from: &Path, to: &Path) -> std::io::Result<usize> {
    let (owner, mut copied) = (fs::metadata(to)?, 0);
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.path().is_file() {
            let content = fs::read(entry.path())?;
            // Certificates are public, and Prometheus, which runs as another user, needs to read the CA certificate.
            let mode =
                if entry.path().extension().is_some_and(|it| it == "crt" || it == "crl") { 0o644 } else { 0o600 };
            seams::files::replace_by(&to.join(entry.file_name()), mode, |file| {
                file.write_all(&content)?;
                fchown(file, Some(owner.uid()), Some(owner.gid()))
            })?;
            copied += 1;
        }
    }
    Ok(copied)
}
