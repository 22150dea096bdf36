//! The trading scenarios of a settlement day. Scenarios overlap and compete for the same scarce funds.

use std::ops::RangeInclusive;
use std::time::Duration;

use desk_engine::{QueuedAction, QueuedState};
use futures::future::join_all;
use tokio::time::sleep;

use super::requests::{
    Amount, CalendarDay, GOLD, IN_HOUSE_TRADERS, InstructionSpec, InstructionStep, UNFUNDED_SYMBOLS,
};
use super::users::{APPROVER_TOKEN, AUTHOR_TOKENS, DeskUsers, RETRY_PAUSE};
use crate::sim::desks::orders::{BOND, CASH, Trader};

/// The parties that trade during a settlement day.
pub(super) const FIRMS: [Trader; 4] = [Trader::Alice, Trader::Carol, Trader::Dave, Trader::Bob];
/// The range of delays that make a request race with a settlement, in milliseconds. A settlement takes about this long.
const RACE_MILLIS: RangeInclusive<u64> = 0..=90;

impl DeskUsers {
    /// Runs one randomly chosen scenario.
    pub(super) async fn run_random_scenario(self) {
        let (pair, pair_in_house) = (self.pick_two(&FIRMS), self.pick_two(&IN_HOUSE_TRADERS));
        match self.rng.between(0..=99) {
            0..=14 => {
                self.submit_and_modify(self.with_random_options(InstructionSpec::new(
                    QueuedAction::Pay,
                    pair,
                    self.random_cash(),
                    None,
                )))
                .await
            }
            15..=19 => {
                let issue =
                    InstructionSpec::new(QueuedAction::Issue, [Trader::Bank, pair[0]], self.random_cash(), None);
                self.submit_and_modify(self.with_random_options(issue)).await;
            }
            20..=27 => {
                let swap = InstructionSpec::new(
                    QueuedAction::Swap,
                    pair_in_house,
                    self.random_cash(),
                    Some(self.random_bonds()),
                );
                self.submit_and_modify(self.with_random_options(swap)).await;
            }
            28..=52 => self.submit_trade(pair).await,
            53..=66 => self.race_change_with_match(pair).await,
            67..=73 => self.submit_identical_trades(pair).await,
            74..=78 => self.submit_trade_chain().await,
            79..=85 => self.submit_netting_cycle().await,
            86..=94 => {
                self.fund(pair[0], if self.rng.chance(600) { self.random_cash() } else { self.random_bonds() }).await
            }
            _ => self.request_random_statement(pair[0]).await,
        }
    }

    /// Queues a large payment between two small payments, and then funds the payer in instalments.
    pub(super) async fn queue_large_payment(self) {
        let (pair, part) = (self.pick_two(&FIRMS), Amount { symbol: GOLD, minor_units: 2_500 });
        let pay = |deliver, priority| {
            self.draft_instruction(InstructionSpec {
                priority,
                ..InstructionSpec::new(QueuedAction::Pay, pair, deliver, None)
            })
        };
        let small = [pay(part, 9), pay(part, 5)];
        let large = pay(part.plus(5_000), 5);
        for number in [small[0], large, small[1]] {
            self.queue_instruction(number).await;
        }
        let start_and_crash_count = self.desk_of(pair[0]).start_and_crash_count();
        if self.fetch_and_check(large).await.is_some()
            && self.model().instructions[large].reported_state == Some(QueuedState::LackingFunds)
        {
            small.into_iter().for_each(|number| {
                self.model().instructions[number].queue_predecessor = Some((large, start_and_crash_count))
            });
        }
        for _ in 0..self.rng.between(2..=4) {
            self.fund(pair[0], part).await;
            self.pause(0..=2_500).await;
        }
    }

    /// Submits both sides of a trade at independent times. The two sides do not always match.
    async fn submit_trade(&self, pair: [Trader; 2]) {
        let mut sides = InstructionSpec::trade_sides(pair, self.random_bonds(), self.random_cash())
            .map(|side| self.with_random_options(side));
        let (date, common_reference) = (sides[0].settlement_date, self.rng.between(0..=2));
        for side in &mut sides {
            side.common_reference = self.rng.chance(400).then(|| common_reference + u64::from(self.rng.chance(100)));
            side.settlement_date = if self.rng.chance(700) { date } else { side.settlement_date };
        }
        let [_, buyer] = &mut sides;
        buyer.tolerance = self.rng.chance(400).then(|| self.rng.between(0..=100));
        let difference = self.pick(&[
            0,
            0,
            0,
            0,
            buyer.effective_tolerance() / 2,
            buyer.effective_tolerance(),
            buyer.effective_tolerance() + 1,
        ]);
        buyer.deliver_amount.minor_units =
            buyer.deliver_amount.minor_units + difference - if self.rng.chance(500) { 2 * difference } else { 0 };
        join_all(sides.map(|side| async move {
            self.pause(0..=2_000).await;
            self.submit_and_modify(side).await;
        }))
        .await;
    }

