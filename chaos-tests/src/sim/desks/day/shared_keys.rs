//! A fixture of two desks that share the same keys, with methods that submit a payment to them by every supported
//! route.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use desk_engine::{
    Caller, DaySettings, Engine, FileOptions, InstructionSelector, LineReport, QueuedAction, QueuedChange,
    QueuedRequest, QueuedView, Visibility,
};
use futures::{StreamExt, stream};
use ledger::{AssetDescription, AssetType, Quantity};
use serde_json::json;
use tokio::time::sleep;

use super::users::{APPROVER_TOKEN, AUTHOR_TOKENS, NamedCaller, RETRY_PAUSE};
use crate::check::Property;
use crate::rng::SeededRng;
use crate::sim::desks::hosts::DeskHost;
use crate::sim::desks::orders::{Trader, asset};
use crate::sim::desks::venue::SettlementVenue;
use crate::sim::world::{Simulation, TraceEvent};

const TRADERS: [Trader; 3] = [Trader::Alice, Trader::Carol, Trader::Bank];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SubmissionRoute {
    Queued,
    QueuedFile,
    Immediate,
    ImmediateFile,
}

impl SubmissionRoute {
    pub(super) const ALL: [Self; 4] = [Self::Queued, Self::QueuedFile, Self::Immediate, Self::ImmediateFile];
}

#[derive(Debug)]
pub(super) struct SharedKeyDesks {
    pub(super) world: Simulation,
    pub(super) rng: SeededRng,
    pub(super) venue: SettlementVenue,
    pub(super) desks: [DeskHost; 2],
    pub(super) wallet: DeskHost,
    time_zone: &'static str,
}

pub(super) fn caller_for_token(name: &'static str) -> Arc<dyn Caller> {
    Arc::new(NamedCaller(name))
}

pub(super) fn format_amount(units: u64, symbol: &str) -> String {
    format!("{units} {symbol}@{}", Trader::Bank.party())
}

fn instruction_name(payment: &QueuedRequest) -> InstructionSelector {
    InstructionSelector { reference: payment.reference.clone(), ..InstructionSelector::default() }
}

impl SharedKeyDesks {
    pub(super) fn new(world: &Simulation, venue: &SettlementVenue, time_zone: &'static str) -> Self {
        let [first, second, wallet] =
            ["twin-1", "twin-2", "twin-wallet"].map(|name| DeskHost::new(world, venue, name, &TRADERS));
        Self {
            world: world.clone(),
            rng: world.fork(),
            venue: venue.clone(),
            desks: [first, second],
            wallet,
            time_zone,
        }
    }

    pub(super) fn check(&self, property: Property, holds: bool, message: impl FnOnce() -> String) {
        self.world.count_checks(property, 1);
        if !holds {
            self.world.record_violation(property, message());
        }
    }

