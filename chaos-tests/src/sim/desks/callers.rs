//! Simulates the firms' applications, which submit orders and resubmit them at random times and by random routes.

use std::sync::Arc;
use std::time::Duration;

use client::{Account, Outcome};
use desk_engine::{Caller, Engine, EngineError, Instruction, SettlementView, UnrestrictedCaller};
use futures::future::join_all;
use ledger::{AssetDescription, Quantity};
use proto::ProblemKind;
use seams::sync::Mutex;
use tokio::time::sleep;

use super::hosts::DeskHost;
use super::orders::{
    BOND, CASH, DECIMALS, DecimalAmount, FirmOrder, LATE_DESCRIBED_SYMBOLS, OrderStep, Trader, UNISSUED_SYMBOLS, asset,
    symbols,
};
use super::responses::{Attempt, ResponseAuditor, SettlementJson};
use super::venue::{HistoryPoint, SimIncarnation};
use crate::check::Property;
use crate::rng::SeededRng;

/// The amount of each asset that is issued to each trader at the start of a run.
const INITIAL_FUNDS: u64 = 1_000_000;
/// The number of most recent orders that are preferred for resubmission. Older orders can still be resubmitted at any
/// time.
const RECENT_ORDER_COUNT: usize = 6;

type SettlementResult = Result<SettlementView, EngineError>;

/// The simulated applications of both firms, which submit orders to the desks. Clones share the list of orders.
#[derive(Debug, Clone)]
pub(super) struct FirmApplications {
    pub(super) auditor: ResponseAuditor,
    pub(super) rng: SeededRng,
    pub(super) desks: Vec<DeskHost>,
    /// The machine on which Alice runs the wallet.
    pub(super) wallet: DeskHost,
    orders: Arc<Mutex<Vec<FirmOrder>>>,
}

impl FirmApplications {
    pub(super) fn new(auditor: &ResponseAuditor, desks: &[DeskHost], wallet: &DeskHost) -> Self {
        let (rng, orders) = (auditor.world.fork(), Arc::default());
        Self { auditor: auditor.clone(), rng, desks: desks.to_vec(), wallet: wallet.clone(), orders }
    }

    /// Publishes the cash asset's description and funds all traders. Returns whether every step succeeded.
    pub(super) async fn fund_traders(&self) -> bool {
        let mut is_done = self.describe_asset(CASH).await;
        for symbol in [CASH, BOND].into_iter().chain(LATE_DESCRIBED_SYMBOLS) {
            for trader in Trader::ALL {
                let funds = DecimalAmount::integer(INITIAL_FUNDS, symbol);
                let order = self.add_order(|number| FirmOrder::payment(number, Trader::Bank, trader, funds));
                is_done &= self.send(&self.desk_of(Trader::Bank), order, OrderStep::Pay).await;
            }
        }
        is_done
    }

    /// Performs one randomly chosen action.
    pub(super) async fn run_random_action(self) {
        match self.rng.between(0..=99) {
            0..=13 => self.send_with_retries(self.new_payment(), OrderStep::Pay).await,
            14..=20 => self.send_swap(self.new_in_house_trade()).await,
            21..=32 => self.propose_and_respond(self.new_trade()).await,
            33..=57 => self.resubmit_earlier_order().await,
            58..=63 => self.send_same_reference_pair().await,
            64..=69 => self.pay_with_wallet().await,
            70..=73 => self.send_dry_run().await,
            74..=85 => self.send_file().await,
            86..=97 => self.look_up_reference().await,
            _ => self.describe_during_issuance().await,
        }
    }

    fn add_order(&self, order: impl FnOnce(u64) -> FirmOrder) -> FirmOrder {
        let mut orders = self.orders.lock();
        let order = order(u64::try_from(orders.len()).unwrap_or_default());
        orders.push(order);
        order
    }

    fn random_trader_pair(&self) -> (Trader, Trader) {
        if self.rng.chance(650) { (Trader::Alice, Trader::Bob) } else { (Trader::Bob, Trader::Alice) }
    }

