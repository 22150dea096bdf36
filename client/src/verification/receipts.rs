//! A directory of receipts, with one file per transaction. Each file is named after its transaction id, and any
//! verifier can read it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use borsh::BorshDeserialize;
use ledger::identifier::canonical_bytes;
use ledger::{Receipt, TransactionId};

/// The extension of receipt files.
const RECEIPT_FILE_EXTENSION: &str = "receipt";

/// A directory of receipts. Anyone who trusts the nodes' keys can verify the receipts with [`Receipt::verify`].
#[derive(Debug, Clone)]
pub struct ReceiptStore {
    directory: PathBuf,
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
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, ReceiptStoreFault> {
        let directory = directory.into();
        fs::create_dir_all(&directory).map_err(|source| file_fault(&directory, source))?;
        Ok(Self { directory })
    }

    /// The path of a transaction's receipt.
    #[must_use]
    pub fn path(&self, transaction: &TransactionId) -> PathBuf {
        self.directory.join(format!("{transaction}.{RECEIPT_FILE_EXTENSION}"))
    }

    /// Stores a receipt, syncs it to disk and returns its path. Replaces any earlier receipt for the same transaction.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn keep(&self, receipt: &Receipt) -> Result<PathBuf, ReceiptStoreFault> {
        let path = self.path(&receipt.record.transaction);
        seams::files::replace(&path, &canonical_bytes(receipt)).map_err(|source| file_fault(&path, source))?;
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
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(file_fault(&path, source)),
        };
        match Receipt::try_from_slice(&bytes) {
            Ok(receipt) if receipt.record.transaction == *transaction => Ok(Some(receipt)),
            Ok(_) => Err(ReceiptStoreFault::OtherContent { path }),
            Err(source) => Err(file_fault(&path, source)),
        }
    }

    /// Returns the ids of the transactions that have a stored receipt, in ascending order.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn transactions(&self) -> Result<Vec<TransactionId>, ReceiptStoreFault> {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&self.directory).map_err(|source| file_fault(&self.directory, source))? {
            let path = entry.map_err(|source| file_fault(&self.directory, source))?.path();
            if path.extension().is_some_and(|extension| extension == RECEIPT_FILE_EXTENSION) {
                let name = path.file_stem().and_then(|stem| stem.to_str());
                ids.extend(name.and_then(|name| name.parse::<TransactionId>().ok()));
            }
        }
        ids.sort_unstable();
        Ok(ids)
    }
}

fn file_fault(path: &Path, source: io::Error) -> ReceiptStoreFault {
    ReceiptStoreFault::File { path: path.to_owned(), source }
}
