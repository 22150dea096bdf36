//! Trades in two steps: one party locks its funds on the ledger, and the other accepts later.

use std::time::Duration;

use futures::future::{OptionFuture, join};
use ledger::reference_retention::ReferenceStatus;
use ledger::view::LiveOutput;
use ledger::{Contract, EventKind, Leg, Party, Rejection, Terms, TermsId};
use proto::convert::{Consistency, Proposal, TermsStatus};
use seams::compiled_once;

use super::referenced::ReferencedWrite;
use super::trade::ValidatedTrade;
use super::write::{WriteCallContext, WriteOperation};
use super::{Account, Amount, Error, ErrorKind, Settlement, State, Trade, Transfer, to_millis};
use crate::funding::strategy::Request;
use crate::write::{Content, Write, have_same_legs};
use crate::{ReferenceForms, allocations_fitting_one_refund, quoted_text};

const DEFAULT_EXPIRY: Duration = Duration::from_secs(600);

impl Account {
    /// Proposes a trade, which locks the amount to deliver until the proposal ends. Repeating the call returns the
    /// proposal's current [state](Settlement::state). To renew a proposal that has ended, use a new reference.
    ///
    /// ```
    /// # client::example!(alice, bob, usd, bond => {
    /// let purchase = Trade::new(bob.party(), usd.amount("100")?, bond.amount("5")?);
    /// assert_eq!(alice.propose("T-1", &purchase).await?.state(), State::Proposed);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::pay`].
    #[compiled_once]
    pub async fn propose(&self, reference: &str, trade: &Trade) -> Result<Settlement, Error> {
        let (legs, amounts) = (
            trade.validate_for_party(self.party(), reference)?.legs,
            vec![trade.amount_to_deliver.clone(), trade.amount_to_receive.clone()],
        );
        self.write(reference, proposal(legs, amounts, trade.expires_in.unwrap_or(DEFAULT_EXPIRY))).await
    }

    /// Accepts the counterparty's proposal, which settles the trade. The proposal must have the same reference, unless
    /// you set [`Trade::their_reference`].
    ///
    /// ```
    /// # client::example!(alice, bob, usd, bond, purchase => {
    /// alice.propose("T-1", &purchase).await?;
    /// let sale = Trade::new(alice.party(), bond.amount("5")?, usd.amount("100")?);
    /// assert_eq!(bob.accept("T-1", &sale).await?.state(), State::Settled);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 420 if the proposal does not exist yet, 432 if its amounts differ, 422 if it has ended, or 213 if it was
    /// accepted under another reference. Any error of [`Self::pay`] is also possible.
    #[compiled_once]
    pub async fn accept(&self, reference: &str, trade: &Trade) -> Result<Settlement, Error> {
        self.write(reference, AcceptProposalOperation(trade.validate_for_party(self.party(), reference)?)).await
    }

    /// Rejects a proposal, named by the proposer's reference or its terms id, and unlocks the proposer's funds. If the
    /// proposal has already ended without settling, returns that state.
    ///
    /// ```
    /// # client::example!(alice, bob, purchase => {
    /// alice.propose("T-1", &purchase).await?;
    /// assert_eq!(bob.reject("T-1", alice.party()).await?.state(), State::Rejected);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 420 if the proposal does not exist, or 213 if it has settled.
    #[compiled_once]
    pub async fn reject(&self, their_reference: &str, proposer: Party) -> Result<Settlement, Error> {
        self.write(their_reference, CancelProposalOperation { proposer }).await
    }

    /// Withdraws this party's proposal and unlocks its funds. If the proposal has already ended without settling,
    /// returns that state.
    ///
    /// ```
    /// # client::example!(alice, purchase => {
    /// alice.propose("T-1", &purchase).await?;
    /// assert_eq!(alice.withdraw("T-1").await?.state(), State::Withdrawn);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::reject`].
    #[compiled_once]
    pub async fn withdraw(&self, reference: &str) -> Result<Settlement, Error> {
        self.write(reference, CancelProposalOperation { proposer: self.party() }).await
    }

    /// Resolves a proposer's reference to a terms id. If the reference is unused, it is parsed as a terms id instead.
    async fn resolve_terms_id(&self, proposer: Party, name: &ReferenceForms) -> Result<Option<TermsId>, Error> {
        Ok(match self.reference_status(proposer, name).await?.found {
            Some((event, _)) => event.terms.filter(|_| event.parties().any(|party| party == self.party())),
            None => name.plain().as_str().parse().ok(),
        })
    }

