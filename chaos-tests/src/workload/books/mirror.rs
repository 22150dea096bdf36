//! Maintains an application's copy of the balances from ledger events, and checks that copy against the ledger.

use std::collections::{BTreeMap, BTreeSet};

use client::holdings::snapshot;
use client::settle::{Account, Amount, Cursor, Error, ErrorKind, Event, State};
use futures::future::try_join_all;
use ledger::Party;

use super::Session;
use crate::check::{CheckResults, Property};

#[derive(Default)]
pub(super) struct BalanceMirror {
    /// The event cursor, as text, as a database would store it. `None` until the opening balances are read.
    cursor: Option<String>,
    totals: BTreeMap<Party, i128>,
    /// The party and reference of each settlement event received since the opening balances were read.
    settled_references: BTreeSet<(Party, String)>,
    /// The expected balance change for each party and reference.
    pub(super) expected_changes: BTreeMap<(Party, String), i128>,
    /// The party and reference of each successful write that started after the opening balances were read.
    acknowledged_writes: Vec<(Party, String)>,
    pub(super) reset_causes: Vec<ErrorKind>,
    pub(super) findings: CheckResults,
}

impl BalanceMirror {
    /// Returns the number of times that the mirrored balances have been reset, or `None` if the opening balances have
    /// yet to be read.
    pub(super) fn reset_count(&self) -> Option<usize> {
        self.cursor.as_ref().map(|_| self.reset_causes.len())
    }

    pub(super) fn record_acknowledged_write(
        &mut self,
        reset_count_at_start: Option<usize>,
        party: Party,
        reference: String,
    ) {
        if reset_count_at_start.is_some() && reset_count_at_start == self.reset_count() {
            self.acknowledged_writes.push((party, reference));
        }
    }

    pub(super) fn check(&mut self, property: Property, holds: bool, message: impl FnOnce() -> String) {
        self.findings.count_checks(property, 1);
        if !holds {
            self.findings.record_violation(property, message());
        }
    }

    fn apply(&mut self, event: &Event) {
        let (party, settlement, change) =
            (event.party(), event.settlement(), event.changes().iter().map(minor_units).sum::<i128>());
        *self.totals.entry(party).or_default() += change;
        self.cursor = Some(event.cursor().to_string());
        if let (State::Settled, [(_, reference), ..]) = (settlement.state(), settlement.references()) {
            let key = (party, reference.to_string());
            let is_requested = self.expected_changes.get(&key) == Some(&change) && settlement.time().is_some();
            self.check(Property::AsInstructed, is_requested, || format!("no write has requested {event:?}"));
            let is_new = self.settled_references.insert(key);
            self.check(Property::AtMostOnce, is_new, || format!("the books have {reference} twice"));
        }
    }

    fn check_balance(&mut self, party: Party, total: i128, source: &str) {
        let mirrored = self.totals[&party];
        self.check(Property::Balances, mirrored == total, || {
            format!("the events of {party:?} add up to {mirrored}, but {source} is {total}")
        });
    }
}

impl Session {
    /// Applies new events to the local copy of the balances, and checks that copy against the ledger.
    pub(super) async fn reconcile(&self) -> Result<(), Error> {
        let result = Box::pin(self.catch_up()).await;
        if let Err(kind @ (ErrorKind::Pruned | ErrorKind::Restored)) = result.as_ref().map_err(Error::kind) {
            // Check that the connection still works before resetting. Otherwise the error does not prove that the
            // stored cursor was refused.
            self.ledger.cursor().await?;
            let mut mirror = self.firm.mirror.lock();
            (mirror.cursor, mirror.settled_references, mirror.acknowledged_writes) = Default::default();
            mirror.reset_causes.push(kind);
        }
        result
    }

    async fn catch_up(&self) -> Result<(), Error> {
        let (mirror, rng) = (&self.firm.mirror, &self.firm.rng);
        let (mut after, acknowledged) = (self.stored_cursor().await?, mirror.lock().acknowledged_writes.len());
        let account = rng.pick(&self.accounts).expect("there are accounts");
        let (total, end, source) = if rng.chance(500) {
            let balance = account.balance(&self.asset).await?;
            (minor_units(balance.total()), balance.cursor().clone(), "its balance")
        } else {
            let (outputs, head) = snapshot(self.ledger.client(), &account.party()).await?;
            let values = outputs.iter().filter_map(|output| output.contract.value());
            (
                values.map(|(_, quantity)| quantity.minor_units()).sum(),
                self.ledger.cursor_at(&head),
                "the sum of its outputs",
            )
        };
        // Check at most two past balances. Each such query reads all later batches, so without a limit a lagging reader
        // might never catch up.
        let mut interruptions = 0..2;
        'resume: loop {
            let mut events = self.ledger.events(&self.accounts, Some(after))?.until(end.clone());
            while let Some(event) = events.next().await? {
                mirror.lock().apply(&event);
                if rng.chance(100) && interruptions.next().is_some() {
                    after = self.stored_cursor().await?;
                    let (party, total) = total_balance_at(account, &after).await?;
                    mirror.lock().check_balance(party, total, "its past balance");
                    continue 'resume;
                }
            }
            break;
        }
        let mut mirror = mirror.lock();
        mirror.cursor = Some(end.to_string());
        mirror.check_balance(account.party(), total, source);
        for write in mirror.acknowledged_writes.drain(..acknowledged).collect::<Vec<_>>() {
            let has_event = mirror.settled_references.contains(&write);
            mirror.check(Property::Delivery, has_event, || format!("the acknowledged write {write:?} has no event"));
        }
        Ok(())
    }

    /// Returns the stored cursor. If there is none, first reads the opening balances at the oldest, a recent or the
    /// newest position.
    async fn stored_cursor(&self) -> Result<Cursor, Error> {
        if let Some(text) = &self.firm.mirror.lock().cursor {
            return text.parse();
        }
        let cursor = match self.firm.rng.between(0..=2) {
            0 => self.ledger.earliest_cursor().await?,
            1 => self.ledger.cursor_at_time(self.ledger.now() - super::CALL_TIMEOUT).await?,
            _ => self.ledger.cursor().await?,
        };
        let totals = try_join_all(self.accounts.iter().map(|account| total_balance_at(account, &cursor))).await?;
        let mut mirror = self.firm.mirror.lock();
        (mirror.cursor, mirror.totals) = (Some(cursor.to_string()), BTreeMap::from_iter(totals));
        Ok(cursor)
    }
}

async fn total_balance_at(account: &Account, cursor: &Cursor) -> Result<(Party, i128), Error> {
    Ok((
        account.party(),
        account.balances_at(cursor).await?.iter().map(|balance| minor_units(balance.total())).sum(),
    ))
}

fn minor_units(amount: &Amount) -> i128 {
    amount.minor_units().parse().expect("the workload's amounts are small")
}