    pub(super) fn new_payment(&self) -> FirmOrder {
        let symbols: Vec<_> = symbols().chain([CASH; 3]).collect();
        let symbol = self.rng.pick(&symbols).copied().unwrap_or(CASH);
        let (payer, receiver) = self.random_trader_pair();
        let is_issue = self.rng.chance(if UNISSUED_SYMBOLS.contains(&symbol) { 600 } else { 50 });
        let (payer, receiver) = if is_issue { (Trader::Bank, payer) } else { (payer, receiver) };
        self.add_order(|number| FirmOrder::payment(number, payer, receiver, DecimalAmount::draw(&self.rng, symbol)))
    }

    /// Creates an order for a payment so small that it can fail only because of an injected fault.
    pub(super) fn new_small_payment(&self, payer: Trader) -> FirmOrder {
        let receiver = if payer == Trader::Alice { Trader::Bob } else { Trader::Alice };
        self.add_order(|number| FirmOrder::payment(number, payer, receiver, DecimalAmount::integer(1, CASH)))
    }

    pub(super) fn new_trade(&self) -> FirmOrder {
        if self.rng.chance(250) { self.new_in_house_trade() } else { self.new_trade_between(self.random_trader_pair()) }
    }

    pub(super) fn new_in_house_trade(&self) -> FirmOrder {
        self.new_trade_between(if self.rng.chance(500) {
            (Trader::Alice, Trader::Bank)
        } else {
            (Trader::Bank, Trader::Alice)
        })
    }

    fn new_trade_between(&self, (party, counterparty): (Trader, Trader)) -> FirmOrder {
        let security = self.rng.pick(&LATE_DESCRIBED_SYMBOLS).copied().filter(|_| self.rng.chance(200)).unwrap_or(BOND);
        let (deliver, receive) = (DecimalAmount::draw(&self.rng, CASH), DecimalAmount::draw(&self.rng, security));
        let open_seconds = self.rng.pick(&[3, 15, 3_600, 3_600]).copied().unwrap_or_default();
        self.add_order(|number| FirmOrder {
            number,
            party,
            counterparty,
            deliver_amount: deliver,
            receive_amount: Some(receive),
            expiry_seconds: open_seconds,
        })
    }

    pub(super) fn random_earlier_order(&self) -> FirmOrder {
        let orders = self.orders.lock();
        let from = if self.rng.chance(400) { orders.len().saturating_sub(RECENT_ORDER_COUNT) } else { 0 };
        *self.rng.pick(orders.get(from..).unwrap_or_default()).expect("the funds were issued by orders")
    }

    pub(super) fn desk_of(&self, trader: Trader) -> DeskHost {
        let trader_desks: Vec<&DeskHost> = self.desks.iter().filter(|desk| desk.traders().contains(&trader)).collect();
        DeskHost::clone(self.rng.pick(&trader_desks).expect("every trader has a desk"))
    }

    /// Sends a step of an order, and retries a few times until it succeeds. Sometimes also sends a duplicate without
    /// waiting for the first response.
    async fn send_with_retries(&self, order: FirmOrder, step: OrderStep) {
        let send = || async move { self.send(&self.desk_of(order.actor(step)), order, step).await };
        if self.rng.chance(150) {
            let duplicate = async {
                sleep(Duration::from_millis(self.rng.between(0..=20))).await;
                send().await
            };
            futures::join!(send(), duplicate);
        }
        for _ in 0..self.rng.between(1..=3) {
            if send().await {
                return;
            }
            sleep(Duration::from_millis(self.rng.between(1..=1_500))).await;
        }
    }