    /// Fetches the proposal that `name` identifies, and fails unless funds are still allocated to it. `expected_terms`
    /// is the likely terms id, whose proposal is prefetched while the name is resolved.
    pub(super) async fn fetch_funded_proposal(
        &self,
        proposer: Party,
        name: &ReferenceForms,
        expected_terms: Option<TermsId>,
    ) -> Result<Proposal, Error> {
        let not_proposed_error = || {
            let (proposer, name) = (proposer.address(), quoted_text(name.plain().as_str()));
            let message = format!(
                "{proposer} has no proposal {name} that involves this party: check the reference, or repeat the call later"
            );
            Error::with_code(ErrorKind::Rejected, (420, "NotProposed"), message)
        };
        let read = |terms| {
            let client = self.client().clone();
            self.state.proposal_lookups.get(terms, |all| async move { Ok(client.open_proposals(&all).await?) })
        };
        let (terms, prefetched) =
            join(self.resolve_terms_id(proposer, name), OptionFuture::from(expected_terms.map(read))).await;
        let terms = terms?.ok_or_else(not_proposed_error)?;
        let open = match prefetched {
            Some(Ok(Some(open))) if expected_terms == Some(terms) => Some(open),
            _ => read(terms).await?,
        };
        if let Some(open) = open {
            return (open.terms.names(&self.party()) && open.terms.names(&proposer))
                .then_some(open)
                .ok_or_else(not_proposed_error);
        }
        Err(match self.client().terms_status(&terms, Consistency::Linearizable).await? {
            TermsStatus::Settled(winner) => Error::from_rejection(&Rejection::TermsSettled { terms, winner }),
            TermsStatus::Open => not_proposed_error().with_transient(true),
            TermsStatus::Unknown if name.plain().as_str().parse::<TermsId>().is_ok() => not_proposed_error(),
            TermsStatus::Unknown => proposal_ended_error("has ended"),
            TermsStatus::Expired(_) => proposal_ended_error("has expired"),
            TermsStatus::Withdrawn(_) => proposal_ended_error("was withdrawn"),
            TermsStatus::Rejected(_) => proposal_ended_error("was rejected"),
        })
    }
}

fn proposal_ended_error(reason: &str) -> Error {
    let message = format!("the proposal {reason}: ask the counterparty to propose again with a new reference");
    Error::with_code(ErrorKind::Rejected, (422, "ProposalEnded"), message)
}

/// Maps rejection 204, `AllocationExpired`, to error 422, `ProposalEnded`. Other errors are unchanged.
pub(super) fn map_expiry_to_proposal_ended(error: Error) -> Error {
    if error.code() == 204 { proposal_ended_error("has expired") } else { error }
}

/// Returns the operation that creates a proposal or a payment hold.
pub(super) fn proposal(legs: Vec<Leg>, amounts: Vec<Amount>, expires_in: Duration) -> ReferencedWrite {
    let define = move |call: &WriteCallContext| {
        Write::Request(Request::Propose {
            terms: Terms::referenced(legs.clone(), &call.account.party(), call.reference_forms.plain()),
            expires_at: call.account.client().now().plus_millis(to_millis(expires_in)),
        })
    };
    ReferencedWrite { define: Box::new(define), amounts }
}

struct AcceptProposalOperation(ValidatedTrade);

impl WriteOperation for AcceptProposalOperation {
    type Output = Settlement;

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let (account, ValidatedTrade { trade, legs, counterparty_reference: proposer_reference }) =
            (&call.account, &self.0);
        let expected_terms = Terms::referenced(vec![legs[1], legs[0]], &trade.counterparty, proposer_reference.plain());
        let proposal =
            account.fetch_funded_proposal(trade.counterparty, proposer_reference, Some(expected_terms.id())).await?;
        let terms = proposal.terms.clone();
        if !have_same_legs(&terms.legs, legs) {
            let assets = account.ledger().find_assets(terms.legs.iter().map(|leg| leg.asset).collect()).await?;
            let describe =
                |transfer: &Transfer| format!("{:?} to {}", transfer.amount(), transfer.receiver().address());
            let transfer_descriptions: Vec<_> =
                Transfer::from_legs(&terms.legs, &assets).iter().map(describe).collect();
            let message = format!(
                "the counterparty proposed {}: correct the trade, or reject the proposal",
                transfer_descriptions.join(" and ")
            );
            return Err(Error::with_code(ErrorKind::Rejected, (432, "TradeMismatch"), message));
        }
        let committed_transaction = call
            .execute(&Write::Request(Request::Settle(proposal)), std::slice::from_ref(&trade.amount_to_deliver))
            .await
            .map_err(map_expiry_to_proposal_ended)?;
        Ok(self.0.to_settlement(call, committed_transaction, &terms))
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        let ValidatedTrade { trade, legs, counterparty_reference: proposer_reference } = &self.0;
        let status = call.reference_status().await?;
        call.find_original_acceptance(status, trade.counterparty, proposer_reference, |_| legs.clone()).await
    }
}

