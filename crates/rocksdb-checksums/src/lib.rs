//! Safe wrappers for the parts of RocksDB's API that the `rocksdb` crate does not expose: file checksums, and the space
//! limit of compactions.
//!
//! This crate isolates the workspace's unsafe RocksDB calls. Every function borrows a RocksDB object for the duration
//! of the call, copies the results into Rust values, and frees the memory that the C API allocated. No pointer leaves
//! this crate.

mod compaction_budget;

use std::ffi::{CStr, c_char};
use std::ptr::null_mut;

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, DB, Options};

pub use compaction_budget::CompactionBudget;

/// RocksDB's name for the checksum that [`enable_file_checksums`] selects.
const CRC32C_FUNCTION_NAME: &CStr = c"FileChecksumCrc32c";

/// An SST file, as the database's MANIFEST describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableFile {
    /// The file name, without a directory.
    pub name: String,
    /// The length in bytes.
    pub length: u64,
    /// The CRC32C of the whole file, computed while it was written. `None` if it was written without
    /// [`enable_file_checksums`].
    pub crc32c: Option<u32>,
}

/// Makes a database record the CRC32C of every SST file that it writes.
pub fn enable_file_checksums(options: &mut Options) {
    // SAFETY: `options` is borrowed exclusively. It copies the factory's shared pointer, so the wrapper can be
    // destroyed.
    unsafe {
        let factory = ffi::rocksdb_file_checksum_gen_crc32c_factory_create();
        ffi::rocksdb_options_set_file_checksum_gen_factory(options.as_raw_ptr(), factory);
        ffi::rocksdb_file_checksum_gen_factory_destroy(factory);
    }
}

/// Lists the database's current SST files. Does not flush, so it can be called during a write.
///
/// # Errors
/// Returns RocksDB's error message if the files cannot be listed.
pub fn table_files(database: &DB) -> Result<Vec<TableFile>, String> {
    // SAFETY: `database` outlives the call, which is thread-safe. `list` is used only if there was no error, only with
    // indexes below its count, and not after it is destroyed.
    unsafe {
        let options = ffi::rocksdb_livefiles_storage_info_options_create();
        ffi::rocksdb_livefiles_storage_info_options_set_include_checksum_info(options, 1);
        // Set the WAL size threshold to the maximum, so that listing the files never triggers a flush.
        ffi::rocksdb_livefiles_storage_info_options_set_wal_size_for_flush(options, u64::MAX);
        let mut error = null_mut();
        let list = ffi::rocksdb_get_livefiles_storage_info(database.as_raw_ptr(), options, &raw mut error);
        ffi::rocksdb_livefiles_storage_info_options_destroy(options);
        take_error(error)?;
        let files = (0..ffi::rocksdb_livefiles_storage_info_count(list)).map(|index| table_file_at_index(list, index));
        let files = files.filter(|file| file.name.ends_with(".sst")).collect();
        ffi::rocksdb_livefiles_storage_info_destroy(list);
        Ok(files)
    }
}

/// Reads every block of every current SST file, including indexes and filters, and verifies the block's checksum.
///
/// # Errors
/// Returns RocksDB's error message, which starts with `Corruption` if a checksum does not match.
pub fn verify_blocks(database: &DB) -> Result<(), String> {
    let mut error = null_mut();
    // SAFETY: `database` outlives the call, which is thread-safe, and only RocksDB sets `error`.
    unsafe {
        ffi::rocksdb_verify_checksum(database.as_raw_ptr(), &raw mut error);
        take_error(error)
    }
}

/// # Safety
/// `list` must be valid, and `index` below its count.
unsafe fn table_file_at_index(list: *const ffi::rocksdb_livefiles_storage_info_t, index: usize) -> TableFile {
    // SAFETY: the strings belong to `list`. The checksum is four raw bytes that may include zeros, so it is not read as
    // a C string. Even if a MANIFEST held a shorter value, the read would stay inside the inline buffer of its
    // `std::string`.
    unsafe {
        let name = CStr::from_ptr(ffi::rocksdb_livefiles_storage_info_relative_filename(list, index));
        let function = CStr::from_ptr(ffi::rocksdb_livefiles_storage_info_file_checksum_func_name(list, index));
        let checksum = ffi::rocksdb_livefiles_storage_info_file_checksum(list, index);
        TableFile {
            name: name.to_string_lossy().into_owned(),
            length: ffi::rocksdb_livefiles_storage_info_size(list, index),
            crc32c: (function == CRC32C_FUNCTION_NAME).then(|| u32::from_be_bytes(checksum.cast::<[u8; 4]>().read())),
        }
    }
}

/// # Safety
/// `error` must be null, or a message that RocksDB allocated and that is not used again.
unsafe fn take_error(error: *mut c_char) -> Result<(), String> {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: the message is a C string, and is copied before it is freed.
    unsafe {
        let message = CStr::from_ptr(error).to_string_lossy().into_owned();
        ffi::rocksdb_free(error.cast());
        Err(message)
    }
}
