//! A ledger view for threads that must not block on the disk. A read fails if it cannot be served from memory.

use std::sync::Arc;

use ledger::apply::PolicyView;
use ledger::policy::{PolicyState, RecoveryClock};
use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
use ledger::{AssetType, Hash, LogTime, Origin, OutputId, Party, RecordedOutcome, Sequence, TermsId, TransactionId};

use super::codec;
use super::tables::View;

pub(super) struct InMemoryView<'a>(pub(super) View<'a>);

#[derive(Debug, thiserror::Error)]
#[error("the answer may be on disk")]
struct DiskReadNeeded;

fn on_disk<T>() -> Result<T, ViewFault> {
    Err(ViewFault(Box::new(DiskReadNeeded)))
}

impl InMemoryView<'_> {
    fn is_recent(&self, id: &TransactionId) -> bool {
        self.0.overlays().any(|overlay| overlay.transactions.contains_key(id))
    }
}

impl PolicyView for InMemoryView<'_> {
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault> {
        self.0.policy_in_memory(party).map_or_else(on_disk, Ok)
    }

    fn recovery_clock(&self) -> RecoveryClock {
        self.0.recovery_clock()
    }
}

impl LedgerView for InMemoryView<'_> {
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
        self.0.recent_place(id).map_or_else(on_disk, Ok)
    }

    fn spender(&self, _id: &OutputId, _origin: &Origin) -> Result<Option<TransactionId>, ViewFault> {
        on_disk()
    }

    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault> {
        let is_known = self.is_recent(id) || !self.0.memory.stored_ids.may_have(id.as_bytes());
        if is_known { self.0.outcome(id) } else { on_disk() }
    }

    fn may_have_outcome(&self, id: &TransactionId, valid_until: LogTime) -> bool {
        self.0.may_have_outcome(id, valid_until)
    }

    fn first_settled(&self, terms: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
        let in_memory_from = self.0.in_memory_from();
        let may_have_settled = |(terms, since): &(TermsId, Sequence)| {
            self.is_recent(&codec::settlement(terms))
                || (*since < in_memory_from && self.0.memory.stored_ids.may_have(terms.as_bytes()))
        };
        if terms.iter().any(may_have_settled) { on_disk() } else { Ok(None) }
    }

    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault> {
        self.0.recent_log_root(size).map_or_else(on_disk, |root| Ok(Some(root)))
    }

    fn positions(&self, _owner: &Party, _asset: &AssetType, _limit: usize) -> Result<Vec<LiveOutput>, ViewFault> {
        on_disk()
    }
}
