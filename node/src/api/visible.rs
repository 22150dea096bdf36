//! Enforces read access to the ledger. Every read of the state goes through this module and requires a
//! [`ReaderIdentity`].
//!
//! Unless the ledger is private, every reader sees everything. On a private ledger, only certain roles do, and a party
//! sees only the transactions that involve it (see `ledger::audience`).
//!
//! Invariants:
//! 1. Data that a reader may not see is reported exactly as if it did not exist, unless the request can be refused
//!    without reading the state.
//! 2. A caller without any read credential is refused instead. It might mistake "unknown" for "never happened", and pay
//!    again.
//! 3. Credentials are compared with the policies after the read, so a revoked credential never sees state from after
//!    its revocation.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use checker::Attestation;
use injected_bugs::{InjectedBug, is_injected};
use ledger::controls::{HoldersPage, Restriction};
use ledger::effects::Refund;
use ledger::governance::SignedChange;
use ledger::policy::{PolicyRecord, PolicyStatement};
use ledger::reference_retention::ReferenceStatus;
use ledger::transaction::ReceivedTransaction;
use ledger::{
    AssetType, Head, LogTime, OutcomeRecord, Party, Sequence, SettlementEvent, SettlementReference, Terms, TermsId,
    TransactionId,
};
use proto::convert::{LogPosition, issuer_of_listed_asset};
use proto::privacy::CredentialRefusal;
use proto::{Problem, ProblemKind, wire};
use service::access::{has_full_read_access, require_full_read_access};
use state::{
    AssetDescriptionStatus, AttestationRefusal, BalanceScan, HoldingsCursor, HoldingsPage, LedgerState,
    LogConsistencyProof, OpenProposal, OpenProposals, StateFault,
};
use tls::Peer;

use super::policies::PolicySnapshot;
use super::reader::ReaderIdentity;
use super::{Api, faults};

/// How much of the ledger a reader sees.
#[derive(Debug, Clone, Copy)]
pub(super) enum Visibility<'a> {
    Everything,
    /// The reader sees only the data that involves these parties. The set is never empty.
    Parties(&'a BTreeSet<Party>),
}

/// A view of the ledger state that enforces one reader's access rights.
pub(super) struct VisibleLedger<'a> {
    state: &'a LedgerState,
    reader: &'a ReaderIdentity,
    is_private: bool,
}

/// A sequenced transaction that the reader may see.
pub(super) struct VisibleTransaction {
    pub(super) record: OutcomeRecord,
    pub(super) batch: u64,
    /// The transaction's canonical bytes, if requested.
    pub(super) body: Option<Bytes>,
}

/// The state of a set of terms as the reader may see it: open, settled or refunded.
#[derive(Default)]
pub(super) struct VisibleTerms {
    pub(super) open_proposal: Option<OpenProposal>,
    pub(super) settled_by: Option<TransactionId>,
    pub(super) refund: Option<Refund>,
}

impl ReaderIdentity {
    /// # Errors
    /// Fails if the reader may not see any transaction.
    pub(super) fn visibility(&self, is_private: bool) -> Result<Visibility<'_>, Problem> {
        if !is_private || has_full_read_access(self.peer) {
            Ok(Visibility::Everything)
        } else if self.peer == Peer::WithoutTls {
            Err(Problem::new(ProblemKind::Forbidden, "the ledger is private, but this node runs without TLS"))
        } else if self.parties.is_empty() {
            Err(CredentialRefusal::Missing.into_problem(
                "the ledger is private: present a valid read credential for the party (`seriatim wallet pass`), or an \
                 auditor's certificate",
            ))
        } else {
            Ok(Visibility::Parties(&self.parties))
        }
    }
}

impl Visibility<'_> {
    pub(super) fn includes_any(self, mut parties: impl Iterator<Item = Party>) -> bool {
        match self {
            Self::Everything => true,
            Self::Parties(visible_parties) => parties.any(|party| visible_parties.contains(&party)),
        }
    }

    /// # Errors
    /// Fails if the reader has no read credential for `party`.
    pub(super) fn require_party(self, party: &Party) -> Result<(), Problem> {
        if self.includes_any([*party].into_iter()) {
            return Ok(());
        }
        let reason =
            format!("the ledger is private, and the request has no valid read credential for {}", party.address());
        Err(Problem::new(ProblemKind::Forbidden, reason))
    }
}

