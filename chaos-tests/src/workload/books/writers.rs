//! Changes the parties' holdings through the settlement API, the wallet and a desk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use client::settle::{Amount, Error, ErrorKind, Legs, Settlement};
use client::{Account as Wallet, Client, Key, Signer};
use desk_engine::{
    ContentionStrategySettings, DeskFault, Engine, EngineError, EngineOptions, KeyService, MemoryDisk,
    UnrestrictedCaller,
};
use futures::future::{join, try_join_all};
use ledger::{Contract, Party, Quantity};
use seams::TaskGroup;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{CALL_TIMEOUT, Session, TaskGuard};
use crate::check::Property;

#[derive(Debug, Clone, Copy)]
pub(super) enum WriteKind {
    WalletIssue,
    WalletTransfer,
    WalletRedemption,
    DeskPayment,
    DeskRedemption,
    PayMany,
    Redeem,
    Capture,
    Withdraw,
    /// The SDK captures part of the desk's hold, and pays a fee from it.
    CaptureWithFee,
    /// The desk captures part of the SDK's hold, and pays a fee from it.
    DeskCaptureWithFee,
    /// The SDK and the desk race to make the same transfer, which has two payers.
    Transfer,
    Merge,
    /// A customer's process places a short hold and exits.
    AbandonedHold,
}

impl WriteKind {
    pub(super) const ALL: [Self; 14] = [
        Self::WalletIssue,
        Self::WalletTransfer,
        Self::WalletRedemption,
        Self::DeskPayment,
        Self::DeskRedemption,
        Self::PayMany,
        Self::Redeem,
        Self::Capture,
        Self::Withdraw,
        Self::CaptureWithFee,
        Self::DeskCaptureWithFee,
        Self::Transfer,
        Self::Merge,
        Self::AbandonedHold,
    ];

    const fn requires_issuer(self) -> bool {
        matches!(self, Self::WalletIssue | Self::WalletRedemption | Self::DeskRedemption | Self::Redeem)
    }

    /// The model of a write: the changes of the payer, the receiver and the third party, in multiples of its amount.
    const fn changes(self) -> [i128; 3] {
        let pays_two = matches!(self, Self::PayMany | Self::CaptureWithFee | Self::DeskCaptureWithFee | Self::Transfer);
        if pays_two { [-2, 1, 1] } else { [-1, 1, 0] }
    }
}