    /// Repeats a request until the desk responds.
    pub(super) async fn call<T, F>(&self, desk: usize, request: impl Fn(Arc<Engine>) -> F) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        loop {
            if let Some(response) = self.desks[desk].call(|engine| Box::pin(request(engine))).await {
                return response;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Publishes the description of a new asset, which no party owns yet. Returns a request to pay 100 units of it from
    /// Alice to Bob, with the asset's symbol as the reference.
    pub(super) async fn new_payment(&self) -> QueuedRequest {
        let symbol = format!("C{:X}", self.rng.next_u64() >> 32);
        let description =
            AssetDescription { asset: asset(&symbol), name: symbol.parse().expect("a symbol is a name"), decimals: 0 };
        let describe = |engine: Arc<Engine>| {
            let description = description.clone();
            async move { engine.direct_sender().describe_asset(&description).await }
        };
        while self.call(0, describe).await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
        QueuedRequest {
            counterparty: Some("bob".to_owned()),
            ..QueuedRequest::new(QueuedAction::Pay, "alice".to_owned(), symbol.clone(), format_amount(100, &symbol))
        }
    }

    pub(super) async fn configure(&self, desk: usize, settings: &DaySettings) {
        let change = |engine: Arc<Engine>| {
            let settings = DaySettings { time_zone: Some(self.time_zone.to_owned()), ..settings.clone() };
            async move { engine.instruction_service().change_settings(&settings, false).await }
        };
        while self.call(desk, change).await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Issues funds from the bank to `trader`, bypassing the desks.
    pub(super) async fn fund(&self, trader: Trader, symbol: &str, units: i128) {
        let reference = format!("F-{}", self.rng.next_u64());
        self.issue_directly(Trader::Bank, &reference, (asset(symbol), trader, units)).await;
    }

    /// Issues an asset under the issuer's reference as a wallet would, bypassing the desks and their holds.
    pub(super) async fn issue_directly(
        &self,
        issuer: Trader,
        reference: &str,
        (asset, to, units): (AssetType, Trader, i128),
    ) {
        while self.settlement_count(reference) == 0 {
            let submit = async {
                let client = self.wallet.client();
                let mut transaction = client.begin().await.ok()?;
                transaction
                    .issue(asset, to.party(), Quantity::new(units))
                    .reference(issuer.party(), reference.parse().ok()?);
                Some(client.submit(&transaction.prepare().ok()?.sign(&issuer.key()).ok()?.finish().ok()?).await)
            };
            let group = seams::TaskGroup::new();
            group.scope(Box::pin(submit)).await;
            group.abort_all();
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sends a payment to a desk by `route`. Returns the queued instruction, if the desk reports one.
    pub(super) async fn send(
        &self,
        desk: usize,
        route: SubmissionRoute,
        payment: &QueuedRequest,
    ) -> Option<QueuedView> {
        self.world.record(&TraceEvent::Note(&format!("desk {desk} gets {route:?} {payment:?}")));
        if matches!(route, SubmissionRoute::QueuedFile | SubmissionRoute::ImmediateFile) {
            return self.send_row(desk, route, payment, if payment.hold { "hold" } else { "new" }).await;
        }
        self.call(desk, |engine| {
            let payment = payment.clone();
            async move {
                if route == SubmissionRoute::Queued {
                    return engine
                        .instruction_service()
                        .enqueue(&caller_for_token(AUTHOR_TOKENS[0]), payment)
                        .await
                        .ok();
                }
                let instruction = serde_json::from_value(json!(payment)).expect("a plain payment has the same fields");
                drop(engine.settler().settle(caller_for_token(AUTHOR_TOKENS[0]), 0, instruction).await);
                None
            }
        })
        .await
    }

    pub(super) async fn send_row(
        &self,
        desk: usize,
        route: SubmissionRoute,
        payment: &QueuedRequest,
        status: &str,
    ) -> Option<QueuedView> {
        self.send_row_for_report(desk, route, payment, status).await?.instruction.map(|view| *view)
    }

    /// Sends a trade file whose only row is a payment or a sale, and returns the desk's report on that row.
    pub(super) async fn send_row_for_report(
        &self,
        desk: usize,
        route: SubmissionRoute,
        request: &QueuedRequest,
        status: &str,
    ) -> Option<LineReport> {
        let (QueuedRequest { reference, deliver, .. }, date) =
            (request, request.settlement_date.as_deref().unwrap_or_default());
        let (headings, cells) = match &request.receive {
            None => ("payer,payee", format!("alice,bob,{deliver}")),
            Some(cash) => ("party,side,counterparty,quantity,security", format!("alice,sell,bob,{deliver},{cash}")),
        };
        let file = Bytes::from(format!(
            "reference,{headings},amount,currency,status,settlement date\n{reference},{},{status},{date}\n",
            cells.replace(' ', ",")
        ));
        let options = FileOptions {
            should_queue: route == SubmissionRoute::QueuedFile,
            file_id: Some(self.rng.next_u64()),
            ..FileOptions::default()
        };
        let report = self
            .call(desk, |engine| {
                let (file, options) = (file.clone(), options.clone());
                async move {
                    let spooled = engine.spool().receive(stream::iter([Ok::<_, Infallible>(file)])).await.ok()?;
                    engine
                        .trade_file_service()
                        .run(caller_for_token(AUTHOR_TOKENS[0]), spooled, options)
                        .await
                        .ok()?
                        .reports
                        .next()
                        .await?
                        .ok()
                }
            })
            .await?;
        self.world.record(&TraceEvent::Note(&format!("desk {desk} reports: {}", report.detail())));
        Some(report)
    }

    pub(super) async fn change_instruction(
        &self,
        desk: usize,
        token_name: &'static str,
        payment: &QueuedRequest,
        change: QueuedChange,
    ) -> Option<QueuedView> {
        let response = self
            .call(desk, |engine| {
                let (name, change) = (instruction_name(payment), change.clone());
                async move {
                    engine.instruction_service().change_instruction(&caller_for_token(token_name), name, change).await
                }
            })
            .await;
        self.world.record(&TraceEvent::Note(&format!(
            "desk {desk}: {token_name} sends {change:?}: {:?}",
            response.as_ref().map(|view| &view.reason)
        )));
        response.ok()
    }

    /// Fetches an instruction from a desk, and records that the approver's token has seen it.
    pub(super) async fn read_as_approver(&self, desk: usize, payment: &QueuedRequest) -> Option<QueuedView> {
        self.call(desk, |engine| {
            let name = instruction_name(payment);
            async move {
                engine.instruction_service().check_for_violations().await.ok()?;
                let view = engine.instruction_service().get(&Visibility::ALL, &name).await.ok();
                engine
                    .instruction_service()
                    .record_instructions_seen(&*caller_for_token(APPROVER_TOKEN), view.as_slice());
                view
            }
        })
        .await
    }

    /// Crashes a desk, calls `while_down` on its machine, and starts the desk again.
    pub(super) async fn restart(&self, desk: usize, while_down: impl FnOnce(&DeskHost)) {
        self.desks[desk].crash();
        while_down(&self.desks[desk]);
        self.desks[desk].start().await;
        self.call(desk, |_engine| async {}).await;
    }

    /// Counts the settlements in the ledger's current history whose references start with `prefix`.
    pub(super) fn settlement_count(&self, prefix: &str) -> usize {
        let incarnations = self.venue.incarnations();
        let references = incarnations.last().into_iter().flat_map(|incarnation| &incarnation.books.settled_references);
        references.filter(|reference| reference.as_str().starts_with(prefix)).count()
    }
}
