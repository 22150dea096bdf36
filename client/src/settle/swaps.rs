//! Swaps: trades that settle in one transaction that both parties sign. The application delivers the offer and the
//! acceptance between them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ledger::policy::AuthorizationFault;
use ledger::{EventKind, LogTime, Note, SettlementReference, TransactionId};
use seams::compiled_once;
use tokio::time::sleep;

use super::trade::ValidatedTrade;
use super::write::{WriteCallContext, WriteOperation, require_committed};
use super::{Account, Error, ErrorKind, Settlement, Trade, to_millis};
use crate::funding::strategy::{OpenOffer, SwapOptions, Swapper};
use crate::write::{Content, have_same_legs};
use crate::{SwapAcceptance, SwapFault, SwapOffer, look_alike};

/// How long the error of a failed swap is retained, so that [`Account::wait`] can report it to the countersigning
/// party.
const FAILURE_RETENTION: Duration = Duration::from_secs(600);

/// The result of [`Account::offer`] and [`Account::countersign`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "the swap settles only if the message reaches the counterparty"]
pub enum SwapStep {
    /// Deliver this message to the counterparty over an authenticated channel.
    Send(Vec<u8>),
    /// The swap has already settled through an earlier call, so there is no message to send.
    Settled(Settlement),
}

/// The swaps for which an account has reserved funds.
#[derive(Default)]
pub(super) struct OpenSwaps {
    offers_by_reference: BTreeMap<SettlementReference, OpenOffer>,
    /// The swaps that this account has countersigned. A reference can have several, because a counterparty may renew
    /// its offer while an earlier countersignature is still valid.
    countersigned_swaps: BTreeMap<SettlementReference, BTreeMap<TransactionId, CountersignedSwap>>,
}

struct CountersignedSwap {
    offer: SwapOffer,
    acceptance: SwapAcceptance,
    signed_at: LogTime,
    failure: Option<Error>,
}

impl OpenSwaps {
    /// Returns whether `reference` was already used by a different settlement, `found`, when this account countersigned
    /// its swap.
    pub(super) fn has_reference_conflict(&self, reference: &SettlementReference, found: &Settlement) -> bool {
        let is_other = |signed: &CountersignedSwap| {
            found.terms != Some(signed.offer.terms().id()) && found.time < Some(signed.signed_at)
        };
        self.countersigned_swaps.get(reference).is_some_and(|all| all.values().all(is_other))
    }

    /// Returns the swap's error if every transaction that this account countersigned with `reference` has failed.
    pub(super) fn find_failure(&self, reference: &SettlementReference) -> Option<Error> {
        let failures = self.countersigned_swaps.get(reference)?.values().map(|signed| signed.failure.clone());
        failures.collect::<Option<Vec<_>>>()?.into_iter().max_by_key(Error::is_outcome_unknown)
    }
}

impl Account {
    /// Starts a swap: reserves the funds in this process, and returns an unsigned offer for [`Self::countersign`].
    /// Repeating the call returns the same offer while it is valid, and a new offer afterwards.
    ///
    /// ```
    /// # client::example!(alice, purchase => {
    /// if let SwapStep::Send(offer) = alice.offer("S-1", &purchase).await? {
    ///     // deliver `offer` to Bob
    /// }
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::pay`].
    #[compiled_once]
    pub async fn offer(&self, reference: &str, trade: &Trade) -> Result<SwapStep, Error> {
        self.write(reference, MakeOfferOperation(trade.validate_for_party(self.party(), reference)?)).await
    }

    /// Checks an offer against the trade, signs it, and returns the acceptance for [`Self::complete`]. The counterparty
    /// can then settle the swap until the offer expires. [`Self::wait`] returns the outcome. If this party rotates its
    /// keys meanwhile, repeat the call and deliver the new acceptance.
    ///
    /// ```
    /// # client::example!(alice, bob, purchase, sale => {
    /// # let SwapStep::Send(offer) = alice.offer("S-1", &purchase).await? else { unreachable!() };
    /// if let SwapStep::Send(acceptance) = bob.countersign("S-1", &sale, &offer).await? {
    ///     // deliver `acceptance` to Alice
    /// }
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 441 if the offer differs from the trade, 442 if it has expired, or 443 if it is valid beyond
    /// [`Trade::expires_in`] or [`Self::not_after`]. Any error of [`Self::pay`] is also possible.
    #[compiled_once]
    pub async fn countersign(&self, reference: &str, trade: &Trade, offer: &[u8]) -> Result<SwapStep, Error> {
        let offer = SwapOffer::decode(offer).map_err(Error::from_swap_fault)?;
        self.write(reference, CountersignOfferOperation(trade.validate_for_party(self.party(), reference)?, offer))
            .await
    }

