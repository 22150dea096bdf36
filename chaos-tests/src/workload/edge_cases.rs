//! A client that submits valid transactions with extreme amounts and sizes, and signs the heads that it observes.
//!
//! Each case uses new parties and assets, so nothing competes with it, and a rejection is a violation.

use std::time::Duration;

use client::{Client, Key, LedgerMismatch, Outcome, Prepared, Problem, TransactionBuilder};
use ledger::view::LiveOutput;
use ledger::{AssetType, Command, Leg, Limits, Party, Quantity, Rejection, Sequence, Terms};

use crate::check::{Property, PropertyViolation};
use crate::rng::SeededRng;

/// Amounts so large that the sum of any two overflows a `Quantity`.
const HUGE_AMOUNTS: [i128; 4] = [1 << 126, (1 << 126) + 1, i128::MAX - 1, i128::MAX];
/// The probability, in thousandths, that an edge case uses the largest size that the ledger allows. It is low because
/// such transactions are slow to prove.
const AT_LIMIT_PER_MILLE: u32 = 40;
const ALLOCATION_VALIDITY: Duration = Duration::from_secs(30 * 86_400);
const ONE_UNIT: Quantity = Quantity::new(1);
const QUANTITY_MAX: Quantity = Quantity::new(i128::MAX);

/// A short sequence of valid transactions with extreme amounts or sizes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EdgeCase {
    HugeCommand,
    HugeSwap,
    HugeDebt,
    ManyPositions,
    ManyAssets,
    MixedGroup,
}

/// The reason why an edge case did not finish.
#[derive(Debug)]
pub(crate) enum EdgeCaseFault {
    /// A fault delayed or lost a request.
    Interrupted,
    Violated(PropertyViolation),
}

#[derive(Debug)]
pub(crate) struct EdgeCaseClient {
    client: Client,
    rng: SeededRng,
    at_limit_per_mille: u32,
    /// The keys of the current case's parties. The first party issues the assets.
    keys: [Key; 2],
    /// One more than the highest log position among the outcomes that this client has received.
    acknowledged_log_size: Sequence,
}

type StepResult<T = ()> = Result<T, EdgeCaseFault>;

impl EdgeCase {
    pub(crate) const ALL: [Self; 6] =
        [Self::HugeCommand, Self::HugeSwap, Self::HugeDebt, Self::ManyPositions, Self::ManyAssets, Self::MixedGroup];

    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::HugeCommand => "edge case: a command spends more than 128 bits can hold",
            Self::HugeSwap => "edge case: huge amounts are swapped and redeemed",
            Self::HugeDebt => "edge case: the largest debt is created and repaid",
            Self::ManyPositions => "edge case: many inputs and outputs",
            Self::ManyAssets => "edge case: many assets, grants and legs",
            Self::MixedGroup => "edge case: a group mixes issues and commands",
        }
    }
}

impl EdgeCaseClient {
    /// Creates an edge-case client. `client` must have `sign_observed_head` enabled.
    pub(crate) fn new(client: Client, rng: SeededRng) -> Self {
        Self {
            client,
            keys: new_keys(&rng),
            rng,
            at_limit_per_mille: AT_LIMIT_PER_MILLE,
            acknowledged_log_size: Sequence::default(),
        }
    }

    pub(crate) async fn run(&mut self, case: EdgeCase) -> StepResult {
        self.keys = new_keys(&self.rng);
        let [alice, bob] = self.keys.each_ref().map(Key::party);
        match case {
            EdgeCase::HugeCommand => self.run_huge_command(alice, bob).await,
            EdgeCase::HugeSwap => self.run_huge_swap(alice, bob).await,
            EdgeCase::HugeDebt => self.run_huge_debt(alice, bob).await,
            EdgeCase::ManyPositions => self.run_many_positions(alice, bob).await,
            EdgeCase::ManyAssets => self.run_many_assets(alice, bob).await,
            EdgeCase::MixedGroup => self.run_mixed_group(alice, bob).await,
        }
    }

    async fn run_huge_command(&mut self, from: Party, to: Party) -> StepResult {
        let (asset, held) = (self.asset(0), self.huge_quantity());
        for _ in 0..2 {
            self.commit(|it| it.issue(asset, from, held)).await?;
        }
        self.commit_command(Command::Transfer {
            asset,
            from,
            to,
            quantity: held.checked_add(ONE_UNIT).unwrap_or(QUANTITY_MAX),
        })
        .await
    }

