//! Implements the engine's `Caller` for an authenticated request: enforces the token's rights and writes to the access
//! log.

use std::sync::Arc;

use desk_engine::{
    Caller, EngineError, HoldPrivilege, Instruction, QueuedRequest, RequestSender, ResultStore, Visibility,
};
use ledger::{Leg, Party, TransactionId};
use proto::Problem;

use crate::access_log::{AccessEntry, AccessLog, Requester};
use crate::desk::Desk;
use crate::metrics::DeskCounters;
use crate::tokens::{AccessToken, TokenRight, TokenStore};

/// The authenticated caller of a request.
#[derive(Debug, Clone)]
pub(crate) struct Principal {
    pub(crate) token: Arc<AccessToken>,
    requester: Requester,
    tokens: Arc<TokenStore>,
    access_log: Arc<AccessLog>,
    counters: Arc<DeskCounters>,
    /// The store for the caller's failed instructions. `None` while executing a trade file, whose results are recorded
    /// per line instead.
    result_store: Option<Arc<ResultStore>>,
}

impl Principal {
    pub(crate) fn new(token: Arc<AccessToken>, requester: Requester, desk: &Desk) -> Self {
        Self {
            token,
            requester,
            tokens: Arc::clone(&desk.tokens),
            access_log: Arc::clone(&desk.access_log),
            counters: Arc::clone(&desk.counters),
            result_store: Some(Arc::clone(&desk.result_store)),
        }
    }

    /// Returns a copy of this principal for executing a trade file. The copy does not record failed instructions,
    /// because a file's results are recorded per line.
    pub(crate) fn clone_for_trade_file(&self) -> Arc<Self> {
        Arc::new(Self { result_store: None, ..self.clone() })
    }

    pub(crate) fn to_request_sender(&self) -> RequestSender {
        RequestSender { name: self.token.name.clone(), visibility: self.token.visibility() }
    }

    pub(crate) fn log(&self, entry: &AccessEntry<'_>) -> Result<(), Problem> {
        self.access_log.write(&self.requester, entry)
    }

    /// Checks that the token has the `administer` right, and logs a change before it is made.
    pub(crate) fn log_change(&self, change: &str, new_value: &impl serde::Serialize) -> Result<(), Problem> {
        self.token.require_right(TokenRight::Administer)?;
        self.log(&AccessEntry::Change { what: change, to: serde_json::to_value(new_value).unwrap_or_default() })
    }
}

impl Caller for Principal {
    fn record_instruction_start(&self, index: usize, instruction: &Instruction) -> Result<(), Problem> {
        self.log(&AccessEntry::Instruction { index, instruction })
    }

    fn record_requested_change(&self, change: &str, new_value: serde_json::Value) -> Result<(), Problem> {
        self.log(&AccessEntry::Change { what: change, to: new_value })
    }

    fn record_refusal(&self, request: &QueuedRequest, error: &EngineError) {
        self.result_store
            .iter()
            .for_each(|results| results.record_queueing_failure(&self.to_request_sender(), request, error));
    }

    fn name(&self) -> &str {
        &self.token.name
    }

    fn hold_privilege(&self) -> HoldPrivilege {
        self.token.hold_privilege()
    }

    fn check_still_valid(&self) -> Result<(), Problem> {
        self.tokens.check_not_revoked(&self.token)
    }

    fn check_may_act_for(&self, party: &Party) -> Result<(), Problem> {
        self.token.check_may_act_for(party)
    }

    fn visibility(&self) -> Visibility {
        self.token.visibility()
    }

    fn check_may_deliver(&self, party: &Party, legs: &[Leg]) -> Result<(), Problem> {
        self.token.check_may_deliver(party, legs)
    }

    fn record_instruction_result(
        &self,
        index: usize,
        instruction: &Instruction,
        result: Result<TransactionId, &EngineError>,
    ) {
        self.counters.record_instruction(&result);
        // Ignore a failed write to the access log. The failure is already reported, and must not change the
        // instruction's outcome.
        drop(self.log(&AccessEntry::instruction_result(index, instruction, result.map_err(EngineError::code))));
        if let (Err(error), Some(results)) = (result, &self.result_store) {
            results.record_failure(&self.to_request_sender(), instruction, error);
        }
    }
}
