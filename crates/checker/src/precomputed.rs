//! The work on a transaction that needs no state, and so can be done on any thread before its turn.

use ledger::transaction::ReceivedTransaction;
use ledger::{Intent, Limits, OutputId};

use crate::commands;
use crate::rules::{self, RuleContext};

/// What follows from a transaction alone. A replay computes whatever is missing here.
#[derive(Debug, Clone)]
pub(crate) struct Precomputed {
    /// The identifiers of the outputs that it lists.
    pub(crate) created: Vec<OutputId>,
    /// Whether it is known to keep all rules other than those of [`rules::judge_context`].
    pub(crate) keeps_rules: bool,
}

impl Precomputed {
    pub(crate) fn of(received: &ReceivedTransaction) -> Self {
        let body = &received.transaction().body;
        let outputs = match &body.intent {
            Intent::Movements(movements) => movements.outputs.as_slice(),
            Intent::Command(_) => &[],
        };
        let created = commands::originated(received.id(), outputs).map(|(origin, contract)| origin.output_id(contract));
        let own =
            RuleContext { cluster: body.cluster, group: body.group, limits: &Limits::V1, log_time: body.valid_until };
        Self { created: created.collect(), keeps_rules: rules::judge(received, &own).is_ok() }
    }
}
