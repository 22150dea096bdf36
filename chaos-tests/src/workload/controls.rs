//! A controller restricts holders while they pay, and the issuer forces transfers, with and without the controller.
//!
//! The controller keeps its own records, and applies them again after a restore. Whatever the ledger has lost, no
//! payment may commit against a freeze or pause that was acknowledged before the payment began.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::settle::{Account, Asset, Controller, Error, ErrorKind, Ledger, Powers};
use client::write::{ForceStep, ForcedTransfer};
use client::{Key, KeySigner, SignedTransaction};
use futures::future::try_join_all;
use ledger::controls::{Control, ControlledIssuer};
use ledger::policy::{Authorization, authorization_message};
use ledger::transaction::ReceivedTransaction;
use ledger::{Leg, Party, Quantity};
use seams::TaskGroup;
use seams::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::books::{CALL_TIMEOUT, ConfigureClient, RECOVERY_TIMEOUT, THINK_TIME, TaskGuard};
use crate::check::{CheckResults, Property};
use crate::rng::SeededRng;

const SYMBOL: &str = "COIN";
const OPENING_BALANCE: i128 = 1_000;
const RESTRICTED_CODE: u16 = 116;

/// The state of all participants, which survives their reconnections.
pub(crate) struct ControlsWorkload {
    ledger_name: &'static str,
    configure_client: ConfigureClient,
    rng: SeededRng,
    pub(crate) issuer: ControlledIssuer,
    issuer_key: Key,
    controller_key: Key,
    holder_keys: [Key; 3],
    is_stopping: AtomicBool,
    has_finished: AtomicBool,
    /// The controller's records: whether it wants each control to be in force.
    decisions: Mutex<BTreeMap<Control, bool>>,
    /// The freezes and pauses that were acknowledged and whose end nobody has requested, each with a random id.
    in_force: Mutex<BTreeMap<Control, u64>>,
    /// The incarnation of the ledger to which the controller has last applied all its records.
    pub(crate) reconciled_incarnation: Mutex<Option<[u8; 16]>>,
    findings: Mutex<CheckResults>,
    pub(crate) tallies: Mutex<Vec<&'static str>>,
    last_error: Mutex<String>,
}

impl ControlsWorkload {
    /// Creates the issuer and funds the holders. `configure` must add the nodes to a client builder.
    pub(crate) async fn open(
        ledger_name: &'static str,
        rng: SeededRng,
        configure_client: ConfigureClient,
    ) -> Result<Arc<Self>, Error> {
        let [issuer_key, controller_key, holder_keys @ ..] = [(); 5].map(|()| Key::from_seed(rng.key_seed()));
        let powers = if rng.chance(500) { Powers::default().with_allow_list() } else { Powers::default() }.with_force();
        let (is_stopping, has_finished, decisions, in_force, reconciled_incarnation, findings, tallies, last_error) =
            Default::default();
        let issuer = ControlledIssuer::new(&issuer_key.public_key(), powers);
        let workload = Self {
            ledger_name,
            configure_client,
            rng,
            issuer,
            issuer_key,
            controller_key,
            holder_keys,
            is_stopping,
            has_finished,
            decisions,
            in_force,
            reconciled_incarnation,
            findings,
            tallies,
            last_error,
        };
        let ledger = workload.connect().await?;
        ledger.create_issuer(powers, &workload.issuer_key, &workload.controller_key).await?;
        let (mint, controller) = (workload.open_issuer(&ledger).await?, workload.open_controller(&ledger).await?);
        let asset = mint.define_asset(SYMBOL, "Coin", 0).await?;
        workload.lift_all_controls();
        workload.apply_records(&controller, &asset).await?;
        for holder in workload.holders() {
            mint.issue(&holder.to_string(), holder, asset.minor_units(OPENING_BALANCE)?).await?;
        }
        ledger.close().await;
        Ok(Arc::new(workload))
    }

    /// Runs all participants until `faults` has ended, and then until each has completed a write.
    pub(crate) async fn run(&self, faults: impl Future<Output = ()>) -> CheckResults {
        let writers = async {
            tokio::join!(
                self.reconnecting(async |it| self.pay(it).await),
                self.reconnecting(async |it| self.force(it).await)
            );
            self.has_finished.store(true, Ordering::Relaxed);
        };
        let mut work = Box::pin(async { tokio::join!(writers, self.reconnecting(async |it| self.control(it).await)) });
        futures::future::select(Box::pin(faults), &mut work).await;
        self.is_stopping.store(true, Ordering::Relaxed);
        let has_recovered = timeout(RECOVERY_TIMEOUT, work).await.is_ok();
        let cause = self.last_error.lock().clone();
        self.check(
            Property::Recovery,
            has_recovered,
            &format!("a holder or the issuer cannot write after the last fault: {cause}"),
        );
        std::mem::take(&mut self.findings.lock())
    }

