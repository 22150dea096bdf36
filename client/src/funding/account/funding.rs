//! Reserves the positions that fund an account's operation. Waits for concurrent operations to release positions and
//! for the wallet to catch up, and merges positions when necessary.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ledger::rejection::Part;
use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity, Rejection};
use proto::convert::Consistency;
use seams::compiled_once;
use seams::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::{Account, AccountFault};
use crate::connection::holdings::{MergePlan, quantity_of, skip_overflowing};
use crate::funding::wallet::Claim;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::faults::Shortage;
use crate::transaction::outcome::{Outcome, SignedSubmission};
use crate::write;

/// How often an operation that is waiting for funds checks for positions that were received, or released by another
/// user of the wallet.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Per-asset queues in which an account's operations wait for positions to become free.
#[derive(Debug, Default)]
pub(super) struct FundsWaitQueues {
    /// A FIFO lock for each contended asset. Its value is a deadline that restarts whenever the queue advances, so that
    /// an operation does not time out merely because others were ahead of it.
    locks_by_asset: Mutex<BTreeMap<AssetType, Arc<tokio::sync::Mutex<Instant>>>>,
    pub(super) claims_released: Notify,
}

impl FundsWaitQueues {
    fn lock_for_asset(&self, asset: AssetType) -> Arc<tokio::sync::Mutex<Instant>> {
        let mut by_asset = self.locks_by_asset.lock();
        Arc::clone(by_asset.entry(asset).or_insert_with(|| Arc::new(Instant::now().into())))
    }
}

/// The reason why an operation cannot be funded yet: the asset, the required quantity and the kind of shortage.
struct FundingShortfall {
    asset: AssetType,
    required: Quantity,
    shortage: Shortage,
}

impl Account {
    /// Reserves at most `inputs_max` positions that cover `funds`. Extends `deadline` while waiting or merging makes
    /// progress.
    #[compiled_once]
    pub(super) async fn claim_funds(
        &self,
        funds: &[(AssetType, Quantity)],
        inputs_max: usize,
        deadline: &mut Instant,
    ) -> Result<Vec<Claim>, AccountFault> {
        if funds.iter().any(|(_, quantity)| !quantity.is_positive()) {
            return Err(BuildFault::from(Rejection::QuantityOutOfRange { part: Part::Output, index: 0 }).into());
        }
        let (mut queue_guard, mut is_current) = (None::<tokio::sync::OwnedMutexGuard<Instant>>, false);
        loop {
            let claims_released = self.funds_wait_queues.claims_released.notified();
            let FundingShortfall { asset, required, shortage } = match self.try_claim_funds(funds, inputs_max) {
                Ok(mut claims) => {
                    let leaves_change = |(claim, (_, required)): (&Claim, &(_, Quantity))| {
                        claim.outputs().iter().map(quantity_of).ne([*required])
                    };
                    if self.client.conceals_balances()
                        && let Some(index) = claims.iter().zip(funds).position(leaves_change)
                    {
                        self.split_off(claims.swap_remove(index), funds[index], *deadline).await?;
                        continue;
                    }
                    queue_guard.iter_mut().for_each(|queue_guard| **queue_guard = self.client.new_call_deadline());
                    return Ok(claims);
                }
                Err(shortfall) => shortfall,
            };
            let is_fragmented = matches!(shortage, Shortage::Fragmented { .. });
            if !is_fragmented && !self.owns_at_least(&asset, required) {
                if is_current {
                    return Err(shortage.into());
                }
                queue_guard = None;
                let head = self.client.position(Consistency::Linearizable).await?;
                self.wallet.wait_until_size(&self.client, head.size).await?;
                is_current = true;
            } else if queue_guard.is_none() {
                let queue_deadline =
                    **queue_guard.insert(self.funds_wait_queues.lock_for_asset(asset).lock_owned().await);
                *deadline = queue_deadline.max(*deadline);
            } else if Instant::now() >= *deadline {
                return Err(shortage.into());
            } else if !is_fragmented {
                let _woken = timeout(POLL_INTERVAL, claims_released).await;
            } else if self.merge_positions(asset, required).await? {
                *deadline = self.client.new_call_deadline();
            } else {
                sleep(self.client.jittered_backoff(1)).await;
            }
        }
    }

