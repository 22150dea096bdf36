//! Tests of key rotation through the settlement API.

use std::sync::Arc;

use client::party_file::{KeySource, PartyFile, write_policy_key};
use client::settle::{Account, Asset, Error, ErrorKind, Ledger, State, SwapStep, Trade};
use client::testkit::{LocalLedger, Mishap};
use client::{Problem, ProblemKind};
use futures::future::{join_all, try_join_all};

use super::{HOUR, key_signers, public_key, rotate_key};
use crate::support::key;

/// A fixture with two funded accounts: Alice (key seed 1) has 1,000 USD, and Bob (key seed 2) has 50 BOND. Bob's
/// account can also sign with key seeds 12 and 13, so that tests can rotate his key.
struct RotationFixture {
    local_ledger: LocalLedger,
    alice: Account,
    bob: Account,
    usd: Asset,
    bond: Asset,
    purchase: Trade,
    sale: Trade,
}

async fn connect(local: &LocalLedger) -> Result<Ledger, Error> {
    Ledger::builder("venue").local(local).connect().await
}

async fn rotation_fixture() -> Result<RotationFixture, Error> {
    let local = LocalLedger::new("venue");
    let alice = connect(&local).await?.account(key(1)).await?;
    let bob = connect(&local).await?.account_with_keys(key(2).party(), key_signers(&[2, 12, 13])).await?;
    let (usd, bond) = (alice.define_asset("USD", "Dollar", 0).await?, bob.define_asset("BOND", "Bond", 0).await?);
    alice.issue("opening", alice.party(), usd.amount("1000")?).await?;
    bob.issue("opening", bob.party(), bond.amount("50")?).await?;
    let purchase = Trade::new(bob.party(), usd.amount("100")?, bond.amount("5")?);
    let sale = Trade::new(alice.party(), bond.amount("5")?, usd.amount("100")?);
    Ok(RotationFixture { local_ledger: local, alice, bob, usd, bond, purchase, sale })
}

fn expect_message(step: SwapStep) -> Vec<u8> {
    let SwapStep::Send(message) = step else { panic!("{step:?}") };
    message
}

