//! The reference model of a settlement day. It tracks every possible version of each instruction, and checks each
//! settlement against those versions.
//!
//! A request adds the versions that it could produce, and its response removes the versions that it rules out. Without
//! a response, all versions remain possible. Requests for one instruction are sequential, and the model reads the
//! ledger before each request starts and before it completes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use desk_engine::{QueuedAction, QueuedState};
use ledger::{EventKind, Limits, LogTime, Party, SettlementEvent, TermsId, TransactionId};
use state::BatchRecord;

use super::requests::{CalendarDay, InstructionSpec, InstructionStep, QueuedVersion, instruction_number};
use super::transfers::{self, Transfer};
use crate::check::Property;
use crate::sim::desks::books::is_desk_marker;
use crate::sim::desks::hosts::DeskHost;
use crate::sim::desks::orders::{Trader, asset};
use crate::sim::observations::Observations;
use crate::sim::world::Simulation;

/// The maximum time after midnight within which a transaction sent before midnight may commit, in a run without faults.
const IN_FLIGHT_TIME_MAX: Duration = Duration::from_secs(3);

/// The possible versions of an instruction. `None` means that the instruction was not queued.
pub(super) type PossibleVersions = Vec<Option<QueuedVersion>>;

/// The model's record of one instruction.
#[derive(Debug)]
pub(super) struct TrackedInstruction {
    /// The instruction as it was first submitted.
    pub(super) original: InstructionSpec,
    pub(super) desk: DeskHost,
    pub(super) possible_versions: PossibleVersions,
    pub(super) settlement_transaction: Option<TransactionId>,
    /// The state that the desk last reported for the instruction.
    pub(super) reported_state: Option<QueuedState>,
    /// The number of the matching instruction that the desk last reported.
    pub(super) reported_match: Option<usize>,
    /// The only trade instruction that this instruction may match.
    pub(super) expected_match: Option<usize>,
    /// The number of the instruction that must be funded first, and the desk's start and crash count when that order
    /// was observed. The order no longer applies after the desk restarts.
    pub(super) queue_predecessor: Option<(usize, u64)>,
    /// Whether the instruction is part of a cycle that netting must settle.
    pub(super) is_in_netting_cycle: bool,
    /// Whether a crash interrupted a change that may have withdrawn the instruction's offer. The desk then puts the
    /// instruction on hold.
    pub(super) has_interrupted_change: bool,
}

impl TrackedInstruction {
    pub(super) fn versions(&self) -> impl Iterator<Item = &QueuedVersion> {
        self.possible_versions.iter().flatten()
    }

    pub(super) fn is_open(&self) -> bool {
        self.reported_state.is_some_and(|state| !state.is_final())
    }
}

#[derive(Debug)]
pub(super) struct DayModel {
    pub(super) world: Simulation,
    observations: Observations,
    /// The virtual time at which the second day begins.
    pub(super) midnight: Duration,
    /// The log time at which the second day begins.
    second_day_start: LogTime,
    log_time: LogTime,
    /// Whether the ledger prunes its history. If so, a desk may miss the outcome of an instruction and put it on hold.
    pub(super) prunes_history: bool,
    pub(super) instructions: Vec<TrackedInstruction>,
    pub(super) transfers: Vec<Transfer>,
    /// The number of the seller's instruction for each offer on the ledger, by the offer's terms id.
    sale_numbers_by_terms: BTreeMap<TermsId, usize>,
    /// The last batch that was read.
    last_read_batch: u64,
}

impl DayModel {
    pub(super) fn new(
        world: &Simulation,
        observations: Observations,
        (midnight, second_day_start): (Duration, LogTime),
        prunes_history: bool,
    ) -> Self {
        let (instructions, transfers, offers) = Default::default();
        Self {
            world: world.clone(),
            observations,
            midnight,
            prunes_history,
            instructions,
            transfers,
            sale_numbers_by_terms: offers,
            last_read_batch: 0,
            second_day_start,
            log_time: LogTime::ZERO,
        }
    }