    /// Reserves positions for every asset in `funds`, without waiting. Reserves nothing if any asset cannot be covered.
    fn try_claim_funds(
        &self,
        funds: &[(AssetType, Quantity)],
        inputs_max: usize,
    ) -> Result<Vec<Claim>, FundingShortfall> {
        let fragmentation_error = |(asset, required)| FundingShortfall {
            asset,
            required,
            shortage: Shortage::Fragmented { wanted: required, inputs_max },
        };
        let mut claims = Vec::new();
        for &(asset, required) in funds {
            let claim = self
                .claim_exact_position(&asset, required)
                .map_or_else(|| self.wallet.select(&self.party(), &asset, required), Ok);
            let claim = claim.map_err(|shortage| FundingShortfall { asset, required, shortage })?;
            claims.push(claim);
        }
        let counts = claims.iter().map(|claim| claim.outputs().len());
        match counts.clone().zip(funds).max() {
            Some((2.., most_fragmented)) if counts.sum::<usize>() > inputs_max => {
                Err(fragmentation_error(*most_fragmented))
            }
            Some(_) | None => Ok(claims),
        }
    }

    /// Claims a position of exactly the required quantity, if the client conceals balances.
    fn claim_exact_position(&self, asset: &AssetType, required: Quantity) -> Option<Claim> {
        let positions = self.client.conceals_balances().then(|| self.wallet.positions(&self.party(), asset))?;
        positions.iter().filter(|it| quantity_of(it) == required).find_map(|it| self.wallet.claim(&[it.id]))
    }

    /// Tries to create a position of exactly the required quantity, in a transaction that only this party can read.
    async fn split_off(
        &self,
        claim: Claim,
        (asset, required): (AssetType, Quantity),
        deadline: Instant,
    ) -> Result<(), AccountFault> {
        if Instant::now() >= deadline {
            return Err(Shortage::Fragmented { wanted: required, inputs_max: 1 }.into());
        }
        let mut transaction = self.client.begin().await?;
        transaction.spend_all(claim.outputs()).transfer(self.party(), self.party(), asset, required);
        if !self.rearrange_positions(&transaction, claim).await? {
            sleep(self.client.jittered_backoff(1)).await;
        }
        Ok(())
    }

    /// Whether the party's positions cover a quantity, including the positions that are in use.
    fn owns_at_least(&self, asset: &AssetType, required: Quantity) -> bool {
        let positions = self.wallet.positions(&self.party(), asset);
        positions.iter().map(minor_units_of).fold(0, i128::saturating_add) >= required.minor_units()
    }

    /// Submits one transaction that merges the largest free positions, so that `required` can be paid with fewer
    /// inputs. Returns whether the merge committed.
    async fn merge_positions(&self, asset: AssetType, required: Quantity) -> Result<bool, AccountFault> {
        let mut transaction = self.client.begin().await?;
        let positions = self.wallet.positions(&self.party(), &asset).into_iter().rev();
        let free = positions.filter(|position| self.wallet.claim(&[position.id]).is_some());
        let merge = MergePlan::plan(free, required, transaction.context().limits.inputs_max);
        let ids: Vec<_> = merge.inputs.iter().map(|input| input.id).collect();
        let Some(claim) = self.wallet.claim(&ids).filter(|_| ids.len() > 1 || merge.split_amount.is_some()) else {
            return Ok(false);
        };
        merge.add_to(&mut transaction);
        self.rearrange_positions(&transaction, claim).await
    }

    /// Submits a merge or a split. Returns whether it committed.
    async fn rearrange_positions(&self, transaction: &TransactionBuilder, claim: Claim) -> Result<bool, AccountFault> {
        let (signed, _) = write::sign(&self.client, &*self.signer, vec![transaction.prepare()?]).await?;
        let outcome = self.submit(SignedSubmission::from_transactions(&signed), vec![claim]).await;
        match outcome {
            // Let the caller retry a transaction that was only outdated, until its deadline.
            Outcome::Refused { problem } if !outcome.is_valid_for_too_long() => Err(problem.into()),
            Outcome::Committed { .. }
            | Outcome::Refused { .. }
            | Outcome::Rejected { .. }
            | Outcome::Unknown { .. } => Ok(outcome.is_committed()),
        }
    }

    /// Returns the largest unclaimed positions that one transaction can merge without overflowing their total quantity.
    pub(super) fn mergeable_positions(&self, asset: &AssetType, inputs_max: usize) -> Vec<LiveOutput> {
        let mut free = self.wallet.positions(&self.party(), asset);
        free.retain(|position| self.wallet.claim(&[position.id]).is_some());
        while let [smallest, .., largest] = free.as_slice()
            && minor_units_of(smallest).checked_add(minor_units_of(largest)).is_none()
        {
            free.pop();
        }
        skip_overflowing(free.into_iter().rev()).take(inputs_max).collect()
    }
}

fn minor_units_of(position: &LiveOutput) -> i128 {
    quantity_of(position).minor_units()
}
