//! The creation of an issuer with controls, and its controller's writes. They state the desired result, and are
//! therefore safe to repeat without a reference.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use ledger::Party;
use ledger::controls::{Control, ControlledIssuer, Powers};
use ledger::policy::{Policy, PolicyAction, PolicyChange, SignedPolicyChange};
use proto::{Problem, ProblemKind};
use seams::compiled_once;

use super::send::sign_and_submit;
use crate::connection::client::Client;
use crate::connection::policy::{KeySigner, sign_policy_change};
use crate::connection::rebuild::{REBUILDS_MAX, RebuildCounter};
use crate::connection::signer::Signer;
use crate::transaction::faults::Unsettled;
use crate::transaction::outcome::{Outcome, spent_input};
use crate::transaction::prepared::Prepared;

/// The number of changes in one transaction on a public ledger, and of changes in flight.
const CHANGES_PER_TRANSACTION_MAX: usize = 256;
/// The number of grants that one transaction revokes. A freeze that was repeated has several.
const REVOCATIONS_PER_TRANSACTION_MAX: usize = 768;

/// A control, and whether it should be in force.
pub type ControlChange = (Control, bool);

/// Returns a new issuer, and the signed changes that give it and its controller one key each. The issuer's id is
/// derived from its key, so the same arguments give the same result.
///
/// # Errors
/// If the keys are equal, a key fails to sign, or no node responds.
#[compiled_once]
pub async fn founding_changes(
    client: &Client,
    powers: Powers,
    issuer_key: &dyn KeySigner,
    controller_key: &dyn KeySigner,
) -> Result<(ControlledIssuer, Vec<SignedPolicyChange>), Problem> {
    if issuer_key.public_key() == controller_key.public_key() {
        return Err(Problem::bad_request(
            "controller_key",
            "is also the issuer's key: give the controller its own key",
        ));
    }
    let (issuer, cluster) =
        (ControlledIssuer::new(&issuer_key.public_key(), powers), client.cluster().await?.identity.cluster);
    let mut changes = Vec::new();
    // The controller comes first, so that no asset can exist without one.
    for (party, keys) in [(issuer.controller(), &[controller_key, issuer_key][..]), (issuer.party(), &[issuer_key])] {
        let policy = Policy::single(keys[0].public_key());
        let mut change = PolicyChange::new(cluster, party, None, PolicyAction::Set(policy)).into();
        for key in keys {
            sign_policy_change(&mut change, *key).await?;
        }
        changes.push(change);
    }
    Ok((issuer, changes))
}

/// Refuses to use a controller for payments or trades, because its signature overrides every restriction.
///
/// # Errors
/// If `party` is a controller.
pub fn refuse_controller(party: &Party) -> Result<(), Problem> {
    let Some(issuer) = ControlledIssuer::of_controller(party) else { return Ok(()) };
    let message = format!(
        "this is the controller of the issuer {}, and its signature overrides every freeze: use it only for issuer \
         controls",
        issuer.party().address()
    );
    Err(Problem::new(ProblemKind::BadRequest, message))
}

/// Makes the changes with the controller's `signer`, and calls `on_progress` with the size of each committed part.
///
/// # Errors
/// If the signer fails or no node responds. The changes made so far remain.
#[compiled_once]
pub async fn apply_controls(
    client: &Client,
    (issuer, signer): (ControlledIssuer, &Arc<dyn Signer>),
    changes: &[ControlChange],
    on_progress: &(dyn Fn(usize) + Sync),
) -> Result<(), Unsettled> {
    let size = changes_per_transaction(client).await?;
    let apply = |part: Vec<ControlChange>| async move {
        let count = part.len();
        apply_part(client, issuer, signer, part).await.map(|()| on_progress(count))
    };
    let restricts = |(control, is_set): &ControlChange| *is_set != matches!(control, Control::Allowed(_));
    // Concurrent transactions can commit in any order, so a restriction never runs beside a relaxation.
    let phases: Vec<_> = changes.chunk_by(|first, second| size > 1 || restricts(first) == restricts(second)).collect();
    for phase in phases {
        let parts: Vec<_> = phase.chunks(size).map(<[_]>::to_vec).collect();
        stream::iter(parts).map(apply).buffered(CHANGES_PER_TRANSACTION_MAX / size).try_collect::<()>().await?;
    }
    Ok(())
}

