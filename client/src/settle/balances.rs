//! Current and historical balances. Nodes sum the unspent outputs, and a historical balance is the current balance
//! minus all later changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use injected_bugs::{InjectedBug, is_injected};
use ledger::books::{AssetBalance, AssetBalances, add_to_balance};
use ledger::controls::Restriction;
use ledger::{AssetType, Party};
use proto::convert::Balances;
use proto::wire::find_position_request::After;
use seams::compiled_once;

use super::events::PARTIES_MAX;
use super::feed::ChangeFeed;
use super::{Account, Amount, Asset, Cursor, Error, Ledger};

/// The number of parties whose balances are read concurrently, which hides the latency of linearizable reads.
const CONCURRENT_BALANCE_READS_MAX: usize = 128;

/// A party's holdings of one asset. Equality compares the amounts and ignores the cursor.
#[derive(Debug, Clone)]
pub struct Balance {
    available: Amount,
    locked: Amount,
    total: Amount,
    cursor: Cursor,
    restriction: Option<Restriction>,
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
        let cursor = early_cursor.unwrap_or_else(|| self.ledger().cursor_at(&head));
        let balance = Balance::new(asset, assets.remove(&asset.id()).unwrap_or_default(), cursor);
        self.ledger().read_with_retries(self.timeout, || self.with_restriction(balance.clone())).await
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
            let Balances { head, balances_by_asset: sums } = self.fetch_balances(None).await?;
            let assets = self.ledger().find_assets(sums.keys().copied().collect()).await?;
            let balances = to_balances(&sums, &assets, &self.ledger().cursor_at(&head));
            stream::iter(balances)
                .map(|it| self.with_restriction(it))
                .buffered(CONCURRENT_BALANCE_READS_MAX)
                .try_collect()
                .await
        };
        self.ledger().read_with_retries(self.timeout, read).await
    }

    /// The party's balances at `cursor`, which must be within the retained history. A node reads all later batches, so
    /// the timeout applies to each step rather than to the whole call. Allocated funds count as locked unless they had
    /// expired at the time of the cursor's batch. For many parties, use [`Ledger::balances_at`].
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
        let mut balances = self.ledger().read_balances_at(&[self.party()], cursor, self.timeout).await?;
        Ok(balances.remove(&self.party()).unwrap_or_default())
    }

    async fn with_restriction(&self, balance: Balance) -> Result<Balance, Error> {
        Ok(Balance {
            restriction: self.client().restriction(&balance.total.asset().id(), self.party()).await?,
            ..balance
        })
    }

    async fn fetch_balances(&self, asset: Option<AssetType>) -> Result<Balances, Error> {
        let (client, party) = (self.client().clone(), self.party());
        let read = move |assets: Vec<_>| async move {
            Ok(try_join_all(assets.into_iter().map(|asset| client.balances(party, asset, client.now()))).await?)
        };
        self.state.balance_lookups.get(asset, read).await
    }
}

impl Ledger {
    /// The balances of any number of parties at `cursor`, like [`Account::balances_at`], but from one pass over the
    /// later batches. It needs the same read access as [`Self::follow`].
    ///
    /// ```
    /// # client::example!(ledger, alice, bob, usd => {
    /// let opening = ledger.cursor().await?;
    /// alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// let balances = ledger.balances_at([alice.party(), bob.party()], &opening).await?;
    /// assert_eq!(balances[&alice.party()][0].total(), &usd.amount("1000")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`super::Events::next`].
    pub async fn balances_at(
        &self,
        parties: impl IntoIterator<Item = Party>,
        cursor: &Cursor,
    ) -> Result<BTreeMap<Party, Vec<Balance>>, Error> {
        let (parties, mut balances) = (Vec::from_iter(BTreeSet::from_iter(parties)), BTreeMap::new());
        for parties in parties.chunks(PARTIES_MAX) {
            balances.append(&mut self.read_balances_at(parties, cursor, self.0.timeout).await?);
        }
        Ok(balances)
    }

    #[compiled_once]
    async fn read_balances_at(
        &self,
        parties: &[Party],
        cursor: &Cursor,
        timeout: Duration,
    ) -> Result<BTreeMap<Party, Vec<Balance>>, Error> {
        let client = self.client();
        let read_time = || async {
            self.check_cursor(cursor).await?;
            Ok(client.find_log_position(Some(After::Batch(cursor.batch()))).await?.log_time)
        };
        let time = self.read_with_retries(timeout, read_time).await?;
        let read_party = |party| async move {
            let read = || async move { Ok((party, client.balances(party, None, time).await?)) };
            self.read_with_retries(timeout, read).await
        };
        let reads = stream::iter(parties.to_vec()).map(read_party).buffered(CONCURRENT_BALANCE_READS_MAX);
        let mut sums: BTreeMap<Party, Balances> = reads.try_collect().await?;
        let mut feed = ChangeFeed::new(self, parties.to_vec(), timeout, Some(cursor.clone()));
        let newest_head = sums.values().map(|it| it.head).max_by_key(|head| head.batch);
        feed.end_cursor = Some(newest_head.map_or_else(|| cursor.clone(), |head| self.cursor_at(&head)));
        while let Some(batches) = feed.next().await? {
            for batch in batches {
                // Each party's sums were read at a head of their own, and include only the changes up to it.
                for change in batch.events.iter().flat_map(|event| &event.changes) {
                    if let Some(sum) = sums.get_mut(&change.party).filter(|sum| batch.head.batch <= sum.head.batch) {
                        add_to_balance(&mut sum.balances_by_asset, change.asset, -change.balance_change_at(time));
                    }
                }
            }
        }
        let ids: BTreeSet<_> = sums.values().flat_map(|it| it.balances_by_asset.keys().copied()).collect();
        let assets = self.read_with_retries(timeout, || self.find_assets(ids.clone())).await?;
        Ok(sums.into_iter().map(|(party, it)| (party, to_balances(&it.balances_by_asset, &assets, cursor))).collect())
    }
}

fn to_balances(sums: &AssetBalances, assets: &BTreeMap<AssetType, Asset>, cursor: &Cursor) -> Vec<Balance> {
    sums.iter().map(|(id, sum)| Balance::new(&assets[id], *sum, cursor.clone())).collect()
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

    /// Why the party cannot move the asset now, if its issuer has restricted it. The amounts do not reflect this. It is
    /// always `None` for a past balance.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// controller.freeze(&[alice.party()]).await?;
    /// assert_eq!(alice.balance(&coin).await?.restriction(), Some(Restriction::Frozen));
    /// # });
    /// ```
    #[must_use]
    pub const fn restriction(&self) -> Option<Restriction> {
        self.restriction
    }

    fn new(asset: &Asset, sum: AssetBalance, cursor: Cursor) -> Self {
        Self {
            available: asset.amount_from_sum(sum.free),
            locked: asset.amount_from_sum(sum.locked),
            total: asset.amount_from_sum(sum.total()),
            cursor,
            restriction: None,
        }
    }
}

impl PartialEq for Balance {
    fn eq(&self, other: &Self) -> bool {
        (&self.available, &self.locked) == (&other.available, &other.locked)
    }
}

impl Eq for Balance {}