    async fn run_huge_swap(&mut self, alice: Party, bob: Party) -> StepResult {
        let cash = Leg { payer: alice, receiver: bob, asset: self.asset(0), quantity: self.huge_quantity() };
        let bonds = Leg { payer: bob, receiver: alice, asset: self.asset(1), quantity: self.huge_quantity() };
        let terms = Terms { legs: vec![cash, bonds], nonce: self.rng.next_u64() };
        let expires_at = self.client.now().plus_millis(ALLOCATION_VALIDITY.as_secs() * 1_000);
        let issued =
            self.commit(|it| it.issue(cash.asset, alice, QUANTITY_MAX).issue(bonds.asset, bob, QUANTITY_MAX)).await?;
        let locked = self.commit(|it| it.spend(&issued[0]).propose(&terms, 0, expires_at)).await?;
        let settled = self.commit(|it| it.spend(&issued[1]).settle(&terms, &locked[..1])).await?;
        let received = settled.iter().filter(|output| output.contract.holder() == alice);
        self.commit(|it| it.spend_all(received).redeem(bonds.asset, alice, bonds.quantity)).await.map(drop)
    }

    async fn run_huge_debt(&mut self, alice: Party, bob: Party) -> StepResult {
        let asset = self.asset(0);
        let grant = self.commit(|it| it.grant(asset, alice)).await?[0];
        self.commit(|it| it.under_grant(&grant).transfer(alice, bob, asset, QUANTITY_MAX)).await?;
        let second = self.commit(|it| it.under_grant(&grant).transfer(alice, bob, asset, QUANTITY_MAX)).await?;
        let (credit, debt) = (&second[0], &second[1]);
        let repaid = self.commit(|it| it.spend(credit).transfer(bob, alice, asset, QUANTITY_MAX)).await?;
        self.commit(|it| it.spend(debt).spend_all(&repaid).revoke(&grant)).await.map(drop)
    }

    async fn run_many_positions(&mut self, from: Party, to: Party) -> StepResult {
        let Limits { outputs_max, inputs_max, command_inputs_max, .. } = Limits::V1;
        let (asset, count) = (self.asset(0), self.draw_size(outputs_max));
        let units_each = i128::MAX / count_to_i128(count);
        let issued =
            self.commit(|it| (0..count).fold(it, |it, _| it.issue(asset, from, Quantity::new(units_each)))).await?;
        let (spent, rest) = issued.split_at(inputs_max.min(count / 2));
        let sum_of = |positions: usize| Quantity::new(units_each * count_to_i128(positions));
        self.commit(|it| it.spend_all(spent).transfer(from, to, asset, sum_of(spent.len()))).await?;
        let quantity = sum_of(rest.len().min(command_inputs_max));
        self.commit_command(Command::Transfer { asset, from, to, quantity }).await
    }

    async fn run_many_assets(&mut self, payer: Party, receiver: Party) -> StepResult {
        let Limits { supply_max, references_max, legs_max, .. } = Limits::V1;
        let leg = |number| Leg { payer, receiver, asset: self.asset(number), quantity: self.huge_quantity() };
        let legs: Vec<Leg> = (0..self.draw_size(supply_max.min(references_max).min(legs_max))).map(leg).collect();
        let created = self
            .commit(|it| {
                legs.iter().fold(it, |it, leg| it.grant(leg.asset, payer).issue(leg.asset, payer, QUANTITY_MAX))
            })
            .await?;
        let [by_command, on_credit] = [0, 1].map(|nonce| Terms { legs: legs.clone(), nonce });
        self.commit_command(Command::Settle { terms: by_command }).await?;
        let grants = created.iter().filter(|output| output.contract.value().is_none());
        self.commit(|it| grants.fold(it, TransactionBuilder::under_grant).settle(&on_credit, &[])).await.map(drop)
    }

    /// Submits an atomic group in which every third transaction is a command that spends the funds issued by the two
    /// before it.
    async fn run_mixed_group(&mut self, from: Party, to: Party) -> StepResult {
        let (asset, mut members) = (self.asset(0), Vec::new());
        for number in 0..self.draw_size(Limits::V1.group_members_max) {
            members.push(match number % 3 {
                2 => self.prepare_command(Command::Transfer { asset, from, to, quantity: QUANTITY_MAX }).await?,
                _ => self
                    .client
                    .begin()
                    .await?
                    .issue(asset, from, self.huge_quantity())
                    .prepare()
                    .map_err(unexpected_failure)?,
            });
        }
        self.submit(client::group(members, &Limits::V1).map_err(unexpected_failure)?).await
    }

    fn asset(&self, number: usize) -> AssetType {
        let symbol = format!("EDGE{number}").parse().expect("letters and digits are a symbol");
        AssetType { issuer: self.keys[0].party(), symbol }
    }