    async fn propose_and_respond(&self, order: FirmOrder) {
        let response = async {
            sleep(Duration::from_millis(self.rng.between(0..=2_500))).await;
            let steps = [OrderStep::Accept, OrderStep::Accept, OrderStep::Withdraw, OrderStep::Reject];
            if let Some(step) = self.rng.pick(&steps).filter(|_| self.rng.chance(600)) {
                self.send_with_retries(order, *step).await;
            }
        };
        futures::join!(self.send_with_retries(order, OrderStep::Propose), response);
    }

    /// Sends a swap. Sometimes the counterparty's version of the swap, or a proposal for the same order, is sent
    /// concurrently.
    async fn send_swap(&self, order: FirmOrder) {
        let competing_request = async {
            sleep(Duration::from_millis(self.rng.between(0..=40))).await;
            let steps = [OrderStep::Swap(order.counterparty), OrderStep::Propose];
            if let Some(step) = self.rng.pick(&steps).filter(|_| self.rng.chance(400)) {
                self.send_with_retries(order, *step).await;
            }
        };
        futures::join!(self.send_with_retries(order, OrderStep::Swap(order.party)), competing_request);
    }

    pub(super) fn random_side(&self, order: &FirmOrder) -> Trader {
        if self.rng.chance(500) { order.party } else { order.counterparty }
    }

    /// Resubmits a random step of an earlier order, sometimes with a different amount.
    async fn resubmit_earlier_order(&self) {
        let order = self.random_earlier_order();
        if order.is_in_house() && self.rng.chance(500) {
            let step = OrderStep::Swap(self.random_side(&order));
            return self
                .send_with_retries(if self.rng.chance(150) { order.with_different_amount() } else { order }, step)
                .await;
        }
        let steps = [OrderStep::Propose, OrderStep::Accept, OrderStep::Accept, OrderStep::Withdraw, OrderStep::Reject];
        let step = self.rng.pick(&steps).copied().filter(|_| order.receive_amount.is_some()).unwrap_or(OrderStep::Pay);
        self.send_with_retries(
            if step == OrderStep::Pay && self.rng.chance(150) { order.with_different_amount() } else { order },
            step,
        )
        .await;
    }

    /// Sends one step of an order to `desk`. Returns whether the response was a settlement.
    pub(super) async fn send(&self, desk: &DeskHost, order: FirmOrder, step: OrderStep) -> bool {
        self.send_in_one_request(desk, &[(order, step)])
            .await
            .iter()
            .any(|(_, response)| matches!(response, Some(Ok(_))))
    }

    /// Sends `items` in one request and checks the responses. Returns an empty list if the desk is not accepting
    /// requests.
    async fn send_in_one_request(
        &self,
        desk: &DeskHost,
        items: &[(FirmOrder, OrderStep)],
    ) -> Vec<(Attempt, Option<SettlementResult>)> {
        if !desk.has_started() {
            return Vec::new();
        }
        let route = format!("at {}", desk.address());
        let attempts: Vec<Attempt> =
            items.iter().map(|(order, step)| self.auditor.begin_attempt(*order, *step, &route)).collect();
        let instructions = items.iter().map(|(order, step)| order.build_instruction(*step, &self.rng)).collect();
        let mut responses = desk.call(|engine| execute_instructions(engine, instructions)).await.into_iter().flatten();
        let results: Vec<_> = attempts.into_iter().map(|attempt| (attempt, responses.next())).collect();
        results.iter().for_each(|(attempt, response)| self.auditor.check_response(attempt, response.as_ref()));
        results
    }