/// Returns unsigned transactions for the first changes, as many as fit in an atomic group, and the number of
/// changes that they complete. Changes that are already in force need no transaction.
///
/// # Errors
/// If no node responds.
#[compiled_once]
pub async fn prepare_controls(
    client: &Client,
    issuer: ControlledIssuer,
    changes: &[ControlChange],
) -> Result<(Vec<Prepared>, usize), Unsettled> {
    let limits = client.cluster().await.map_err(Unsettled::Refused)?.limits;
    let (mut members, mut count) = (Vec::new(), 0);
    for part in changes.chunks(changes_per_transaction(client).await?).take(limits.group_members_max) {
        let (transaction, unfinished) = build(client, issuer, part).await?;
        members.extend(transaction);
        count += part.len() - unfinished.len();
        if !unfinished.is_empty() {
            break;
        }
    }
    Ok((
        if members.len() > 1 { crate::transaction::prepared::group(members, &limits)? } else { members },
        count,
    ))
}

/// On a private ledger, the owner of any output can read the whole transaction, so each change needs its own.
async fn changes_per_transaction(client: &Client) -> Result<usize, Unsettled> {
    Ok(if client.is_private().await.map_err(Unsettled::Refused)? { 1 } else { CHANGES_PER_TRANSACTION_MAX })
}

async fn apply_part(
    client: &Client,
    issuer: ControlledIssuer,
    signer: &Arc<dyn Signer>,
    mut changes: Vec<ControlChange>,
) -> Result<(), Unsettled> {
    let (mut lost_races, mut rebuilds) = (0, RebuildCounter::default());
    while !changes.is_empty() {
        let (Some(transaction), unfinished) = build(client, issuer, &changes).await? else { break };
        let outcome = sign_and_submit(client, std::slice::from_ref(signer), vec![transaction]).await?;
        let is_outdated = rebuilds.should_rebuild(client, &outcome);
        match outcome {
            Outcome::Committed { .. } => changes = unfinished,
            _ if is_outdated => {}
            Outcome::Rejected { rejection, .. } if spent_input(&rejection).is_some() && lost_races < REBUILDS_MAX => {
                lost_races += 1
            }
            Outcome::Rejected { rejection, .. } => return Err(Unsettled::Rejected(rejection)),
            Outcome::Refused { problem } => return Err(Unsettled::Refused(problem)),
            Outcome::Unknown { token, problem } => return Err(Unsettled::Unknown { token: token.into(), problem }),
        }
    }
    Ok(())
}

/// Returns the transaction for `changes`, unless all are in force, and the changes that need another transaction.
async fn build(
    client: &Client,
    issuer: ControlledIssuer,
    changes: &[ControlChange],
) -> Result<(Option<Prepared>, Vec<ControlChange>), Unsettled> {
    // A freeze or pause always adds a grant, so that a request to lift an earlier one cannot lift it too.
    let read = |change @ (control, is_set): ControlChange| async move {
        let flag = issuer.flag(control);
        let needs_grants = !is_set || matches!(control, Control::Allowed(_));
        let mut grants =
            if needs_grants { client.outputs_of_holder(&flag.asset, flag.owner).await? } else { Vec::new() };
        grants.retain(|output| output.contract == flag.grant());
        Ok((change, flag, grants))
    };
    let reads = stream::iter(changes.to_vec()).map(read).buffered(CHANGES_PER_TRANSACTION_MAX);
    let current: Vec<_> = reads.try_collect().await.map_err(Unsettled::Refused)?;
    let mut transaction = client.begin().await.map_err(Unsettled::Refused)?;
    let (mut room, mut is_needed, mut unfinished) = (REVOCATIONS_PER_TRANSACTION_MAX, false, Vec::new());
    for (change @ (_, is_set), flag, grants) in
        current.into_iter().filter(|((_, is_set), _, grants)| *is_set == grants.is_empty())
    {
        is_needed = true;
        if is_set {
            transaction.grant(flag.asset, flag.owner);
        }
        grants.iter().take(room).for_each(|grant| _ = transaction.revoke(grant));
        unfinished.extend((grants.len() > room).then_some(change));
        room = room.saturating_sub(grants.len());
    }
    Ok((is_needed.then(|| transaction.into_prepared()).transpose()?, unfinished))
}