    /// Counts one check of `property`, and records a violation if `holds` is false.
    pub(super) fn check(&self, property: Property, holds: bool, message: impl FnOnce() -> String) {
        self.world.count_checks(property, 1);
        if !holds {
            self.world.record_violation(property, message());
        }
    }

    /// Returns the earliest and the latest day that a desk may report as today. A desk never passes midnight before the
    /// ledger does, and without faults it follows soon afterwards.
    pub(super) fn current_day_range(&self) -> [CalendarDay; 2] {
        let must_know = self.world.now() > self.midnight + IN_FLIGHT_TIME_MAX && self.world.fault_count() == 0;
        [must_know, self.log_time >= self.second_day_start]
            .map(|is_past| if is_past { CalendarDay::Second } else { CalendarDay::First })
    }

    /// Adds an instruction to the model and returns its number.
    pub(super) fn add_instruction(&mut self, original: InstructionSpec, desk: DeskHost) -> usize {
        let (settlement_transaction, reported_state, reported_match, expected_match, queued_behind) =
            Default::default();
        let (possible_versions, is_in_cycle) = (vec![None], false);
        let instruction = TrackedInstruction {
            original,
            desk,
            possible_versions,
            settlement_transaction,
            reported_state,
            reported_match,
            expected_match,
            queue_predecessor: queued_behind,
            is_in_netting_cycle: is_in_cycle,
            has_interrupted_change: false,
        };
        self.instructions.push(instruction);
        self.instructions.len() - 1
    }

    /// Records that a step may take effect from now on. Returns the instruction's possible versions before and after
    /// the step.
    pub(super) fn begin_step(
        &mut self,
        number: usize,
        step: InstructionStep,
        token: &'static str,
    ) -> [PossibleVersions; 2] {
        let instruction = &mut self.instructions[number];
        let before = instruction.possible_versions.clone();
        let after: PossibleVersions = before
            .iter()
            .map(|it| QueuedVersion::apply_step(it.as_ref(), step, token))
            .filter(Option::is_some)
            .collect();
        for version in after.iter().filter(|_| instruction.settlement_transaction.is_none()) {
            if !instruction.possible_versions.contains(version) {
                instruction.possible_versions.push(version.clone());
            }
        }
        [before, after]
    }

    /// Retains only the versions that are consistent with a response. Reports a violation if there are none.
    pub(super) fn narrow_versions(
        &mut self,
        number: usize,
        is_allowed: impl Fn(&Option<QueuedVersion>) -> bool,
        response: &str,
    ) {
        let TrackedInstruction { possible_versions, settlement_transaction, .. } = &self.instructions[number];
        let allowed: PossibleVersions = possible_versions.iter().filter(|it| is_allowed(it)).cloned().collect();
        self.check(Property::CorrectResponses, !allowed.is_empty(), || {
            format!("instruction {number} {response}, but it is one of {possible_versions:?}, and has settled in {settlement_transaction:?}")
        });
        if !allowed.is_empty() {
            self.instructions[number].possible_versions = allowed;
        }
    }

    /// Reads and checks the batches that were applied since the last call.
    pub(super) fn read_ledger(&mut self) {
        while let Some(batch) = self.observations.batch(self.last_read_batch + 1) {
            (self.last_read_batch, self.log_time) = (self.last_read_batch + 1, batch.head.log_time);
            self.read_batch(&batch);
        }
    }

    fn read_batch(&mut self, batch: &BatchRecord) {
        let transactions = batch.records.iter().zip(batch.transactions(&Limits::V1).unwrap_or_default());
        for (record, received) in transactions.filter(|(record, _)| record.outcome.is_committed()) {
            let transfer = Transfer::from_body(self.last_read_batch, record.log_time, &received.transaction().body);
            let (settlements, others): (Vec<_>, Vec<_>) = record
                .events(&received)
                .into_iter()
                .partition(|event| matches!(event.kind, EventKind::Paid | EventKind::Issued | EventKind::Settled));
            self.check_net_changes(&transfer, &settlements);
            self.transfers.push(transfer);
            for offer in others.iter().filter(|event| event.kind == EventKind::Proposed) {
                self.sale_numbers_by_terms.extend(offer.terms.zip(referenced_instructions(offer).next()));
            }
            settlements.iter().filter(|event| !is_desk_marker(event)).for_each(|event| self.check_settlement(event));
        }
    }