    /// Sends two instructions with the same reference in one request, and checks that the desk executes them in order.
    async fn send_same_reference_pair(&self) {
        // Use an order number that is not in `self.orders`, so that no other task resubmits these orders concurrently.
        let number = 1_000_000 + self.rng.between(0..=u64::from(u32::MAX));
        let items = if self.rng.chance(250) {
            let order = FirmOrder { number, ..self.new_in_house_trade() };
            [
                (order, OrderStep::Swap(order.party)),
                (order.with_different_amount(), OrderStep::Swap(order.counterparty)),
            ]
        } else if self.rng.chance(500) {
            let order = FirmOrder { number, ..self.new_payment() };
            [(order, OrderStep::Pay), (order.with_different_amount(), OrderStep::Pay)]
        } else {
            let order = FirmOrder { number, ..self.new_trade() };
            [(order, OrderStep::Propose), (order, OrderStep::Withdraw)]
        };
        let [(order, step), _] = items;
        let responses = self.send_in_one_request(&self.desk_of(order.actor(step)), &items).await;
        let [(attempt, Some(first)), (_, Some(second))] = responses.as_slice() else { return };
        let is_overtaken = matches!(
            (first, second),
            (Err(EngineError::ReferenceTaken(_)), _) | (Ok(_), Err(EngineError::NotProposed(_)))
        );
        let is_restored = self.auditor.venue.current_history_point().incarnation != attempt.started_at.incarnation;
        self.auditor.check(Property::AsInstructed, !is_overtaken || is_restored, || {
            format!("{attempt} is overtaken by the next item of its request: {first:?}, {second:?}")
        });
    }

    /// Sends an instruction as a dry run.
    async fn send_dry_run(&self) {
        let order = if self.rng.chance(500) { self.new_payment() } else { self.random_earlier_order() };
        let step = match order.receive_amount {
            Some(_) if order.is_in_house() && self.rng.chance(700) => OrderStep::Swap(self.random_side(&order)),
            Some(_) => OrderStep::Propose,
            None => OrderStep::Pay,
        };
        let (desk, instruction) = (self.desk_of(order.party), order.build_instruction(step, &self.rng));
        let attempt = self.auditor.begin_attempt(order, step, &format!("at {}, as a dry run", desk.address()));
        self.auditor.record_no_effect(&attempt);
        let dry_run = desk.call(|engine| async move {
            engine.dry_run_service().begin(Arc::new(UnrestrictedCaller)).check(0, instruction).await.result().await
        });
        match dry_run.await {
            Some(Ok(view)) => self.auditor.check_dry_run(&attempt, view.repeats),
            Some(Err(error)) => self.auditor.check_error(&attempt, &error),
            None => {}
        }
    }

    /// Makes a payment as `seriatim wallet` would, from a new client that has no journal.
    async fn pay_with_wallet(&self) {
        let order = if self.rng.chance(300) { self.new_payment() } else { self.random_earlier_order() };
        if order.party != Trader::Alice
            || order.receive_amount.is_some()
            || ![CASH, BOND].contains(&order.deliver_amount.symbol)
        {
            return;
        }
        let attempt = self.auditor.begin_attempt(order, OrderStep::Pay, "by the wallet");
        let quantity = Quantity::new(
            self.auditor
                .venue
                .with_current_incarnation(|incarnation| incarnation.books.minor_units(order.deliver_amount)),
        );
        let reference = order.normalised_reference().parse().expect("a plain reference is valid");
        let payment = async {
            let account = Account::open(&self.wallet.client(), order.party.key()).await?.with_reference(reference);
            account.transfer(order.counterparty.party(), asset(order.deliver_amount.symbol), quantity).await
        };
        let group = seams::TaskGroup::new();
        let outcome = group.scope(Box::pin(payment)).await;
        group.abort_all();
        self.auditor.record_response(&attempt, &format!("{outcome:?}"));
        match outcome {
            Ok(Outcome::Committed { record, .. }) => {
                let is_booked = |incarnation: &SimIncarnation, batch| {
                    incarnation.books.order_bookings(order.number, batch).any(|it| it.transaction == record.transaction)
                };
                let is_true = self.auditor.venue.was_true_since(attempt.started_at, is_booked);
                self.auditor.check(Property::CorrectResponses, is_true, || format!("{attempt} is told {record:?}"));
            }
            Ok(Outcome::Unknown { .. }) => {}
            Ok(Outcome::Rejected { .. } | Outcome::Refused { .. }) | Err(_) => self.auditor.record_no_effect(&attempt),
        }
    }