    /// Holds, cancels or amends one side of a trade just as the other side arrives.
    async fn race_change_with_match(&self, pair: [Trader; 2]) {
        let sides = InstructionSpec::trade_sides(pair, self.random_bonds(), self.random_small_cash());
        join_all(sides.map(|side| self.fund(side.party, side.deliver_amount))).await;
        let first = usize::from(self.rng.chance(400));
        let [early, late] = [sides[first], sides[1 - first]].map(|side| self.draft_instruction(side));
        self.queue_instruction(early).await;
        let step = self.pick(&[
            InstructionStep::Hold,
            InstructionStep::Cancel,
            InstructionStep::AmendDeliver(sides[first].deliver_amount.plus(100)),
        ]);
        let stop = async {
            self.pause(RACE_MILLIS).await;
            self.send(early, step, self.random_author()).await
        };
        futures::join!(self.queue_instruction(late), stop);
    }

    /// Submits two identical sales and their purchases. Within one desk they match in submission order, unless a common
    /// reference determines the match.
    async fn submit_identical_trades(&self, pair: [Trader; 2]) {
        // Use a unique quantity, so that no other scenario's trades match these trades.
        let security = Amount {
            symbol: BOND,
            minor_units: 501 + u64::try_from(self.model().instructions.len()).unwrap_or_default(),
        };
        let [sale, purchase] = InstructionSpec::trade_sides(pair, security, self.random_small_cash());
        let common_reference = self.rng.chance(500).then(|| self.rng.next_u64());
        let numbers = [
            sale,
            InstructionSpec { common_reference, ..sale },
            InstructionSpec { common_reference, ..purchase },
            purchase,
        ]
        .map(|it| self.draft_instruction(it));
        if sale.is_in_house() {
            self.model().instructions[numbers[2]].expected_match =
                Some(numbers[usize::from(common_reference.is_some())]);
        }
        for number in numbers {
            self.queue_instruction(number).await;
        }
    }

    /// Submits a chain of bond trades through the in-house traders. The last trade is submitted first, and the first
    /// seller receives its bonds last.
    async fn submit_trade_chain(&self) {
        let (security, cash) = (self.random_bonds(), self.random_small_cash());
        for pair in [[Trader::Dave, Trader::Bob], [Trader::Carol, Trader::Dave], [Trader::Alice, Trader::Carol]] {
            join_all(
                InstructionSpec::trade_sides(pair, security, cash)
                    .map(|side| self.queue_instruction(self.draft_instruction(side))),
            )
            .await;
        }
        self.fund(Trader::Alice, security).await;
    }

    /// Submits a cycle of payments, swaps or trades that offset each other, usually in assets that no party owns. If
    /// the cycle uses funded assets, its instructions are also changed at random.
    async fn submit_netting_cycle(&self) {
        let parties =
            if self.rng.chance(300) { self.pick_two(&IN_HOUSE_TRADERS).to_vec() } else { IN_HOUSE_TRADERS.to_vec() };
        let is_unheld = self.rng.chance(600);
        let [cash, security] = if is_unheld { UNFUNDED_SYMBOLS } else { [CASH, BOND] };
        let must_settle = self.allows_multilateral_netting || parties.len() == 2;
        // If this cycle must remain unsettled, scale up its amounts so that it cannot be netted against other cycles.
        let factor = if is_unheld && !must_settle { 1_000_000 } else { 1 };
        let [cash, security] = [(cash, self.random_small_cash()), (security, self.random_bonds())]
            .map(|(symbol, amount)| Amount { symbol, minor_units: amount.minor_units * factor });
        let pairs = parties.iter().zip(parties.iter().cycle().skip(1)).map(|(from, to)| [*from, *to]);
        let has_security = self.rng.chance(600);
        let links = pairs.flat_map(|pair| match has_security {
            false => vec![InstructionSpec::new(QueuedAction::Pay, pair, cash, None)],
            true if self.rng.chance(500) => vec![InstructionSpec::new(QueuedAction::Swap, pair, security, Some(cash))],
            true => InstructionSpec::trade_sides(pair, security, cash).to_vec(),
        });
        let links: Vec<InstructionSpec> = links.collect();
        join_all(links.into_iter().map(|link| async move {
            self.pause(0..=500).await;
            if !is_unheld {
                return self.submit_and_modify(link).await;
            }
            let number = self.draft_instruction(link);
            self.model().instructions[number].is_in_netting_cycle = must_settle;
            self.queue_instruction(number).await;
        }))
        .await;
    }

