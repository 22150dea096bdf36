//! Serves reads of transactions, receipts, heads, proofs and holdings.

use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use ledger::description::SignedDescription;
use ledger::{
    AssetDescription, AssetType, Head, Party, Receipt, Sequence, SettlementEvent, SettlementReference, SignedHead,
    Terms, TermsId, TransactionId,
};
use proto::convert::{AssetStatus, Consistency, Holdings, Proposal, Proposals, TransactionStatus};
use proto::{Problem, ProblemKind};
use sequencer::ReadFault;
use state::{HoldingsCursor, HoldingsPage, LogConsistencyProof, OpenProposal, PROPOSALS_MAX};

use tokio::time::{Instant, sleep};

use super::visible::{VisibleLedger, VisibleTerms};
use super::{Api, READ_TIMEOUT, ReaderIdentity, faults};
use crate::replica::{self, FreshnessFault};

/// Pause between two attempts at a read during an election.
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long a read waits on a node that cannot catch up with the others, because its disk is full.
const FULL_NODE_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of outputs in one page of holdings.
pub const HOLDINGS_PAGE_MAX: usize = 1_000;

impl Api {
    /// Waits until reads on this node are as fresh as requested.
    ///
    /// # Errors
    /// Fails if the requested freshness cannot be confirmed in time.
    pub async fn await_freshness(&self, consistency: Consistency) -> Result<(), Problem> {
        let replica = self.replica()?;
        let consistency = match consistency {
            Consistency::Local => return Ok(()),
            Consistency::AtLeast(size) => replica::Freshness::AtLeast(size),
            Consistency::Linearizable => replica::Freshness::Linearizable,
        };
        self.require_initialized()?;
        self.refuse_if_head_disputed()?;
        if consistency == replica::Freshness::Linearizable {
            self.require_reachable_leader()?;
        }
        let is_stuck = replica.disk_reserve().is_below_floor() && !replica.disk_reserve().is_majority_short();
        let deadline = Instant::now() + if is_stuck { FULL_NODE_READ_TIMEOUT } else { READ_TIMEOUT };
        let wait_with_retries = async {
            loop {
                let time_limit = deadline.saturating_duration_since(Instant::now());
                match replica.await_freshness(consistency, time_limit).await {
                    Ok(()) => return Ok(()),
                    // An election is in progress, or the leader was just lost. Reads are safe to retry.
                    Err(FreshnessFault::Read(fault)) if is_transient(&fault) && time_limit > ELECTION_RETRY_DELAY => {
                        sleep(ELECTION_RETRY_DELAY).await;
                    }
                    Err(fault) => return Err(faults::from_freshness_fault(fault)),
                }
            }
        };
        self.unless_stopping(wait_with_retries).await
    }

    /// The status of a transaction.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time, or the disk fails.
    pub async fn transaction(
        &self,
        reader: &ReaderIdentity,
        id: TransactionId,
        consistency: Consistency,
        with_body: bool,
    ) -> Result<TransactionStatus, Problem> {
        self.await_freshness(consistency).await?;
        self.read_visible_ledger(reader, move |state| transaction_status(state, &id, with_body)).await
    }

    /// Returns the error for a transaction that is not in the log or has been pruned.
    #[must_use]
    pub fn transaction_not_found(&self, id: &TransactionId) -> Problem {
        let not_found = Problem::not_found("transaction", id.to_string());
        match self.replica().map(|replica| replica.state().earliest_batch()) {
            Ok(earliest) if earliest > 1 => {
                let message = format!(
                    "{}, or it has been pruned: history begins with batch {earliest}. To search the archive, run \
                     `seriatim backup find REPOSITORY {id}`",
                    not_found.message
                );
                Problem { message, earliest_batch: Some(earliest), ..not_found }
            }
            Ok(_) | Err(_) => not_found,
        }
    }

