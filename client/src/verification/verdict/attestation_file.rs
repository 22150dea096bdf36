//! The file with an attestation, as a node hands it out.

use checker::Attestation;

use super::{InvalidFile, content, readable};

/// An attestation whose file says nothing else than its bytes do. Its signature is not verified yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttestationFile {
    /// The attestation.
    pub attestation: Attestation,
    /// Its number in the ledger, if the file gives one. Nobody has signed that.
    pub number: Option<u64>,
}

impl AttestationFile {
    /// Reads a file, as bytes, in hexadecimal or as JSON.
    ///
    /// # Errors
    /// If it has no attestation, or a readable part is false or unknown.
    pub fn read(content: &[u8]) -> Result<Self, InvalidFile> {
        let (attestation, mut members) = content::read(content, "attestation")?;
        let number = members.get("number").and_then(serde_json::Value::as_u64);
        if number.is_some() {
            members.remove("number");
        }
        readable::compare("", &members.into(), &readable::attestation(&attestation))?;
        Ok(Self { attestation, number })
    }
}
