//! Reads that wait for the cluster: for a fresh enough state, or for the members' signatures.

use std::sync::Arc;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::policy::{PolicyStatement, SignedPolicyStatement};
use ledger::{Receipt, Sequence, TransactionId};
use seams::{compiled_once, offload};
use sequencer::ReadFault;
use state::StateFault;
use tokio::time::timeout;

use super::Replica;

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Read whatever this replica has applied.
    Local,
    /// Read after this many transactions are applied.
    AtLeast(Sequence),
    /// Read everything that any node acknowledged before the read began.
    Linearizable,
}

/// Why a read is not as fresh as requested. A retry is safe, on this node or another.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FreshnessFault {
    /// The requested number of transactions was not applied in time.
    #[error("this node has applied {applied} transactions, not {wanted}")]
    Behind {
        /// Transactions applied on this replica.
        applied: Sequence,
        /// The number of transactions that the read has to reflect.
        wanted: Sequence,
    },
    /// The leader could not confirm the read.
    #[error(transparent)]
    Read(#[from] ReadFault),
}

impl Replica {
    /// Waits until reads on this replica are as fresh as requested.
    ///
    /// # Errors
    /// If that cannot be confirmed in time.
    pub async fn await_freshness(&self, consistency: Freshness, time_limit: Duration) -> Result<(), FreshnessFault> {
        match consistency {
            Freshness::Local => Ok(()),
            Freshness::AtLeast(_) if is_injected(InjectedBug::ReadWithoutWaiting) => Ok(()),
            Freshness::AtLeast(wanted) => {
                let mut heads = self.watch_heads();
                let reached = async { heads.wait_for(|head| head.size >= wanted).await.is_ok() };
                if timeout(time_limit, reached).await == Ok(true) {
                    return Ok(());
                }
                Err(FreshnessFault::Behind { applied: self.0.dependencies.state.head().size, wanted })
            }
            Freshness::Linearizable => {
                let sequencer = &self.0.dependencies.sequencer;
                let index = sequencer.read_index(time_limit).await?;
                Ok(sequencer.wait_applied(index, time_limit).await?)
            }
        }
    }

    /// The receipt of a transaction, against a head that at least this node signed. `None` if the transaction has no position in
    /// the log, or no head covers it in time.
    ///
    /// # Errors
    /// If the state cannot be read.
    #[compiled_once]
    pub async fn receipt(&self, id: TransactionId, time_limit: Duration) -> Result<Option<Receipt>, StateFault> {
        let state = Arc::clone(self.state());
        let found = offload(self.compute(), move || state.transaction(&id)).await?;
        let Some(record) = found.and_then(|(batch, position)| batch.records.get(position).cloned()) else {
            return Ok(None);
        };
        let Some(head) = self.0.heads.await_head_covering(record.sequence.plus(1), time_limit).await else {
            return Ok(None);
        };
        let state = Arc::clone(self.state());
        offload(self.compute(), move || state.receipt(&id, &head)).await
    }

    /// Returns a statement, signed by the members, that the policy in `statement` was in force at `sequence`.
    pub(crate) async fn signed_policy(&self, statement: PolicyStatement, sequence: Sequence) -> SignedPolicyStatement {
        self.0.heads.signed_policy(statement, sequence).await
    }

    /// An asset's first description, at its log position, with the signatures of the members.
    pub(crate) async fn signed_description(
        &self,
        found: (ledger::Sequence, ledger::AssetDescription),
    ) -> ledger::description::SignedDescription {
        self.0.heads.signed_description(found).await
    }
}