impl Api {
    /// Runs `read` on a compute thread, against the view of the ledger that `reader` may see.
    pub(super) async fn read_visible_ledger<T: Send + 'static>(
        &self,
        reader: &ReaderIdentity,
        read: impl FnOnce(&VisibleLedger<'_>) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        let state = Arc::clone(self.replica()?.state());
        let client = reader.client.as_ref();
        let reader = reader.clone();
        self.run_client_job(client, move || {
            let is_private = state.is_private();
            let result = read(&VisibleLedger { state: &state, reader: &reader, is_private });
            reader.check_not_revoked(&state)?;
            match state.is_private() == is_private {
                true => result,
                false => Err(Problem::new(ProblemKind::StaleRead, "the ledger became private during the read")),
            }
        })
        .await?
    }

    /// Refuses a reader that may not see everything.
    pub(super) fn require_full_visibility(&self, reader: &ReaderIdentity, action: &str) -> Result<(), Problem> {
        if self.replica()?.state().is_private() { require_full_read_access(reader.peer, action) } else { Ok(()) }
    }
}

/// The read operations whose results depend on the reader's access rights.
impl VisibleLedger<'_> {
    fn visibility(&self) -> Result<Visibility<'_>, Problem> {
        self.reader.visibility(self.is_private)
    }

    pub(super) fn transaction(
        &self,
        id: &TransactionId,
        with_body: bool,
    ) -> Result<Option<VisibleTransaction>, Problem> {
        let visibility = self.visibility()?;
        let Some((batch, position)) = self.state.transaction_batch_and_index(id).map_err(faults::from_state_fault)?
        else {
            return Ok(None);
        };
        let Some(record) = batch.records.get(position).cloned() else { return Ok(None) };
        let is_party_scoped = matches!(visibility, Visibility::Parties(_));
        let bytes =
            (with_body || is_party_scoped).then(|| batch.transaction_bytes(position, self.state.limits())).flatten();
        if is_party_scoped && !self.is_in_audience(visibility, &record, batch.head.batch, bytes.as_deref())? {
            return Ok(None);
        }
        let body = bytes.filter(|_| with_body).map(Bytes::from);
        Ok(Some(VisibleTransaction { record, batch: batch.head.batch, body }))
    }

    fn is_in_audience(
        &self,
        visibility: Visibility<'_>,
        record: &OutcomeRecord,
        batch: u64,
        bytes: Option<&[u8]>,
    ) -> Result<bool, Problem> {
        let decoded = bytes.and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
        let received =
            decoded.ok_or_else(|| faults::from_state_fault(StateFault::UnreadableRow("batches (transaction)")))?;
        if visibility.includes_any(transaction_audience(record, &received)) {
            return Ok(true);
        }
        if !received.transaction().body.intent.has_unnamed_counterparties() {
            return Ok(false);
        }
        let update = self.state.batch_output_changes(batch).map_err(faults::from_state_fault)?;
        let counterparties = update.and_then(|update| update.counterparties().remove(&record.sequence));
        Ok(visibility.includes_any(counterparties.into_iter().flatten()))
    }

    pub(super) fn holdings(
        &self,
        owner: &Party,
        after: Option<&HoldingsCursor>,
        limit: usize,
    ) -> Result<HoldingsPage, Problem> {
        self.visibility()?.require_party(owner)?;
        // The cursor comes from the caller, and must not point into another party's holdings.
        if after.is_some_and(|cursor| !cursor.as_bytes().starts_with(owner.as_bytes())) && self.is_private {
            return Err(Problem::bad_request("after", "is not a valid page cursor"));
        }
        self.state.holdings(owner, after, limit).map_err(faults::from_state_fault)
    }

    pub(super) fn holders(
        &self,
        asset: &AssetType,
        batch: Option<u64>,
        after: Option<Party>,
        limit: usize,
    ) -> Result<Option<HoldersPage>, Problem> {
        self.require_issuer_or(None, asset)?;
        self.state.holders(asset, batch, after, limit).map_err(faults::from_state_fault)
    }

    pub(super) fn holder(
        &self,
        asset: &AssetType,
        holder: &Party,
        after: Option<&HoldingsCursor>,
        limit: usize,
    ) -> Result<(HoldingsPage, Option<Restriction>), Problem> {
        self.require_issuer_or(Some(*holder), asset)?;
        self.state.controlled_holdings(asset, holder, after, limit).map_err(faults::from_state_fault)
    }

    /// Fails unless the reader may read for `holder`, for the asset's issuer or for its controller.
    fn require_issuer_or(&self, holder: Option<Party>, asset: &AssetType) -> Result<(), Problem> {
        let (visibility, issuer) = (self.visibility()?, issuer_of_listed_asset(asset)?);
        if visibility.includes_any([issuer.party(), issuer.controller()].into_iter().chain(holder)) {
            return Ok(());
        }
        let reason =
            "the ledger is private: use the key of the asset's issuer or controller, or an auditor's certificate";
        Err(Problem::new(ProblemKind::Forbidden, reason))
    }

    pub(super) fn scan_balances(&self, owner: &Party, scan: &mut BalanceScan) -> Result<Option<Head>, Problem> {
        self.visibility()?.require_party(owner)?;
        scan.scan_next_page(self.state, super::reads::HOLDINGS_PAGE_MAX).map_err(faults::from_state_fault)
    }

    pub(super) fn proposals(
        &self,
        party: &Party,
        after: Option<&TermsId>,
        limit: usize,
    ) -> Result<OpenProposals, Problem> {
        self.visibility()?.require_party(party)?;
        self.state.proposals(party, after, limit).map_err(faults::from_state_fault)
    }

    /// Returns whether the terms are open, settled or refunded. After the terms' final transaction is pruned, their
    /// parties are unknown, so the terms are hidden from party-scoped readers.
    pub(super) fn terms_status(&self, terms: &TermsId) -> Result<VisibleTerms, Problem> {
        let visibility = self.visibility()?;
        let mut found = VisibleTerms {
            open_proposal: self.state.proposal(terms).map_err(faults::from_state_fault)?,
            settled_by: self.state.settling_transaction_id(terms).map_err(faults::from_state_fault)?,
            refund: self.state.refund(terms).map_err(faults::from_state_fault)?,
        };
        if matches!(visibility, Visibility::Everything) || is_injected(InjectedBug::OtherPartiesTermsDisclosed) {
            return Ok(found);
        }
        if let Some(open) = &found.open_proposal {
            let is_named = visibility.includes_any(open.terms.parties().into_iter());
            return Ok(if is_named { found } else { VisibleTerms::default() });
        }
        let is_hidden = |id: Option<TransactionId>| match id {
            Some(id) => self.transaction(&id, false).map(|visible| visible.is_none()),
            None => Ok(false),
        };
        // If the settlement is hidden, an earlier refund would look like the final outcome, so hide that too.
        if is_hidden(found.settled_by)? {
            return Ok(VisibleTerms::default());
        }
        if is_hidden(found.refund.map(|refund| refund.transaction))? {
            found.refund = None;
        }
        Ok(found)
    }

    /// Returns the terms if they settled within the retained history.
    pub(super) fn settled_terms(&self, terms: &TermsId) -> Result<Option<Terms>, Problem> {
        let visibility = self.visibility()?;
        let found = self.state.find_settled_terms(terms).map_err(faults::from_state_fault)?;
        Ok(found.map(|(terms, _)| terms).filter(|terms| visibility.includes_any(terms.parties().into_iter())))
    }

    pub(super) fn event_by_reference(
        &self,
        party: &Party,
        reference: &SettlementReference,
    ) -> Result<Option<(SettlementEvent, Head)>, Problem> {
        let visibility = self.visibility()?;
        let found = self.state.event_by_reference(party, reference).map_err(faults::from_state_fault)?;
        Ok(found.filter(|(event, _)| visibility.includes_any(event.parties())))
    }

    pub(super) fn reference_status(
        &self,
        party: &Party,
        reference: &SettlementReference,
    ) -> Result<ReferenceStatus, Problem> {
        let visibility = self.visibility()?;
        Ok(visible_reference_status(
            visibility,
            self.state.reference_status(party, reference).map_err(faults::from_state_fault)?,
        ))
    }

    pub(super) fn reference_statuses(
        &self,
        references: &[(Party, SettlementReference)],
    ) -> Result<Vec<ReferenceStatus>, Problem> {
        let visibility = self.visibility()?;
        let statuses = self.state.reference_statuses(references).map_err(faults::from_state_fault)?;
        Ok(statuses.into_iter().map(|status| visible_reference_status(visibility, status)).collect())
    }

    pub(super) fn proposal_reference_status(&self, terms: &TermsId) -> Result<ReferenceStatus, Problem> {
        let visibility = self.visibility()?;
        Ok(visible_reference_status(
            visibility,
            self.state.proposal_reference_status(terms).map_err(faults::from_state_fault)?,
        ))
    }

    pub(super) fn subtree_roots(
        &self,
        subtrees: &[ledger::merkle::assembly::Subtree],
    ) -> Result<Vec<Option<ledger::Hash>>, Problem> {
        if self.is_private {
            require_full_read_access(self.reader.peer, EVIDENCE_RESOURCE_NAME)?;
        }
        self.state.subtree_roots(subtrees).map_err(faults::from_state_fault)
    }

    pub(super) fn batch_evidence(&self, batch: u64) -> Result<Option<Bytes>, Problem> {
        if self.is_private {
            require_full_read_access(self.reader.peer, EVIDENCE_RESOURCE_NAME)?;
        }
        self.state.batch_bytes(batch).map_err(faults::from_state_fault)
    }
}

