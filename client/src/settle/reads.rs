//! Linearizable lookups of an account's settlements and proposals.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use ledger::books::hold::{net_legs, payment_leg_of_hold};
use ledger::reference_retention::ReferenceStatus;
use ledger::view::LiveOutput;
use ledger::{Contract, Head, LogTime, Party, SettlementEvent, SettlementReference, TermsId, TransactionId};
use proto::convert::{Consistency, Proposal, TermsStatus};
use seams::compiled_once;
use tokio::time::{sleep, timeout};

use super::settlement::{assets_of, copy_proposal_details};
use super::write::parse_reference;
use super::{Account, CONCURRENT_LOOKUPS_MAX, Error, Kind, Settlement, State, Transfer};
use crate::{ReferenceForms, write};

/// Returns a generator of polling intervals, which grow exponentially from about one commit's latency to 500 ms.
pub(super) fn poll_intervals() -> impl FnMut() -> Duration {
    let mut pause = Duration::from_millis(2);
    move || {
        pause = (pause * 3 / 2).min(Duration::from_millis(500));
        pause
    }
}

impl Account {
    /// Returns the current state of the settlement that uses this party's `reference`. `None` does not prove that a
    /// write has failed: the write may be in flight, or its reference may have been pruned. To get a definite result,
    /// repeat the write.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(alice.lookup("P-1").await?, Some(paid));
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the reference is invalid, or the cluster is unavailable.
    #[compiled_once]
    pub async fn lookup(&self, reference: &str) -> Result<Option<Settlement>, Error> {
        let forms = parse_reference(reference)?;
        self.ledger().read_with_retries(self.timeout, || self.find_settlement(&forms)).await
    }

    /// Looks up a settlement like [`Self::lookup`], but by the reference of the counterparty `payer`. Returns `None`
    /// unless the settlement involves this party. The payer chooses which settlement gets a reference, so check the
    /// state and the transfers.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(bob.lookup_from("P-1", alice.party()).await?, Some(paid));
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::lookup`].
    #[compiled_once]
    pub async fn lookup_from(&self, reference: &str, payer: Party) -> Result<Option<Settlement>, Error> {
        let forms = parse_reference(reference)?;
        let read = || async { self.settlement_from_status(self.reference_status(payer, &forms).await?).await };
        Ok(self.ledger().read_with_retries(self.timeout, read).await?.filter(|found| found.involves(self.party())))
    }

    /// Waits until this party's proposal has ended, or its countersigned swap has settled. Check the result's
    /// [state](Settlement::state), because a proposal can end without settling. To follow many trades, use
    /// [`Self::events`].
    ///
    /// ```
    /// # client::example!(alice, bob, purchase, sale => {
    /// alice.propose("T-1", &purchase).await?;
    /// bob.accept("T-1", &sale).await?;
    /// assert_eq!(alice.wait("T-1").await?.state(), State::Settled);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 442 if this account's countersignature can no longer be used, or 200 if the reference is unused at
    /// [`Self::not_after`]. [`super::ErrorKind::OutcomeUnknown`] after the timeout.
    #[compiled_once]
    pub async fn wait(&self, reference: &str) -> Result<Settlement, Error> {
        let (forms, mut next_pause) = (parse_reference(reference)?, poll_intervals());
        let poll_until_final = async {
            loop {
                if let Some(ended) =
                    self.ledger().read_with_retries(self.timeout, || self.find_final_settlement(&forms)).await?
                {
                    return Ok(ended);
                }
                sleep(next_pause()).await;
            }
        };
        let timed_out = |_elapsed| {
            Err(Error::outcome_unknown(format_args!(
                "no settlement with this reference finished within {:?}",
                self.timeout
            )))
        };
        timeout(self.timeout, poll_until_final)
            .await
            .unwrap_or_else(timed_out)
            .map_err(|error| error.map_unavailable_to_outcome_unknown().with_reference(reference))
    }

    /// Returns the unexpired proposals that this party has made or received.
    ///
    /// ```
    /// # client::example!(alice, bob, purchase => {
    /// alice.propose("T-1", &purchase).await?;
    /// assert_eq!(bob.proposals().await?[0].reference_of(alice.party()), Some("T-1"));
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable.
    #[compiled_once]
    pub async fn proposals(&self) -> Result<Vec<Settlement>, Error> {
        self.ledger().read_with_retries(self.timeout, || self.list_proposals()).await
    }

    async fn find_settlement(&self, forms: &ReferenceForms) -> Result<Option<Settlement>, Error> {
        self.settlement_from_status(self.reference_status(self.party(), forms).await?).await
    }