    /// Returns a receipt that proves a transaction's outcome.
    ///
    /// # Errors
    /// Fails if the transaction is not in the log, or no signed head covers it in time.
    pub async fn receipt(&self, reader: &ReaderIdentity, id: TransactionId) -> Result<Receipt, Problem> {
        let replica = self.replica()?;
        let is_known = || self.read_visible_ledger(reader, move |state| Ok(state.transaction(&id, false)?.is_some()));
        if !is_known().await? {
            // Another node may have returned the transaction's outcome before this node applied it.
            self.await_freshness(Consistency::Linearizable).await?;
            if !is_known().await? {
                return Err(self.transaction_not_found(&id));
            }
        }
        let receipt = self.unless_stopping(replica.receipt(id, READ_TIMEOUT).map_err(faults::from_state_fault)).await?;
        receipt.ok_or_else(|| Problem::new(ProblemKind::Timeout, "no signed head covers the transaction yet"))
    }

    /// Returns the newest head at the requested consistency level, with the node signatures collected so far.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn head(&self, consistency: Consistency) -> Result<SignedHead, Problem> {
        self.await_freshness(consistency).await?;
        let replica = self.replica()?;
        Ok(match consistency {
            Consistency::Local => replica.newest_signed_head(),
            Consistency::AtLeast(_) | Consistency::Linearizable => replica.signed_current_head(),
        })
    }

    /// The proof that the log of size `new` extends the log of size `old`.
    ///
    /// # Errors
    /// Fails if this node does not reach the new size in time.
    pub async fn consistency_proof(&self, old: Sequence, new: Sequence) -> Result<LogConsistencyProof, Problem> {
        if old > new {
            return Err(Problem::bad_request("old_size", "is larger than new_size"));
        }
        self.await_freshness(Consistency::AtLeast(new)).await?;
        self.read_visible_ledger(&ReaderIdentity::anonymous(), move |state| state.consistency_proof(old, new)).await
    }

    /// Returns a page of an owner's unspent outputs, starting after the cursor `after`.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time, or `after` is not a valid cursor.
    pub async fn holdings(
        &self,
        reader: &ReaderIdentity,
        owner: Party,
        after: Bytes,
        limit: u32,
        consistency: Consistency,
    ) -> Result<Holdings, Problem> {
        let after = parse_holdings_cursor(&after)?;
        self.await_freshness(consistency).await?;
        let limit = page_size(limit, HOLDINGS_PAGE_MAX);
        let page = self.read_visible_ledger(reader, move |state| state.holdings(&owner, after.as_ref(), limit)).await?;
        Ok(to_holdings(page))
    }

    /// Returns a page of the open proposals that involve `party`, starting after the terms id `after`.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn proposals(
        &self,
        reader: &ReaderIdentity,
        party: Party,
        after: Option<TermsId>,
        limit: u32,
        consistency: Consistency,
    ) -> Result<Proposals, Problem> {
        self.await_freshness(consistency).await?;
        let limit = page_size(limit, PROPOSALS_MAX);
        let page =
            self.read_visible_ledger(reader, move |state| state.proposals(&party, after.as_ref(), limit)).await?;
        let proposals: Vec<Proposal> = page.proposals.into_iter().map(to_client_proposal).collect();
        let next = proposals.last().filter(|_| page.has_more).map(|last| last.terms.id());
        Ok(Proposals { proposals, head: page.head, next, settled_by: None, refund: None })
    }

    /// Returns the open proposal for `terms`, and any transaction that settled or refunded the terms. The list of
    /// proposals is empty if no allocation is locked to the terms.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn proposal(
        &self,
        reader: &ReaderIdentity,
        terms: TermsId,
        consistency: Consistency,
    ) -> Result<Proposals, Problem> {
        self.await_freshness(consistency).await?;
        self.read_visible_ledger(reader, move |state| proposals_for_terms(state, &terms)).await
    }

    /// Returns the event that a party's reference identifies, and the head after the event's batch.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn event_by_reference(
        &self,
        reader: &ReaderIdentity,
        party: Party,
        reference: SettlementReference,
        consistency: Consistency,
    ) -> Result<Option<(SettlementEvent, Head)>, Problem> {
        self.await_freshness(consistency).await?;
        self.read_visible_ledger(reader, move |state| state.event_by_reference(&party, &reference)).await
    }

    /// Returns the description that the issuer has published for an asset, if any.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn asset_description(
        &self,
        asset: AssetType,
        consistency: Consistency,
    ) -> Result<Option<AssetDescription>, Problem> {
        self.await_freshness(consistency).await?;
        self.read_visible_ledger(&ReaderIdentity::anonymous(), move |state| state.asset_description(&asset)).await
    }

    /// Returns the issuer's description of an asset, and whether the asset was used before it was described.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn asset_status(&self, asset: AssetType, consistency: Consistency) -> Result<AssetStatus, Problem> {
        self.await_freshness(consistency).await?;
        let record = self
            .read_visible_ledger(&ReaderIdentity::anonymous(), move |state| state.asset_description_status(&asset))
            .await?;
        Ok(AssetStatus::new(record.description, record.was_used_before_description))
    }

    /// Returns the first description that the issuer published for an asset, signed by the cluster's nodes. Returns
    /// `None` if the asset has no description.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn signed_asset_description(
        &self,
        asset: AssetType,
        consistency: Consistency,
    ) -> Result<Option<SignedDescription>, Problem> {
        self.await_freshness(consistency).await?;
        let Some(found) = self
            .read_visible_ledger(&ReaderIdentity::anonymous(), move |state| state.asset_description_status(&asset))
            .await?
            .description
        else {
            return Ok(None);
        };
        Ok(Some(self.replica()?.signed_asset_description(found).await))
    }

    /// Returns the terms with the given id if they settled within the retained history.
    pub async fn settled_terms(&self, reader: &ReaderIdentity, terms: TermsId) -> Result<Option<Terms>, Problem> {
        self.read_visible_ledger(reader, move |state| state.settled_terms(&terms)).await
    }
}

