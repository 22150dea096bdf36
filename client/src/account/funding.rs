//! Claims the positions for an operation. Waits for concurrent operations and for the wallet, and merges where necessary.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ledger::rejection::Part;
use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity, Rejection};
use proto::convert::Consistency;
use seams::compiled_once;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::{Account, AccountFault, chain, outputs_of};
use crate::build_fault::BuildFault;
use crate::outcome::Outcome;
use crate::wallet::{Claim, Shortage};

/// How often the first waiting operation checks for funds that arrived, or were released outside this account.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The operations of an account that wait for positions.
#[derive(Debug, Default)]
pub(super) struct FundsQueues {
    /// A FIFO lock for each contended asset. Its value is a deadline that restarts whenever the queue advances, so that an
    /// operation does not time out merely because others were ahead of it.
    turns: Mutex<BTreeMap<AssetType, Arc<tokio::sync::Mutex<Instant>>>>,
    pub(super) claims_ended: Notify,
}

impl FundsQueues {
    fn of(&self, asset: AssetType) -> Arc<tokio::sync::Mutex<Instant>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(turns.entry(asset).or_insert_with(|| Arc::new(Instant::now().into())))
    }
}

/// The asset that keeps an operation from being funded now.
struct Obstacle {
    asset: AssetType,
    wanted: Quantity,
    shortage: Shortage,
}

impl Account {
    /// Claims at most `inputs_max` positions that cover `funds`. Extends `deadline` while waiting or merging makes progress.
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
        let (mut turn, mut is_current) = (None::<tokio::sync::OwnedMutexGuard<Instant>>, false);
        loop {
            let claims_ended = self.queues.claims_ended.notified();
            let Obstacle { asset, wanted, shortage } = match self.select(funds, inputs_max) {
                Ok(claims) => {
                    turn.iter_mut().for_each(|turn| **turn = self.client.deadline());
                    return Ok(claims);
                }
                Err(obstacle) => obstacle,
            };
            let is_fragmented = matches!(shortage, Shortage::Fragmented { .. });
            if !is_fragmented && !self.owns(&asset, wanted) {
                if is_current {
                    return Err(shortage.into());
                }
                turn = None;
                let head = self.client.position(Consistency::Linearizable).await?;
                self.wallet.wait_until_size(&self.client, head.size).await?;
                is_current = true;
            } else if turn.is_none() {
                let queue_deadline = **turn.insert(self.queues.of(asset).lock_owned().await);
                *deadline = queue_deadline.max(*deadline);
            } else if Instant::now() >= *deadline {
                return Err(shortage.into());
            } else if !is_fragmented {
                let _woken = timeout(POLL_INTERVAL, claims_ended).await;
            } else if self.consolidate(asset, wanted).await? {
                *deadline = self.client.deadline();
            } else {
                sleep(self.client.jittered_pause(1)).await;
            }
        }
    }

    /// Claims the funds of all assets, or of none.
    fn select(&self, funds: &[(AssetType, Quantity)], inputs_max: usize) -> Result<Vec<Claim>, Obstacle> {
        let fragmented =
            |(asset, wanted)| Obstacle { asset, wanted, shortage: Shortage::Fragmented { wanted, inputs_max } };
        let mut claims = Vec::new();
        for &(asset, wanted) in funds {
            let claim = self.wallet.select(&self.party(), &asset, wanted);
            let claim = claim.map_err(|shortage| Obstacle { asset, wanted, shortage })?;
            if claim.outputs().iter().map(units).try_fold(0, i128::checked_add).is_none() {
                return Err(fragmented((asset, wanted)));
            }
            claims.push(claim);
        }
        let counts = claims.iter().map(|claim| claim.outputs().len());
        match counts.clone().zip(funds).max() {
            Some((2.., most_fragmented)) if counts.sum::<usize>() > inputs_max => Err(fragmented(*most_fragmented)),
            Some(_) | None => Ok(claims),
        }
    }

    /// Whether the party's positions cover a quantity, including the positions that are in use.
    fn owns(&self, asset: &AssetType, wanted: Quantity) -> bool {
        let positions = self.wallet.positions(&self.party(), asset);
        positions.iter().map(units).fold(0, i128::saturating_add) >= wanted.minor_units()
    }

    /// Merges the largest free positions towards a single one that covers `wanted`. Returns whether the merge committed.
    async fn consolidate(&self, asset: AssetType, wanted: Quantity) -> Result<bool, AccountFault> {
        let mut transaction = self.client.begin().await?;
        let (inputs_max, positions) =
            (transaction.context().limits.inputs_max, self.wallet.positions(&self.party(), &asset));
        let (mut claims, mut missing) = (Vec::new(), wanted.minor_units());
        for position in positions.iter().rev() {
            if missing <= 0 || claims.len() == inputs_max || units(position) <= 0 {
                break;
            }
            if let Some(claim) = self.wallet.claim(&[position.id]) {
                claims.push(claim);
                missing -= units(position);
            }
        }
        let inputs = outputs_of(&claims);
        let Some((last, others @ [_, ..])) = inputs.split_last() else { return Ok(false) };
        let members = if wanted.minor_units().checked_sub(missing).is_some() {
            vec![transaction.spend_all(&inputs).prepare()?]
        } else {
            // the inputs of one transaction must not overflow, so only the necessary part of the last position is merged
            let split = transaction.clone().split(last, &[Quantity::new(units(last) + missing)]).prepare()?;
            chain(split, transaction.spend_all(others))?
        };
        match self.submit(self.sign(members).await?, claims).await {
            Outcome::Committed { .. } => Ok(true),
            outcome if outcome.needs_rebuild() => Ok(false),
            Outcome::Refused { problem } => Err(problem.into()),
            Outcome::Rejected { .. } | Outcome::Unknown { .. } => Ok(false),
        }
    }

    /// The largest free positions that one transaction can merge without an overflow.
    pub(super) fn mergeable(&self, asset: &AssetType, inputs_max: usize) -> Vec<LiveOutput> {
        let mut free = self.wallet.positions(&self.party(), asset);
        free.retain(|position| self.wallet.claim(&[position.id]).is_some());
        while let [smallest, .., largest] = free.as_slice()
            && units(smallest).checked_add(units(largest)).is_none()
        {
            free.pop();
        }
        let mut total = 0_i128;
        let fits = |position: &LiveOutput| total.checked_add(units(position)).inspect(|sum| total = *sum).is_some();
        free.into_iter().rev().filter(fits).take(inputs_max).collect()
    }
}

fn units(position: &LiveOutput) -> i128 {
    position.contract.value().map_or(0, |(_, quantity)| quantity.minor_units())
}