#[tokio::test(start_paused = true)]
async fn an_account_works_after_key_rotations_while_it_has_the_current_key() -> Result<(), Error> {
    let RotationFixture { local_ledger: local, alice, bob, usd, bond, .. } = rotation_fixture().await?;
    let pay = async |number: u32| bob.pay(&number.to_string(), alice.party(), bond.amount("1")?).await;
    rotate_key(&local.client(), 2, 2, 12).await;
    try_join_all((0..20).map(&pay)).await?;
    rotate_key(&local.client(), 2, 12, 13).await;
    bob.issue("more", alice.party(), bond.amount("1")?).await?;

    rotate_key(&local.client(), 2, 13, 14).await;
    rotate_key(&local.client(), 1, 1, 11).await;
    let mut results = join_all((20..24).map(&pay)).await;
    results.push(alice.pay("P-1", bob.party(), usd.amount("1")?).await);
    for error in results.into_iter().map(Result::unwrap_err) {
        assert_eq!((error.kind(), error.code()), (ErrorKind::Rejected, 126), "{error}");
        assert!(error.to_string().contains("current keys"), "{error}");
    }
    assert!(pay(0).await?.is_repeat());
    assert_eq!(alice.balance(&bond).await?.available(), &bond.amount("21")?);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_swap_whose_acceptor_rotates_settles_once_or_expires() -> Result<(), Error> {
    for (has_policy, signs_again) in [(false, false), (false, true), (true, false), (true, true)] {
        let RotationFixture { local_ledger: local, alice, bob, bond, purchase, sale, .. } = rotation_fixture().await?;
        if has_policy {
            rotate_key(&local.client(), 2, 2, 12).await;
        }
        let offer = expect_message(alice.offer("S-1", &purchase).await?);
        let retired = expect_message(bob.countersign("S-1", &sale, &offer).await?);
        assert_eq!(retired[16], if has_policy { 2 } else { 1 }, "the version");
        rotate_key(&local.client(), 2, if has_policy { 12 } else { 2 }, 13).await;
        for _ in 0..2 {
            let error = alice.complete("S-1", &purchase, &retired).await.unwrap_err();
            assert!(error.is_outcome_unknown() && error.to_string().contains("current keys"), "{error}");
        }
        if signs_again {
            let renewed = expect_message(bob.countersign("S-1", &sale, &offer).await?);
            assert_eq!(alice.complete("S-1", &purchase, &renewed).await?, bob.wait("S-1").await?);
            assert!(alice.complete("S-1", &purchase, &retired).await?.is_repeat());
        } else {
            local.clock().advance(HOUR);
            assert_eq!(alice.complete("S-1", &purchase, &retired).await.unwrap_err().code(), 442);
            assert_eq!(bob.wait("S-1").await.unwrap_err().code(), 442);
        }
        assert_eq!(bob.balance(&bond).await?.available(), &bond.amount(if signs_again { "45" } else { "50" })?);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_key_rotation_preserves_an_accounts_secret_offers_and_proposals() -> Result<(), Error> {
    let RotationFixture { local_ledger: local, alice, bob, purchase, sale, .. } = rotation_fixture().await?;
    alice.propose("T-1", &purchase).await?;
    alice.propose("T-2", &purchase).await?;
    let offer = expect_message(alice.offer("S-1", &purchase).await?);
    let acceptance = expect_message(bob.countersign("S-1", &sale, &offer).await?);
    let swapped_arguments = alice.rotate_key(public_key(11), Arc::new(key(1))).await;
    assert_eq!(swapped_arguments.unwrap_err().kind(), ErrorKind::Invalid);
    let secret = local.client().derive_stop_marker_secret(&key(1)).await?;
    for _ in 0..2 {
        let rotation = alice.rotate_key(public_key(1), Arc::new(key(11))).await?;
        assert_eq!((rotation.changes.len(), rotation.marker_secret), (1, Some(secret)));
    }
    alice.complete("S-1", &purchase, &acceptance).await?;
    bob.accept("T-1", &sale).await?;
    let [open] = alice.funded_proposals().await?.try_into().unwrap();
    assert_eq!(open.reference_of(alice.party()), Some("T-2"));
    assert_eq!(alice.withdraw(&open.terms().unwrap().to_string()).await?.state(), State::Withdrawn);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_rotation_can_be_repeated_from_the_same_file() -> Result<(), Error> {
    for has_committed in [false, true] {
        let (RotationFixture { local_ledger: local, bob, usd, .. }, directory) =
            (rotation_fixture().await?, tempfile::tempdir().unwrap());
        let [path, new] = ["alice.key", "new.key"].map(|name| directory.path().join(name));
        key(1).save(&path)?;
        write_policy_key(&new, &key(11))?;
        let (node, new, backup) = (local.node(), KeySource::File(new), local.backup());
        let ledger = Ledger::builder("venue").client(|it| it.node(node.clone()).clock(local.clock())).connect().await?;
        let crashing = ledger.account_from_file(&path).await?;
        match has_committed {
            true => node.hold_submissions(),
            false => node.plan(vec![Mishap::Refuse(Problem::new(ProblemKind::NoLeader, "election")); 1_000]),
        }
        assert!(crashing.rotate_key_in_file(public_key(1), new.clone()).await.unwrap_err().is_outcome_unknown());
        node.release_submissions();
        assert_eq!(ledger.policy(crashing.party()).await?.id().is_some(), has_committed);
        assert!(PartyFile::open(&path)?.marker_secret.is_some());

        let alice = connect(&local).await?.account_from_file(&path).await?;
        alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
        assert_eq!(alice.rotate_key_in_file(public_key(1), new.clone()).await?.status.revision(), 1);
        let revived = alice.rotate_key_in_file(new.open()?.public_key(), KeySource::File(path.clone())).await;
        assert!(revived.unwrap_err().to_string().contains("retired key"));
        std::fs::remove_file(&path).unwrap();
        connect(&local).await?.account_from_file(&path).await?.pay("P-2", bob.party(), usd.amount("1")?).await?;
        local.restore(&backup);
        assert_eq!(connect(&local).await?.account_from_file(&path).await.unwrap_err().kind(), ErrorKind::Restored);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_owner_notices_a_recovery_and_can_veto_it_in_time() -> Result<(), Error> {
    let RotationFixture { local_ledger: local, alice, bob, .. } = rotation_fixture().await?;
    let ledger = connect(&local).await?;
    let (noticed, ()) = tokio::try_join!(bob.wait_for_recovery(), client::example::start_recovery(&ledger, &bob))?;
    assert_eq!(noticed.attempt, 1);
    client::example::start_recovery(&ledger, &alice).await?;
    for _ in 0..2 {
        assert_eq!(bob.veto_recovery().await?.revision(), 3);
        local.clock().advance(HOUR);
        assert_eq!(ledger.complete_recovery(bob.party()).await.unwrap_err().code(), 320);
        assert_eq!(ledger.complete_recovery(alice.party()).await?.revision(), 3);
        assert_eq!(alice.veto_recovery().await.unwrap_err().code(), 320);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_key_file_works_while_the_policy_keeps_the_founding_key() -> Result<(), Error> {
    let (RotationFixture { local_ledger: local, alice, bob, usd, .. }, directory) =
        (rotation_fixture().await?, tempfile::tempdir().unwrap());
    let (ledger, path) = (connect(&local).await?, directory.path().join("alice.key"));
    key(1).save(&path)?;
    let mut change = ledger.policy(alice.party()).await?.set(ledger::policy::Policy::single(public_key(1))).unwrap();
    client::sign_policy_change(&mut change, &key(1)).await?;
    ledger.change_policy(&change).await?;
    ledger.account_from_file(&path).await?.pay("P-1", bob.party(), usd.amount("1")?).await.map(drop)
}
