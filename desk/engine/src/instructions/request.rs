//! Parses and validates requests to queue or amend an instruction.

use std::sync::Arc;

use ledger::{Leg, Party, Quantity, SettlementReference};
use proto::Problem;

use super::dependencies::InstructionDependencies;
use super::entry::{InstructionDetails, QueuedInstruction};
use crate::base::error::{EngineError, parse_field};
use crate::history::references::ReferenceResolver;
use crate::model::calendar::SettlementDate;
use crate::model::caller::Caller;
use crate::model::control::ApprovalStatus;
use crate::model::record::TRADE_REFERENCE_BYTES_MAX;
use crate::model::reference_forms::parse_reference_forms;
use crate::model::request::{Amendment, QUANTITY_MAX, QueuedAction, QueuedRequest};
use crate::settle::daily_totals::Delivery;
use crate::settle::settings::parse_non_negative_amount;
use crate::settle::swap::swap_signers;

/// The number of days after its settlement date for which an instruction is retried by default.
const DEFAULT_RETRY_DAYS: u32 = 30;
/// The maximum number of days by which an instruction's dates may be in the future. A later date is assumed to be a
/// typing error.
const SETTLEMENT_DAYS_AHEAD_MAX: u32 = 3_660;
pub(super) const DEFAULT_PRIORITY: u8 = 5;

/// Parses and validates requests to queue or amend an instruction.
#[derive(Debug)]
pub(super) struct RequestParser {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) reference_resolver: ReferenceResolver,
}

impl RequestParser {
    /// Parses an instruction, and checks that the caller may act for its parties. A dry run records nothing.
    pub(super) async fn parse_request(
        &self,
        caller: &dyn Caller,
        request: &QueuedRequest,
        is_dry_run: bool,
    ) -> Result<(SettlementReference, InstructionDetails), EngineError> {
        let amounts = [Some(request.deliver.as_str()), request.receive.as_deref()];
        self.dependencies
            .names
            .rescan_keys_unless_usable(&request.party, request.counterparty.as_deref(), amounts)
            .await;
        let (action, party) = (request.action, self.dependencies.names.resolve_party("party", &request.party)?);
        caller.check_may_act_for(&party)?;
        self.dependencies.names.signer(&party)?;
        let counterparty = match (&request.counterparty, action) {
            (Some(text), _) => self.dependencies.names.resolve_party("counterparty", text)?,
            (None, QueuedAction::Issue) => party,
            (None, _) => return Err(Problem::bad_request("counterparty", "is missing").into()),
        };
        let reference = self
            .reference_resolver
            .resolve_for_submission(party, &parse_reference_forms("reference", &request.reference)?)
            .await?;
        if action == QueuedAction::Trade && reference.as_str().len() > TRADE_REFERENCE_BYTES_MAX {
            let reason = format!("must be at most {TRADE_REFERENCE_BYTES_MAX} bytes for a queued trade");
            return Err(Problem::bad_request("reference", reason).into());
        }
        let counterparty_reference = match (&request.counterparty_reference, action) {
            (counterparty_reference_input, QueuedAction::Swap) => {
                swap_signers(&self.dependencies.names, caller, [party, counterparty])?;
                let counterparty_reference_input = parse_reference_forms(
                    "counterparty_reference",
                    counterparty_reference_input.as_ref().unwrap_or(&request.reference),
                )?;
                Some(self.reference_resolver.resolve_for_submission(counterparty, &counterparty_reference_input).await?)
            }
            (None, _) => None,
            (Some(_), _) => {
                let reason = "is only valid for `swap`. For a `trade`, use `common_reference`";
                return Err(Problem::bad_request("counterparty_reference", reason).into());
            }
        };
        let blank = InstructionDetails {
            action,
            delivered_leg: self.parse_leg("deliver", &request.deliver, [party, counterparty], is_dry_run).await?,
            received_leg: None,
            counterparty_reference,
            common_reference: None,
            date: None,
            last_settlement_date: None,
            priority: DEFAULT_PRIORITY,
            cash_tolerance: None,
        };
        let QueuedRequest { receive, common_reference, tolerance, settlement_date, last_day, priority, .. } =
            request.clone();
        let rest = Amendment {
            receive,
            common_reference,
            tolerance,
            settlement_date,
            last_day,
            priority,
            ..Amendment::default()
        };
        Ok((reference, self.parse_amendment(blank, &rest, is_dry_run).await?))
    }