    async fn reconnecting(&self, work: impl AsyncFn(&Ledger) -> Result<(), Error>) {
        loop {
            let process = TaskGuard(TaskGroup::new());
            let Err(error) = process.0.scope(Box::pin(async { work(&self.connect().await?).await })).await else {
                return;
            };
            drop(self.pause_after(Err(error)).await);
        }
    }

    async fn control(&self, ledger: &Ledger) -> Result<(), Error> {
        let (controller, asset) = (self.open_controller(ledger).await?, self.asset(ledger).await?);
        self.apply_records(&controller, &asset).await?;
        *self.reconciled_incarnation.lock() = ledger.client().ledger_in_use().and_then(|it| it.incarnation());
        while !self.has_finished.load(Ordering::Relaxed) {
            let controls = Vec::from_iter(self.decisions.lock().keys().copied());
            if let Some(control) = self.rng.pick(&controls).filter(|_| !self.is_stopping.load(Ordering::Relaxed)) {
                let is_set = self.rng.chance(if matches!(control, Control::Allowed(_)) { 800 } else { 300 });
                self.decisions.lock().insert(*control, is_set);
                while !self.pause_after(self.apply(&controller, &asset, *control, is_set).await).await? {}
            } else {
                // Repeat this, because a change whose outcome was unknown can still commit.
                self.lift_all_controls();
                self.pause_after(self.apply_records(&controller, &asset).await).await?;
            }
            let supply = asset.minor_units(3 * OPENING_BALANCE)?;
            let check = |list: client::settle::Holders| {
                self.check(Property::Balances, list.supply == supply, &format!("the holders have {}", list.supply))
            };
            self.pause_after(ledger.holders(&asset).await.map(check)).await?;
        }
        Ok(())
    }

    fn lift_all_controls(&self) {
        let allowed = self
            .holders()
            .into_iter()
            .filter(|_| self.issuer.powers().has_allow_list)
            .map(|it| (Control::Allowed(it), true));
        *self.decisions.lock() = self
            .holders()
            .map(Control::Frozen)
            .into_iter()
            .chain([pause()])
            .map(|it| (it, false))
            .chain(allowed)
            .collect();
    }

    async fn apply_records(&self, controller: &Controller, asset: &Asset) -> Result<(), Error> {
        let records = self.decisions.lock().clone();
        try_join_all(records.into_iter().map(|(control, is_set)| self.apply(controller, asset, control, is_set)))
            .await
            .map(drop)
    }

    async fn apply(&self, controller: &Controller, asset: &Asset, control: Control, is_set: bool) -> Result<(), Error> {
        self.in_force.lock().retain(|it, _| is_set || *it != control);
        match (control, is_set) {
            (Control::Frozen(holder), true) => controller.freeze(&[holder]).await?,
            (Control::Paused(_), true) => controller.pause(asset).await?,
            (Control::Frozen(holder), false) => return controller.unfreeze(&[holder]).await,
            (Control::Paused(_), false) => return controller.resume(asset).await,
            (Control::Allowed(holder), true) => return controller.allow(&[holder]).await,
            (Control::Allowed(holder), false) => return controller.disallow(&[holder]).await,
        }
        self.in_force.lock().entry(control).or_insert_with(|| self.rng.next_u64());
        Ok(())
    }

    async fn pay(&self, ledger: &Ledger) -> Result<(), Error> {
        let (accounts, asset) = (
            try_join_all(self.holder_keys.clone().map(|key| ledger.account(key))).await?,
            self.asset(ledger).await?,
        );
        let keep_paying = async |(payer, receiver): (&Account, &Account)| loop {
            let is_last = self.is_stopping.load(Ordering::Relaxed);
            if self.pause_after(self.pay_once(payer, receiver, &asset, is_last).await).await? && is_last {
                return Ok(());
            }
        };
        let pairs = accounts.iter().zip(accounts.iter().cycle().skip(1));
        try_join_all(pairs.map(keep_paying)).await.map(drop)
    }

    async fn pay_once(&self, payer: &Account, receiver: &Account, asset: &Asset, is_last: bool) -> Result<(), Error> {
        let (reference, to, before) = (self.rng.next_u64().to_string(), receiver.party(), self.in_force.lock().clone());
        let (amount, validity) = (asset.minor_units(self.rng.between(1..=5).into())?, Duration::from_secs(2));
        match if is_last { 0 } else { self.rng.between(0..=9) } {
            0..=6 => payer.pay(&reference, to, amount).await?,
            7 => {
                payer.hold(&reference, to, amount, validity).await?;
                receiver.capture(&reference, payer.party(), None).await?
            }
            // Lock everything, so that a forced transfer must release it, or it must be refunded under a restriction.
            8 => payer.hold(&reference, to, payer.balance(asset).await?.available().clone(), validity).await?,
            _ => return payer.merge(asset).await.map(drop),
        };
        let is_in_force =
            |control: &Control| before.get(control).is_some_and(|id| self.in_force.lock().get(control) == Some(id));
        let is_forbidden = [Control::Frozen(payer.party()), Control::Frozen(to), pause()].iter().any(is_in_force);
        self.check(
            Property::AsInstructed,
            !is_forbidden,
            "a payment has committed despite an acknowledged freeze or pause",
        );
        Ok(())
    }

