//! Verifies files with receipts, proofs and attestations offline, and says exactly what they establish.
//!
//! ```text
//! bytes, hexadecimal or JSON ─► ProofFile, ReceiptFile ─► verify(trusted keys) ─► VerifiedFile ─► verdict, expect
//! ```
//! Invariants:
//! 1. Every signature in a file holds, whether its key is trusted or not.
//! 2. Every readable part agrees with what is signed. One that states a fact of the settlement and cannot be checked is refused; others,
//!    such as a desk's names for parties, are listed in [`VerifiedFile::unchecked`].
//! 3. Decimals come from a description that enough trusted nodes signed as the asset's first, or amounts stay in minor units.
//!
//! docs/reference/encoding.md has the rules for a proof. Deliberately absent: the evidence of batches ([`crate::Client::audit`]).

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