    pub(super) async fn parse_amendment(
        &self,
        mut details: InstructionDetails,
        amendment: &Amendment,
        is_dry_run: bool,
    ) -> Result<InstructionDetails, Problem> {
        let party = details.party();
        if let Some(text) = &amendment.counterparty {
            let new_counterparty = self.dependencies.names.resolve_party("counterparty", text)?;
            if details.action == QueuedAction::Swap && new_counterparty != details.counterparty() {
                return Err(Problem::bad_request(
                    "counterparty",
                    "cannot be changed for a swap: cancel the swap and queue a new one",
                ));
            }
            details.delivered_leg.receiver = new_counterparty;
            details.received_leg.iter_mut().for_each(|leg| leg.payer = new_counterparty);
        }
        let (new_counterparty, cash_before) = (details.counterparty(), details.delivered_leg.asset);
        if let Some(text) = &amendment.deliver {
            details.delivered_leg = self.parse_leg("deliver", text, [party, new_counterparty], is_dry_run).await?;
        }
        if let Some(text) = &amendment.receive {
            details.received_leg = Some(self.parse_leg("receive", text, [new_counterparty, party], is_dry_run).await?);
        }
        if let Some(text) = &amendment.common_reference {
            let read = |text| parse_reference_forms("common_reference", text).map(|forms| forms.plain().clone());
            details.common_reference = non_blank(text).map(read).transpose()?;
        }
        let mut tolerance_amount = details.cash_tolerance.map(|quantity| (cash_before, quantity));
        if let Some(text) = &amendment.tolerance {
            tolerance_amount = match non_blank(text) {
                Some(text) => Some(parse_non_negative_amount(&self.dependencies.assets, "tolerance", text).await?),
                None => None,
            };
        }
        if tolerance_amount.is_some_and(|(asset, _)| !details.is_purchase() || asset != details.delivered_leg.asset) {
            return Err(Problem::bad_request(
                "tolerance",
                "is only valid for the buyer in a `trade`, and must be in the cash asset",
            ));
        }
        details.cash_tolerance = tolerance_amount.map(|(_, quantity)| quantity);
        for (field, text, date) in [
            ("settlement_date", &amendment.settlement_date, &mut details.date),
            ("last_day", &amendment.last_day, &mut details.last_settlement_date),
        ] {
            if let Some(text) = text {
                *date = non_blank(text).map(|text| parse_field(field, text)).transpose()?;
            }
        }
        details.priority = amendment.priority.unwrap_or(details.priority);
        self.validate_details(&details).map(|()| details)
    }

    async fn parse_leg(
        &self,
        field: &str,
        text: &str,
        [payer, receiver]: [Party; 2],
        is_dry_run: bool,
    ) -> Result<Leg, Problem> {
        if self.dependencies.assets.find_unknown_asset_in_amount(Some(text)).await?.is_some() {
            let reason = "specifies an asset that has neither been described nor issued: check it, or ask its issuer to \
                 describe it";
            return Err(Problem::bad_request(field, reason));
        }
        let (asset, quantity) = self.dependencies.assets.parse_amount(field, text, is_dry_run).await?;
        match quantity <= QUANTITY_MAX {
            true => Ok(Leg { payer, receiver, asset, quantity }),
            false => Err(Problem::bad_request(field, "exceeds the limit of 10^30 minor units for queued instructions")),
        }
    }