    /// Asks a desk for the settlement of a reference.
    async fn look_up_reference(&self) {
        let order = self.random_earlier_order();
        let trader =
            if order.receive_amount.is_some() && self.rng.chance(300) { order.counterparty } else { order.party };
        let (desk, reference, started_at) =
            (self.desk_of(trader), order.reference(&self.rng), self.auditor.venue.current_history_point());
        let found = desk.call(|engine| async move {
            let found = engine
                .settlement_lookup()
                .find_by_reference(&desk_engine::Visibility::ALL, &reference, Some(trader.name().to_owned()))
                .await?;
            engine
                .presenter()
                .view_of_lookup_result(&desk_engine::Visibility::ALL, &found)
                .await
                .map(|view| (view, found.warning.is_some()))
        });
        let (is_true, response) = match found.await {
            Some(Ok((view, is_unconfirmed))) => {
                let settlement = SettlementJson::from_view(&view);
                let matches_state = |incarnation: &SimIncarnation, batch| {
                    self.auditor.matches_order_state(&order, &settlement, incarnation, batch)
                };
                let since = if is_unconfirmed { HistoryPoint::default() } else { started_at };
                (self.auditor.venue.was_true_since(since, matches_state), settlement.to_string())
            }
            Some(Err(problem)) if problem.kind == ProblemKind::NotFound => {
                let warns = problem.message.contains("pruned references");
                let is_unused = |incarnation: &SimIncarnation, batch| {
                    let mut used =
                        incarnation.books.order_bookings(order.number, batch).filter(|it| it.uses_reference_of(trader));
                    used.all(|booking| warns && self.auditor.may_be_pruned(incarnation, booking))
                };
                (self.auditor.venue.was_true_since(started_at, is_unused), problem.to_string())
            }
            Some(Err(_)) | None => return,
        };
        self.auditor.check(Property::CorrectResponses, is_true, || {
            let (at, number, booked) = (desk.address(), order.number, self.auditor.describe_bookings(order.number));
            format!(
                "{at} is asked for order {number} after batch {}, and responds {response}; {booked}",
                started_at.batch
            )
        });
    }

    /// Publishes an asset's description while the asset is concurrently being issued.
    async fn describe_during_issuance(&self) {
        let symbols: Vec<_> = LATE_DESCRIBED_SYMBOLS.into_iter().chain(UNISSUED_SYMBOLS).collect();
        let symbol = self.rng.pick(&symbols).copied().unwrap_or(CASH);
        let issue = async {
            sleep(Duration::from_millis(self.rng.between(0..=40))).await;
            let order = self.add_order(|number| {
                FirmOrder::payment(number, Trader::Bank, Trader::Alice, DecimalAmount::integer(70, symbol))
            });
            self.send_with_retries(order, OrderStep::Pay).await;
        };
        futures::join!(self.describe_asset(symbol), issue);
    }

    async fn describe_asset(&self, symbol: &str) -> bool {
        let name = symbol.parse().expect("a symbol is a name");
        let description = AssetDescription { asset: asset(symbol), name, decimals: DECIMALS };
        let desk = self.desk_of(Trader::Bank);
        matches!(
            desk.call(|engine| async move { engine.direct_sender().describe_asset(&description).await }).await,
            Some(Ok(()))
        )
    }
}

/// Starts the instructions of a request in order, as the desk's HTTP handler does, and waits for their results.
async fn execute_instructions(engine: Arc<Engine>, instructions: Vec<Instruction>) -> Vec<SettlementResult> {
    let (caller, mut in_flight): (Arc<dyn Caller>, _) = (Arc::new(UnrestrictedCaller), Vec::new());
    for (index, instruction) in instructions.into_iter().enumerate() {
        in_flight.push(engine.settler().begin(Arc::clone(&caller), index, instruction).await);
    }
    join_all(in_flight.into_iter().map(|pending| async move { pending?.result().await })).await
}