pub(super) fn transaction_status(
    state: &VisibleLedger<'_>,
    id: &TransactionId,
    with_body: bool,
) -> Result<TransactionStatus, Problem> {
    // Read the head first. A transaction found afterwards may be in a newer batch, and is then omitted from the
    // response.
    let head = state.head();
    let found = state.transaction(id, with_body)?.filter(|found| found.batch <= head.batch);
    let (sequenced, body) = found.map_or((None, None), |found| (Some((found.record, found.batch)), found.body));
    // Read the pruning boundary after the lookup, because a transaction that was not found may just have been pruned.
    Ok(TransactionStatus { sequenced, body, head, forgotten_until: state.history_pruned_until() })
}

pub(super) fn proposals_for_terms(state: &VisibleLedger<'_>, terms: &TermsId) -> Result<Proposals, Problem> {
    let VisibleTerms { open_proposal, settled_by, refund } = state.terms_status(terms)?;
    let proposals = open_proposal.into_iter().map(to_client_proposal).collect();
    Ok(Proposals { proposals, head: state.head(), next: None, settled_by, refund })
}

fn to_client_proposal(open: OpenProposal) -> Proposal {
    Proposal { terms: open.terms, allocations: open.allocations }
}

pub(super) fn parse_holdings_cursor(bytes: &[u8]) -> Result<Option<HoldingsCursor>, Problem> {
    let parse =
        || HoldingsCursor::from_bytes(bytes).ok_or_else(|| Problem::bad_request("after", "is not a valid page cursor"));
    (!bytes.is_empty()).then(parse).transpose()
}

pub(super) fn to_holdings(page: HoldingsPage) -> Holdings {
    let next = page.next_cursor.map(|cursor| Bytes::copy_from_slice(cursor.as_bytes()));
    Holdings { outputs: page.outputs, head: page.head, next }
}

/// Caps the requested page size at `max`. A request for 0 selects `max`.
pub(super) fn page_size(requested_size: u32, max: usize) -> usize {
    let requested_size = usize::try_from(requested_size).unwrap_or(max);
    if requested_size == 0 { max } else { requested_size.min(max) }
}

/// Whether the error may be temporary, so that a retry can succeed.
fn is_transient(fault: &ReadFault) -> bool {
    match fault {
        ReadFault::NotLeader { .. } | ReadFault::NoMajority(_) | ReadFault::Call(_) => true,
        ReadFault::Timeout | ReadFault::Stopped(_) => false,
    }
}