    /// Checks the acceptance against the trade, adds the last signature and settles the swap. This also works after a
    /// restart, so the call cannot tell when the offer was made. To refuse a late acceptance from a dishonest
    /// counterparty, set [`Self::not_after`].
    ///
    /// ```
    /// # client::example!(alice, bob, purchase, sale => {
    /// # let SwapStep::Send(offer) = alice.offer("S-1", &purchase).await? else { unreachable!() };
    /// # let SwapStep::Send(acceptance) = bob.countersign("S-1", &sale, &offer).await? else { unreachable!() };
    /// let settled = alice.complete("S-1", &purchase, &acceptance).await?;
    /// assert_eq!(bob.wait("S-1").await?, settled);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 441 if the acceptance differs from the trade. Code 442 if the offer has expired, or another process has
    /// spent the reserved funds: start again at [`Self::offer`] with the same reference. [`ErrorKind::OutcomeUnknown`]
    /// if the counterparty has rotated its keys since it signed: repeat the call with its new acceptance, or after the
    /// offer has expired.
    #[compiled_once]
    pub async fn complete(&self, reference: &str, trade: &Trade, acceptance: &[u8]) -> Result<Settlement, Error> {
        let acceptance = SwapAcceptance::decode(acceptance).map_err(Error::from_swap_fault)?;
        self.write(reference, CompleteSwapOperation(trade.validate_for_party(self.party(), reference)?, acceptance))
            .await
    }
}

impl ValidatedTrade {
    fn swapper_and_options(&self, call: &WriteCallContext) -> Result<(Arc<Swapper>, SwapOptions), Error> {
        let mut options = SwapOptions::default().with_reference(call.reference()?);
        options.validity = self.trade.expires_in.unwrap_or(options.validity);
        options.not_after = call.account.not_after;
        options.caller_handles_key_rotation = true;
        Ok((call.account.funding_strategy()?, options))
    }

    fn swap_error(&self, fault: SwapFault) -> Error {
        if let SwapFault::Unsettled(fault) = fault {
            self.trade.amount_to_deliver.asset().payment_error(fault)
        } else {
            Error::from_swap_fault(fault)
        }
    }

    /// Looks up the swap that this account offered, and returns its settlement if it has settled.
    async fn find_settled_offer(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        let status = call.reference_status().await?;
        if status.found.is_some() {
            call.account.state.swaps.lock().offers_by_reference.remove(call.reference_forms.plain());
        }
        call.find_original_settlement(status, &Content::new(EventKind::Settled, &self.legs)).await
    }
}

/// Converts a retryable rejection to error 442, `OfferExpired`. A swap has inputs from both parties, so it cannot be
/// rebuilt without a new offer and acceptance.
fn map_to_offer_expired(error: Error) -> Error {
    if error.kind() != ErrorKind::Rejected || !error.is_transient() {
        return error;
    }
    let message = format!(
        "the offer is no longer valid, so the offering party must call `offer` again with the same reference. Cause: {error}"
    );
    Error::with_code(ErrorKind::Rejected, (442, "OfferExpired"), message)
}

fn open_swap_conflict_error() -> Error {
    let message = "the reference belongs to an open swap with different terms: use a new reference";
    Error::with_code(ErrorKind::ReferenceConflict, (419, "ReferenceTaken"), message)
}

fn check_expiry_within_limit(limit: Option<LogTime>, valid_until: LogTime) -> Result<(), Error> {
    match limit {
        Some(latest) if valid_until > latest => {
            Err(Error::from_swap_fault(SwapFault::ValidTooLong { valid_until, latest }))
        }
        Some(_) | None => Ok(()),
    }
}

struct MakeOfferOperation(ValidatedTrade);

impl WriteOperation for MakeOfferOperation {
    type Output = SwapStep;

    fn needs_duplicate_check(&self, _call: &WriteCallContext, _is_recent_reference: bool) -> bool {
        true
    }

