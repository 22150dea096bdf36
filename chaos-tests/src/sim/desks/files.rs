//! Simulates back offices that submit files of payments and trades to a desk or to the wallet.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use desk_engine::{Engine, FileOptions, LineReport, LineStatus, SettlementStatus, UnrestrictedCaller};
use futures::{StreamExt, stream};
use tokio::time::sleep;

use super::books::Booking;
use super::callers::FirmApplications;
use super::hosts::DeskHost;
use super::orders::{FirmOrder, OrderStep, Trader};
use super::responses::{Attempt, SettlementJson};
use super::venue::SimIncarnation;
use crate::check::Property;

const HEADER: &str = "action,reference,party,counterparty,deliver,receive,expires in,settlement date,status\n";
/// Values for the settlement date and status columns that stop a trade file line from being due: a future date, or a
/// hold.
const NOT_DUE_CELLS: [&str; 2] = ["2099-01-01,", ",on hold"];
/// How long the wallet may take to catch up before its user interrupts it.
const WALLET_START_TIMEOUT: Duration = Duration::from_secs(5);

impl FirmApplications {
    /// Sends a trade file with a random mix of new and previously submitted orders.
    pub(super) async fn send_file(&self) {
        let trader = if self.rng.chance(600) { Trader::Alice } else { Trader::Bob };
        // Sometimes send the file through the wallet. The wallet has only Alice's key, so it submits only her side of a
        // trade that a desk would settle as a swap.
        let is_for_wallet = trader == Trader::Alice && self.rng.chance(200);
        let mut lines: Vec<(FirmOrder, OrderStep)> = Vec::new();
        for _ in 0..self.rng.between(1..=4) {
            let order = match self.rng.between(0..=6) {
                0 => self.new_payment(),
                1 => self.new_trade(),
                2 => self.new_in_house_trade(),
                _ => self.random_earlier_order(),
            };
            let side = if order.is_in_house() && !is_for_wallet { self.random_side(&order) } else { trader };
            let step = match order.receive_amount {
                _ if self.rng.chance(250) => OrderStep::Hold(side),
                Some(_) => OrderStep::Side(side),
                None => OrderStep::Pay,
            };
            let is_own = order.party == trader || (order.receive_amount.is_some() && order.counterparty == trader);
            if is_own && lines.iter().all(|(other, _)| other.number != order.number) {
                lines.push((order, step));
            }
        }
        if is_for_wallet && self.wallet.task_group().is_none() {
            self.wallet.start().await;
            let until = self.auditor.world.now() + WALLET_START_TIMEOUT;
            while !self.wallet.has_started() && self.auditor.world.now() < until {
                sleep(Duration::from_millis(20)).await;
            }
            self.send_lines(&self.wallet, &lines).await;
            self.wallet.crash();
        } else {
            self.send_lines(&self.desk_of(trader), &lines).await;
        }
    }

    async fn send_lines(&self, desk: &DeskHost, lines: &[(FirmOrder, OrderStep)]) {
        if lines.is_empty() || !desk.has_started() {
            return;
        }
        let dry_run = self.rng.chance(150);
        let route = format!("in a file at {}{}", desk.address(), if dry_run { ", as a dry run" } else { "" });
        let attempts: Vec<Attempt> =
            lines.iter().map(|(order, step)| self.auditor.begin_attempt(*order, *step, &route)).collect();
        let file: String = lines.iter().map(|(order, step)| self.format_line(order, *step)).collect();
        attempts.iter().filter(|_| dry_run).for_each(|attempt| self.auditor.record_no_effect(attempt));
        match desk.call(|engine| run_file(engine, format!("{HEADER}{file}"), dry_run)).await {
            Some(Ok(reports)) => {
                attempts.iter().zip(&reports).for_each(|(attempt, report)| self.check_line(attempt, report, dry_run));
            }
            Some(Err(reason)) => attempts.iter().for_each(|attempt| {
                self.auditor.record_response(attempt, &reason);
                self.auditor.record_no_effect(attempt);
            }),
            None => {}
        }
    }

    fn format_line(&self, order: &FirmOrder, step: OrderStep) -> String {
        let actor = order.actor(step);
        let (other, deliver, receive) = order.side_of(actor);
        let (action, receive) = match receive {
            Some(receive) => ("trade", format!("{receive},{}s", order.expiry_seconds)),
            None => ("pay", ",".to_owned()),
        };
        let due = self.rng.pick(&NOT_DUE_CELLS).copied().filter(|_| matches!(step, OrderStep::Hold(_))).unwrap_or(",");
        format!(
            "{action},{},{},{},{deliver},{receive},{due}\n",
            order.reference(&self.rng),
            actor.name(),
            other.name()
        )
    }

    fn check_line(&self, attempt: &Attempt, report: &LineReport, dry_run: bool) {
        let (auditor, number) = (&self.auditor, attempt.order.number);
        auditor.record_response(attempt, &format!("{:?}: {}", report.status, report.detail()));
        match (&report.error, &report.settlement) {
            (Some(error), _) if attempt.step == OrderStep::Pay => return auditor.check_error(attempt, error),
            // Do not check the error of a trade line, because a trade takes several steps and may fail after the first
            // has taken effect.
            (Some(_), _) => return,
            (None, Some(view)) => auditor.check_settlement(attempt, &SettlementJson::from_view(view)),
            (None, None) => {}
        }
        let actor = attempt.order.actor(attempt.step).party();
        let is_true = |incarnation: &SimIncarnation, batch| {
            let mut state = incarnation.books.latest_order_bookings(number, batch);
            let has_moved = state.iter().any(|booking| booking.moves_money());
            state.retain(|booking| !booking.moves_money() || !auditor.may_be_pruned(incarnation, booking));
            let is_own = |booking: &Booking| booking.legs.first().is_some_and(|leg| leg.payer == actor);
            let is_offered = state.iter().any(|it| it.status() == SettlementStatus::Open && is_own(it));
            let is_unsettled = !state.iter().any(|booking| booking.moves_money());
            match report.status {
                LineStatus::Settled => has_moved,
                LineStatus::AwaitingCounterparty => is_offered,
                LineStatus::NotDue => dry_run || (is_unsettled && !is_offered),
                LineStatus::DryRunPassed => {
                    dry_run && if report.was_already_settled { has_moved } else { is_unsettled }
                }
                LineStatus::Failed => false,
            }
        };
        auditor.check(Property::CorrectResponses, auditor.venue.was_true_since(attempt.started_at, is_true), || {
            format!("{attempt} returns {:?}: {}; {}", report.status, report.detail(), auditor.describe_bookings(number))
        });
    }
}

/// Runs a trade file. Returns the line reports up to the first failure, or the reason why no line was started.
async fn run_file(engine: Arc<Engine>, file: String, dry_run: bool) -> Result<Vec<LineReport>, String> {
    let spooled = engine.spool().receive(stream::iter([Ok::<_, Infallible>(Bytes::from(file))])).await;
    let options = FileOptions { dry_run, ..FileOptions::default() };
    let run = engine
        .trade_file_service()
        .run(Arc::new(UnrestrictedCaller), spooled.map_err(|fault| fault.to_string())?, options)
        .await;
    let reports: Vec<_> = run.map_err(|fault| fault.to_string())?.reports.collect().await;
    Ok(reports.into_iter().map_while(Result::ok).collect())
}
