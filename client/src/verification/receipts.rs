//! A directory of receipts, with one file per transaction. Each file is named after its transaction id, and any
//! verifier can read it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use borsh::BorshDeserialize;
use ledger::identifier::canonical_bytes;
use ledger::{Receipt, TransactionId};

/// The extension of receipt files.
const EXTENSION: &str = "receipt";

/// A directory of receipts. Anyone who trusts the nodes' keys can verify the receipts with [`Receipt::verify`].
#[derive(Debug, Clone)]
pub struct ReceiptStore {
    folder: PathBuf,
}

/// Why a receipt cannot be stored or loaded.
#[derive(Debug, thiserror::Error)]
pub enum ReceiptStoreFault {
    /// A file cannot be read or written.
    #[error("{path}: {source}")]
    File {
        /// The path at which the operation failed.
        path: PathBuf,
        /// The error that the operating system reported.
        source: io::Error,
    },
    /// A file contains the receipt of a different transaction than its name indicates.
    #[error("{path} does not contain the receipt of the transaction in its name")]
    OtherContent {
        /// The file that contains the wrong receipt.
        path: PathBuf,
    },
}

impl ReceiptStore {
    /// Opens the store in a directory, creating the directory if necessary.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn open(folder: impl Into<PathBuf>) -> Result<Self, ReceiptStoreFault> {
        let folder = folder.into();
        fs::create_dir_all(&folder).map_err(|source| fault(&folder, source))?;
        Ok(Self { folder })
    }

    /// The path of a transaction's receipt.
    #[must_use]
    pub fn path(&self, transaction: &TransactionId) -> PathBuf {
        self.folder.join(format!("{transaction}.{EXTENSION}"))
    }

    /// Stores a receipt and syncs it to disk. Replaces an earlier one of the same transaction.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn keep(&self, receipt: &Receipt) -> Result<PathBuf, ReceiptStoreFault> {
        let path = self.path(&receipt.record.transaction);
        seams::files::replace(&path, &canonical_bytes(receipt)).map_err(|source| fault(&path, source))?;
        Ok(path)
    }

    /// Loads the receipt of a transaction, if it is stored.
    ///
    /// # Errors
    /// If the file cannot be read, or does not contain the transaction's receipt.
    pub fn load(&self, transaction: &TransactionId) -> Result<Option<Receipt>, ReceiptStoreFault> {
        let path = self.path(transaction);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(missing) if missing.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(fault(&path, source)),
        };
        match Receipt::try_from_slice(&bytes) {
            Ok(receipt) if receipt.record.transaction == *transaction => Ok(Some(receipt)),
            Ok(_) => Err(ReceiptStoreFault::OtherContent { path }),
            Err(source) => Err(fault(&path, source)),
        }
    }

    /// The transactions whose receipts are stored, ascending.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn transactions(&self) -> Result<Vec<TransactionId>, ReceiptStoreFault> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.folder).map_err(|source| fault(&self.folder, source))? {
            let path = entry.map_err(|source| fault(&self.folder, source))?.path();
            if path.extension().is_some_and(|extension| extension == EXTENSION) {
                let name = path.file_stem().and_then(|stem| stem.to_str());
                found.extend(name.and_then(|name| name.parse::<TransactionId>().ok()));
            }
        }
        found.sort_unstable();
        Ok(found)
    }
}

fn fault(path: &Path, source: io::Error) -> ReceiptStoreFault {
    ReceiptStoreFault::File { path: path.to_owned(), source }
}
