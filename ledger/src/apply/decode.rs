//! Decodes a bundle before it is applied. Decoding needs no ledger state, so it can run ahead on any thread.

use std::ops::Range;

use super::{AdmittedBundle, component};
use crate::bundle::BundleLayout;
use crate::check::group_is_complete;
use crate::controls::{ControlledIssuer, FlagCheck, changes_flags, flag_checks};
use crate::effects::Effects;
use crate::identifier::{NoteId, OutputId, Party, TermsId};
use crate::parallel::{self, Parallel};
use crate::protocol::Protocol;
use crate::transaction::ReceivedTransaction;

/// An admitted bundle whose transactions are decoded, hashed, and grouped by their conflicts.
#[derive(Debug)]
pub struct DecodedBundle {
    pub(super) layout: BundleLayout,
    pub(super) protocol: Protocol,
    /// The decoded transactions. An entry is `None` if the transaction or its atomic group failed validation.
    pub(super) transactions: Vec<Option<Box<DecodedTransaction>>>,
    /// The submission indices, grouped so that no two groups conflict and the groups can be executed in parallel.
    pub(super) conflict_components: Vec<Vec<usize>>,
}

#[derive(Debug)]
pub(super) struct DecodedTransaction {
    pub(super) transaction: ReceivedTransaction,
    pub(super) effects: Effects,
    pub(super) flag_checks: Vec<FlagCheck>,
    pub(super) changes_flags: bool,
}

impl DecodedBundle {
    /// Decodes a bundle that will be applied under this protocol version.
    #[must_use]
    pub fn decode(bundle: &AdmittedBundle<'_>, threads: &dyn Parallel, protocol: Protocol) -> Self {
        let with_effects = |received: ReceivedTransaction| {
            let body = &received.transaction().body;
            Some(Box::new(DecodedTransaction {
                effects: Effects::of(&received.id(), body),
                flag_checks: if protocol >= Protocol::CONTROLS { flag_checks(body) } else { Vec::new() },
                changes_flags: changes_flags(&body.intent),
                transaction: received,
            }))
        };
        let submissions =
            parallel::map(threads, bundle.layout.submissions(), |submission| {
                match decode_valid_submission(bundle, &submission.members, protocol) {
                    Some(received) => received.into_iter().map(with_effects).collect::<Vec<_>>(),
                    None => submission.members.clone().map(|_| None).collect(),
                }
            });
        let members: Vec<_> = submissions.into_iter().flatten().collect();
        Self {
            conflict_components: component::conflict_components(&members, &bundle.layout),
            layout: bundle.layout.clone(),
            protocol,
            transactions: members,
        }
    }

    /// Returns the locations of the submissions and transactions in the bundle's bytes.
    #[must_use]
    pub const fn layout(&self) -> &BundleLayout {
        &self.layout
    }

    /// Returns the ids of the outputs that the bundle's transactions consume or reference.
    pub fn inputs(&self) -> impl Iterator<Item = &OutputId> {
        let effects = self.transactions.iter().flatten().map(|member| &member.effects);
        effects.flat_map(|effects| effects.consumed.iter().chain(&effects.referenced)).map(|(id, _)| id)
    }

    /// Returns the parties whose signing policies are read when the bundle is applied. A party may occur more than
    /// once.
    #[doc(hidden)]
    pub fn parties(&self) -> impl Iterator<Item = &Party> {
        self.transactions.iter().flatten().map(|member| &member.transaction).flat_map(|received| {
            received
                .transaction()
                .body
                .signers
                .iter()
                .chain(received.policy_change().map(|signed| &signed.change.party))
        })
    }

    /// Returns the terms ids and note ids in this bundle that must be checked for duplicates against the entire
    /// history. Terms that settle from existing allocations are omitted, because their check covers only the history
    /// since the allocations were created.
    pub fn new_claims(&self) -> impl Iterator<Item = TermsId> {
        self.transactions.iter().flatten().map(|member| &member.effects).flat_map(|effects| {
            let direct = effects.settled.iter().filter(|_| effects.settlements.is_empty());
            effects.proposed.iter().chain(direct).copied().chain(effects.noted.iter().map(NoteId::index_key))
        })
    }
}

/// Decodes a submission's transactions. Returns `None` if any of them failed validation or needs a protocol version
/// that is not active yet, since older binaries could not decode it.
///
/// The encoding and the completeness of an atomic group are checked again here, so that a wrong validator certificate
/// cannot stop a replica or split a group.
fn decode_valid_submission(
    bundle: &AdmittedBundle<'_>,
    members: &Range<usize>,
    protocol: Protocol,
) -> Option<Vec<ReceivedTransaction>> {
    let decode = |member: usize| {
        if bundle.validation_verdicts.passed(member) != Some(true) {
            return None;
        }
        let range = bundle.layout.members().get(member)?.clone();
        let received = ReceivedTransaction::decode(bundle.bytes.get(range)?).ok()?;
        let needs_controls =
            || received.policy_change().and_then(|it| ControlledIssuer::of_either_role(&it.change.party));
        (protocol >= received.protocol() && (protocol >= Protocol::CONTROLS || needs_controls().is_none()))
            .then_some(received)
    };
    let received: Vec<_> = members.clone().map(decode).collect::<Option<_>>()?;
    group_is_complete(&received).then_some(received)
}