/// Returns the parties that appear in a transaction and may see it. A policy change has no signers, and is visible to
/// the party whose policy it changes.
pub(super) fn transaction_audience<'a>(
    record: &OutcomeRecord,
    received: &'a ReceivedTransaction,
) -> impl Iterator<Item = Party> + use<'a> {
    record.audience(&received.transaction().body).chain(received.policy_change().map(|signed| signed.change.party))
}

/// The words for batch evidence in the error message that refuses an unauthorised read.
pub(super) const EVIDENCE_RESOURCE_NAME: &str = "the evidence";

fn visible_reference_status(visibility: Visibility<'_>, status: ReferenceStatus) -> ReferenceStatus {
    let is_visible = status.found.as_ref().is_some_and(|(event, _)| visibility.includes_any(event.parties()));
    if is_visible { status } else { ReferenceStatus::absent(status.head, status.forgotten) }
}

/// The read operations that are open to every reader. They reveal no amounts, and no parties except issuers and those
/// that the caller specifies.
impl VisibleLedger<'_> {
    pub(super) fn head(&self) -> Head {
        self.state.head()
    }

    pub(super) fn find_log_position(&self, request: wire::FindPositionRequest) -> Result<LogPosition, Problem> {
        let read = |number| {
            let batch =
                self.state.batch(number).and_then(|batch| batch.ok_or(StateFault::UnreadableRow("batches (missing)")));
            batch.map(|batch| (batch.head, batch.records.len())).map_err(faults::from_state_fault)
        };
        loop {
            let earliest = self.state.earliest_batch();
            let found = LogPosition::resolve_request(request, (earliest, self.head()), read, |size| {
                Ok(self.consistency_proof(size, size)?.old_root)
            });
            // Retry a failed search if more batches were pruned while it ran.
            if found.is_ok() || self.state.earliest_batch() == earliest {
                return found;
            }
        }
    }

    pub(super) fn history_pruned_until(&self) -> LogTime {
        self.state.pruned_transaction_expiry_max()
    }

    pub(super) fn consistency_proof(&self, old: Sequence, new: Sequence) -> Result<LogConsistencyProof, Problem> {
        self.state.consistency_proof(old, new).map_err(faults::from_state_fault)
    }

    pub(super) fn asset_description(&self, asset: &AssetType) -> Result<Option<ledger::AssetDescription>, Problem> {
        self.state.asset_description(asset).map_err(faults::from_state_fault)
    }

    pub(super) fn asset_description_status(&self, asset: &AssetType) -> Result<AssetDescriptionStatus, Problem> {
        self.state.asset_description_status(asset).map_err(faults::from_state_fault)
    }

    pub(super) fn policies(&self, parties: &[Party]) -> Result<PolicySnapshot, Problem> {
        self.state.policies(parties).map_err(faults::from_state_fault)
    }

    pub(super) fn policy_changes(&self, party: &Party, after: u64, limit: usize) -> Result<Vec<PolicyRecord>, Problem> {
        self.state.policy_changes(party, after, limit).map_err(faults::from_state_fault)
    }

    /// Returns an unsigned statement of the party's signing policy at log position `sequence`. The statement covers the
    /// whole applied range of the log in which that policy was in force.
    pub(super) fn policy_statement(
        &self,
        party: Party,
        sequence: Sequence,
    ) -> Result<Option<PolicyStatement>, Problem> {
        let found = self.state.policy_at(&party, sequence).map_err(faults::from_state_fault)?;
        Ok(found.map(|(policy, until)| PolicyStatement::new(self.state.identity(), party, &policy, until)))
    }

    pub(super) fn signed_changes(&self, first: u64, count: usize) -> Result<Vec<SignedChange>, Problem> {
        self.state.signed_changes(first, count).map_err(faults::from_state_fault)
    }

    pub(super) fn attestation_count(&self) -> u64 {
        self.state.proof_progress().attestation_count
    }

    pub(super) fn attestations(&self, from: u64, limit: usize) -> Result<Vec<(u64, Bytes)>, Problem> {
        self.state.encoded_attestation_page(from, limit).map_err(faults::from_state_fault)
    }

    pub(super) fn batch_attestations(&self, batch: u64) -> Result<Vec<(u64, Attestation)>, Problem> {
        self.state.attestations_for_batch(batch).map_err(faults::from_state_fault)
    }

    /// Returns the reason why an attestation would be refused, if any.
    pub(super) fn attestation_refusal(&self, attestation: &[u8]) -> Result<Option<AttestationRefusal>, Problem> {
        Ok(self.state.check_attestation(attestation).err())
    }

    pub(super) fn is_last_attestation(&self, attestation: &[u8]) -> bool {
        self.state.is_last_attestation(attestation)
    }
}
