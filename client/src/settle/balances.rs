//! Current and historical balances. Nodes sum the unspent outputs, and a historical balance is the current balance
//! minus all later changes.

use futures::future::try_join_all;
use injected_bugs::{InjectedBug, is_injected};
use ledger::AssetType;
use ledger::books::{AssetBalance, AssetBalances, add_to_balance};
use proto::convert::Balances;
use proto::wire::find_position_request::After;
use seams::compiled_once;

use super::feed::ChangeFeed;
use super::{Account, Amount, Asset, Cursor, Error};

/// A party's holdings of one asset. Equality compares the amounts and ignores the cursor.
#[derive(Debug, Clone)]
pub struct Balance {
    available: Amount,
    locked: Amount,
    total: Amount,
    cursor: Cursor,
}

impl Account {
    /// The party's balance of one asset.
    ///
    /// ```
    /// # client::example!(alice, usd => {
    /// assert_eq!(alice.balance(&usd).await?.available(), &usd.amount("1000")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable.
    #[compiled_once]
    pub async fn balance(&self, asset: &Asset) -> Result<Balance, Error> {
        let early_cursor =
            if is_injected(InjectedBug::BalanceCursorReadFirst) { Some(self.ledger().cursor().await?) } else { None };
        let Balances { head, balances_by_asset: mut assets } =
            self.ledger().read_with_retries(self.timeout, || self.fetch_balances(Some(asset.id()))).await?;
        Ok(Balance::new(
            asset,
            assets.remove(&asset.id()).unwrap_or_default(),
            early_cursor.unwrap_or_else(|| self.ledger().cursor_at(&head)),
        ))
    }

    /// All of the party's balances at one point in the log, including those of unsolicited assets that other parties
    /// have sent.
    ///
    /// ```
    /// # client::example!(alice => {
    /// for balance in alice.balances().await? {
    ///     println!("{} ({} locked)", balance.available(), balance.locked());
    /// }
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable.
    #[compiled_once]
    pub async fn balances(&self) -> Result<Vec<Balance>, Error> {
        let read = || async {
            let Balances { head, balances_by_asset: assets } = self.fetch_balances(None).await?;
            self.balances_from_sums(&assets, &self.ledger().cursor_at(&head)).await
        };
        self.ledger().read_with_retries(self.timeout, read).await
    }

    /// The party's balances at `cursor`, which must be within the retained history. A node reads all later batches, so
    /// the timeout applies to each step rather than to the whole call. Allocated funds count as locked unless they had
    /// expired at the time of the cursor's batch.
    ///
    /// ```
    /// # client::example!(ledger, alice, bob, usd => {
    /// let opening = ledger.cursor().await?;
    /// alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(alice.balances_at(&opening).await?[0].total(), &usd.amount("1000")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`super::Events::next`].
    #[compiled_once]
    pub async fn balances_at(&self, cursor: &Cursor) -> Result<Vec<Balance>, Error> {
        let (ledger, client) = (self.ledger(), self.client());
        let read = || async {
            ledger.check_cursor(cursor).await?;
            let cursor_time = client.find_log_position(Some(After::Batch(cursor.batch()))).await?.log_time;
            Ok((cursor_time, client.balances(self.party(), None, cursor_time).await?))
        };
        let (cursor_time, Balances { head, balances_by_asset: mut assets }) =
            ledger.read_with_retries(self.timeout, read).await?;
        let mut feed = ChangeFeed::new(ledger, vec![self.party()], self.timeout, Some(cursor.clone()));
        feed.end_cursor = Some(ledger.cursor_at(&head));
        while let Some(batches) = feed.next().await? {
            let changes = batches.iter().flat_map(|batch| &batch.events).flat_map(|event| &event.changes);
            changes
                .for_each(|change| add_to_balance(&mut assets, change.asset, -change.balance_change_at(cursor_time)));
        }
        ledger.read_with_retries(self.timeout, || self.balances_from_sums(&assets, cursor)).await
    }

    async fn fetch_balances(&self, asset: Option<AssetType>) -> Result<Balances, Error> {
        let (client, party) = (self.client().clone(), self.party());
        let read = move |assets: Vec<_>| async move {
            Ok(try_join_all(assets.into_iter().map(|asset| client.balances(party, asset, client.now()))).await?)
        };
        self.state.balance_lookups.get(asset, read).await
    }

    async fn balances_from_sums(&self, sums: &AssetBalances, cursor: &Cursor) -> Result<Vec<Balance>, Error> {
        let assets = self.ledger().find_assets(sums.keys().copied().collect()).await?;
        Ok(assets.values().zip(sums.values()).map(|(asset, sum)| Balance::new(asset, *sum, cursor.clone())).collect())
    }
}

impl Balance {
    /// The amount that the party can spend, including the funds of expired proposals and the funds that open swaps
    /// reserve.
    ///
    /// ```
    /// # client::example!(alice, usd => {
    /// assert_eq!(alice.balance(&usd).await?.available().to_string(), "1000.00 USD");
    /// # });
    /// ```
    #[must_use]
    pub const fn available(&self) -> &Amount {
        &self.available
    }

    /// The amount that is locked in the party's open proposals and payment holds.
    ///
    /// ```
    /// # client::example!(alice, bob, usd, bond => {
    /// alice.propose("T-1", &Trade::new(bob.party(), usd.amount("100")?, bond.amount("5")?)).await?;
    /// assert_eq!(alice.balance(&usd).await?.locked().to_string(), "100.00 USD");
    /// # });
    /// ```
    #[must_use]
    pub const fn locked(&self) -> &Amount {
        &self.locked
    }

    /// The sum of the available and locked amounts. The [`super::Event::changes`] of all events add up to this
    /// total.
    ///
    /// ```
    /// # client::example!(alice, usd => {
    /// assert_eq!(alice.balance(&usd).await?.total().to_string(), "1000.00 USD");
    /// # });
    /// ```
    #[must_use]
    pub const fn total(&self) -> &Amount {
        &self.total
    }

    /// The log position at which the balance was read. The events after this cursor are exactly those that the balance
    /// does not include.
    ///
    /// ```
    /// # client::example!(alice, usd => {
    /// let opening = alice.balance(&usd).await?;
    /// let later = alice.events(Some(opening.cursor().clone()));
    /// # });
    /// ```
    #[must_use]
    pub const fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    fn new(asset: &Asset, sum: AssetBalance, cursor: Cursor) -> Self {
        Self {
            available: asset.amount_from_sum(sum.free),
            locked: asset.amount_from_sum(sum.locked),
            total: asset.amount_from_sum(sum.total()),
            cursor,
        }
    }
}

impl PartialEq for Balance {
    fn eq(&self, other: &Self) -> bool {
        (&self.available, &self.locked) == (&other.available, &other.locked)
    }
}

impl Eq for Balance {}
