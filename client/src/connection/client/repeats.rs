//! Detects when an operation failed only because the same operation has already been executed.
//!
//! The SDK and the ledger check funds before references. A repeated operation can therefore fail because its first
//! execution spent the funds. An application would record that failure as "not paid", so the SDK reports `NoteRepeated`
//! (214) or `TermsSettled` (213) instead.

use futures::future::try_join_all;
use ledger::{Party, Rejection, SettlementReference, Terms};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::compiled_once;

use super::Client;

/// An operation's idempotency keys: its references and terms, each of which the ledger commits at most once.
#[derive(Debug, Default)]
pub(crate) struct IdempotencyKeys {
    /// The operation's references, in the order of the transaction's notes.
    references: Vec<(Party, SettlementReference)>,
    terms: Vec<Terms>,
}

impl IdempotencyKeys {
    /// Collects the idempotency keys to look up after an operation fails with insufficient funds.
    pub(crate) fn new<'a>(
        references: impl IntoIterator<Item = (Party, SettlementReference)>,
        terms: impl IntoIterator<Item = &'a Terms>,
    ) -> Self {
        // Skip single-leg terms, because they are sent as a plain payment and the ledger does not record them.
        let terms = terms.into_iter().filter(|terms| terms.legs.len() > 1).cloned().collect();
        Self { references: references.into_iter().collect(), terms }
    }

    /// Returns the idempotency keys to look up after a rejection. The result is empty unless an earlier execution of
    /// the same operation could have caused the rejection.
    pub(crate) fn for_rejection(
        rejection: &Rejection,
        references: impl IntoIterator<Item = (Party, SettlementReference)>,
    ) -> Self {
        let precedes_reference_check = matches!(
            rejection,
            Rejection::AllocationExpired { .. }
                | Rejection::InputUnknown { .. }
                | Rejection::InputSpent { .. }
                | Rejection::ReferenceUnknown { .. }
                | Rejection::ReferenceSpent { .. }
                | Rejection::InsufficientFunds { .. }
                | Rejection::TooFragmented { .. }
        );
        if precedes_reference_check { Self::new(references, []) } else { Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.references.is_empty() && self.terms.is_empty()
    }
}

impl Client {
    /// Looks up an operation's idempotency keys with linearizable reads. If a key is already used, returns the
    /// rejection that reports the operation as a duplicate.
    #[compiled_once]
    pub(crate) async fn find_duplicate_rejection(&self, keys: &IdempotencyKeys) -> Result<Option<Rejection>, Problem> {
        let (mut references, mut settlements) = (Vec::new(), Vec::new());
        for (note, (party, reference)) in (0..).zip(&keys.references) {
            references.push(async move {
                let found = none_if_unsupported(self.find_reference(party, reference, Consistency::Linearizable).await);
                found.map(|found| found.map(|(event, _)| Rejection::NoteRepeated { note, winner: event.transaction }))
            });
        }
        if let Some(repeat) = try_join_all(references).await?.into_iter().flatten().next() {
            return Ok(Some(repeat));
        }
        for terms in &keys.terms {
            let (reader, terms) = (self.reading_as(terms.parties()), terms.id());
            settlements.push(async move {
                let found = none_if_unsupported(reader.settled_by(&terms, Consistency::Linearizable).await);
                found.map(|found| found.map(|winner| Rejection::TermsSettled { terms, winner }))
            });
        }
        Ok(try_join_all(settlements).await?.into_iter().flatten().next())
    }
}

/// Treats an `Unsupported` error as "not found", because a node that predates a lookup does not store the data either.
fn none_if_unsupported<T>(found: Result<Option<T>, Problem>) -> Result<Option<T>, Problem> {
    found.or_else(|problem| if problem.kind == ProblemKind::Unsupported { Ok(None) } else { Err(problem) })
}
