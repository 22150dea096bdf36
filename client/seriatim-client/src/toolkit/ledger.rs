//! The ledger's data types and rules.
#![expect(deprecated, reason = "released aliases remain exported")]

#[doc(hidden)]
pub use ledger::Outcome;
pub use ledger::{
    Allocation, AssetDescription, AssetType, AtomicGroupId, Body, BundleDigest, ClusterId, Command, Contract,
    EventKind, Grant, Hash, Head, Input, Intent, Leg, Limits, LogTime, Movements, Note, NoteId, Origin, OutcomeRecord,
    OutputId, Party, Pass, Position, Quantity, Receipt, RecordedOutcome, Reference, ReferenceTarget, Rejection,
    Sequence, SettlementEvent, SettlementReference, Signature, SignedHead, SupplyChange, Symbol, Terms, TermsAction,
    TermsEntry, TermsId, Transaction, TransactionId, Unlock, UnsignedPass,
};

/// Stateful validation of a bundle.
pub mod apply {
    pub use ledger::apply::{
        AdmissionFault, AdmittedBundle, BatchContext, BatchEffects, ConsumedOutput, DecodedBundle, MemberResult, apply,
        apply_decoded, command_outputs,
    };
}

/// Asset types and symbols.
pub mod asset {
    pub use ledger::asset::{AssetType, SYMBOL_BYTES_MAX, Symbol, SymbolSyntax};
}

/// Batches as nodes store and serve them.
pub mod batch {
    pub use ledger::batch::{BatchFault, BatchRecord, BatchUpdate, ClosedTerms};
}

/// Bundles: sets of submissions that are replicated as one Raft log entry.
pub mod bundle {
    pub use ledger::bundle::{
        BundleBuilder, BundleFault, BundleLayout, BundleParts, Submission, is_packed, pack, unpack, unpacked_bytes,
    };
}

/// Validators' signed verdicts on a bundle.
pub mod certificate {
    pub use ledger::certificate::{Attested, Certificate, CertificateFault, ValidatorSet, VerdictBitmap};
}

/// Stateless validation.
pub mod check {
    pub use ledger::check::{Checked, LedgerIdentity, check_structure, check_submissions, group_is_complete};
}

/// The running hashes from which heads are computed.
pub mod commitments {
    pub use ledger::commitments::Commitments;
}

/// The kinds of transaction output: positions, allocations and grants.
pub mod contract {
    pub use ledger::contract::{Allocation, Contract, Grant, Position};
}

/// Conflicts between the transactions of a batch.
pub mod dependency {
    pub use ledger::dependency::{Conflict, ConflictKind, Dependencies};
}

/// Asset descriptions (names and decimals) signed by nodes.
pub mod description {
    pub use ledger::description::{FirstDescription, SignedDescription, assets_of};
}

/// The digest of the UTXO set.
pub mod digest {
    pub use ledger::digest::UnspentDigest;
}

/// The state changes that a transaction requests.
pub mod effects {
    pub use ledger::effects::{Effects, Refund, RefundReason, created_outputs, refunds};
}

/// Log entries and the replicated configuration.
pub mod entry {
    pub use ledger::entry::{
        CertifiedBundle, Configuration, ConfigurationChange, KEEP_HISTORY_MS_MIN, LogEntry, LogPayload, ProverSet,
    };
}

/// The business events of a committed transaction.
pub mod event {
    pub use ledger::event::{EventKind, SettlementEvent};
}

/// Governors and the changes that they sign.
pub mod governance {
    pub use ledger::governance::{
        ChangeFault, GovernanceStatus, GovernedChange, GovernedSettings, KEYS_MAX, Quorum, RestorePoint,
        SIGNATURES_MAX, SignedChange, plain_changes,
    };
}

/// Ledger heads, which summarise the state after a batch, and their signatures.
pub mod head {
    pub use ledger::head::{Head, HeadSignature, SignedHead};
}

/// History retention.
pub mod history {
    pub use ledger::history::{KeptHistory, Mark};
}

/// Identifiers and hashing.
pub mod identifier {
    pub use ledger::identifier::{
        AtomicGroupId, BundleDigest, ClusterId, DOMAIN_BYTES, Hash, IdentifierSyntax, NoteId, OutputId, Party, TermsId,
        TransactionId, append_canonical_bytes, canonical_bytes, tagged_hash,
    };
}

/// Protocol limits.
pub mod limits {
    pub use ledger::limits::Limits;
}

/// Retention and pruning of settlement references (idempotency keys).
pub mod memory {
    pub use ledger::reference_retention::{ForgottenReferences, ReferenceMemory, ReferenceStatus};
}

/// The Merkle tree of outcomes.
pub mod merkle {
    pub use ledger::merkle::{
        Frontier, LEAVES_MAX, LogFault, LogReader, MerkleFrontier, MerkleLog, ProofFault, TILE_BYTES, TILE_HASHES,
        TILE_HEIGHT, TileId, TileSource, empty_root, leaf_hash, node_hash, verify_consistency, verify_inclusion,
    };
}

/// Transaction notes, which carry a settlement reference or an asset's name and decimals.
pub mod note {
    pub use ledger::note::{
        ASSET_NAME_BYTES_MAX, AssetDescription, AssetName, DECIMALS_MAX, NOTES_MAX, Note, REFERENCE_BYTES_MAX,
        ReferenceTarget, SettlementReference, ShortText, ShortTextSyntax,
    };
}

/// The recorded results of transactions.
pub mod outcome {
    #[doc(hidden)]
    pub use ledger::outcome::Outcome;
    pub use ledger::outcome::{OutcomeRecord, RecordedOutcome};
}

/// The interface for parallel validation.
pub mod parallel {
    pub use ledger::parallel::{Parallel, Serial, map};
}

/// Read credentials for private ledgers.
pub mod pass {
    pub use ledger::read_credential::{Pass, PassFault, UnsignedPass, VALIDITY_MS_MAX};
}

/// Protocol versions.
pub mod protocol {
    pub use ledger::protocol::Protocol;
}

/// Quantities, log positions and log time.
pub mod quantity {
    pub use ledger::quantity::{LogTime, Quantity, Sequence};
}

/// Receipts for offline verification.
pub mod receipt {
    pub use ledger::receipt::{Receipt, ReceiptFault};
}

/// The reasons for rejecting a transaction.
pub mod rejection {
    pub use ledger::rejection::{CATALOGUE, Counted, Part, Rejection, RejectionEntry};
}

/// Replicated settings.
pub mod setting {
    pub use ledger::setting::Setting;
}

/// Ed25519 signatures.
pub mod signature {
    pub use ledger::signature::{
        Claim, SIGNATURE_BYTES, Signature, SignatureClaim, SigningKey, all_hold, first_false, message,
        transaction_message, verifying_once,
    };
}

/// Settlement terms and their legs.
pub mod terms {
    pub use ledger::terms::{Leg, Terms};
}

/// Transactions and their canonical encoding.
pub mod transaction {
    pub use ledger::transaction::{
        Body, Command, Input, Intent, Movements, Origin, ReceivedTransaction, Reference, SIGNATURE_BYTES, SeenHead,
        Signature, SupplyChange, TermsAction, TermsEntry, Transaction, Unlock, output_id,
    };
}

/// Read access to the ledger's state.
pub mod view {
    pub use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
}

#[doc(hidden)]
pub mod change {
    pub use ledger::change::DecodedChange;
}
