//! Tests issuer controls through the SDK: what they stop, what they leave working, and forced transfers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::settle::{
    Account, Amount, Asset, Controller, Error, ErrorKind, Kind, Ledger, Legs, Powers, Restriction, Trade, verify_proof,
};
use client::testkit::{LocalLedger, Mishap};
use client::verdict::FixedKeys;
use client::write::{apply_controls, prepare_controls};
use client::{Key, KeySigner, LedgerApi, PolicySigner, Prepared, Signer};
use futures::future::{BoxFuture, join_all};
use ledger::controls::{Control, ControlledIssuer};
use ledger::{Command, Party, Quantity};
use proto::{Problem, convert, wire};
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3_600);

/// Alice and Bob are allowed, and hold 100 coins each. Alice also holds 100 of her own, uncontrolled asset.
struct Venue {
    local: LocalLedger,
    ledger: Ledger,
    mint: Account,
    controller: Controller,
    alice: Account,
    bob: Account,
    coin: Asset,
    other: Asset,
}

fn key(seed: u8) -> Key {
    Key::from_seed([seed; 32])
}

fn keys(seed: u8) -> Vec<Arc<dyn KeySigner>> {
    vec![Arc::new(key(seed))]
}

#[track_caller]
fn assert_restricted<T: std::fmt::Debug>(result: Result<T, Error>, restriction: Restriction) {
    let error = result.unwrap_err();
    let (text, expected) = (
        error.to_string(),
        if restriction == Restriction::Paused { "paused by the issuer" } else { "frozen by the issuer" },
    );
    assert_eq!((error.kind(), error.code()), (ErrorKind::Rejected, 116), "{text}");
    assert!(text.contains(expected) && !text.to_lowercase().contains("sign"), "{text}");
}

impl Venue {
    async fn new(powers: Powers) -> Self {
        let local = LocalLedger::new("venue");
        local.set_incarnation([1; 16]);
        let ledger = Ledger::builder("venue").local(&local).connect().await.unwrap();
        let issuer = ledger.create_issuer(powers, &key(4), &key(5)).await.unwrap();
        let (mint, controller) = (
            ledger.account_with_keys(issuer, keys(4)).await.unwrap(),
            ledger.controller(issuer, keys(5)).await.unwrap(),
        );
        let (alice, bob) = (ledger.account(key(1)).await.unwrap(), ledger.account(key(2)).await.unwrap());
        let (coin, other) = (
            mint.define_asset("COIN", "Coin", 0).await.unwrap(),
            alice.define_asset("OTHER", "Other", 0).await.unwrap(),
        );
        if powers.has_allow_list {
            controller.allow(&[alice.party(), bob.party()]).await.unwrap();
        }
        for (issuer, to, asset) in [(&mint, &alice, &coin), (&mint, &bob, &coin), (&alice, &alice, &other)] {
            issuer.issue(&to.party().to_string(), to.party(), asset.amount("100").unwrap()).await.unwrap();
        }
        Self { local, ledger, mint, controller, alice, bob, coin, other }
    }

    async fn with_all_powers() -> Self {
        Self::new(Powers::default().with_allow_list().with_force()).await
    }

    fn coins(&self, units: i128) -> Amount {
        self.coin.minor_units(units).unwrap()
    }

    async fn restrict_alice(&self, restriction: Restriction) {
        match restriction {
            Restriction::Frozen => self.controller.freeze(&[self.alice.party()]).await,
            Restriction::NotAllowed => self.controller.disallow(&[self.alice.party()]).await,
            Restriction::Paused | _ => self.controller.pause(&self.coin).await,
        }
        .unwrap();
    }

