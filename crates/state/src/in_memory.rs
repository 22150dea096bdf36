//! A ledger view for threads that must not block on the disk. A read fails if it cannot be served from memory.

use std::sync::Arc;

use ledger::apply::PolicyView;
use ledger::controls::Flag;
use ledger::policy::{PolicyState, RecoveryClock};
use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
use ledger::{AssetType, Hash, LogTime, Origin, OutputId, Party, RecordedOutcome, Sequence, TermsId, TransactionId};

use super::codec;
use super::tables::StateView;

pub(super) struct InMemoryView<'a>(pub(super) StateView<'a>);

#[derive(Debug, thiserror::Error)]
#[error("the result may be on disk")]
struct DiskReadNeeded;

fn disk_read_needed<T>() -> Result<T, ViewFault> {
    Err(ViewFault(Box::new(DiskReadNeeded)))
}

impl InMemoryView<'_> {
    fn has_transaction_in_memory(&self, id: &TransactionId) -> bool {
        self.0.overlays().any(|overlay| overlay.transaction_locations.contains_key(id))
    }
}

impl PolicyView for InMemoryView<'_> {
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault> {
        self.0.policy_in_memory(party).map_or_else(disk_read_needed, Ok)
    }

    fn recovery_clock(&self) -> RecoveryClock {
        self.0.recovery_clock()
    }
}

impl LedgerView for InMemoryView<'_> {
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
        self.0.output_location_in_memory(id).map_or_else(disk_read_needed, Ok)
    }

    fn spender(&self, _id: &OutputId, _origin: &Origin) -> Result<Option<TransactionId>, ViewFault> {
        disk_read_needed()
    }

    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault> {
        let is_known =
            self.has_transaction_in_memory(id) || !self.0.memory.transactions_bloom_filter.may_contain(id.as_bytes());
        if is_known { self.0.outcome(id) } else { disk_read_needed() }
    }

    fn may_have_outcome(&self, id: &TransactionId, valid_until: LogTime) -> bool {
        self.0.may_have_outcome(id, valid_until)
    }

    fn first_settled(&self, terms: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
        let in_memory_from = self.0.first_log_position_in_memory();
        let may_have_settled = |(terms, since): &(TermsId, Sequence)| {
            self.has_transaction_in_memory(&codec::settlement_row_key(terms))
                || (*since < in_memory_from && self.0.memory.transactions_bloom_filter.may_contain(terms.as_bytes()))
        };
        if terms.iter().any(may_have_settled) { disk_read_needed() } else { Ok(None) }
    }

    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault> {
        self.0.log_root_in_memory(size).map_or_else(disk_read_needed, |root| Ok(Some(root)))
    }

    fn positions(&self, _owner: &Party, _asset: &AssetType, _limit: usize) -> Result<Vec<LiveOutput>, ViewFault> {
        disk_read_needed()
    }

    fn grant_count(&self, flag: &Flag) -> Result<i128, ViewFault> {
        self.0.grant_count(flag)
    }
}
