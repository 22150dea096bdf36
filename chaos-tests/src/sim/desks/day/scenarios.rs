//! The trading scenarios of a settlement day. Scenarios overlap and compete for the same scarce funds.

use std::ops::RangeInclusive;
use std::time::Duration;

use desk_engine::{QueuedAction, QueuedState};
use futures::future::join_all;
use tokio::time::sleep;

use super::requests::{Amount, CalendarDay, DayStep, GOLD, IN_HOUSE_TRADERS, InstructionSpec, UNFUNDED_SYMBOLS};
use super::users::{APPROVER_TOKEN, AUTHOR_TOKENS, DeskUsers, RETRY_PAUSE};
use crate::sim::desks::orders::{BOND, CASH, Trader};

/// The parties that trade during a settlement day.
pub(super) const FIRMS: [Trader; 4] = [Trader::Alice, Trader::Carol, Trader::Dave, Trader::Bob];
/// The range of delays that make a request race with a settlement, in milliseconds. A settlement takes about this long.
const RACE_MILLIS: RangeInclusive<u64> = 0..=90;

impl DeskUsers {
    /// Runs one randomly chosen scenario.
    pub(super) async fn act(self) {
        let (pair, pair_in_house) = (self.two_of(&FIRMS), self.two_of(&IN_HOUSE_TRADERS));
        match self.dice.between(0..=99) {
            0..=14 => {
                self.attend(self.with_options(InstructionSpec::new(QueuedAction::Pay, pair, self.cash(), None))).await
            }
            15..=19 => {
                let issue = InstructionSpec::new(QueuedAction::Issue, [Trader::Bank, pair[0]], self.cash(), None);
                self.attend(self.with_options(issue)).await;
            }
            20..=27 => {
                let swap = InstructionSpec::new(QueuedAction::Swap, pair_in_house, self.cash(), Some(self.bonds()));
                self.attend(self.with_options(swap)).await;
            }
            28..=52 => self.trade(pair).await,
            53..=66 => self.stop_at_the_last_moment(pair).await,
            67..=73 => self.equal_trades(pair).await,
            74..=78 => self.chain().await,
            79..=85 => self.circle().await,
            86..=94 => self.fund(pair[0], if self.dice.chance(600) { self.cash() } else { self.bonds() }).await,
            _ => self.ask_for_statement(pair[0]).await,
        }
    }

    /// Queues a large payment between two small payments, and then funds the payer in instalments.
    pub(super) async fn queue(self) {
        let (pair, part) = (self.two_of(&FIRMS), Amount { symbol: GOLD, units: 2_500 });
        let pay = |deliver, priority| {
            self.draft(InstructionSpec { priority, ..InstructionSpec::new(QueuedAction::Pay, pair, deliver, None) })
        };
        let small = [pay(part, 9), pay(part, 5)];
        let large = pay(part.plus(5_000), 5);
        for number in [small[0], large, small[1]] {
            self.keep(number).await;
        }
        let life = self.desk_of(pair[0]).life();
        if self.look(large).await.is_some() && self.model().dossiers[large].shown == Some(QueuedState::LackingFunds) {
            small.into_iter().for_each(|number| self.model().dossiers[number].yields_to = Some((large, life)));
        }
        for _ in 0..self.dice.between(2..=4) {
            self.fund(pair[0], part).await;
            self.pause(0..=2_500).await;
        }
    }

    /// Submits both sides of a trade at independent times. The two sides do not always match.
    async fn trade(&self, pair: [Trader; 2]) {
        let mut sides = InstructionSpec::sides(pair, self.bonds(), self.cash()).map(|side| self.with_options(side));
        let (date, common) = (sides[0].date, self.dice.between(0..=2));
        for side in &mut sides {
            side.common = self.dice.chance(400).then(|| common + u64::from(self.dice.chance(100)));
            side.date = if self.dice.chance(700) { date } else { side.date };
        }
        let [_, buyer] = &mut sides;
        buyer.tolerance = self.dice.chance(400).then(|| self.dice.between(0..=100));
        let difference = self.one_of(&[0, 0, 0, 0, buyer.tolerated() / 2, buyer.tolerated(), buyer.tolerated() + 1]);
        buyer.deliver.units = buyer.deliver.units + difference - if self.dice.chance(500) { 2 * difference } else { 0 };
        join_all(sides.map(|side| async move {
            self.pause(0..=2_000).await;
            self.attend(side).await;
        }))
        .await;
    }

