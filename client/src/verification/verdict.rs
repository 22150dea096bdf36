//! Offline verification of receipt, proof and attestation files, with a precise report of what each file proves.
//!
//! ```text
//! bytes, hexadecimal or JSON ─► ProofFile, ReceiptFile ─► verify(trusted keys) ─► VerifiedFile ─► verdict, expect
//! ```
//! Invariants:
//! 1. Every signature in a file is valid, whether or not its key is trusted.
//! 2. Every human-readable field agrees with the signed data. A file is refused if a field states a fact about the
//!    settlement that cannot be checked. Other unverifiable fields, such as a desk's names for parties, are listed in
//!    [`VerifiedFile::unchecked`].
//! 3. An asset's decimal places are taken from its first description, which enough trusted nodes must have signed.
//!    Otherwise amounts are shown in minor units.
//!
//! The verification rules for a proof are specified in docs/reference/encoding.md. This module does not replay batches:
//! use [`crate::Client::audit`] for that.

mod fault;
mod content;
mod readable;
mod keys;
mod backing;
mod settlement;
mod verified;
mod expectation;
mod proof_file;
mod receipt_file;
mod desk_receipt;
mod attestation_file;
mod head_file;
mod collect;

pub use attestation_file::AttestationFile;
pub use expectation::{ExpectedAmount, SettlementExpectation, UnmetExpectation};
pub use fault::InvalidFile;
pub use head_file::read_signed_head;
pub use keys::{FixedKeys, KeySource};
pub use proof_file::{ProofFile, verify_proof};
pub use receipt_file::ReceiptFile;
pub use settlement::{ProofVerdict, ProvedSettlement};
pub use verified::{MinorUnits, VerifiedFile, VerifiedTransaction};
