//! The input of netting: waiting settlements and the funds that they draw on.

use std::collections::BTreeMap;

use client::NettedTrade;
use ledger::{Leg, LogTime};

use super::funds::{Account, FundingNeed};
use super::queues::QueueRank;

/// A settlement that could be netted: an instruction, or a matched pair of instructions, that is waiting only for
/// funds.
#[derive(Debug, Clone)]
pub(super) struct NettingCandidate {
    pub(super) rank: QueueRank,
    /// When the instruction was queued.
    pub(super) queued_at: LogTime,
    pub(super) legs: Vec<Leg>,
    /// The trade to net, or `None` if it settles through another desk.
    pub(super) trade: Option<NettedTrade>,
}

#[derive(Debug)]
pub(super) struct AccountFunds {
    pub(super) free_balance: i128,
    /// The settlement for which incoming funds are reserved, and the amount left for other settlements.
    pub(super) reservation_holder_and_remainder: Option<(NettingCandidate, i128)>,
}

#[derive(Debug)]
pub(super) struct NettingInput {
    /// The settlements that could be netted, sorted by priority and then by age.
    pub(super) candidates: Vec<NettingCandidate>,
    /// The available funds of every account that the netting candidates debit.
    pub(super) accounts: BTreeMap<Account, AccountFunds>,
    pub(super) now: LogTime,
    /// Whether gross settlement is paused for this netting run. If so, some candidates may have enough funds to settle
    /// on their own.
    pub(super) is_gross_settlement_paused: bool,
}

/// Returns the net debit of each account that pays more than it receives in these settlements.
pub(super) fn net_debits<'a>(set: impl Iterator<Item = &'a NettingCandidate>) -> Vec<FundingNeed> {
    let mut debits = BTreeMap::<Account, i128>::new();
    for leg in set.flat_map(|candidate| &candidate.legs) {
        *debits.entry((leg.payer, leg.asset)).or_default() += leg.quantity.minor_units();
        *debits.entry((leg.receiver, leg.asset)).or_default() -= leg.quantity.minor_units();
    }
    debits
        .into_iter()
        .filter(|(_, debit)| *debit > 0)
        .map(|(account, quantity)| FundingNeed { account, quantity })
        .collect()
}