    /// Holds, cancels or amends one side of a trade just as the other side arrives.
    async fn stop_at_the_last_moment(&self, pair: [Trader; 2]) {
        let sides = InstructionSpec::sides(pair, self.bonds(), self.small_cash());
        join_all(sides.map(|side| self.fund(side.party, side.deliver))).await;
        let first = usize::from(self.dice.chance(400));
        let [early, late] = [sides[first], sides[1 - first]].map(|side| self.draft(side));
        self.keep(early).await;
        let step =
            self.one_of(&[DayStep::Hold, DayStep::Cancel, DayStep::AmendDeliver(sides[first].deliver.plus(100))]);
        let stop = async {
            self.pause(RACE_MILLIS).await;
            self.send(early, step, self.author()).await
        };
        futures::join!(self.keep(late), stop);
    }

    /// Submits two identical sales and their purchases. Within one desk they match in submission order, unless a common
    /// reference determines the match.
    async fn equal_trades(&self, pair: [Trader; 2]) {
        // No other scenario uses this quantity.
        let security =
            Amount { symbol: BOND, units: 501 + u64::try_from(self.model().dossiers.len()).unwrap_or_default() };
        let [sale, purchase] = InstructionSpec::sides(pair, security, self.small_cash());
        let common = self.dice.chance(500).then(|| self.dice.number());
        let numbers = [sale, InstructionSpec { common, ..sale }, InstructionSpec { common, ..purchase }, purchase]
            .map(|it| self.draft(it));
        if sale.is_in_house() {
            self.model().dossiers[numbers[2]].partner = Some(numbers[usize::from(common.is_some())]);
        }
        for number in numbers {
            self.keep(number).await;
        }
    }

    /// Submits a chain of bond trades through the in-house traders. The last trade is submitted first, and the first
    /// seller receives its bonds last.
    async fn chain(&self) {
        let (security, cash) = (self.bonds(), self.small_cash());
        for pair in [[Trader::Dave, Trader::Bob], [Trader::Carol, Trader::Dave], [Trader::Alice, Trader::Carol]] {
            join_all(InstructionSpec::sides(pair, security, cash).map(|side| self.keep(self.draft(side)))).await;
        }
        self.fund(Trader::Alice, security).await;
    }

    /// Submits a cycle of payments, swaps or trades that offset each other, usually in assets that no party holds.
    /// Instructions in other assets also receive random changes.
    async fn circle(&self) {
        let parties =
            if self.dice.chance(300) { self.two_of(&IN_HOUSE_TRADERS).to_vec() } else { IN_HOUSE_TRADERS.to_vec() };
        let is_unheld = self.dice.chance(600);
        let [cash, security] = if is_unheld { UNFUNDED_SYMBOLS } else { [CASH, BOND] };
        let must_settle = self.may_net_all || parties.len() == 2;
        // Scale up a cycle that must remain unsettled, so that its instructions cannot offset those of other cycles.
        let factor = if is_unheld && !must_settle { 1_000_000 } else { 1 };
        let [cash, security] = [(cash, self.small_cash()), (security, self.bonds())]
            .map(|(symbol, amount)| Amount { symbol, units: amount.units * factor });
        let pairs = parties.iter().zip(parties.iter().cycle().skip(1)).map(|(from, to)| [*from, *to]);
        let has_security = self.dice.chance(600);
        let links = pairs.flat_map(|pair| match has_security {
            false => vec![InstructionSpec::new(QueuedAction::Pay, pair, cash, None)],
            true if self.dice.chance(500) => vec![InstructionSpec::new(QueuedAction::Swap, pair, security, Some(cash))],
            true => InstructionSpec::sides(pair, security, cash).to_vec(),
        });
        let links: Vec<InstructionSpec> = links.collect();
        join_all(links.into_iter().map(|link| async move {
            self.pause(0..=500).await;
            if !is_unheld {
                return self.attend(link).await;
            }
            let number = self.draft(link);
            self.model().dossiers[number].is_in_circle = must_settle;
            self.keep(number).await;
        }))
        .await;
    }

