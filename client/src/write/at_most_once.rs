//! The loop that makes a write with a reference idempotent.
//!
//! ```text
//! attempt ── committed ──► result
//!    ▲  └─── failed ──► lookup ── already done ──► original result, or a conflict
//!    └─── transient ─────┴─────── otherwise ──► error
//! ```
//! The ledger rejects a reused reference, so a new write can be submitted without a lookup. But the ledger checks funds
//! first, so a repeat can fail because the original spent them. A failure is therefore final only after a lookup.

use injected_bugs::{InjectedBug, is_injected};
use ledger::reference_retention::ReferenceStatus;
use ledger::{Party, SettlementReference};
use proto::Problem;
use proto::convert::Consistency;

use crate::connection::client::Client;
use crate::transaction::text::ReferenceForms;

/// The steps of one write, which [`at_most_once`] runs.
#[expect(async_fn_in_trait, reason = "`at_most_once` is `Send` whenever the steps are")]
pub trait WriteSteps {
    /// The result of the write.
    type Output;
    /// The reason why a step failed.
    type Error;

    /// Funds, signs and submits the write.
    async fn attempt(&mut self) -> Result<Self::Output, Self::Error>;

    /// Returns the original's result if the write has already been made, and fails if another write has its reference.
    /// `failure` is the error of the attempt that precedes the lookup, if any.
    async fn find_original(&self, failure: Option<&Self::Error>) -> Result<Option<Self::Output>, Self::Error>;

    /// Waits until the write can be attempted again, or returns its final error. `retries` starts at zero.
    async fn prepare_retry(&mut self, failure: Self::Error, _retries: u32) -> Result<(), Self::Error> {
        Err(failure)
    }
}

/// Where [`at_most_once`] starts.
#[derive(Debug)]
pub enum FirstStep<E> {
    /// Looks for the original first, because it probably exists or because an attempt might not detect it.
    LookUp,
    /// Attempts the write at once.
    Attempt,
    /// Continues after an attempt that the caller has made itself, and that failed with this error.
    Recover(E),
}

/// Makes a write, unless it has already been made.
///
/// # Errors
/// Returns the error of a lookup, or that of the last attempt.
pub async fn at_most_once<S: WriteSteps>(steps: &mut S, mut step: FirstStep<S::Error>) -> Result<S::Output, S::Error> {
    if matches!(step, FirstStep::LookUp)
        && let Some(original) = steps.find_original(None).await?
    {
        return Ok(original);
    }
    let mut retries = 0;
    loop {
        let failure = match std::mem::replace(&mut step, FirstStep::Attempt) {
            FirstStep::Recover(failure) => failure,
            FirstStep::LookUp | FirstStep::Attempt => match steps.attempt().await {
                Ok(output) => return Ok(output),
                Err(failure) => failure,
            },
        };
        if !is_injected(InjectedBug::EarlierAttemptNotLookedUp)
            && let Some(original) = steps.find_original(Some(&failure)).await?
        {
            return Ok(original);
        }
        steps.prepare_retry(failure, retries).await?;
        retries += 1;
    }
}

/// Looks up a reference under each of its spellings, with linearizable reads. Returns the status of the first spelling
/// that the party has used, or the status of the normalised spelling if none is used.
///
/// # Errors
/// If no node responds in time.
pub async fn look_up_reference(
    client: &Client,
    party: &Party,
    forms: &ReferenceForms,
) -> Result<ReferenceStatus, Problem> {
    look_up_reference_with(forms, |form| client.reference_status(party, form, Consistency::Linearizable)).await
}

/// Looks up a settlement reference under each of its spellings, like [`look_up_reference`], but fetches each status
/// through the `status_of` callback.
pub(crate) async fn look_up_reference_with<'a, E, F: Future<Output = Result<ReferenceStatus, E>>>(
    forms: &'a ReferenceForms,
    status_of: impl Fn(&'a SettlementReference) -> F,
) -> Result<ReferenceStatus, E> {
    for form in forms.earlier() {
        if form != forms.plain()
            && let status @ ReferenceStatus { found: Some(_), .. } = status_of(form).await?
        {
            return Ok(status);
        }
    }
    status_of(forms.plain()).await
}
