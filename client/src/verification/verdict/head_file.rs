//! The file with a signed head, as a node hands it out.

use ledger::SignedHead;

use super::{InvalidFile, content, readable};
use crate::verification::proof::checked_signers;

/// Reads a file, as bytes, in hexadecimal or as JSON. The caller decides whether the nodes that signed it count.
///
/// # Errors
/// If it has no signed head, one of its signatures does not hold, or a readable part is false or unknown.
pub fn read_signed_head(content: &[u8]) -> Result<SignedHead, InvalidFile> {
    let (signed, members) = content::read(content, "signed head")?;
    checked_signers(&signed).map_err(|fault| InvalidFile::Inconsistent(fault.to_string()))?;
    readable::compare("", &members.into(), &readable::signed_head(&signed))?;
    Ok(signed)
}
