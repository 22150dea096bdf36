//! The Python binding of the in-memory test ledger.

use std::iter::repeat_n;
use std::sync::Arc;
use std::time::Duration;

use client::settle;
use client::testkit::{self, LocalNode, Mishap};
use pyo3::prelude::*;
use seams::{Clock, SystemClock};

use crate::call::Call;
use crate::connection::Ledger;
use crate::failure::BindingResult;
use crate::runtime::ProcessBound;

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct LocalLedger(ProcessBound<LocalLedgerState>);

struct LocalLedgerState {
    name: String,
    ledger: testkit::LocalLedger,
    node: Arc<LocalNode>,
}

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Backup(testkit::LocalBackup);

#[pymethods]
impl LocalLedger {
    #[new]
    fn new(name: String) -> Self {
        let ledger = testkit::LocalLedger::new(&name);
        // Give the test ledger an incarnation id, which clients need to detect a restore from backup.
        ledger.set_incarnation([1; 16]);
        // Advance the test ledger's clock to the system time, because applications compute `not_after` deadlines from
        // the system clock.
        let lag_ms = SystemClock.unix_millis().saturating_sub(ledger.clock().unix_millis());
        ledger.clock().advance(Duration::from_millis(lag_ms));
        Self(ProcessBound::new(LocalLedgerState { name, node: ledger.node(), ledger }))
    }

    fn connect(&self, timeout_ms: u64) -> BindingResult<Call> {
        let local = self.0.get()?;
        let (node, clock) = (Arc::clone(&local.node), local.ledger.clock());
        let builder = settle::Ledger::builder(&local.name).client(|client| client.node(node).clock(clock));
        Ok(Ledger::open(builder, timeout_ms))
    }

    fn trusted(&self) -> BindingResult<String> {
        self.0.get().map(|local| local.ledger.trusted().to_string())
    }

    fn now(&self) -> BindingResult<u64> {
        self.0.get().map(|local| local.ledger.clock().unix_millis())
    }

    fn advance(&self, millis: u64) -> BindingResult<()> {
        self.0.get().map(|local| local.ledger.clock().advance(Duration::from_millis(millis)))
    }

    fn lose_responses(&self, count: u16) -> BindingResult<()> {
        self.0.get().map(|local| local.node.plan(repeat_n(Mishap::LoseAnswer, count.into())))
    }

    fn lose_requests(&self, count: u16) -> BindingResult<()> {
        self.0.get().map(|local| local.node.plan(repeat_n(Mishap::LoseRequest, count.into())))
    }

    fn hold_writes(&self) -> BindingResult<()> {
        self.0.get().map(|local| local.node.hold_submissions())
    }

    fn backup(&self) -> BindingResult<Backup> {
        self.0.get().map(|local| Backup(local.ledger.backup()))
    }

    fn restore(&self, backup: &Backup) -> BindingResult<()> {
        self.0.get().map(|local| local.ledger.restore(&backup.0))
    }

    fn stop(&self) -> BindingResult<()> {
        self.0.get().map(|local| local.node.stop())
    }

    fn recover(&self) -> BindingResult<()> {
        let node = &self.0.get()?.node;
        node.forget_plans();
        node.release_submissions();
        node.start();
        Ok(())
    }

    fn prune(&self, references: bool) -> BindingResult<()> {
        self.0.get().map(|local| if references { local.ledger.prune_history() } else { local.ledger.prune_batches() })
    }
}