pub(super) struct Writers<'a> {
    session: &'a Session,
    wallets: Vec<Wallet>,
    pub(super) desk: Arc<Engine>,
    /// A party whose account is open only while it places a hold.
    customer: Key,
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
        let customer = Key::from_seed(firm.rng.key_seed());
        for key in firm.keys.iter().chain([&customer]) {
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
        Ok(Self { session, wallets, desk, customer })
    }

    pub(super) async fn write(&self, kind: WriteKind) -> Result<()> {
        let result = timeout(CALL_TIMEOUT * 6, Box::pin(self.attempt_write(kind))).await;
        result.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| error.context(format!("{kind:?}")))
    }

    async fn attempt_write(&self, kind: WriteKind) -> Result<()> {
        let Session { firm, accounts, asset, .. } = self.session;
        let first = if kind.requires_issuer() { 0 } else { usize::try_from(firm.rng.between(0..=2))? };
        let [payer, receiver, third] = [0, 1, 2].map(|offset| &accounts[(first + offset) % 3]);
        let (units, reference) = (i128::from(firm.rng.between(1..=20)), &format!("B-{}", firm.rng.next_u64()));
        let (amount, quantity, wallet, to) =
            (asset.minor_units(units)?, Quantity::new(units), &self.wallets[first], receiver.party());
        let reset_count_at_start = {
            let mut mirror = firm.mirror.lock();
            for (account, factor) in [payer, receiver, third].into_iter().zip(kind.changes()) {
                mirror.expected_changes.insert((account.party(), reference.clone()), factor * units);
            }
            mirror.reset_count()
        };
        let expires_in = Duration::from_secs(firm.rng.between(1..=20));
        let hold = || payer.hold(reference, to, amount.clone(), expires_in);
        let (double, triple) = (asset.minor_units(2 * units)?, asset.minor_units(3 * units)?);
        let [payer_name, receiver_name, third_name] = [payer, receiver, third].map(|it| it.party().address());
        let text = |factor: i128| format!("{} {asset}", factor * units);
        let fee = json!({ "payer": receiver_name, "receiver": third_name, "amount": text(1) });
        let instruct = |action: &str, party: &str, mut instruction: Value| {
            (instruction["action"], instruction["party"]) = (action.into(), party.into());
            instruction["reference"] = reference.as_str().into();
            Box::pin(self.instruct_desk(instruction))
        };
        match kind {
            WriteKind::WalletIssue => return ensure_committed(&wallet.issue(asset.id().symbol, to, quantity).await?),
            WriteKind::WalletTransfer => return ensure_committed(&wallet.transfer(to, asset.id(), quantity).await?),
            WriteKind::WalletRedemption => return ensure_committed(&wallet.redeem(asset.id().symbol, quantity).await?),
            WriteKind::DeskPayment => {
                instruct("pay", &payer_name, json!({ "counterparty": receiver_name, "deliver": text(1) })).await?;
            }
            WriteKind::DeskRedemption => instruct("redeem", &payer_name, json!({ "deliver": text(1) })).await?,
            WriteKind::CaptureWithFee => {
                let hold = json!({ "counterparty": receiver_name, "deliver": text(3), "expires_in": "20s" });
                instruct("hold", &payer_name, hold).await?;
                let legs = Legs::new().capture(payer.party(), None, double).pay(receiver, third.party(), amount);
                self.write_twice(|| receiver.transfer(reference, &legs)).await?;
            }
            WriteKind::DeskCaptureWithFee => {
                self.write_twice(|| payer.hold(reference, to, triple.clone(), expires_in)).await?;
                let capture = json!({ "counterparty": payer_name, "receive": text(2), "legs": [fee] });
                let first = instruct("capture", &receiver_name, capture.clone()).await;
                first.or(instruct("capture", &receiver_name, capture).await)?;
            }
            WriteKind::Transfer => {
                let legs = Legs::new().pay(payer, to, double).pay(receiver, third.party(), amount);
                let transfer = json!({ "legs": [fee, { "receiver": receiver_name, "amount": text(2) }] });
                let by_sdk = self.write_twice(|| payer.transfer(reference, &legs));
                let (by_sdk, by_desk) = join(by_sdk, instruct("transfer", &payer_name, transfer)).await;
                by_sdk.and(by_desk)?;
            }
            WriteKind::Merge => return Ok(receiver.merge(asset).await.map(drop)?),
            WriteKind::AbandonedHold => return Box::pin(self.abandon_hold(reference, to, amount)).await,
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

    /// Sends an instruction to the desk. No reference is used for two different instructions, so none may conflict.
    async fn instruct_desk(&self, instruction: Value) -> Result<()> {
        self.desk.wait_until_started().await;
        let parsed = serde_json::from_value(instruction.clone())?;
        let result = self.desk.settler().settle(Arc::new(UnrestrictedCaller), 0, parsed).await;
        let is_conflict = matches!(result, Err(EngineError::ReferenceTaken(_)));
        self.session.firm.mirror.lock().check(Property::CorrectResponses, !is_conflict, || {
            format!("the desk answered {instruction} with {result:?}")
        });
        Ok(result.map(drop)?)
    }

    async fn abandon_hold(&self, reference: &str, to: Party, amount: Amount) -> Result<()> {
        let process = TaskGuard(TaskGroup::new());
        let place_hold = async {
            let ledger = self.session.firm.connect().await?;
            let customer = ledger.account(self.customer.clone()).await?;
            customer.hold(reference, to, amount, Duration::from_secs(2)).await.map(drop)
        };
        Ok(process.0.scope(Box::pin(place_hold)).await?)
    }

    /// Fails unless the customer's abandoned holds have been released by the processes of their receivers.
    pub(super) async fn ensure_holds_released(&self) -> Result<()> {
        let client = (self.session.firm.configure_client)(Client::builder().deadline(CALL_TIMEOUT)).connect()?;
        client.read_for(Arc::new(self.customer.clone()));
        let outputs = client.all_holdings(&self.customer.party()).await?;
        let is_locked = outputs.iter().any(|output| matches!(output.contract, Contract::Allocation(_)));
        ensure!(!is_locked, "an abandoned hold is still locked");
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
