//! Reads signed head files as served by nodes.

use ledger::SignedHead;

use super::{InvalidFile, content, readable};
use crate::verification::proof::verify_head_signers;

/// Reads a signed head from binary, hexadecimal or JSON content, and verifies its signatures. The caller must check
/// that the signers are trusted.
///
/// # Errors
/// If the file contains no signed head, a signature is invalid, or a human-readable field is incorrect or unknown.
pub fn read_signed_head(content: &[u8]) -> Result<SignedHead, InvalidFile> {
    let (signed, fields) = content::decode_file(content, "signed head")?;
    verify_head_signers(&signed).map_err(|fault| InvalidFile::Inconsistent(fault.to_string()))?;
    readable::check_json_matches("", &fields.into(), &readable::signed_head_json(&signed))?;
    Ok(signed)
}
