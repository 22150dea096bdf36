//! The lower layers of the engine, which all components of the instruction service share.

use std::sync::Arc;

use client::Client;
use client::strategy::Outbox;

use crate::base::disk::DeskDisk;
use crate::history::assets::AssetCache;
use crate::history::calendar::Calendar;
use crate::history::follower::LedgerFollower;
use crate::history::holdings::Holdings;
use crate::history::journal::Journal;
use crate::history::lookup::SettlementLookup;
use crate::history::names::NameRegistry;
use crate::history::view::SettlementPresenter;
use crate::settle::control_log::ControlLog;
use crate::settle::proposals::ProposalService;
use crate::settle::settler::Settler;
use crate::settle::stop_enforcer::SettlementStopEnforcer;

/// The engine components that the instruction service uses.
#[derive(Debug)]
pub(crate) struct InstructionDependencies {
    pub(crate) client: Client,
    pub(crate) disk: Arc<dyn DeskDisk>,
    pub(crate) outbox: Outbox,
    pub(crate) control_log: Arc<ControlLog>,
    pub(crate) calendar: Arc<Calendar>,
    pub(crate) stop_enforcer: Arc<SettlementStopEnforcer>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) names: Arc<NameRegistry>,
    pub(crate) assets: Arc<AssetCache>,
    pub(crate) follower: Arc<LedgerFollower>,
    pub(crate) settlement_lookup: Arc<SettlementLookup>,
    pub(crate) proposals: Arc<ProposalService>,
    pub(crate) settler: Arc<Settler>,
    pub(crate) holdings: Arc<Holdings>,
    pub(crate) presenter: Arc<SettlementPresenter>,
}
