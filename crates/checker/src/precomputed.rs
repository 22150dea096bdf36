//! Stateless work on a transaction, which any thread can do before the replay reaches the transaction.

use ledger::transaction::ReceivedTransaction;
use ledger::{Intent, Limits, OutputId};

use crate::commands;
use crate::rules::{self, RuleContext};

/// Results that can be computed from a transaction without any ledger state. The replay computes any that are missing.
#[derive(Debug, Clone)]
pub(crate) struct PrecomputedResults {
    /// The ids of the outputs that the transaction creates explicitly.
    pub(crate) created_output_ids: Vec<OutputId>,
    /// Whether the transaction is known to pass all stateless rules except those in [`rules::validate_context`].
    pub(crate) passes_stateless_rules: bool,
}

impl PrecomputedResults {
    pub(crate) fn from_transaction(received: &ReceivedTransaction) -> Self {
        let body = &received.transaction().body;
        let outputs = match &body.intent {
            Intent::Movements(movements) => movements.outputs.as_slice(),
            Intent::Command(_) => &[],
        };
        let output_ids =
            commands::outputs_with_origins(received.id(), outputs).map(|(origin, contract)| origin.output_id(contract));
        let context = RuleContext {
            cluster: body.cluster,
            raft_group: body.group,
            limits: &Limits::V1,
            log_time: body.valid_until,
        };
        Self {
            created_output_ids: output_ids.collect(),
            passes_stateless_rules: rules::validate(received, &context).is_ok(),
        }
    }
}
