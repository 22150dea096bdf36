//! Decides whether a file needs approval by a second person. The thresholds apply to the file's totals, so that
//! splitting an amount across lines cannot avoid the approval.

use std::collections::BTreeMap;

use ledger::{AssetType, Leg, Party, Quantity};
use proto::{Problem, ProblemKind};
use trades::{DueStatus, FileLines};

use super::QueueMode;
use crate::base::error::EngineError;
use crate::files::immediate::stops::NotDueReason;
use crate::files::lines::FileSession;
use crate::files::plan::{LineAction, LinePlan};
use crate::files::planned::PlannedLine;
use crate::files::spool::SpoolReader;
use crate::model::record::SettlementStatus;

impl FileSession {
    /// Whether any party delivers more of an asset in the whole file than it may without an approval.
    pub(in crate::files) async fn exceeds_approval_threshold(
        &self,
        mut lines: FileLines<SpoolReader>,
    ) -> Result<bool, Problem> {
        let (service, quantity_max) = (&self.runner.instruction_service, Quantity::new(i128::MAX));
        // Sum the deliveries by party and asset. The map stays small, because it covers only the desk's own parties and
        // the assets that have an approval threshold.
        let mut sums = BTreeMap::<(Party, AssetType), Quantity>::new();
        loop {
            let read;
            (read, lines) = self.read_lines(lines).await?;
            if read.is_empty() {
                return Ok(false);
            }
            for (line, _) in read {
                let line = self.plan_line(line).await;
                let is_counted = line.due_status == DueStatus::Now
                    || (self.queue_mode == QueueMode::RequestedBySender && line.due_status != DueStatus::Cancelled);
                let Some(plan) = line.plan.as_ref().ok().filter(|_| is_counted) else { continue };
                let is_own = |leg: &Leg| {
                    line.identities.iter().any(|name| name.party == leg.payer)
                        && self.planner.check_acts_for(&*self.caller, &leg.payer).is_ok()
                };
                for leg in self
                    .resolve_plan_legs(plan)
                    .await?
                    .into_iter()
                    .filter(|leg| is_own(leg) && service.exceeds_approval_threshold(&leg.asset, quantity_max))
                {
                    let sum = sums.entry((leg.payer, leg.asset)).or_insert(Quantity::ZERO);
                    *sum = sum.checked_add(leg.quantity).unwrap_or(quantity_max);
                    if service.exceeds_approval_threshold(&leg.asset, *sum) {
                        return Ok(true);
                    }
                }
            }
        }
    }

    /// Returns the plan's legs, reading them from the journal if an acceptance names only the id of its terms.
    async fn resolve_plan_legs(&self, plan: &LinePlan) -> Result<Vec<Leg>, Problem> {
        let terms = match &plan.action {
            LineAction::Execute(it) if plan.is_acceptance() => it.terms.as_deref().and_then(|terms| terms.parse().ok()),
            LineAction::Execute(_) | LineAction::Trade(_) | LineAction::AwaitDelivery(..) | LineAction::Cancel(_) => {
                None
            }
        };
        match terms {
            Some(terms) => {
                Ok(self.runner.journal.find_by_terms(terms).await?.map(|record| record.legs).unwrap_or_default())
            }
            None => Ok(plan.legs.clone()),
        }
    }

    /// If the file needs an approval, refuses a line that cannot be queued and would deliver something immediately.
    pub(super) async fn check_no_approval_needed(&self, line: &PlannedLine) -> Result<(), EngineError> {
        let delivers = line.plan.as_ref().is_ok_and(|plan| !plan.consumed_references.is_empty())
            && NotDueReason::for_line(line).is_none();
        if !self.source_file.needs_approval
            || !delivers
            || (line.may_be_held_or_cancelled && self.is_cancelled(&line.identities).await?)
        {
            return Ok(());
        }
        let mut statuses = Vec::new();
        for name in &line.identities {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            statuses
                .push(self.runner.matcher.line_settlements().find_for_line(name, false).await?.map(|own| own.status()));
        }
        if statuses.contains(&Some(SettlementStatus::Settled))
            || statuses.iter().all(|it| *it == Some(SettlementStatus::Open))
        {
            return Ok(());
        }
        let reason = "this file's totals need another token's approval, but this line cannot be queued because it \
            proposes, accepts or was started unqueued: send it as a `trade` under a new reference, or in a \
            smaller file";
        Err(Problem::new(ProblemKind::Forbidden, reason).into())
    }
}
