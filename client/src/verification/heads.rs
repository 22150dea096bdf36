//! Tracks signed heads, to check that the ledger's current history extends the history that a client saw earlier. After
//! a fork or a rollback, no consistency proof connects the old and the new head, and anyone can verify this.

use seams::compiled_once;
use std::fmt;
use std::io;
use std::path::Path;
use std::str::FromStr;

use borsh::BorshDeserialize;
use ledger::identifier::canonical_bytes;
use ledger::merkle::{ProofFault, verify_consistency};
use ledger::{ClusterId, Head, Party, Sequence, SignedHead};
use proto::convert::{Cluster, Consistency};
use proto::{Problem, ProblemKind};

use crate::connection::client::Client;

/// The nodes whose signatures make a head trustworthy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustedNodes {
    /// The id of the trusted ledger. Heads of any other ledger are refused.
    pub cluster: ClusterId,
    /// The public keys of the nodes.
    pub keys: Vec<Party>,
    /// The number of trusted nodes that must sign a head, which is at least one.
    pub required: usize,
}

impl TrustedNodes {
    /// Trusts the node keys that the cluster itself reports (trust on first use). Store the result for later use: it
    /// can be formatted and parsed as one line of text.
    #[must_use]
    pub fn named_by(cluster: &Cluster, required: usize) -> Self {
        let keys = cluster.members.iter().filter_map(|member| member.key).collect();
        Self { cluster: cluster.identity.cluster, keys, required: required.max(1) }
    }

    /// Returns whether the head belongs to the trusted ledger and is signed by enough trusted nodes.
    #[must_use]
    pub fn signed(&self, head: &SignedHead) -> bool {
        head.head.cluster == self.cluster && head.signers_among(&self.keys) >= self.required.max(1)
    }
}

/// Formats the trusted nodes as one line for a file or a setting: the ledger id, the required number of signatures and
/// the keys, separated by spaces.
impl fmt::Display for TrustedNodes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.cluster, self.required)?;
        self.keys.iter().try_for_each(|key| write!(formatter, " {key}"))
    }
}

/// The error returned when a string cannot be parsed as [`TrustedNodes`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected a cluster id in hexadecimal, the number of required signatures, and the node keys: {0}")]
pub struct TrustedNodesSyntax(String);

impl FromStr for TrustedNodes {
    type Err = TrustedNodesSyntax;

    fn from_str(text: &str) -> Result<Self, TrustedNodesSyntax> {
        let syntax_error = |reason: String| TrustedNodesSyntax(reason);
        let mut words = text.split_whitespace();
        let cluster = words.next().unwrap_or_default().parse().map_err(|fault| syntax_error(format!("{fault}")))?;
        let required = words.next().unwrap_or_default();
        let required =
            required.parse().map_err(|fault| syntax_error(format!("{required:?} is not a number: {fault}")))?;
        let keys = words
            .map(|key| key.parse().map_err(|fault| syntax_error(format!("{fault}"))))
            .collect::<Result<Vec<_>, _>>()?;
        if required == 0 || required > keys.len() {
            return Err(syntax_error(format!("cannot require {required} signatures from {} keys", keys.len())));
        }
        Ok(Self { cluster, keys, required })
    }
}

/// Why a head was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum HeadFault {
    /// No node responded, so nothing was verified.
    #[error(transparent)]
    Problem(#[from] Problem),
    /// The head is not signed by enough trusted nodes of this ledger.
    #[error("too few trusted nodes of this ledger signed the head of batch {}", .0.head.batch)]
    Untrusted(Box<SignedHead>),
    /// Two signed heads contradict each other, so the ledger forked or was rolled back. Retain both heads as evidence.
    #[error("the ledger forked: the heads of batches {} and {} contradict each other", .0.0.head.batch, .0.1.head.batch)]
    Forked(Box<(SignedHead, SignedHead)>),
    /// No valid consistency proof connects the heads. Either the responding node is faulty, or the ledger forked.
    #[error("no proof connects the heads of batches {} and {}: {fault}", .heads.0.head.batch, .heads.1.head.batch)]
    Unconnected {
        /// The older and the newer head.
        heads: Box<(SignedHead, SignedHead)>,
        /// The reason why the consistency proof is invalid.
        fault: ProofFault,
    },
}

