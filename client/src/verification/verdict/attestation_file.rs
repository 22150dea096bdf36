//! Reads attestation files as served by nodes.

use checker::Attestation;

use super::{InvalidFile, content, readable};

/// An attestation from a file whose human-readable fields match its canonical bytes. The signature is not verified yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttestationFile {
    /// The attestation decoded from the file.
    pub attestation: Attestation,
    /// The attestation's number on the ledger, if the file includes it. No signature covers this number.
    pub number: Option<u64>,
}

impl AttestationFile {
    /// Parses an attestation file in binary, hexadecimal or JSON format.
    ///
    /// # Errors
    /// If the file contains no attestation, or a human-readable field is incorrect or unknown.
    pub fn read(content: &[u8]) -> Result<Self, InvalidFile> {
        let (attestation, mut fields) = content::decode_file(content, "attestation")?;
        let number = fields.get("number").and_then(serde_json::Value::as_u64);
        if number.is_some() {
            fields.remove("number");
        }
        readable::check_json_matches("", &fields.into(), &readable::attestation_json(&attestation))?;
        Ok(Self { attestation, number })
    }
}
