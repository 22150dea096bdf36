//! Verifies files against the checksums that were recorded when they were written.
//!
//! RocksDB records a CRC32C for each SST file, and a snapshot's manifest has a BLAKE3 hash for each of its files. SST
//! files written by older releases have no CRC32C, so their block checksums are the only ones recorded at write time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blake3::{Hash, Hasher};
use rocksdb::{DB, Options};
use rocksdb_checksums::TableFile;

use crate::{StorageFault, directory, uncached};

/// The number of bytes read from a file at a time while its checksums are computed.
const BYTES_PER_READ: usize = 1 << 20;
/// The open file limit for a database that is only inspected, which prevents RocksDB from opening all of its SST files.
const OPEN_FILES_MAX: i32 = 32;

/// The running BLAKE3 hash and CRC32C of a file.
#[derive(Debug, Default)]
pub(super) struct FileDigest {
    blake3: Hasher,
    crc32c: u32,
}

impl FileDigest {
    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.blake3.update(bytes);
        self.crc32c = crc32c::crc32c_append(self.crc32c, bytes);
    }

    /// Reads the next chunk of `file`, bypassing the page cache, and adds it to the digest. Returns the number of bytes
    /// read, which is 0 at the end of the file.
    pub(super) fn hash_next_bytes(&mut self, file: &Path) -> Result<u64, StorageFault> {
        let before = self.length();
        self.update(
            &uncached::read(file, before, BYTES_PER_READ)
                .map_err(|error| StorageFault::from_read_error(error, file))?,
        );
        Ok(self.length() - before)
    }

    pub(super) fn length(&self) -> u64 {
        self.blake3.count()
    }

    pub(super) fn hash(&self) -> Hash {
        self.blake3.finalize()
    }

    pub(super) const fn crc32c(&self) -> u32 {
        self.crc32c
    }
}

/// Returns whether a file's length and CRC32C match the values that RocksDB recorded. If no CRC32C was recorded, only
/// the length is compared.
pub(super) fn matches_recorded_checksum(recorded: &TableFile, length: u64, crc32c: u32) -> bool {
    recorded.length == length && recorded.crc32c.is_none_or(|expected| expected == crc32c)
}

pub(super) fn checksum_mismatch(file: &Path) -> StorageFault {
    StorageFault::corruption(file, "a file", "its checksum differs from the one recorded when it was written")
}

/// A checkpoint or a received snapshot, opened read-only. Nothing in its directory is changed.
pub(super) struct ReadOnlyDatabase {
    database: DB,
    path: PathBuf,
    /// The SST files by name.
    pub(super) sst_files_by_name: BTreeMap<String, TableFile>,
}

impl ReadOnlyDatabase {
    /// Opens the database read-only, and checks that its MANIFEST is intact and lists exactly the SST files in the
    /// directory.
    pub(super) fn open(path: &Path) -> Result<Self, StorageFault> {
        let open_fault = |error| StorageFault::from_rocks_open(error, path);
        let mut options = Options::default();
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_max_file_opening_threads(1);
        options.set_skip_stats_update_on_db_open(true);
        let families = DB::list_cf(&options, path).map_err(open_fault)?;
        let database = DB::open_cf_for_read_only(&options, path, families, false).map_err(open_fault)?;
        let files = table_files(&database, path)?;
        // Compare the MANIFEST with the directory listing, because RocksDB mistakes some corruption in the last
        // MANIFEST record for an interrupted write.
        if !directory::list_names(path)?.iter().filter(|name| name.ends_with(".sst")).eq(files.keys()) {
            return Err(StorageFault::corruption(path, "the MANIFEST", "it does not list the table files that exist"));
        }
        Ok(Self { database, path: path.to_owned(), sst_files_by_name: files })
    }

    /// Verifies the checksum of every block in every table.
    pub(super) fn verify_blocks(&self) -> Result<(), StorageFault> {
        rocksdb_checksums::verify_blocks(&self.database)
            .map_err(|status| StorageFault::from_rocks_status(&status, "verifying the tables", &self.path))
    }
}

/// Returns the SST files that the database currently uses, by name.
pub(super) fn table_files(database: &DB, path: &Path) -> Result<BTreeMap<String, TableFile>, StorageFault> {
    let files = rocksdb_checksums::table_files(database)
        .map_err(|status| StorageFault::from_rocks_status(&status, "listing the table files", path))?;
    Ok(files.into_iter().map(|file| (file.name.clone(), file)).collect())
}