    fn huge_quantity(&self) -> Quantity {
        self.rng.pick(&HUGE_AMOUNTS).copied().map_or(QUANTITY_MAX, Quantity::new)
    }

    fn draw_size(&self, limit: usize) -> usize {
        let small = self.rng.pick(&[3, 4, 5, 9]).copied();
        small.filter(|_| !self.rng.chance(self.at_limit_per_mille)).unwrap_or(limit)
    }

    /// Commits one transaction, and returns its outputs.
    async fn commit(
        &mut self,
        build: impl FnOnce(&mut TransactionBuilder) -> &mut TransactionBuilder,
    ) -> StepResult<Vec<LiveOutput>> {
        let mut transaction = self.client.begin().await?;
        let prepared = build(&mut transaction).prepare().map_err(unexpected_failure)?;
        let outputs = prepared.outputs();
        self.submit(vec![prepared]).await.map(|()| outputs)
    }

    async fn commit_command(&mut self, command: Command) -> StepResult {
        let prepared = self.prepare_command(command).await?;
        self.submit(vec![prepared]).await
    }

    async fn prepare_command(&self, command: Command) -> StepResult<Prepared> {
        match self.client.prepare_command(command, None).await {
            Err(client::AccountFault::Problem(problem)) => Err(problem.into()),
            prepared => prepared.map_err(unexpected_failure),
        }
    }

    async fn submit(&mut self, members: Vec<Prepared>) -> StepResult {
        let mut signed = Vec::new();
        for member in members {
            self.check_head(&member)?;
            let signers = member.required_signers().to_vec();
            let mut keys = self.keys.iter().filter(|key| signers.contains(&key.party()));
            signed.push(keys.try_fold(member, Prepared::sign).and_then(Prepared::finish).map_err(unexpected_failure)?);
        }
        let outcomes = self.client.submit_group(&signed).await;
        for outcome in &outcomes {
            if let Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } = outcome {
                self.acknowledged_log_size = self.acknowledged_log_size.max(record.sequence.plus(1));
            }
            // Treat a rejection as a violation unless a delay can cause it. The log replay checks whether such
            // rejections were justified.
            if let Some(rejection) = outcome.rejection()
                && !matches!(
                    rejection,
                    Rejection::Expired { .. } | Rejection::HeadUnknown { .. } | Rejection::GroupMemberRejected { .. }
                )
            {
                return Err(unexpected_failure(rejection));
            }
        }
        if outcomes.iter().all(Outcome::is_committed) { Ok(()) } else { Err(EdgeCaseFault::Interrupted) }
    }

    fn check_head(&self, member: &Prepared) -> StepResult {
        let size = member.body().seen_head.map(|head| head.size);
        if member.required_signers().len() != 1 || size >= Some(self.acknowledged_log_size) {
            return Ok(());
        }
        let message =
            format!("the SDK signed a head of size {size:?} after outcomes up to size {}", self.acknowledged_log_size);
        Err(EdgeCaseFault::Violated(PropertyViolation::new(Property::RealTime, message)))
    }
}

impl From<Problem> for EdgeCaseFault {
    fn from(problem: Problem) -> Self {
        if LedgerMismatch::of(&problem) != Some(LedgerMismatch::OtherIncarnation) {
            return Self::Interrupted;
        }
        Self::Violated(PropertyViolation::new(Property::AppendOnly, format!("the SDK reports a restore: {problem}")))
    }
}

fn new_keys(rng: &SeededRng) -> [Key; 2] {
    [(); 2].map(|()| Key::from_seed(rng.key_seed()))
}

fn count_to_i128(count: usize) -> i128 {
    i128::try_from(count).expect("a count fits in 128 bits")
}

fn unexpected_failure(reason: impl std::fmt::Display) -> EdgeCaseFault {
    EdgeCaseFault::Violated(PropertyViolation::new(Property::Outcomes, format!("a valid transaction failed: {reason}")))
}

#[cfg(test)]
mod tests {
    use client::testkit::LocalLedger;

    use super::*;

    #[tokio::test]
    async fn every_edge_case_commits_at_the_maximum_allowed_size() {
        let ledger = LocalLedger::new("edges");
        let client = ledger.client_builder().node(ledger.node()).sign_observed_head(true);
        let client = client.connect().expect("there is a node");
        let mut edges = EdgeCaseClient { at_limit_per_mille: 1_000, ..EdgeCaseClient::new(client, SeededRng::new(1)) };
        for case in EdgeCase::ALL {
            let result = Box::pin(edges.run(case)).await;
            assert!(result.is_ok(), "{case:?}: {result:?}");
        }
    }
}
