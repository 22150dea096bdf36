//! Reference lookups for a [`super::LocalLedger`]. As on a real node, a reference can be retained after its batch is
//! pruned.

use ledger::reference_retention::ReferenceStatus;
use ledger::{EventKind, Head, NoteId, Party, SettlementEvent, SettlementReference, TermsId, TransactionId};
use proto::convert::Proposal;

use super::state::LocalLedgerState;

impl LocalLedgerState {
    /// Returns the lookup result for a reference that is not on the ledger.
    pub(super) fn absent_reference_status(&self) -> ReferenceStatus {
        ReferenceStatus::absent(self.head(), self.pruned_references)
    }

    pub(super) fn reference_status(&self, party: &Party, reference: &SettlementReference) -> ReferenceStatus {
        let mut status = self.absent_reference_status();
        if let Some(transaction) =
            self.settling_transactions_by_terms.get(&NoteId::of_reference(party, reference).index_key())
        {
            status.found = self.find_retained_event(transaction, |event| event.has_reference(party, reference));
        }
        let proposal = status.found.as_ref().filter(|(event, _)| event.kind == EventKind::Proposed);
        status.ended = proposal.and_then(|(event, _)| self.closing_event(event.terms?));
        status
    }

    /// Looks up an open proposal's reference, using the latest transaction that allocated funds to `terms`.
    pub(super) fn proposal_reference_status(&self, terms: TermsId) -> ReferenceStatus {
        let mut status = self.absent_reference_status();
        let allocations = self.find_open_proposal(terms).into_iter().flat_map(|proposal| proposal.allocations);
        if let Some(last) = allocations.max_by_key(|output| output.place.sequence) {
            status.found = self.find_retained_event(&last.origin.transaction, |event| {
                event.kind == EventKind::Proposed && event.terms == Some(terms) && !event.references.is_empty()
            });
        }
        status
    }

    /// Returns the event that settled or refunded a proposal, or `None` if the proposal is still open or the event was
    /// pruned.
    fn closing_event(&self, terms: TermsId) -> Option<(SettlementEvent, Head)> {
        if let Some(transaction) = self.settling_transactions_by_terms.get(&terms) {
            return self
                .find_retained_event(transaction, |it| it.kind == EventKind::Settled && it.terms == Some(terms));
        }
        let refund = self.refunds_by_terms.get(&terms).filter(|_| self.find_open_proposal(terms).is_none())?;
        self.find_retained_event(&refund.transaction, |it| it.kind != EventKind::Proposed && it.terms == Some(terms))
    }

    fn find_open_proposal(&self, terms: TermsId) -> Option<Proposal> {
        self.open_proposals_page(None, 1, |proposed| proposed.id() == terms).0.pop()
    }

    fn find_retained_event(
        &self,
        transaction: &TransactionId,
        predicate: impl Fn(&SettlementEvent) -> bool,
    ) -> Option<(SettlementEvent, Head)> {
        let batch_events = self.retained_events.get(transaction)?;
        Some((batch_events.events.iter().rfind(|event| predicate(event))?.clone(), batch_events.head))
    }
}
