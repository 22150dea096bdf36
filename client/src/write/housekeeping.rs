//! Writes that change no balance, and are therefore safe to repeat without a reference: merging positions and refunding
//! expired allocations.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use injected_bugs::{InjectedBug, is_injected};
use ledger::books::hold::payment_leg_of_hold;
use ledger::view::LiveOutput;
use ledger::{AssetType, Contract, Party};
use proto::convert::Proposal;

use super::kinds::Write;
use super::legs::allocations_fitting_one_refund;
use super::send::{rebuild_if_outdated, sign_and_submit};
use crate::connection::client::Client;
use crate::connection::holdings::{quantity_of, skip_overflowing};
use crate::connection::signer::Signer;
use crate::transaction::faults::Unsettled;
use crate::transaction::outcome::{Outcome, spent_input};

/// The minimum time between two searches for a party's expired proposals.
pub const EXPIRY_ROUND_DURATION_MIN: Duration = Duration::from_secs(30);
/// How long expired funds are left to the process that locked them, which releases them within 15 seconds. Two releases
/// would be harmless, but the ledger would record a rejected transaction.
const GRACE_PERIOD_MS: u64 = 20_000;
/// The number of largest positions that a merge leaves alone, because concurrent payments probably spend them.
const UNMERGED_POSITIONS: usize = 4;
/// The number of merge transactions in flight. Each is about 150 kB.
const CONCURRENT_MERGES_MAX: usize = 4;
/// The maximum number of passes over the positions. Three passes merge a billion positions, and the others make up for
/// lost races. The limit ends a merge that cannot keep up with new receipts.
const MERGE_PASSES_MAX: usize = 6;

/// Merges the signer's positions in `asset` into a few. Returns the number by which the positions were reduced.
///
/// # Errors
/// If the signer fails or no node responds. The merges made so far remain.
pub async fn merge_positions(client: &Client, signer: &Arc<dyn Signer>, asset: AssetType) -> Result<usize, Unsettled> {
    let inputs_max = client.cluster().await.map_err(Unsettled::Refused)?.limits.inputs_max;
    let mut removed_count = 0;
    for _pass in 0..MERGE_PASSES_MAX {
        let mut positions = client.all_holdings(&signer.party()).await.map_err(Unsettled::Refused)?;
        positions.retain(
            |it| matches!(it.contract, Contract::Position(held) if held.asset == asset && held.quantity.is_positive()),
        );
        positions.sort_by_key(quantity_of);
        positions.truncate(positions.len().saturating_sub(UNMERGED_POSITIONS));
        let merges = positions.chunks(inputs_max).map(|chunk| Vec::from_iter(skip_overflowing(chunk.iter().copied())));
        let merges: Vec<_> = merges.filter(|inputs| inputs.len() > 1).collect();
        let mut is_complete = merges.len() <= 1;
        let merge = |inputs: Vec<LiveOutput>| async move {
            (inputs.len(), send_merge(client, signer, &Write::Merge(inputs)).await)
        };
        let mut results = stream::iter(merges).map(merge).buffered(CONCURRENT_MERGES_MAX);
        while let Some((input_count, outcome)) = results.next().await {
            match outcome? {
                Outcome::Committed { .. } => removed_count += input_count - 1,
                Outcome::Rejected { rejection, .. } if spent_input(&rejection).is_some() => is_complete = false,
                Outcome::Rejected { rejection, .. } => return Err(Unsettled::Rejected(rejection)),
                Outcome::Refused { problem } | Outcome::Unknown { problem, .. } => {
                    return Err(Unsettled::Refused(problem));
                }
            }
        }
        if is_complete {
            break;
        }
    }
    Ok(removed_count)
}

async fn send_merge(client: &Client, signer: &Arc<dyn Signer>, merge: &Write) -> Result<Outcome, Unsettled> {
    let send = || async {
        let members = merge.build(client.begin().await.map_err(Unsettled::Refused)?, signer.party(), None)?;
        Ok::<_, Unsettled>((sign_and_submit(client, std::slice::from_ref(signer), members).await?, ()))
    };
    Ok(rebuild_if_outdated(client, send).await?.0)
}

/// Refunds a proposal's long expired allocations, if they are funded by an own party or are a hold for one. This needs no
/// signature. A failure is ignored, because the next round repeats the refund unless another process has made it.
pub async fn release_if_long_expired(client: &Client, proposal: &Proposal, is_own: impl Fn(&Party) -> bool) {
    let is_own_hold = payment_leg_of_hold(&proposal.terms.legs).is_some_and(|leg| is_own(&leg.receiver));
    let is_due = |output: &&LiveOutput| {
        matches!(output.contract, Contract::Allocation(locked)
            if locked.expires_at.plus_millis(GRACE_PERIOD_MS) <= client.now() && (is_own_hold || is_own(&locked.payer)))
    };
    let expired: Vec<_> = proposal.allocations.iter().filter(is_due).copied().collect();
    let send = || async {
        let mut transaction = client.begin().await.map_err(Unsettled::Refused)?;
        allocations_fitting_one_refund(&expired).iter().for_each(|allocation| _ = transaction.expire(allocation));
        Ok::<_, Unsettled>((client.submit(&transaction.into_prepared()?.finish()?).await, ()))
    };
    if !expired.is_empty() && !is_injected(InjectedBug::ExpiredHoldLeftLocked) {
        let _outcome = rebuild_if_outdated(client, send).await;
    }
}
