//! The input of netting: waiting settlements and the funds that they draw on.

use std::collections::BTreeMap;

use client::NettedTrade;
use ledger::{Leg, LogTime};

use super::funds::{Account, Need};
use super::queues::Rank;

/// An instruction, or a matched pair, that waits only for funds.
#[derive(Debug, Clone)]
pub(super) struct NettingCandidate {
    pub(super) rank: Rank,
    /// When it was kept.
    pub(super) since: LogTime,
    pub(super) legs: Vec<Leg>,
    /// `None` if it goes through another desk.
    pub(super) trade: Option<NettedTrade>,
}

#[derive(Debug)]
pub(super) struct NettingAccount {
    pub(super) free: i128,
    /// The settlement for which funds are saved, and what is left to others.
    pub(super) saving: Option<(NettingCandidate, i128)>,
}

#[derive(Debug)]
pub(super) struct NettingWindow {
    /// In the order of their ranks.
    pub(super) candidates: Vec<NettingCandidate>,
    /// All that they draw on.
    pub(super) accounts: BTreeMap<Account, NettingAccount>,
    pub(super) now: LogTime,
    /// Whether gross settlement waits for this look, so that some of them may not lack funds.
    pub(super) is_before_gross: bool,
}

/// What these settlements take from each account, less what they pay into it.
pub(super) fn net_debits<'a>(set: impl Iterator<Item = &'a NettingCandidate>) -> Vec<Need> {
    let mut debits = BTreeMap::<Account, i128>::new();
    for leg in set.flat_map(|candidate| &candidate.legs) {
        *debits.entry((leg.payer, leg.asset)).or_default() += leg.quantity.minor_units();
        *debits.entry((leg.receiver, leg.asset)).or_default() -= leg.quantity.minor_units();
    }
    debits.into_iter().filter(|(_, debit)| *debit > 0).map(|(account, quantity)| Need { account, quantity }).collect()
}