    async fn attempt(&self, call: &WriteCallContext) -> Result<SwapStep, Error> {
        let (swaps, terms) = (&call.account.state.swaps, self.0.build_terms(call));
        {
            let (offers, now) = (&mut swaps.lock().offers_by_reference, call.account.client().now());
            offers.retain(|_, open_offer| open_offer.offer().valid_until() > now);
            if let Some(offer) = offers.get(call.reference_forms.plain()).map(OpenOffer::offer) {
                return (*offer.terms() == terms)
                    .then(|| SwapStep::Send(offer.encode()))
                    .ok_or_else(open_swap_conflict_error);
            }
        }
        let (swapper, options) = self.0.swapper_and_options(call)?;
        let open_offer = swapper.offer(terms, &options).await.map_err(|fault| self.0.swap_error(fault))?;
        let message = open_offer.offer().encode();
        swaps.lock().offers_by_reference.insert(call.reference_forms.plain().clone(), open_offer);
        Ok(SwapStep::Send(message))
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<SwapStep>, Error> {
        Ok(self.0.find_settled_offer(call).await?.map(SwapStep::Settled))
    }
}

struct CountersignOfferOperation(ValidatedTrade, SwapOffer);

impl WriteOperation for CountersignOfferOperation {
    type Output = SwapStep;

    /// Returns true if this account may already have countersigned the offer, possibly before a restart. A new offer
    /// needs no duplicate check: the offering party has just checked that the swap is unsettled, and the ledger rejects
    /// a reused reference.
    fn needs_duplicate_check(&self, call: &WriteCallContext, is_recent_reference: bool) -> bool {
        let validity = self.0.trade.expires_in.unwrap_or(SwapOptions::default().validity);
        is_recent_reference || self.1.valid_until() <= call.account.state.opened_at.plus_millis(to_millis(validity))
    }

    async fn attempt(&self, call: &WriteCallContext) -> Result<SwapStep, Error> {
        let (Self(side, offer), state, reference) = (self, &call.account.state, call.reference()?);
        self.check_offer_matches().map_err(Error::from_swap_fault)?;
        check_expiry_within_limit(call.account.not_after, offer.valid_until())?;
        let mut previous_acceptance = None;
        for earlier in state.swaps.lock().countersigned_swaps.get(&reference).into_iter().flat_map(BTreeMap::values) {
            match earlier.failure {
                None if earlier.offer == *offer => previous_acceptance = Some(earlier.acceptance.clone()),
                None if !have_same_legs(&earlier.offer.terms().legs, &side.legs) => {
                    return Err(open_swap_conflict_error());
                }
                None | Some(_) => {}
            }
        }
        if let Some(earlier) = previous_acceptance {
            let renewed_acceptance = call.account.client().renew_acceptance(&earlier, &*state.signer).await;
            // Report an outage as an unknown outcome, because the counterparty may still use the earlier acceptance.
            return Ok(SwapStep::Send(
                renewed_acceptance
                    .map_err(|fault| Error::from_swap_fault(fault).map_unavailable_to_outcome_unknown())?
                    .encode(),
            ));
        }
        let (swapper, options) = side.swapper_and_options(call)?;
        let (acceptance, outcome) =
            swapper.accept(offer, offer.terms(), &options).await.map_err(|fault| side.swap_error(fault))?;
        let transaction = acceptance.transaction();
        let signed = CountersignedSwap {
            offer: offer.clone(),
            acceptance: acceptance.clone(),
            signed_at: call.account.client().now(),
            failure: None,
        };
        state.swaps.lock().countersigned_swaps.entry(reference.clone()).or_default().insert(transaction, signed);

        let state = Arc::downgrade(state);
        let record_outcome = move |failure: Option<Error>| {
            let state = state.upgrade()?;
            let swaps_by_reference = &mut state.swaps.lock().countersigned_swaps;
            let signed = swaps_by_reference.get_mut(&reference)?;
            match failure {
                Some(_) => signed.get_mut(&transaction)?.failure = failure,
                None if signed.len() > 1 => drop(signed.remove(&transaction)),
                None => drop(swaps_by_reference.remove(&reference)),
            }
            Some(())
        };
        drop(seams::tasks::spawn(async move {
            if let Err(fault) = outcome.await {
                record_outcome(Some(map_to_offer_expired(Error::from_unsettled(fault))));
                sleep(FAILURE_RETENTION).await;
            }
            record_outcome(None);
        }));
        Ok(SwapStep::Send(acceptance.encode()))
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<SwapStep>, Error> {
        let content = Content { terms: Some(self.1.terms().id()), ..Content::new(EventKind::Settled, &self.0.legs) };
        Ok(call.find_original_settlement(call.reference_status().await?, &content).await?.map(SwapStep::Settled))
    }
}

impl CountersignOfferOperation {
    fn check_offer_matches(&self) -> Result<(), SwapFault> {
        let Self(ValidatedTrade { trade, legs, counterparty_reference }, offer) = self;
        crate::transaction::swap::require(
            have_same_legs(&offer.terms().legs, legs),
            "the offer's parties or amounts differ from the trade",
        )?;
        let has_expected_reference =
            offer.references().iter().any(|given| look_alike(given.as_str(), counterparty_reference.plain().as_str()));
        let is_anonymous = offer.references().is_empty() && trade.their_reference.is_none();
        crate::transaction::swap::require(
            has_expected_reference || is_anonymous,
            "the offer has another reference: if that is expected, set `their_reference`",
        )
    }
}

struct CompleteSwapOperation(ValidatedTrade, SwapAcceptance);

impl CompleteSwapOperation {
    async fn check_counterparty_keys(&self, call: &WriteCallContext) -> Result<(), Error> {
        let Self(side, acceptance) = self;
        let check_result = call
            .account
            .client()
            .check_against_current_policy(&side.trade.counterparty, acceptance.authorization())
            .await?;
        check_result.map_err(|fault| {
            let error = Error::from_swap_fault(SwapFault::unauthorised(&fault));
            // Report retired keys as an unknown outcome. An earlier call may have sent this party's signature, which
            // the counterparty can still use.
            if fault == AuthorizationFault::RetiredKeys { Error::outcome_unknown(error) } else { error }
        })
    }
}

impl WriteOperation for CompleteSwapOperation {
    type Output = Settlement;