    async fn force(&self, ledger: &Ledger) -> Result<(), Error> {
        let (mint, controller, asset) =
            (self.open_issuer(ledger).await?, self.open_controller(ledger).await?, self.asset(ledger).await?);
        loop {
            let (is_last, mut holders) = (self.is_stopping.load(Ordering::Relaxed), self.holders());
            holders.rotate_left(seams::saturating::to_usize(self.rng.between(0..=2)));
            let ([payer, receiver, _], reference, units) =
                (holders, self.rng.next_u64().to_string(), self.rng.between(1..=9).into());
            if self.rng.chance(300) {
                self.force_alone(ledger, Leg { payer, receiver, asset: asset.id(), quantity: Quantity::new(units) })
                    .await;
            }
            let result = mint.force(&reference, &controller, payer, receiver, asset.minor_units(units)?).await;
            self.check(
                Property::AsInstructed,
                !result.as_ref().is_err_and(|it| it.code() == RESTRICTED_CODE),
                "a control has stopped a forced transfer",
            );
            if self.pause_after(result.map(|_| self.tallies.lock().push("a transfer is forced"))).await? && is_last {
                return Ok(());
            }
        }
    }

    /// Submits a forced transfer that only the issuer has signed. The check of the log finds it if it commits.
    async fn force_alone(&self, ledger: &Ledger, leg: Leg) -> Option<()> {
        let (client, party, reference) =
            (ledger.client(), self.issuer.party(), self.rng.next_u64().to_string().parse().ok()?);
        let ForceStep::Transfer(members) =
            ForcedTransfer::new(leg).ok()?.next_step(client, &reference, None).await.ok()?
        else {
            return None;
        };
        let body = ledger::Body { signers: vec![party], atomic: None, ..members.first()?.body().clone() };
        let id = client.known_policy(&party)?.id;
        let signature = self.issuer_key.signing_key().sign(&authorization_message(&body.id(), None, &party, &id));
        let authorization =
            Authorization::Policy { id, signatures: [(self.issuer_key.public_key(), signature)].into() };
        let bytes = ReceivedTransaction::encode_authorized(body, vec![authorization]).1;
        let outcome = client.submit(&SignedTransaction::decode(bytes.into()).ok()?).await;
        outcome.rejection().map(|_| self.tallies.lock().push("the issuer cannot force alone"))
    }

    /// Pauses, and returns whether the call has succeeded. Fails if the connection is of no more use.
    async fn pause_after(&self, result: Result<(), Error>) -> Result<bool, Error> {
        sleep(self.rng.duration_between(&THINK_TIME)).await;
        let Err(error) = result else { return Ok(true) };
        *self.last_error.lock() = error.to_string();
        self.tallies.lock().extend((error.code() == RESTRICTED_CODE).then_some("a write is restricted"));
        if error.kind() == ErrorKind::Restored { Err(error) } else { Ok(false) }
    }

    fn check(&self, property: Property, holds: bool, violation: &str) {
        let mut findings = self.findings.lock();
        findings.count_checks(property, 1);
        if !holds {
            findings.record_violation(property, violation);
        }
    }

    fn holders(&self) -> [Party; 3] {
        self.holder_keys.each_ref().map(Key::party)
    }

    async fn connect(&self) -> Result<Ledger, Error> {
        Ledger::builder(self.ledger_name).timeout(CALL_TIMEOUT).client(&self.configure_client).connect().await
    }

    async fn asset(&self, ledger: &Ledger) -> Result<Asset, Error> {
        ledger.asset(&format!("{SYMBOL}@{}", self.issuer.party())).await
    }

    async fn open_issuer(&self, ledger: &Ledger) -> Result<Account, Error> {
        ledger.account_with_keys(self.issuer.party(), vec![Arc::new(self.issuer_key.clone())]).await
    }

    async fn open_controller(&self, ledger: &Ledger) -> Result<Controller, Error> {
        ledger.controller(self.issuer.party(), vec![Arc::new(self.controller_key.clone())]).await
    }
}

fn pause() -> Control {
    Control::Paused(SYMBOL.parse().expect("the constant is a symbol"))
}