/// Tracks the newest verified head, and checks that every other head is consistent with it.
#[derive(Debug, Clone)]
pub struct HeadTracker {
    trusted_nodes: TrustedNodes,
    newest_head: Option<SignedHead>,
}

impl HeadTracker {
    /// Creates a tracker that has not yet seen any head.
    #[must_use]
    pub const fn new(trusted: TrustedNodes) -> Self {
        Self { trusted_nodes: trusted, newest_head: None }
    }

    /// Creates a tracker from the head that [`Self::save`] wrote to `path`. If the file does not exist, the tracker
    /// starts without a head.
    ///
    /// # Errors
    /// If the file cannot be read or does not hold a head.
    pub fn load(trusted: TrustedNodes, path: &Path) -> io::Result<Self> {
        match std::fs::read(path) {
            Ok(bytes) => Ok(Self { trusted_nodes: trusted, newest_head: Some(SignedHead::try_from_slice(&bytes)?) }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::new(trusted)),
            Err(fault) => Err(fault),
        }
    }

    /// Writes the newest head to a file, and syncs it to disk.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        match &self.newest_head {
            Some(head) => seams::files::replace(path, &canonical_bytes(head)),
            None => Ok(()),
        }
    }

    /// Returns the newest head verified so far. Pass it to [`crate::TransactionBuilder::after_head`] to order a
    /// transaction after this head.
    #[must_use]
    pub fn newest(&self) -> Option<&Head> {
        self.newest_head.as_ref().map(|signed| &signed.head)
    }

    /// Replaces the trusted nodes, for example after a membership change. New heads must still extend the previously
    /// verified heads.
    pub fn trust(&mut self, trusted: TrustedNodes) {
        self.trusted_nodes = trusted;
    }

    /// Fetches the ledger's newest head, and verifies that it extends the last verified head.
    ///
    /// # Errors
    /// If the new head does not extend the last verified head, or cannot be verified.
    #[compiled_once]
    pub async fn advance(&mut self, client: &Client) -> Result<Head, HeadFault> {
        let head = client.head(Consistency::Linearizable).await?;
        self.observe(client, head).await
    }

    /// Verifies that a signed head, for example from a receipt or another party, is consistent with the last verified
    /// head. Either head may be the newer, and the tracker retains the newer head.
    ///
    /// # Errors
    /// If the heads contradict each other, or cannot be verified.
    #[compiled_once]
    pub async fn observe(&mut self, client: &Client, observed: SignedHead) -> Result<Head, HeadFault> {
        if !self.trusted_nodes.signed(&observed) {
            return Err(HeadFault::Untrusted(Box::new(observed)));
        }
        let head = observed.head;
        let Some(known) = self.newest_head.clone() else {
            self.newest_head = Some(observed);
            return Ok(head);
        };
        let observed_is_newer = (head.size, head.batch) >= (known.head.size, known.head.batch);
        let (older, newer) = if observed_is_newer { (known, observed.clone()) } else { (observed.clone(), known) };
        self.check_consistency(client, older, newer).await?;
        if observed_is_newer {
            self.newest_head = Some(observed);
        }
        Ok(head)
    }

    async fn check_consistency(&self, client: &Client, older: SignedHead, newer: SignedHead) -> Result<(), HeadFault> {
        let heads = (&older.head, &newer.head);
        let same_batch_differs = heads.0.batch == heads.1.batch && heads.0.hash() != heads.1.hash();
        let same_size_differs = heads.0.size == heads.1.size && heads.0.log_root != heads.1.log_root;
        let runs_backwards = heads.0.batch > heads.1.batch || heads.0.log_time > heads.1.log_time;
        if same_batch_differs || same_size_differs || runs_backwards {
            return Err(HeadFault::Forked(Box::new((older, newer))));
        }
        if heads.0.size == heads.1.size || heads.0.size == Sequence::default() {
            return Ok(());
        }
        let proof = client.consistency(heads.0.size, heads.1.size).await?;
        if proof.hashes.len() > 128 {
            return Err(
                Problem::new(ProblemKind::DoubtfulAnswer, "the proof exceeds the maximum possible length").into()
            );
        }
        let (old_root, new_root) = (&heads.0.log_root, &heads.1.log_root);
        match verify_consistency(heads.0.size.get(), old_root, heads.1.size.get(), new_root, &proof.hashes) {
            Ok(()) => Ok(()),
            Err(fault) => Err(HeadFault::Unconnected { heads: Box::new((older, newer)), fault }),
        }
    }
}
