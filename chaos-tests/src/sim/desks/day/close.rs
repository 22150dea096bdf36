//! Closes a settlement day after the last fault. Every instruction that can settle must do so, first with the existing
//! funds and then with sufficient funds.

use std::collections::BTreeMap;
use std::time::Duration;

use desk_engine::{QueuedAction, QueuedState};
use futures::future::join_all;
use tokio::time::sleep;

use super::model::{DayModel, TrackedInstruction};
use super::requests::{Amount, CalendarDay, DayStep, InstructionSpec, UNFUNDED_SYMBOLS};
use super::scenarios::FIRMS;
use super::users::{APPROVER_TOKEN, AUTHOR_TOKENS, DeskUsers, RETRY_PAUSE};
use crate::check::Property;
use crate::sim::desks::orders::Trader;

/// The interval at which open instructions are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of polls after which every instruction that can settle must have settled.
const POLLS_MAX: usize = 30;

impl DeskUsers {
    pub(super) async fn close(&self) {
        let count = self.model().dossiers.len();
        join_all((0..count).map(|number| self.let_go(number))).await;
        self.until_at_rest().await;
        let mut needed = BTreeMap::<(Trader, &'static str), u64>::new();
        for (payer, amount) in self.model().open().flat_map(|(_, _, written)| funded(&written)) {
            *needed.entry((payer, amount.symbol)).or_default() += amount.units;
        }
        needed.retain(|(_, symbol), _| !UNFUNDED_SYMBOLS.contains(symbol));
        join_all(needed.into_iter().map(|((payer, symbol), units)| self.fund(payer, Amount { symbol, units }))).await;
        self.until_at_rest().await;
        for trader in FIRMS {
            while self.statement(trader, None, None).await.is_none() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Approves an instruction, and usually releases it. The responses narrow the model down to one version of the
    /// instruction.
    async fn let_go(&self, number: usize) {
        while self.look(number).await.is_none() {
            sleep(RETRY_PAUSE).await;
        }
        let stays_held = self.dice.chance(200) && self.model().dossiers[number].versions().all(|it| it.is_held);
        let steps = [(DayStep::Approve, APPROVER_TOKEN), (DayStep::Release, AUTHOR_TOKENS[0])];
        for (step, token) in steps.into_iter().take(if stays_held { 1 } else { 2 }) {
            while self.model().dossiers[number].is_open() && self.send(number, step, token).await.is_none() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn until_at_rest(&self) {
        let mut stuck = None;
        for _ in (0..POLLS_MAX).take_while(|_| self.world.violated().is_none()) {
            sleep(POLL_INTERVAL).await;
            let open: Vec<usize> = self.model().open().map(|(number, ..)| number).collect();
            join_all(open.into_iter().map(|number| self.look(number))).await;
            stuck = self.model().stuck();
            if stuck.is_none() {
                break;
            }
        }
        self.model().check(Property::Recovery, stuck.is_none(), || stuck.unwrap_or_default());
    }
}

impl DayModel {
    fn open(&self) -> impl Iterator<Item = (usize, &TrackedInstruction, InstructionSpec)> {
        let open = self.dossiers.iter().enumerate().filter(|(_, dossier)| dossier.is_open());
        open.filter_map(|(number, dossier)| Some((number, dossier, dossier.versions().next()?.written)))
    }

    /// Describes an open instruction that has no valid reason to wait, if there is one.
    fn stuck(&self) -> Option<String> {
        let (number, dossier, written) =
            self.open().find(|(_, dossier, written)| !self.has_reason(dossier, written))?;
        Some(format!("instruction {number} could settle, and stays {:?}: {written:?}", dossier.shown?))
    }

    fn has_reason(&self, dossier: &TrackedInstruction, written: &InstructionSpec) -> bool {
        let Some(state) = dossier.shown else { return true };
        match state {
            _ if dossier.settled_in.is_some() || written.last_day == Some(CalendarDay::First) => false,
            QueuedState::AwaitingApproval | QueuedState::OnHold | QueuedState::NotDue => {
                let members = [Some(dossier), dossier.shown_partner.and_then(|partner| self.dossiers.get(partner))];
                members
                    .into_iter()
                    .flatten()
                    .flat_map(TrackedInstruction::versions)
                    .any(|it| it.obstacle(CalendarDay::Second).is_some())
            }
            QueuedState::Unmatched => !dossier.is_in_circle && !self.has_free_match(written),
            QueuedState::LackingFunds => !dossier.is_in_circle && funded(written).any(|need| self.is_short(need)),
            QueuedState::Settling => false,
            QueuedState::Settled | QueuedState::Cancelled | QueuedState::Expired => true,
        }
    }

    /// Whether `purchase` matches a sale that no other buyer has taken. A seller at another desk does not know that a
    /// buyer has taken its offer.
    fn has_free_match(&self, purchase: &InstructionSpec) -> bool {
        let is_unmatched = |dossier: &TrackedInstruction| dossier.shown == Some(QueuedState::Unmatched);
        let is_taken = |sale: usize| self.open().any(|(_, other, _)| other.shown_partner == Some(sale));
        self.open().any(|(number, dossier, sale)| is_unmatched(dossier) && purchase.buys(&sale) && !is_taken(number))
    }

    /// Whether instructions may legitimately wait on this account, because its free balance cannot cover the largest
    /// waiting instruction plus the funds reserved for two-legged instructions.
    fn is_short(&self, (payer, Amount { symbol, .. }): (Trader, Amount)) -> bool {
        let lacking = self.open().filter(|(_, dossier, _)| dossier.shown == Some(QueuedState::LackingFunds));
        let (mut earmarked, mut largest) = (0, 0);
        for (_, _, written) in lacking {
            let needs = funded(&written).filter(|(other, need)| (*other, need.symbol) == (payer, symbol));
            let units: u64 = needs.map(|(_, need)| need.units).sum();
            // a matched trade counts once, with the payer's side
            let is_own_side = written.action == QueuedAction::Swap || written.party == payer;
            if funded(&written).count() == 1 {
                largest = largest.max(units);
            } else if is_own_side {
                earmarked += units;
            }
        }
        i128::from(earmarked + largest) > self.free(payer.party(), symbol)
    }
}

/// Returns the maximum amounts that an instruction's own desk has to fund, by payer.
fn funded(written: &InstructionSpec) -> impl Iterator<Item = (Trader, Amount)> + use<> {
    written.deliveries().take(if written.action == QueuedAction::Issue {
        0
    } else {
        1 + usize::from(written.is_in_house())
    })
}
