//! The protocol's limits, which keep any transaction, bundle or client from exhausting a replica.

/// The size and count limits on transactions and bundles. A transaction that exceeds a limit is rejected. The limits
/// are fixed by the protocol version, because replicas with different limits would compute different outcomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size of an encoded transaction, in bytes.
    pub transaction_bytes_max: usize,
    /// The maximum number of signers of a transaction.
    pub signers_max: usize,
    /// The maximum number of outputs that a transaction can consume.
    pub inputs_max: usize,
    /// The maximum number of reference inputs of a transaction.
    pub references_max: usize,
    /// The maximum number of outputs that a transaction can create.
    pub outputs_max: usize,
    /// The maximum number of supply changes in a transaction.
    pub supply_max: usize,
    /// The maximum number of terms that a transaction can propose, settle or reject.
    pub terms_max: usize,
    /// The maximum number of legs in one set of terms.
    pub legs_max: usize,
    /// The maximum number of transactions in an atomic group.
    pub group_members_max: usize,
    /// The maximum time by which `valid_until` can be ahead of log time, in milliseconds.
    pub validity_ms_max: u64,
    /// The maximum number of positions that a command can consume.
    pub command_inputs_max: usize,
    /// The maximum number of transactions in a bundle.
    pub bundle_transactions_max: usize,
    /// The maximum size of an encoded bundle, in bytes.
    pub bundle_bytes_max: usize,
}

impl Limits {
    /// The limits of protocol version 1. A settlement takes about 1 KiB, so about 250 settlements fit in one
    /// transaction. The 4 MiB bundle limit is far below the maximum Raft message size.
    pub const V1: Self = Self {
        transaction_bytes_max: 256 * 1024,
        signers_max: 512,
        inputs_max: 1_024,
        references_max: 64,
        outputs_max: 2_048,
        supply_max: 64,
        terms_max: 256,
        legs_max: 64,
        group_members_max: 64,
        validity_ms_max: 24 * 3_600 * 1_000,
        command_inputs_max: 256,
        bundle_transactions_max: 4_096,
        bundle_bytes_max: 4 * 1024 * 1024,
    };
}

const _: () = assert!(
    Limits::V1.transaction_bytes_max * Limits::V1.group_members_max <= 16 * 1024 * 1024,
    "a whole group must fit in the largest message"
);
const _: () = assert!(Limits::V1.outputs_max <= 65_535, "output indexes are 16 bits");
/// Length of the shortest encoded output, in bytes: a grant whose symbol has one letter.
const OUTPUT_BYTES_MIN: usize = 1 + 32 + 2 + 32;
const _: () = assert!(
    Limits::V1.bundle_bytes_max <= 65_535 * OUTPUT_BYTES_MIN,
    "outputs have distinct indexes even if a wrong certificate passes too many of them"
);
const _: () = assert!(
    Limits::V1.inputs_max <= 65_535 && Limits::V1.signers_max <= 65_535 && Limits::V1.bundle_transactions_max <= 65_535,
    "rejections name inputs, signers and members in 16 bits"
);
const _: () = assert!(
    Limits::V1.transaction_bytes_max < Limits::V1.bundle_bytes_max,
    "the largest transaction fits in a bundle"
);
