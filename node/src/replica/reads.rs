//! Reads that must wait until this replica is sufficiently up to date, or until the members have signed the result.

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
    /// Read once this replica has applied at least the given number of transactions.
    AtLeast(Sequence),
    /// Read everything that any node acknowledged before the read began.
    Linearizable,
}

/// Why a read is not as fresh as requested. A retry is safe, on this node or another.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FreshnessFault {
    /// The requested number of transactions was not applied in time.
    #[error("this node has applied {applied_transaction_count} transactions, not {required_transaction_count}")]
    ReplicaLagging {
        /// The number of transactions that this replica has applied.
        applied_transaction_count: Sequence,
        /// The number of transactions that the read has to reflect.
        required_transaction_count: Sequence,
    },
    /// The leader could not confirm the read.
    #[error(transparent)]
    Read(#[from] ReadFault),
}

impl Replica {
    /// Waits until reads on this replica are as fresh as requested.
    ///
    /// # Errors
    /// Fails if the requested freshness is not reached or confirmed within `time_limit`.
    pub async fn await_freshness(&self, consistency: Freshness, time_limit: Duration) -> Result<(), FreshnessFault> {
        match consistency {
            Freshness::Local => Ok(()),
            Freshness::AtLeast(_) if is_injected(InjectedBug::ReadWithoutWaiting) => Ok(()),
            Freshness::AtLeast(wanted) => {
                let mut heads = self.watch_heads();
                let wait_for_head = async { heads.wait_for(|head| head.size >= wanted).await.is_ok() };
                if timeout(time_limit, wait_for_head).await == Ok(true) {
                    return Ok(());
                }
                Err(FreshnessFault::ReplicaLagging {
                    applied_transaction_count: self.0.dependencies.state.head().size,
                    required_transaction_count: wanted,
                })
            }
            Freshness::Linearizable => {
                let sequencer = &self.0.dependencies.sequencer;
                let index = sequencer.read_index(time_limit).await?;
                Ok(sequencer.wait_applied(index, time_limit).await?)
            }
        }
    }

    /// Returns a transaction's receipt, whose head is signed by at least this node. Returns `None` if the transaction
    /// is not in the log, or if no signed head includes it within `time_limit`.
    ///
    /// # Errors
    /// If the state cannot be read.
    #[compiled_once]
    pub async fn receipt(&self, id: TransactionId, time_limit: Duration) -> Result<Option<Receipt>, StateFault> {
        let state = Arc::clone(self.state());
        let found = offload(self.compute(), move || state.transaction_batch_and_index(&id)).await?;
        let Some(record) = found.and_then(|(batch, position)| batch.records.get(position).cloned()) else {
            return Ok(None);
        };
        let Some(head) = self.0.head_exchange.await_head_covering(record.sequence.plus(1), time_limit).await else {
            return Ok(None);
        };
        let state = Arc::clone(self.state());
        offload(self.compute(), move || state.receipt(&id, &head)).await
    }

    /// Returns a statement, signed by the members, that the policy in `statement` was in force at `sequence`.
    pub(crate) async fn signed_policy(&self, statement: PolicyStatement, sequence: Sequence) -> SignedPolicyStatement {
        self.0.head_exchange.co_sign_policy_statement(statement, sequence).await
    }

    /// Collects the members' signatures over an asset's first committed description and its log position.
    pub(crate) async fn signed_asset_description(
        &self,
        found: (ledger::Sequence, ledger::AssetDescription),
    ) -> ledger::description::SignedDescription {
        self.0.head_exchange.co_sign_asset_description(found).await
    }
}