    /// Checks that a transaction's net balance changes equal its declared legs, which the ledger does not enforce. Only
    /// the issuer's balance may change by a different amount.
    fn check_net_changes(&self, transfer: &Transfer, settlements: &[SettlementEvent]) {
        let Some(first_settlement) = settlements.first() else { return };
        let [mut legs, mut moved] =
            [transfers::changes_from_legs(settlements.iter().flat_map(|it| &it.legs)), transfer.total_changes.clone()];
        for changes in [&mut legs, &mut moved] {
            changes.retain(|(party, _), _| *party != Trader::Bank.party());
        }
        self.check(Property::AsInstructed, legs == moved, || {
            format!(
                "the net changes of transaction {} differ from its legs: {moved:?}, {legs:?}",
                first_settlement.transaction
            )
        });
    }

    fn check_settlement(&mut self, event: &SettlementEvent) {
        let seller = event.terms.and_then(|terms| self.sale_numbers_by_terms.get(&terms).copied());
        let numbers = Vec::from_iter(referenced_instructions(event).chain(seller).collect::<BTreeSet<usize>>());
        let changes = transfers::changes_from_legs(&event.legs);
        let allowed: Vec<Vec<QueuedVersion>> =
            numbers.iter().map(|number| self.check_may_settle(*number, event)).collect();
        let mut matching_versions: Vec<PossibleVersions> = vec![Vec::new(); numbers.len()];
        match allowed.as_slice() {
            [] => {
                let is_funding = event.legs.iter().all(|leg| leg.payer == Trader::Bank.party());
                return self.check(Property::AsInstructed, is_funding, || format!("nobody has asked for {event:?}"));
            }
            [versions] => {
                let fits =
                    |it: &&QueuedVersion| it.spec.action != QueuedAction::Trade && it.spec.balance_changes() == changes;
                matching_versions[0].extend(versions.iter().filter(fits).cloned().map(Some));
            }
            [first_versions, others] => {
                let fits = |buyer: &InstructionSpec, seller: &InstructionSpec| {
                    buyer.matches_sale(seller) && seller.balance_changes() == changes
                };
                for (one, other) in first_versions.iter().flat_map(|one| others.iter().map(move |other| (one, other))) {
                    if fits(&one.spec, &other.spec) || fits(&other.spec, &one.spec) {
                        matching_versions[0].push(Some(one.clone()));
                        matching_versions[1].push(Some(other.clone()));
                    }
                }
                self.check_match(&numbers, seller.is_some());
            }
            _ => {}
        }
        let is_as_written =
            allowed.iter().any(Vec::is_empty) || matching_versions.iter().all(|versions| !versions.is_empty());
        self.check(Property::AsInstructed, is_as_written, || {
            format!("instructions {numbers:?} settle other than they are written: {:?}, {allowed:?}", event.legs)
        });
        for (number, versions) in numbers.into_iter().zip(matching_versions) {
            let instruction = &mut self.instructions[number];
            instruction.settlement_transaction = Some(event.transaction);
            if !versions.is_empty() {
                instruction.possible_versions.retain(|version| versions.contains(version));
            }
        }
    }

