//! The error type for trust files and for verification against them.

use std::path::PathBuf;

use ledger::receipt::ReceiptFault;
use proto::Problem;

use super::{Fingerprint, HeadConflict};

/// The reason why a head, receipt, key change or trust file was refused. The message includes a remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TrustFault {
    /// No node provided the required data, so nothing was checked.
    #[error(transparent)]
    Problem(#[from] Problem),
    /// A receipt does not prove its outcome.
    #[error(transparent)]
    Receipt(#[from] ReceiptFault),
    /// The trust file cannot be used.
    #[error("the trust file {}: {why}", .path.display())]
    File {
        /// The path of the trust file.
        path: PathBuf,
        /// The reason why the file cannot be used.
        why: String,
    },
    /// A head belongs to another ledger.
    #[error("this is not from the ledger {}, which the trust file is for", crate::transaction::text::quoted_text(.name))]
    OtherLedger {
        /// The name of the trusted ledger.
        name: String,
    },
    /// The ledger's keys do not have the expected fingerprint.
    #[error(
        "the ledger's fingerprint is {found}, not {expected}. Either this is a different ledger, its keys have \
         changed without governors, or a node is faulty. Check the endpoint, and confirm the expected fingerprint"
    )]
    OtherFingerprint {
        /// The fingerprint of the keys that the nodes report.
        found: Fingerprint,
        /// The fingerprint that the caller supplied.
        expected: Fingerprint,
    },
    /// Too few trusted nodes have signed a head.
    #[error(
        "{found} of the trusted nodes have signed the head of batch {batch}, but {required} are required. Either \
         nodes are down, this is a different ledger with the same name, or its keys have changed (run `seriatim \
         trust update`)"
    )]
    TooFewNodes {
        /// The batch number of the head that has too few signatures.
        batch: u64,
        /// The number of trusted nodes that signed the head.
        found: usize,
        /// The number of trusted nodes that must sign.
        required: usize,
    },
    /// A head is signed only by retired node keys, and is newer than their retirement.
    #[error(
        "the head of batch {batch} is signed with keys that were retired after epoch {last_epoch}, but the head \
         is newer than that. Either it is forged, it comes from a cluster that was replaced, or the nodes that \
         the governors admitted have not joined yet"
    )]
    RetiredKeys {
        /// The batch number of the head that the retired keys signed.
        batch: u64,
        /// The last epoch for which the retired keys are trusted.
        last_epoch: u64,
    },
    /// A head belongs to a history that a restore or rollback discarded.
    #[error(
        "the head of batch {batch} belongs to a history that was discarded by a restore or a rollback. Request a \
         new receipt or proof, which is available if the transaction survived"
    )]
    Lost {
        /// The batch number of the discarded head.
        batch: u64,
    },
    /// The nodes report different keys, and the trusted governors have not signed the change.
    #[error(
        "{cause}.{}\nThe nodes' keys have the fingerprint {found}. Have a governor or another participant \
         confirm it through a channel that is independent of these nodes. Only then run `seriatim trust update \
         --accept FINGERPRINT`",
        .differences.iter().map(|line| format!("\n  {line}")).collect::<String>()
    )]
    Unapproved {
        /// The reason why the key change was not applied.
        cause: &'static str,
        /// A description of each difference between the trusted keys and the reported keys.
        differences: Vec<String>,
        /// The fingerprint of the keys that the nodes report.
        found: Fingerprint,
    },
    /// The ledger was restored from a backup, and its governors have not yet approved the restore.
    #[error(
        "the ledger was restored from a backup, and its governors have not approved that yet: try again when they have"
    )]
    AwaitsGovernors,
    /// A node's response is provably false.
    #[error("{0}: do not use that node, and notify the ledger's operator")]
    FalseAnswer(String),
    /// The consistency proof between the heads was pruned, and no governor-signed retention period explains the
    /// pruning.
    #[error(
        "the ledger has pruned batch {batch}, the last batch recorded in the trust file, so it cannot prove that \
         it continues the same history. To get the proof from its archive, run `seriatim trust update --archive \
         REPOSITORY`. Otherwise, ask the operator whether the ledger was restored. To continue without the proof, \
         run `seriatim trust update --accept-history`"
    )]
    Pruned {
        /// The batch number of the newest trusted head, whose batch the ledger has pruned.
        batch: u64,
    },
    /// Two signed heads contradict each other.
    #[error(
        "{0}. Unless it is read-only, the trust file stores both signed heads as evidence. Send it to the \
         ledger's governors or operator. To continue with the ledger's current history, run `seriatim trust \
         update --accept-history`"
    )]
    Conflict(Box<HeadConflict>),
}

impl TrustFault {
    /// Returns whether retrying, possibly with other nodes, may succeed.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        matches!(self, Self::Problem(_) | Self::TooFewNodes { .. } | Self::AwaitsGovernors | Self::FalseAnswer(_))
    }
}