    /// Returns true unless this process still has the unsubmitted offer. Without a lookup, a repeated call would look
    /// like a new one, because the ledger returns the original outcome for a resubmitted transaction.
    fn needs_duplicate_check(&self, call: &WriteCallContext, _is_recent_reference: bool) -> bool {
        let is_accepted = |open_offer: &OpenOffer| open_offer.offer().valid_until() == self.1.body().valid_until;
        !call.account.state.swaps.lock().offers_by_reference.get(call.reference_forms.plain()).is_some_and(is_accepted)
    }

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let (Self(side, acceptance), account, reference) = (self, &call.account, call.reference()?);
        let (terms, context) = (side.build_terms(call), account.client().context().await?);
        check_expiry_within_limit(call.account.not_after, acceptance.body().valid_until)?;
        // Fail without submitting if the transaction has expired, because its outcome may have been pruned. The
        // reference lookup after the failure still shows whether the swap settled.
        let valid_until = acceptance.body().valid_until;
        if account.ledger().has_log_time_reached(valid_until).await? {
            return Err(map_to_offer_expired(
                Error::from_swap_fault(SwapFault::Expired { valid_until }).with_transient(true),
            ));
        }
        self.check_counterparty_keys(call).await?;
        let open_offer = {
            let offers = &mut account.state.swaps.lock().offers_by_reference;
            let offer = offers.get(&reference).map(OpenOffer::offer);
            let is_accepted =
                offer.is_some_and(|offer| *offer.terms() == terms && offer.verify(&context, acceptance).is_ok());
            is_accepted.then(|| offers.remove(&reference)).flatten()
        };
        let committed_transaction = match open_offer {
            Some(open_offer) => {
                open_offer.settle(acceptance).map_err(Error::from_swap_fault)?.await.map_err(Error::from_unsettled)
            }
            None => {
                let latest = side.swapper_and_options(call)?.1.latest_expiry(account.client().now());
                check_expiry_within_limit(Some(latest), acceptance.body().valid_until)?;
                let prepared_transaction =
                    acceptance.verify_without_offer(&context, &terms, account.party(), &reference);
                call.submit(vec![prepared_transaction.map_err(Error::from_swap_fault)?])
                    .await
                    .and_then(require_committed)
            }
        };
        let committed_transaction = committed_transaction.map_err(map_to_offer_expired)?;
        account.state.swaps.lock().offers_by_reference.remove(&reference);
        let references = acceptance.body().notes.iter().filter_map(|note| match note {
            Note::Reference { party, reference, .. } => Some((*party, reference.clone())),
            Note::Description(_) => None,
        });
        Ok(Settlement { references: references.collect(), ..side.to_settlement(call, committed_transaction, &terms) })
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        self.0.find_settled_offer(call).await
    }
}