impl WriteCallContext {
    /// Returns the original settlement of a repeated acceptance, like [`Self::find_original_settlement`], and also
    /// checks that it settled the proposal that `proposer_reference` identifies. `expected_legs` receives the
    /// original's legs.
    pub(super) async fn find_original_acceptance(
        &self,
        status: ReferenceStatus,
        proposer: Party,
        proposer_reference: &ReferenceForms,
        expected_legs: impl FnOnce(&[Leg]) -> Vec<Leg>,
    ) -> Result<Option<Settlement>, Error> {
        let Some((event, _)) = &status.found else { return Ok(None) };
        // Compare the terms too, because two proposals can have equal amounts. The proposer's reference is older than
        // the caller's, so it may already be pruned.
        let name = proposer_reference.plain();
        let terms = match self.account.resolve_terms_id(proposer, proposer_reference).await? {
            _ if event.terms == name.as_str().parse().ok() => event.terms,
            None => Some(Terms::referenced(event.legs.clone(), &proposer, name).id()),
            resolved => resolved,
        };
        let content = Content { terms, ..Content::new(EventKind::Settled, &expected_legs(&event.legs)) };
        self.find_original_settlement(status, &content).await
    }
}

/// The operation that rejects or withdraws a proposal, which is identified by the proposer's reference.
struct CancelProposalOperation {
    proposer: Party,
}

impl WriteOperation for CancelProposalOperation {
    type Output = Settlement;

    fn needs_duplicate_check(&self, _call: &WriteCallContext, _is_recent_reference: bool) -> bool {
        true
    }

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let (account, party) = (&call.account, call.account.party());
        let Proposal { terms, allocations } =
            account.fetch_funded_proposal(self.proposer, &call.reference_forms, None).await?;
        let is_own =
            |output: &LiveOutput| matches!(output.contract, Contract::Allocation(locked) if locked.payer == party);
        // Withdraw only if the proposer paid every allocation, and otherwise reject. Any party can allocate funds to
        // the terms, and only a rejection refunds other parties' allocations.
        let should_withdraw = self.proposer == party && allocations.iter().all(is_own);
        let mut remaining = allocations.as_slice();
        while !remaining.is_empty() {
            let chunk = allocations_fitting_one_refund(remaining);
            let refund = match should_withdraw {
                true => Write::Withdraw(chunk.to_vec()),
                false => Write::Reject(Proposal { terms: terms.clone(), allocations: chunk.to_vec() }),
            };
            call.execute(&refund, &[]).await.map_err(|error| {
                if remaining.len() < allocations.len() { error.with_transient(true) } else { error }
            })?;
            remaining = &remaining[chunk.len()..];
        }
        let settlement = self.find_existing_result(call).await.map_err(Error::map_unavailable_to_outcome_unknown)?;
        let settlement = settlement
            .ok_or_else(|| Error::outcome_unknown("further funds were locked to the proposal").with_transient(true))?;
        Ok(Settlement { is_repeated_request: false, ..settlement })
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        let (account, client) = (&call.account, call.account.client());
        let status = account.reference_status(self.proposer, &call.reference_forms).await?;
        let found = match (&status.found, call.reference_forms.plain().as_str().parse()) {
            (Some((event, _)), _) if !event.parties().any(|party| party == account.party()) => None,
            (None, Ok(terms)) => {
                account
                    .final_settlement_of_terms(terms, client.terms_status(&terms, Consistency::Linearizable).await?)
                    .await?
            }
            (Some(_), _) | (None, Err(_)) => account.settlement_from_status(status).await?,
        };
        match found {
            Some(Settlement { state: State::Settled, terms: Some(terms), transaction: winner, .. }) => {
                Err(Error::from_rejection(&Rejection::TermsSettled { terms, winner }))
            }
            Some(Settlement { state: State::Proposed | State::Settled, .. }) | None => Ok(None),
            Some(settlement) => Ok(Some(Settlement { is_repeated_request: true, ..settlement })),
        }
    }
}
