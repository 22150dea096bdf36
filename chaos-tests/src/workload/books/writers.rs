//! Changes the parties' holdings through the settlement API, the wallet and a desk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use client::settle::{Error, ErrorKind, Settlement};
use client::{Account as Wallet, Client, Key, Signer};
use desk_engine::{
    ContentionStrategySettings, DeskFault, Engine, EngineOptions, KeyService, MemoryDisk, UnrestrictedCaller,
};
use futures::future::{join, try_join_all};
use ledger::Quantity;
use serde_json::json;
use tokio::time::timeout;

use super::{CALL_TIMEOUT, Session};
use crate::check::Property;

#[derive(Debug, Clone, Copy)]
pub(super) enum WriteKind {
    WalletIssue,
    WalletTransfer,
    WalletRedemption,
    DeskPayment,
    PayMany,
    Redeem,
    Capture,
    Withdraw,
}

impl WriteKind {
    pub(super) const ALL: [Self; 8] = [
        Self::WalletIssue,
        Self::WalletTransfer,
        Self::WalletRedemption,
        Self::DeskPayment,
        Self::PayMany,
        Self::Redeem,
        Self::Capture,
        Self::Withdraw,
    ];
}

pub(super) struct Writers<'a> {
    session: &'a Session,
    wallets: Vec<Wallet>,
    desk: Arc<Engine>,
}

#[derive(Debug)]
struct DeskKeys([Key; 3]);

impl KeyService for DeskKeys {
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault> {
        let signers = self.0.clone().map(|key| -> Arc<dyn Signer> { Arc::new(key) });
        Ok(["issuer", "shop", "buyer"].map(str::to_owned).into_iter().zip(signers).collect())
    }

    fn create_key(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        Err(DeskFault::InvalidSettings(format!("the workload makes no key for {name}")))
    }
}

impl<'a> Writers<'a> {
    /// Funds the parties, and opens their wallets and a new desk.
    pub(super) async fn open(session: &'a Session) -> Result<Self> {
        let firm = &session.firm;
        let connect =
            || (firm.configure_client)(Client::builder().sign_observed_head(true).deadline(CALL_TIMEOUT)).connect();
        let client = connect()?;
        let wallets = try_join_all(firm.keys.clone().map(|key| Wallet::open(&client, key))).await?;
        for key in &firm.keys {
            ensure!(
                wallets[0]
                    .issue(session.asset.id().symbol, key.party(), Quantity::new(1_000_000))
                    .await?
                    .is_committed()
            );
        }
        let options = EngineOptions {
            disk: Arc::new(MemoryDisk::with_delays(Arc::new(firm.rng.fork()))),
            data_dir: "/desk".into(),
            key_service: Arc::new(DeskKeys(firm.keys.clone())),
            address_book_path: "/desk/address-book.toml".into(),
            contention_strategies: ContentionStrategySettings {
                default_strategy: "shards:2:20".parse()?,
                asset_overrides: Vec::new(),
            },
            rebuild_journal: false,
        };
        let desk = Engine::open(connect()?, options)?;
        drop(seams::tasks::spawn(Arc::clone(&desk).run()));
        Ok(Self { session, wallets, desk })
    }

    pub(super) async fn write(&self, kind: WriteKind) -> Result<()> {
        let result = timeout(CALL_TIMEOUT * 6, Box::pin(self.attempt_write(kind))).await;
        result.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| error.context(format!("{kind:?}")))
    }

    async fn attempt_write(&self, kind: WriteKind) -> Result<()> {
        let Session { firm, accounts, asset, .. } = self.session;
        let requires_issuer = matches!(kind, WriteKind::WalletIssue | WriteKind::WalletRedemption | WriteKind::Redeem);
        let first = if requires_issuer { 0 } else { usize::try_from(firm.rng.between(0..=2))? };
        let [payer, receiver, third] = [0, 1, 2].map(|offset| &accounts[(first + offset) % 3]);
        let (units, reference) = (i128::from(firm.rng.between(1..=20)), &format!("B-{}", firm.rng.next_u64()));
        let (amount, quantity, wallet, to) =
            (asset.minor_units(units)?, Quantity::new(units), &self.wallets[first], receiver.party());
        let reset_count_at_start = {
            let mut mirror = firm.mirror.lock();
            let paid = if matches!(kind, WriteKind::PayMany) { 2 * units } else { units };
            let changes = [(payer, -paid), (receiver, units), (third, units)];
            mirror
                .expected_changes
                .extend(changes.map(|(account, change)| ((account.party(), reference.clone()), change)));
            mirror.reset_count()
        };
        let expires_in = Duration::from_secs(firm.rng.between(1..=20));
        let hold = || payer.hold(reference, to, amount.clone(), expires_in);
        match kind {
            WriteKind::WalletIssue => return ensure_committed(&wallet.issue(asset.id().symbol, to, quantity).await?),
            WriteKind::WalletTransfer => return ensure_committed(&wallet.transfer(to, asset.id(), quantity).await?),
            WriteKind::WalletRedemption => return ensure_committed(&wallet.redeem(asset.id().symbol, quantity).await?),
            WriteKind::DeskPayment => {
                let instruction = json!({
                    "action": "pay", "reference": reference, "deliver": format!("{units} {asset}"),
                    "party": payer.party().address(), "counterparty": to.address(),
                });
                self.desk.wait_until_started().await;
                self.desk
                    .settler()
                    .settle(Arc::new(UnrestrictedCaller), 0, serde_json::from_value(instruction)?)
                    .await?;
            }
            WriteKind::PayMany => {
                let payments = [(to, amount.clone()), (third.party(), amount.clone())];
                self.write_twice(|| payer.pay_many(reference, &payments)).await?;
            }
            WriteKind::Redeem => self.write_twice(|| payer.redeem(reference, amount.clone())).await?,
            WriteKind::Capture => {
                self.write_twice(hold).await?;
                self.write_twice(|| receiver.capture(reference, payer.party(), None)).await?;
            }
            WriteKind::Withdraw => {
                self.write_twice(hold).await?;
                let (withdrawn, captured) =
                    join(payer.withdraw(reference), receiver.capture(reference, payer.party(), None)).await;
                let has_single_outcome = withdrawn.is_err() || captured.is_err();
                firm.mirror.lock().check(Property::AtMostOnce, has_single_outcome, || {
                    format!("the hold {reference} was both released and captured")
                });
                return Ok(withdrawn.or(captured).map(drop)?);
            }
        }
        firm.mirror.lock().record_acknowledged_write(reset_count_at_start, payer.party(), reference.clone());
        Ok(())
    }

    /// Makes the same write twice. If the first call succeeded, the second must be reported as a repeat.
    async fn write_twice<F: Future<Output = Result<Settlement, Error>>>(&self, write: impl Fn() -> F) -> Result<()> {
        let (first, second) = (write().await, write().await);
        let is_consistent = match second.as_ref().map_err(Error::kind) {
            Ok(found) => found.is_repeat() || first.is_err(),
            Err(ErrorKind::Rejected) => first.is_err(),
            Err(kind) => !matches!(kind, ErrorKind::ReferenceConflict | ErrorKind::Invalid),
        };
        self.session.firm.mirror.lock().check(Property::CorrectResponses, is_consistent, || {
            format!("a write returned {first:?}, and its repeat {second:?}")
        });
        Ok(first.or(second).map(drop)?)
    }
}

fn ensure_committed(outcome: &client::Outcome) -> Result<()> {
    ensure!(outcome.is_committed(), "{outcome:?}");
    Ok(())
}
