//! Checks a party's account statements against the balance changes of the ledger's transactions.

use desk_engine::{AssetBalance, Statement, StatementRequest, Visibility};
use ledger::LogTime;

use super::model::DayModel;
use super::requests::SYMBOLS;
use super::transfers::balance;
use super::users::DeskUsers;
use crate::check::Property;
use crate::sim::desks::orders::{Trader, asset};

impl DeskUsers {
    /// Requests and checks a statement for the period between two random transactions.
    pub(super) async fn request_random_statement(&self, trader: Trader) {
        let random_time =
            || self.rng.pick(&self.model().transfers).map(|it| it.time.plus_millis(self.rng.between(0..=1)));
        let (one, other) = (random_time(), random_time());
        self.request_statement(trader, one.min(other), one.max(other).filter(|_| self.rng.chance(600))).await;
    }

    /// Requests a statement and checks it against the model. Returns `None` if the desk produces no statement.
    pub(super) async fn request_statement(
        &self,
        trader: Trader,
        from: Option<LogTime>,
        to: Option<LogTime>,
    ) -> Option<()> {
        let (request, acknowledged) =
            (StatementRequest::for_period(trader.party(), from, to), self.model().newest_batch());
        let response = self
            .desk_of(trader)
            .call(|engine| async move { engine.statements().generate(&Visibility::ALL, request).await });
        let statement = response.await?.ok()?;
        let model = self.model();
        model.check(Property::Balances, statement.head.head.batch >= acknowledged, || {
            format!("a statement holds for batch {}, and was asked for after {acknowledged}", statement.head.head.batch)
        });
        SYMBOLS.into_iter().for_each(|symbol| model.check_statement(trader, symbol, &statement));
        self.world.tally("a statement is checked");
        Some(())
    }
}

impl DayModel {
    fn check_statement(&self, trader: Trader, symbol: &str, statement: &Statement) {
        let asset = asset(symbol);
        let on_ledger = [statement.from, statement.to].map(|time| {
            let before = self.transfers.iter().filter(|it| it.batch <= statement.head.head.batch && it.time < time);
            balance(before, (trader.party(), asset))
        });
        let stated = [&statement.opening_balances, &statement.closing_balances]
            .map(|it| it.get(&asset).map(total_and_locked).unwrap_or_default());
        self.check(Property::Balances, stated == on_ledger, || {
            format!("{trader:?} opens and closes with {on_ledger:?} of {symbol}, but a statement says {stated:?}")
        });
        let moved =
            statement.movements().filter(|(_, it)| it.asset == asset).map(|(_, it)| total_and_locked(&it.change));
        let sum = moved.fold(stated[0], |sum, moved| (sum.0 + moved.0, sum.1 + moved.1));
        self.check(Property::Balances, sum == stated[1], || {
            format!(
                "a statement does not add up: {trader:?} has {stated:?} of {symbol}, and its movements lead to {sum:?}"
            )
        });
    }
}

/// Returns the total balance and its locked part, in minor units.
fn total_and_locked(balance: &AssetBalance) -> (i128, i128) {
    let [free, locked] =
        [balance.free, balance.locked].map(|it| it.to_string().parse::<i128>().expect("amounts here are small"));
    (free + locked, locked)
}