    /// Submits an instruction, and then changes, resubmits or reads it at random intervals.
    async fn attend(&self, mut written: InstructionSpec) {
        written.last_day = written.last_day.filter(|last| Some(*last) >= written.date);
        let number = self.draft(written);
        let keep = DayStep::Queue { written, hold: self.dice.chance(120) };
        for _ in 0..self.dice.between(1..=8) {
            match self.send(number, keep, self.author()).await {
                Some(_) => break,
                None => sleep(RETRY_PAUSE * 3).await,
            }
        }
        for _ in 0..self.dice.between(0..=4) {
            self.pause(if self.dice.chance(300) { RACE_MILLIS } else { 0..=4_000 }).await;
            let shown = self.model().dossiers[number].shown;
            let step = match self.dice.between(0..=99) {
                0..=59 if shown == Some(QueuedState::AwaitingApproval) => DayStep::Approve,
                0..=59 if shown == Some(QueuedState::OnHold) => DayStep::Release,
                0..=14 => DayStep::Hold,
                15..=22 => DayStep::Cancel,
                23..=29 => DayStep::AmendPriority(self.one_of(&[1, 9])),
                60..=66 => DayStep::AmendDeliver(written.deliver.plus(self.one_of(&[0, 1, 100, 100]))),
                67..=71 => DayStep::AmendDate(self.one_of(&[CalendarDay::First, CalendarDay::Second])),
                72..=83 => keep,
                84..=88 => {
                    self.reuse_reference(number).await;
                    continue;
                }
                _ => {
                    self.look(number).await;
                    continue;
                }
            };
            let token = if step == DayStep::Approve {
                self.one_of(&[AUTHOR_TOKENS[0], AUTHOR_TOKENS[1], APPROVER_TOKEN])
            } else {
                self.author()
            };
            self.send(number, step, token).await;
        }
    }

    fn with_options(&self, written: InstructionSpec) -> InstructionSpec {
        let days =
            [CalendarDay::First, CalendarDay::Second, CalendarDay::Second, CalendarDay::Second, CalendarDay::Third];
        InstructionSpec {
            date: self.dice.chance(350).then(|| self.one_of(&days)),
            last_day: self.dice.chance(300).then(|| self.one_of(&[days[0], days[0], days[1]])),
            priority: self.one_of(&[1, 5, 5, 5, 9]),
            ..written
        }
    }

    /// Picks one of a few cash amounts, so that trades from different scenarios can match. The largest amount needs
    /// approval, and the second largest needs it only if it has a tolerance.
    fn cash(&self) -> Amount {
        Amount { symbol: CASH, units: self.one_of(&[5_000, 10_000, 10_025, 20_000, 40_000, 50_000]) }
    }

    /// An amount that needs no approval.
    fn small_cash(&self) -> Amount {
        Amount { symbol: CASH, units: self.one_of(&[5_000, 10_000, 20_000]) }
    }

    fn bonds(&self) -> Amount {
        Amount { symbol: BOND, units: self.one_of(&[100, 200, 500]) }
    }

    fn one_of<T: Copy>(&self, items: &[T]) -> T {
        *self.dice.pick(items).expect("there is a choice")
    }

    fn two_of(&self, traders: &[Trader]) -> [Trader; 2] {
        let first = self.one_of(traders);
        [first, self.one_of(&Vec::from_iter(traders.iter().copied().filter(|other| *other != first)))]
    }

    async fn pause(&self, millis: RangeInclusive<u64>) {
        sleep(Duration::from_millis(self.dice.between(millis))).await;
    }
}