    fn validate_details(&self, details: &InstructionDetails) -> Result<(), Problem> {
        let InstructionDetails {
            action,
            delivered_leg: deliver,
            received_leg: receive,
            date,
            last_settlement_date: last_day,
            priority,
            ..
        } = *details;
        let (is_issue, has_two_legs) =
            (action == QueuedAction::Issue, matches!(action, QueuedAction::Trade | QueuedAction::Swap));
        let is_local = receive.filter(|receive| self.dependencies.names.is_own_party(&receive.payer));
        let cannot_swap =
            is_local.is_some_and(|receive| !self.dependencies.settler.can_swap([deliver.asset, receive.asset]));
        let faults = [
            (!is_issue && deliver.payer == deliver.receiver, "counterparty", "must differ from the party"),
            (
                is_issue && deliver.asset.issuer != deliver.payer,
                "deliver",
                "is an asset that only another party can issue",
            ),
            (
                has_two_legs && receive.is_none(),
                "receive",
                "is missing. For a delivery free of payment, use `pay`",
            ),
            (!has_two_legs && receive.is_some(), "receive", "is only valid for `trade` and `swap`"),
            (receive.is_some_and(|it| it.asset == deliver.asset), "receive", "is the same asset as `deliver`"),
            (
                action != QueuedAction::Trade && details.common_reference.is_some(),
                "common_reference",
                "is only valid for `trade`",
            ),
            (!(1..=9).contains(&priority), "priority", "must be a number from 1 to 9"),
            (last_day.is_some_and(|last| Some(last) < date), "last_day", "is before `settlement_date`"),
            (cannot_swap, "deliver", "cannot be swapped with the strategy `split`: use `propose` and `accept`"),
        ];
        let fault = faults.into_iter().find(|(is_wrong, ..)| *is_wrong);
        fault.map_or(Ok(()), |(_, field, reason)| Err(Problem::bad_request(field, reason)))
    }

    /// Counts an instruction towards the daily totals, except in a dry run. The instruction needs an approval if a
    /// total then exceeds its threshold.
    pub(super) fn apply_daily_threshold(&self, entry: &mut QueuedInstruction, is_dry_run: bool) {
        let rules = self.dependencies.stop_enforcer.rules();
        for delivery in entry.maximum_deliveries().collect::<Vec<_>>() {
            if self.dependencies.stop_enforcer.daily_totals.reserve_and_check_threshold_exceeded(
                &rules,
                Delivery { reference: delivery.reference.filter(|_| !is_dry_run), ..delivery },
            ) {
                entry.approval = ApprovalStatus::Pending;
            }
        }
    }

    /// Computes an instruction's derived fields, such as its last day and approval requirement, and checks its dates
    /// and the caller's permissions.
    pub(super) fn derive_fields_and_validate(
        &self,
        caller: &dyn Caller,
        entry: &mut QueuedInstruction,
        today: SettlementDate,
    ) -> Result<(), Problem> {
        let (rules, details) = (self.dependencies.stop_enforcer.rules(), &entry.details);
        for (field, date) in [("settlement_date", details.date), ("last_day", details.last_settlement_date)] {
            if date > Some(today.plus_days(SETTLEMENT_DAYS_AHEAD_MAX)) {
                return Err(Problem::bad_request(field, "is more than ten years ahead"));
            }
        }
        if details.last_settlement_date.is_some_and(|last| last < today) {
            return Err(Problem::bad_request(
                "last_day",
                format!("is in the past: today is {today} in {}", rules.business_days.zone),
            ));
        }
        let first_day = rules.business_days.first_on_or_after(details.date.unwrap_or(today).max(today));
        entry.last_settlement_date = details.last_settlement_date.unwrap_or(first_day.plus_days(DEFAULT_RETRY_DAYS));
        if entry.last_settlement_date < first_day {
            return Err(Problem::bad_request(
                "last_day",
                format!("is before the first business day, {first_day}: use that date or a later one"),
            ));
        }
        let default_tolerance = rules
            .cash_matching_tolerances
            .get(&(details.party(), details.delivered_leg.asset))
            .filter(|_| details.is_purchase());
        entry.cash_tolerance = details.cash_tolerance.or(default_tolerance.copied()).unwrap_or(Quantity::ZERO);
        entry.is_counterparty_remote = !self.dependencies.names.is_own_party(&details.counterparty());
        let (signers, legs) = (details.signers(), entry.legs_with_tolerance());
        signers.iter().try_for_each(|party| caller.check_may_deliver(party, &legs))?;
        if entry.approval != ApprovalStatus::NotNeeded || signers.iter().any(|party| rules.needs_approval(party, &legs))
        {
            entry.approval = ApprovalStatus::Pending;
        }
        if !entry.author_token_names.iter().any(|author| author == caller.name()) {
            entry.author_token_names.push(caller.name().to_owned());
        }
        Ok(())
    }
}

fn non_blank(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.trim().is_empty())
}
