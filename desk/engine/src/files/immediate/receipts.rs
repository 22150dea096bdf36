//! Finds the delivery that a free-of-payment receipt instruction is waiting for. Each delivery is confirmed to at most
//! one receipt.
//!
//! The ledger records a delivery under its own reference, and only the desk that made the delivery knows its trade. A
//! receipt with a `CmonId` therefore matches a delivery from another desk by parties, security, quantity and date.

use ledger::{Leg, SettlementReference};
use trades::{LineStatus, UnsettledReason};

use super::line_state::{LineIdentity, LineSettlement};
use super::matching::first_difference;
use crate::base::error::EngineError;
use crate::files::lines::FileSession;
use crate::files::planned::PlannedLine;
use crate::files::report::LineReport;
use crate::model::record::SettlementStatus;

impl FileSession {
    pub(in crate::files) async fn match_receipt_to_delivery(
        &self,
        line: &PlannedLine,
        name: &LineIdentity,
        leg: &Leg,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let (journal, mut mismatched) = (&self.runner.journal, None);
        let mut candidates =
            journal.references_assigned_to_instruction([name.party, leg.payer], name.identifying_reference()).await?;
        candidates.push(name.trade_reference.clone());
        candidates.extend(journal.deliveries_of_trade(leg.payer, &name.trade_reference).await?);
        for reference in candidates {
            match self.find_delivery(leg, reference).await? {
                Some(found) if !found.record.has_legs(&[*leg]) => mismatched = Some(found.record),
                Some(found) if self.try_assign_delivery_to_receipt(name, leg, &found, report).await? => return Ok(()),
                Some(_) | None => {}
            }
        }
        let (leg, date) = (*leg, line.iso_message.as_ref().and_then(|message| message.settlement_date));
        if let Some(date) = date.filter(|_| name.has_common_trade_id && mismatched.is_none()) {
            while let Some(reference) = self.with_index(move |index| index.take_matching_payment(&leg, date)).await? {
                let Ok(reference) = reference.parse() else { continue };
                if journal.trade_of_delivery(leg.payer, &reference).await?.is_none()
                    && let Some(found) = self.find_delivery(&leg, reference).await?
                    && self.try_assign_delivery_to_receipt(name, &leg, &found, report).await?
                {
                    report.add_remark(&format!("assumed to be the counterparty's {:?}", found.reference.as_str()));
                    return Ok(());
                }
            }
        }
        report.status = LineStatus::AwaitingCounterparty;
        if let Some(record) = mismatched {
            report.unsettled_reason =
                Some(UnsettledReason::TermsMismatch(first_difference(&name.party, &[leg], &record.legs)));
            report.add_remark(&format!(
                "under this reference, {}",
                self.runner.matcher.describe_legs(&record.legs).await?
            ));
        }
        Ok(())
    }

    async fn find_delivery(
        &self,
        leg: &Leg,
        reference: SettlementReference,
    ) -> Result<Option<LineSettlement>, EngineError> {
        let found = self.runner.matcher.line_settlements().find_visible_to(leg.receiver, leg.payer, reference).await?;
        let is_open_or_settled =
            |it: &LineSettlement| matches!(it.status(), SettlementStatus::Open | SettlementStatus::Settled);
        Ok(found.filter(|it| it.record.involves(&leg.receiver) && is_open_or_settled(it)))
    }

    /// Assigns the delivery to this receipt instruction and reports the line as settled. Returns `false` if the
    /// delivery is already assigned to another receipt instruction.
    async fn try_assign_delivery_to_receipt(
        &self,
        name: &LineIdentity,
        leg: &Leg,
        found: &LineSettlement,
        report: &mut LineReport,
    ) -> Result<bool, EngineError> {
        let new_claimant = (!self.dry_run).then(|| name.identifying_reference());
        let claimant = self
            .runner
            .journal
            .get_or_assign_owning_instruction([name.party, leg.payer], &found.reference, new_claimant)
            .await?;
        let is_claimant = claimant.is_none_or(|claimant| claimant == *name.identifying_reference());
        if is_claimant {
            self.report_settled(self.runner.presenter.view(&found.record, Some(leg.receiver)).await?, report);
        }
        Ok(is_claimant)
    }
}