    async fn totals(&self) -> BTreeMap<Party, Amount> {
        self.ledger.holders(&self.coin).await.unwrap().holders.into_iter().map(|it| (it.party, it.total)).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn each_restriction_stops_every_write_except_refunds_and_other_assets() {
    for restriction in [Restriction::Frozen, Restriction::NotAllowed, Restriction::Paused] {
        let venue @ Venue { local, ledger, mint, alice, bob, coin, other, .. } = &Venue::with_all_powers().await;
        let (one, other_one) = (|| venue.coins(1), || other.amount("1").unwrap());
        for (reference, validity) in
            [("captured", HOUR), ("withdrawn", HOUR), ("rejected", HOUR), ("expired", HOUR / 60)]
        {
            alice.hold(reference, bob.party(), one(), validity).await.unwrap();
        }
        bob.propose("sale", &Trade::new(alice.party(), one(), other_one())).await.unwrap();
        let earlier = alice.pay("earlier", bob.party(), one()).await.unwrap();
        for number in 0..8 {
            mint.issue(&format!("small-{number}"), alice.party(), one()).await.unwrap();
        }
        venue.restrict_alice(restriction).await;
        let before = venue.totals().await;

        assert_restricted(alice.pay("pays", bob.party(), one()).await, restriction);
        assert_restricted(bob.pay("receives", alice.party(), one()).await, restriction);
        assert_restricted(mint.issue("issued", alice.party(), one()).await, restriction);
        assert_restricted(alice.hold("holds", bob.party(), one(), HOUR).await, restriction);
        assert_restricted(bob.hold("is held for", alice.party(), one(), HOUR).await, restriction);
        assert_restricted(bob.capture("captured", alice.party(), None).await, restriction);
        assert_restricted(alice.accept("sale", &Trade::new(bob.party(), other_one(), one())).await, restriction);
        assert_restricted(alice.merge(coin).await, restriction);
        let offsetting = Legs::new().pay(alice, bob.party(), one()).pay(bob, alice.party(), one()).pay(
            alice,
            bob.party(),
            other_one(),
        );
        assert_restricted(alice.transfer("offset", &offsetting).await, restriction);
        let command =
            Command::Transfer { asset: coin.id(), from: alice.party(), to: bob.party(), quantity: Quantity::new(1) };
        let command =
            ledger.client().prepare_command(command, None).await.unwrap().sign(&key(1)).unwrap().finish().unwrap();
        assert_eq!(ledger.client().submit(&command).await.rejection().map(ledger::Rejection::code), Some(116));

        assert_eq!(alice.pay("earlier", bob.party(), one()).await.unwrap(), earlier);
        alice.pay("other asset", bob.party(), other_one()).await.unwrap();
        alice.withdraw("withdrawn").await.unwrap();
        bob.reject("rejected", alice.party()).await.unwrap();
        local.clock().advance(HOUR / 30);
        tokio::time::sleep(HOUR / 30).await;
        let listed =
            ledger.holders(coin).await.unwrap().holders.into_iter().find(|it| it.party == alice.party()).unwrap();
        assert_eq!((listed.locked, listed.restriction), (one(), Some(restriction)), "only the uncaptured hold remains");
        assert_eq!(venue.totals().await, before);
        let balances = alice.balances().await.unwrap();
        assert_eq!(
            Vec::from_iter(balances.iter().filter_map(|it| Some((it.total().asset(), it.restriction()?)))),
            [(coin, restriction)]
        );
        assert_eq!(balances.len(), 2, "no flag appears as a balance");
    }
}

#[tokio::test(start_paused = true)]
async fn the_issuer_can_capture_and_redeem_although_the_markers_receiver_is_not_allowed() {
    let venue @ Venue { mint, alice, .. } = &Venue::with_all_powers().await;
    alice.hold("H", mint.party(), venue.coins(5), HOUR).await.unwrap();
    mint.capture("H", alice.party(), None).await.unwrap();
    mint.redeem("R", venue.coins(5)).await.unwrap();
    assert_eq!(venue.ledger.holders(&venue.coin).await.unwrap().supply, venue.coins(195));
}

#[tokio::test(start_paused = true)]
async fn a_forced_transfer_takes_free_and_locked_funds_once_and_is_labelled_everywhere() {
    let venue @ Venue { local, ledger, mint, controller, alice, bob, coin, .. } = &Venue::with_all_powers().await;
    alice.hold("H", bob.party(), venue.coins(70), HOUR).await.unwrap();
    controller.freeze(&[alice.party()]).await.unwrap();
    controller.pause(coin).await.unwrap();
    let (start, custody) = (ledger.cursor().await.unwrap(), key(9).party());
    let force =
        async |reference, units| mint.force(reference, controller, alice.party(), custody, venue.coins(units)).await;
    assert_eq!(force("too much", 101).await.unwrap_err().code(), 400);
    for (reference, units) in [("free", 20), ("locked", 60)] {
        let (forced, repeat) = (force(reference, units).await.unwrap(), force(reference, units).await.unwrap());
        assert_eq!(
            (forced.kind(), repeat.kind(), repeat.is_repeat(), &repeat),
            (Kind::Forced, Kind::Forced, true, &forced)
        );
        let proof = alice.proof_from(reference, mint.party()).await.unwrap();
        let proved = verify_proof(proof.as_bytes(), &mut FixedKeys::new(local.trusted())).unwrap();
        assert_eq!((proved.kind(), proved.transfers()), (Kind::Forced, forced.transfers()));
    }
    assert_eq!(force("free", 1).await.unwrap_err().kind(), ErrorKind::ReferenceConflict);
    assert_eq!(
        venue.totals().await,
        [(alice.party(), 20), (bob.party(), 100), (custody, 80)].map(|(it, units)| (it, venue.coins(units))).into()
    );
    let (mut events, mut forced) = (
        ledger.follow([alice.party(), custody], Some(start)).unwrap().until(ledger.cursor().await.unwrap()),
        Vec::new(),
    );
    while let Some(event) = events.next().await.unwrap() {
        let reference = event.settlement().reference_of(mint.party()).unwrap_or_default();
        forced.extend(
            event.changes().iter().map(|change| format!("{} {reference} {change}", event.settlement().kind().name())),
        );
    }
    forced.sort();
    assert_eq!(
        forced,
        ["forced free -20 COIN", "forced free 20 COIN", "forced locked -60 COIN", "forced locked 60 COIN"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_forced_transfer_merges_more_positions_than_one_transaction_can_spend() {
    let venue @ Venue { ledger, mint, controller, .. } = &Venue::new(Powers::default().with_force()).await;
    let holder = key(9).party();
    join_all((0..1_300).map(|it| async move { mint.issue(&it.to_string(), holder, venue.coins(1)).await.unwrap() }))
        .await;
    mint.force("order", controller, holder, mint.party(), venue.coins(1_299)).await.unwrap();
    assert_eq!(
        (&venue.totals().await[&holder], ledger.client().all_holdings(&holder).await.unwrap().len()),
        (&venue.coins(1), 1)
    );
}

#[tokio::test(start_paused = true)]
async fn a_merge_without_a_response_is_not_reported_as_the_forced_transfer() {
    let venue @ Venue { local, controller, .. } = &Venue::new(Powers::default().with_force()).await;
    let node = local.node();
    let ledger =
        Ledger::builder("venue").client(|it| it.node(node.clone()).clock(local.clock())).connect().await.unwrap();
    let mint = &ledger.account_with_keys(venue.mint.party(), keys(4)).await.unwrap();
    let holder = key(9).party();
    join_all((0..600).map(|it| async move { mint.issue(&it.to_string(), holder, venue.coins(1)).await.unwrap() }))
        .await;
    node.plan(vec![Mishap::LoseRequest; 10_000]);
    let error = mint.force("order", controller, holder, mint.party(), venue.coins(600)).await.unwrap_err();
    assert!(error.to_string().contains("the transfer was not submitted"), "{error}");
    node.forget_plans();
    mint.force("order", controller, holder, mint.party(), venue.coins(600)).await.unwrap();
    assert_eq!(venue.totals().await[&mint.party()], venue.coins(600));
}

#[tokio::test(start_paused = true)]
async fn a_prepared_unfreeze_does_not_count_the_parties_that_stay_frozen() {
    let Venue { ledger, mint, controller, .. } = &Venue::new(Powers::default()).await;
    let parties: Vec<Party> = (100..200).map(|seed| key(seed).party()).collect();
    for _ in 0..8 {
        controller.freeze(&parties).await.unwrap();
    }
    let changes: Vec<_> = parties.iter().map(|party| (Control::Frozen(*party), false)).collect();
    let issuer = ControlledIssuer::of(&mint.party()).unwrap();
    let (members, count) = prepare_controls(ledger.client(), issuer, &changes).await.unwrap();
    assert_eq!((members.len(), count), (1, 96), "a transaction revokes 768 of the 800 grants");
}

/// A signer that takes five seconds for its first signature.
#[derive(Debug)]
struct SlowFirstSigner {
    signer: PolicySigner,
    has_started: AtomicBool,
}

impl Signer for SlowFirstSigner {
    fn party(&self) -> Party {
        self.signer.party()
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        Box::pin(async move {
            if !self.has_started.swap(true, Ordering::Relaxed) {
                sleep(Duration::from_secs(5)).await;
            }
            self.signer.add_signature(prepared).await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn on_a_private_ledger_a_relaxation_waits_for_the_restrictions_before_it() {
    let Venue { local, ledger, mint, controller, alice, bob, .. } = &Venue::new(Powers::default()).await;
    local.require_read_credentials(&[]);
    controller.freeze(&[bob.party()]).await.unwrap();
    assert_eq!(controller.frozen().await.unwrap(), [bob.party()]);
    assert!(ledger.client().is_known_private());
    let signer = PolicySigner::new(ledger.client(), controller.party(), keys(5));
    let signer: Arc<dyn Signer> = Arc::new(SlowFirstSigner { signer, has_started: AtomicBool::new(false) });
    let issuer = ControlledIssuer::of(&mint.party()).unwrap();
    let changes = [(Control::Frozen(alice.party()), true), (Control::Frozen(bob.party()), false)];
    let (result, frozen_while_signing) =
        tokio::join!(apply_controls(ledger.client(), (issuer, &signer), &changes, &|_| ()), async {
            sleep(Duration::from_secs(2)).await;
            controller.frozen().await.unwrap()
        });
    result.unwrap();
    assert_eq!(frozen_while_signing, [bob.party()]);
    assert_eq!(controller.frozen().await.unwrap(), [alice.party()]);
}

#[tokio::test(start_paused = true)]
async fn the_local_ledger_lists_holders_as_of_an_earlier_batch() {
    let venue @ Venue { local, ledger, alice, coin, .. } = &Venue::new(Powers::default()).await;
    let (node, asset) = (local.node(), Some(convert::asset_to_wire(&coin.id())));
    let list =
        |batch| node.list_holders(wire::ListHoldersRequest { asset: asset.clone(), batch, ..Default::default() });
    let before = list(None).await.unwrap();
    let batch = ledger.client().holders(&coin.id()).await.unwrap().1.batch;
    alice.pay("all", key(9).party(), venue.coins(100)).await.unwrap();
    assert_eq!(list(Some(batch)).await.unwrap(), before);
    assert_ne!(list(None).await.unwrap(), before);
}

#[tokio::test(start_paused = true)]
async fn powers_that_an_issuer_lacks_and_payments_by_a_controller_are_refused() {
    let venue @ Venue { ledger, mint, controller, alice, bob, other, .. } = &Venue::new(Powers::default()).await;
    let stranger = ledger.create_issuer(Powers::default().with_force(), &key(6), &key(7)).await.unwrap();
    let (other_mint, other_controller) = (
        ledger.account_with_keys(stranger, keys(6)).await.unwrap(),
        ledger.controller(stranger, keys(7)).await.unwrap(),
    );
    let errors = [
        mint.force("F", controller, alice.party(), bob.party(), venue.coins(1)).await.unwrap_err(),
        other_mint.force("F", &other_controller, alice.party(), bob.party(), venue.coins(1)).await.unwrap_err(),
        controller.allow(&[alice.party()]).await.unwrap_err(),
        controller.freeze(&[mint.party()]).await.unwrap_err(),
        controller.pause(other).await.unwrap_err(),
        ledger.holders(other).await.unwrap_err(),
        ledger.controller(alice.party(), keys(1)).await.unwrap_err(),
        ledger.account_with_keys(controller.party(), keys(5)).await.unwrap_err(),
        ledger.create_issuer(Powers::default(), &key(8), &key(8)).await.unwrap_err(),
    ];
    assert!(errors.iter().all(|error| error.kind() == ErrorKind::Invalid), "{errors:#?}");
    assert_eq!(ledger.controller(mint.party(), keys(4)).await.unwrap_err().code(), 126);
    assert_eq!((Powers::of(&mint.party()), Powers::of(&alice.party())), (Some(Powers::default()), None));
}

#[tokio::test(start_paused = true)]
async fn one_frozen_receiver_fails_only_its_own_payment_in_a_batch() {
    let venue @ Venue { mint, controller, alice, .. } = &Venue::new(Powers::default()).await;
    mint.issue("more", alice.party(), venue.coins(100)).await.unwrap();
    let receivers: Vec<Party> = (20..220).map(|seed| key(seed).party()).collect();
    controller.freeze(&receivers[77..78]).await.unwrap();
    let results =
        join_all(receivers.iter().map(|to| async move { alice.pay(&to.to_string(), *to, venue.coins(1)).await })).await;
    assert_eq!(
        Vec::from_iter((0..).zip(&results).filter_map(|(index, it)| Some((index, it.as_ref().err()?.code())))),
        [(77, 116)]
    );
    assert_eq!(venue.totals().await[&alice.party()], venue.coins(1));
}

#[tokio::test(start_paused = true)]
async fn a_frozen_account_does_not_keep_trying_to_merge() {
    let venue @ Venue { local, mint, controller, alice, bob, other, .. } = &Venue::new(Powers::default()).await;
    alice.pay("first", bob.party(), venue.coins(1)).await.unwrap();
    join_all(
        (0..300).map(|it| async move { mint.issue(&it.to_string(), alice.party(), venue.coins(1)).await.unwrap() }),
    )
    .await;
    controller.freeze(&[alice.party()]).await.unwrap();
    let before = local.size();
    for number in 0..20 {
        alice.pay(&format!("P-{number}"), bob.party(), other.amount("1").unwrap()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
    assert!(local.size() - before <= 20 + 2, "{} transactions", local.size() - before);
}