    #[compiled_once]
    pub(super) async fn reference_status(
        &self,
        party: Party,
        forms: &ReferenceForms,
    ) -> Result<ReferenceStatus, Error> {
        write::look_up_reference_with(forms, |form| self.status_of_exact_reference(party, form)).await
    }

    pub(super) async fn status_of_exact_reference(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<ReferenceStatus, Error> {
        let client = self.client().clone();
        let read = |all: Vec<_>| async move { Ok(client.reference_statuses(&all).await?) };
        self.state.reference_lookups.get((party, reference.clone()), read).await
    }

    async fn find_final_settlement(&self, forms: &ReferenceForms) -> Result<Option<Settlement>, Error> {
        // Check for swap failure and expiry before the lookup. In the opposite order, a settlement that commits in
        // between would be reported as failed.
        let failure = self.state.swaps.lock().find_failure(forms.plain());
        let elapsed_not_after = self.not_after_if_passed().await?;
        match (self.find_settlement(forms).await?, elapsed_not_after, failure) {
            (None, Some(time), _) => Err(self.not_after_passed_error(time).await),
            (None, None, Some(failure)) => Err(failure),
            (Some(other), ..) if self.state.swaps.lock().has_reference_conflict(forms.plain(), &other) => {
                Err(Error::reference_conflict(other))
            }
            (found, ..) => Ok(found.filter(|found| found.state != State::Proposed)),
        }
    }

    /// Converts the result of a reference lookup to the settlement in its current state, or `None` if the reference was
    /// not found.
    #[compiled_once]
    pub(super) async fn settlement_from_status(&self, status: ReferenceStatus) -> Result<Option<Settlement>, Error> {
        let Some((first, head)) = status.found else { return Ok(None) };
        if let Some((mut end, head)) = status.ended {
            copy_proposal_details(&mut end, &first);
            return self.settlement_from_event(end, &head).await.map(Some);
        }
        let mut found = self.settlement_from_event(first.clone(), &head).await?;
        if found.may_be_redemption() {
            found.kind = self.classify_self_payment(found.transaction).await?;
        }
        let Some((terms, expires_at)) = found.terms.zip(found.expires_at) else { return Ok(Some(found)) };
        let has_expired = self.ledger().has_log_time_reached(expires_at).await?;
        let mut current = self.client().fetch_proposals_for_terms(&terms, Consistency::Linearizable).await?;
        current.proposals.retain_mut(|proposal| {
            retain_proposer_allocations(proposal, &first);
            !proposal.allocations.is_empty()
        });
        let now = if has_expired { expires_at.max(current.head.log_time) } else { current.head.log_time };
        if let Some(end) = self.final_settlement_of_terms(terms, current.terms_status(now)).await? {
            (found.state, found.transaction, found.batch, found.time) =
                (end.state, end.transaction, end.batch, end.time);
        } else if current.proposals.first().and_then(latest_expiry).unwrap_or(expires_at) <= now {
            // Infer the expiry from the time, because no transaction records it until the funds are refunded.
            found.state = State::Expired;
        }
        Ok(Some(found))
    }

    /// Converts an event to a settlement. A captured hold includes its onward transfer.
    async fn settlement_from_event(&self, mut event: SettlementEvent, head: &Head) -> Result<Settlement, Error> {
        let onward = self.find_onward_legs(&event).await?;
        let payment = payment_leg_of_hold(&event.legs).copied();
        if let Some(payment) = &payment {
            event.legs = net_legs(payment, &onward);
        }
        let assets = self.ledger().find_assets(assets_of(&event.legs).collect()).await?;
        let settlement = Settlement::from_event(&event, head, &assets);
        Ok(if payment.is_some() { settlement.into_capture() } else { settlement })
    }

    /// Determines whether an issuer's payment to itself is a redemption. A pruned transaction yields [`Kind::Other`].
    pub(super) async fn classify_self_payment(&self, transaction: TransactionId) -> Result<Kind, Error> {
        Ok(match write::is_redemption(self.client(), transaction).await? {
            Some(true) => Kind::Redemption,
            Some(false) => Kind::Payment,
            None => Kind::Other,
        })
    }

    /// Returns the final state of terms that a transaction has settled or refunded, or `None` if there is no such
    /// transaction. The result has no transfers.
    pub(super) async fn final_settlement_of_terms(
        &self,
        terms: TermsId,
        status: TermsStatus,
    ) -> Result<Option<Settlement>, Error> {
        let (state, transaction) = match status {
            TermsStatus::Settled(transaction) => (State::Settled, transaction),
            TermsStatus::Rejected(transaction) => (State::Rejected, transaction),
            TermsStatus::Withdrawn(transaction) => (State::Withdrawn, transaction),
            TermsStatus::Expired(Some(transaction)) => (State::Expired, transaction),
            TermsStatus::Expired(None) | TermsStatus::Open | TermsStatus::Unknown => return Ok(None),
        };
        let record_and_batch =
            self.client().transaction(&transaction, Consistency::Linearizable, false).await?.sequenced;
        let (time, batch) = record_and_batch.map(|(record, batch)| (record.log_time, batch)).unzip();
        Ok(Some(Settlement {
            terms: Some(terms),
            batch,
            time,
            ..Settlement::new(state, transaction, Vec::new())
        }))
    }

    pub(super) async fn list_funded_proposals(&self) -> Result<Vec<Settlement>, Error> {
        let funded_proposals = self.client().proposals_funded_by(&self.party()).await?;
        let ids = funded_proposals.iter().flat_map(|proposal| assets_of(&proposal.terms.legs)).collect();
        let assets = self.ledger().find_assets(ids).await?;
        let settlements_by_terms: BTreeMap<_, _> =
            self.list_proposals().await?.into_iter().map(|it| (it.terms, it)).collect();
        let describe = |proposal: Proposal| {
            let (terms, transfers) = (Some(proposal.terms.id()), Transfer::from_legs(&proposal.terms.legs, &assets));
            let fallback_settlement =
                Settlement::new(State::Proposed, proposal.allocations[0].origin.transaction, transfers);
            Settlement {
                terms,
                expires_at: latest_expiry(&proposal),
                ..settlements_by_terms.get(&terms).cloned().unwrap_or(fallback_settlement)
            }
        };
        Ok(funded_proposals.into_iter().map(describe).collect())
    }

    async fn list_proposals(&self) -> Result<Vec<Settlement>, Error> {
        let (client, mut settlements, mut after) = (self.client(), Vec::new(), None);
        loop {
            let mut page = client.proposals(&self.party(), after.as_ref(), Consistency::Linearizable).await?;
            let now = client.now().max(page.head.log_time);
            page.proposals.retain(|proposal| latest_expiry(proposal) > Some(now));
            let ids = page.proposals.iter().flat_map(|proposal| assets_of(&proposal.terms.legs)).collect();
            let (assets, consistency) = (&self.ledger().find_assets(ids).await?, Consistency::AtLeast(page.head.size));
            let describe = |mut proposal: Proposal| async move {
                let terms = proposal.terms.id();
                // Skip terms that have already settled. The node still lists them as a proposal if a leg was funded
                // twice.
                if client.fetch_proposals_for_terms(&terms, consistency).await?.settled_by.is_some() {
                    return Ok(None);
                }
                let found = match client.referenced_proposal(&terms, consistency).await? {
                    Some((event, head)) => {
                        retain_proposer_allocations(&mut proposal, &event);
                        (latest_expiry(&proposal) > Some(now)).then(|| Settlement::from_event(&event, &head, assets))
                    }
                    None => proposal.allocations.first().map(|first| {
                        Settlement::new(
                            State::Proposed,
                            first.origin.transaction,
                            Transfer::from_legs(&proposal.terms.legs, assets),
                        )
                    }),
                };
                Ok::<_, Error>(found.map(|found| Settlement {
                    terms: Some(terms),
                    expires_at: latest_expiry(&proposal),
                    ..found
                }))
            };
            let page_settlements: Vec<_> =
                stream::iter(page.proposals).map(describe).buffered(CONCURRENT_LOOKUPS_MAX).try_collect().await?;
            settlements.extend(page_settlements.into_iter().flatten());
            after = page.next;
            if after.is_none() {
                return Ok(settlements);
            }
        }
    }
}

/// Removes the allocations for legs that the proposer did not fund. A counterparty can fund its own leg at any time,
/// and that must neither extend nor revive the proposal.
fn retain_proposer_allocations(proposal: &mut Proposal, proposed: &SettlementEvent) {
    let is_proposed = |leg| proposed.allocations.iter().any(|(_, locked)| locked.leg == leg);
    proposal
        .allocations
        .retain(|output| matches!(output.contract, Contract::Allocation(locked) if is_proposed(locked.leg)));
}

/// Returns the latest expiry time among a proposal's allocations.
fn latest_expiry(proposal: &Proposal) -> Option<LogTime> {
    let expiry = |output: &LiveOutput| match output.contract {
        Contract::Allocation(locked) => Some(locked.expires_at),
        Contract::Position(_) | Contract::Grant(_) => None,
    };
    proposal.allocations.iter().filter_map(expiry).max()
}
