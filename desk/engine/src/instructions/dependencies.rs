//! The lower layers of the engine, which all components of the instruction service share.

use std::sync::Arc;

use client::Client;
use client::strategy::Outbox;

use crate::base::disk::DeskDisk;
use crate::history::assets::Assets;
use crate::history::calendar::Calendar;
use crate::history::follower::Follower;
use crate::history::holdings::Holdings;
use crate::history::journal::Journal;
use crate::history::lookup::Lookup;
use crate::history::names::Names;
use crate::history::view::Presenter;
use crate::settle::control_log::ControlLog;
use crate::settle::gate::SettlementGate;
use crate::settle::proposals::Proposals;
use crate::settle::settler::Settler;

/// The engine components that the instruction service uses.
#[derive(Debug)]
pub(crate) struct InstructionDependencies {
    pub(crate) client: Client,
    pub(crate) disk: Arc<dyn DeskDisk>,
    pub(crate) outbox: Outbox,
    pub(crate) controls: Arc<ControlLog>,
    pub(crate) calendar: Arc<Calendar>,
    pub(crate) gate: Arc<SettlementGate>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) names: Arc<Names>,
    pub(crate) assets: Arc<Assets>,
    pub(crate) follower: Arc<Follower>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) settler: Arc<Settler>,
    pub(crate) holdings: Arc<Holdings>,
    pub(crate) presenter: Arc<Presenter>,
}