    /// Checks that an instruction is allowed to settle now, and returns the possible versions of it that allow
    /// settlement.
    fn check_may_settle(&self, number: usize, event: &SettlementEvent) -> Vec<QueuedVersion> {
        let (instruction, [_, today]) = (&self.instructions[number], self.current_day_range());
        self.check(Property::AtMostOnce, instruction.settlement_transaction.is_none(), || {
            format!(
                "instruction {number} settles in {:?}, and again in {}",
                instruction.settlement_transaction, event.transaction
            )
        });
        let has_ended = matches!(instruction.reported_state, Some(QueuedState::Cancelled | QueuedState::Expired));
        self.check(Property::CorrectResponses, !has_ended, || {
            format!("instruction {number} settles after {:?}", instruction.reported_state)
        });
        let allowed: Vec<QueuedVersion> =
            instruction.versions().filter(|it| it.blocking_reason(today).is_none()).cloned().collect();
        self.check(Property::AsInstructed, !allowed.is_empty(), || {
            let reason =
                instruction.versions().find_map(|it| it.blocking_reason(today)).unwrap_or("although it was refused");
            format!("instruction {number} settles {reason}: {:?}", instruction.possible_versions)
        });
        // Allow settlement after the last day only in runs with faults, which can delay a transaction that was sent in
        // time. The desk must report `settling` during the delay.
        let is_late = instruction.original.last_day == Some(CalendarDay::First)
            && self.world.now() > self.midnight + IN_FLIGHT_TIME_MAX;
        self.check(Property::AsInstructed, !is_late || self.world.fault_count() > 0, || {
            format!("instruction {number} settles after its last day")
        });
        self.check_queue_order(number, instruction);
        for (applies, label) in [
            (true, "an instruction settles"),
            (
                instruction.reported_state == Some(QueuedState::LackingFunds),
                "an instruction settles after a shortfall",
            ),
            (allowed.iter().any(|it| it.is_approved.is_some()), "an instruction settles after its approval"),
            (
                instruction.reported_state == Some(QueuedState::NotDue),
                "an instruction settles when its date has come",
            ),
            (instruction.is_in_netting_cycle, "a part of a circle settles"),
        ] {
            applies.then(|| self.world.tally(label));
        }
        allowed
    }

    /// Checks that incoming funds were reserved for the first instruction in the queue. A desk loses its reservations
    /// when it restarts.
    fn check_queue_order(&self, number: usize, instruction: &TrackedInstruction) {
        let Some((ahead, _)) = instruction
            .queue_predecessor
            .filter(|(_, start_and_crash_count)| *start_and_crash_count == instruction.desk.start_and_crash_count())
        else {
            return;
        };
        let TrackedInstruction { original, settlement_transaction, .. } = &self.instructions[ahead];
        let (left, _) =
            transfers::balance(&self.transfers, (original.party.party(), asset(original.deliver_amount.symbol)));
        self.world.tally("a small payment waits for a large one");
        self.check(
            Property::Recovery,
            settlement_transaction.is_some() || left >= original.deliver_amount.minor_units.into(),
            || format!("instruction {number} takes the funds that {ahead} waits for"),
        );
    }

    fn check_match(&self, numbers: &[usize], has_offer: bool) {
        self.world.tally(if has_offer { "a trade settles between two desks" } else { "a trade settles at one desk" });
        for expected_match in numbers.iter().filter_map(|number| self.instructions[*number].expected_match) {
            self.world.tally("a trade finds its match among equal ones");
            self.check(Property::AsInstructed, numbers.contains(&expected_match), || {
                format!("trades {numbers:?} have matched, although {expected_match} comes first")
            });
        }
    }

    pub(super) const fn newest_batch(&self) -> u64 {
        self.last_read_batch
    }

    /// Returns a party's current unlocked balance of an asset.
    pub(super) fn free_balance(&self, party: Party, symbol: &str) -> i128 {
        let (held, locked) = transfers::balance(&self.transfers, (party, asset(symbol)));
        held - locked
    }
}

/// Returns the numbers of the instructions whose references appear in `event`.
fn referenced_instructions(event: &SettlementEvent) -> impl Iterator<Item = usize> {
    event.references.iter().filter_map(|(_, reference)| instruction_number(reference.as_str()))
}