    /// Submits an instruction, and then changes, resubmits or reads it at random intervals.
    async fn submit_and_modify(&self, mut spec: InstructionSpec) {
        spec.last_day = spec.last_day.filter(|last| Some(*last) >= spec.settlement_date);
        let number = self.draft_instruction(spec);
        let queue_step = InstructionStep::Queue { spec, hold: self.rng.chance(120) };
        for _ in 0..self.rng.between(1..=8) {
            match self.send(number, queue_step, self.random_author()).await {
                Some(_) => break,
                None => sleep(RETRY_PAUSE * 3).await,
            }
        }
        for _ in 0..self.rng.between(0..=4) {
            self.pause(if self.rng.chance(300) { RACE_MILLIS } else { 0..=4_000 }).await;
            let reported_state = self.model().instructions[number].reported_state;
            let step = match self.rng.between(0..=99) {
                0..=59 if reported_state == Some(QueuedState::AwaitingApproval) => InstructionStep::Approve,
                0..=59 if reported_state == Some(QueuedState::OnHold) => InstructionStep::Release,
                0..=14 => InstructionStep::Hold,
                15..=22 => InstructionStep::Cancel,
                23..=29 => InstructionStep::AmendPriority(self.pick(&[1, 9])),
                60..=66 => InstructionStep::AmendDeliver(spec.deliver_amount.plus(self.pick(&[0, 1, 100, 100]))),
                67..=71 => InstructionStep::AmendDate(self.pick(&[CalendarDay::First, CalendarDay::Second])),
                72..=83 => queue_step,
                84..=88 => {
                    self.reuse_reference(number).await;
                    continue;
                }
                _ => {
                    self.fetch_and_check(number).await;
                    continue;
                }
            };
            let token = if step == InstructionStep::Approve {
                self.pick(&[AUTHOR_TOKENS[0], AUTHOR_TOKENS[1], APPROVER_TOKEN])
            } else {
                self.random_author()
            };
            self.send(number, step, token).await;
        }
    }

    fn with_random_options(&self, spec: InstructionSpec) -> InstructionSpec {
        let days =
            [CalendarDay::First, CalendarDay::Second, CalendarDay::Second, CalendarDay::Second, CalendarDay::Third];
        InstructionSpec {
            settlement_date: self.rng.chance(350).then(|| self.pick(&days)),
            last_day: self.rng.chance(300).then(|| self.pick(&[days[0], days[0], days[1]])),
            priority: self.pick(&[1, 5, 5, 5, 9]),
            ..spec
        }
    }

    /// Picks one of a few cash amounts, so that trades from different scenarios can match. The largest amount needs
    /// approval, and the second largest needs it only if it has a tolerance.
    fn random_cash(&self) -> Amount {
        Amount { symbol: CASH, minor_units: self.pick(&[5_000, 10_000, 10_025, 20_000, 40_000, 50_000]) }
    }

    /// Picks a random cash amount below the approval threshold.
    fn random_small_cash(&self) -> Amount {
        Amount { symbol: CASH, minor_units: self.pick(&[5_000, 10_000, 20_000]) }
    }

    fn random_bonds(&self) -> Amount {
        Amount { symbol: BOND, minor_units: self.pick(&[100, 200, 500]) }
    }

    fn pick<T: Copy>(&self, items: &[T]) -> T {
        *self.rng.pick(items).expect("there is a choice")
    }

    fn pick_two(&self, traders: &[Trader]) -> [Trader; 2] {
        let first = self.pick(traders);
        [first, self.pick(&Vec::from_iter(traders.iter().copied().filter(|other| *other != first)))]
    }

    async fn pause(&self, millis: RangeInclusive<u64>) {
        sleep(Duration::from_millis(self.rng.between(millis))).await;
    }
}
