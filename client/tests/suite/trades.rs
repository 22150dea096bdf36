//! End-to-end tests of trades between parties, under the real ledger rules.

use std::time::Duration;

use crate::support::{ClientFixture, describe_outcome, key, quantity, symbol};
use client::{
    Account, AccountFault, BuildFault, Consistency, Prepared, Proposal, SignatureFault, Wallet, WalletOptions, group,
};
use ledger::{Body, Command, Leg, Terms};

#[tokio::test]
async fn alice_proposes_and_bob_accepts_and_settles_in_one_transaction() {
    let fixture = ClientFixture::funded().await;
    let terms = fixture.swap_terms(300, 200);
    let (outcome, _) = fixture.alice.propose(&terms, fixture.one_minute_from_now()).await.unwrap();
    fixture.wait_until_visible(&fixture.bob, &outcome).await;
    assert_eq!(fixture.free_balance(&fixture.alice, "USD"), 700);

    let proposal = fixture.bob.wallet().proposal(&terms.id()).unwrap();
    assert_eq!((&proposal.terms, proposal.allocations.len()), (&terms, 1));
    let outcome = fixture.bob.settle(&proposal).await.unwrap();
    fixture.wait_until_visible(&fixture.alice, &outcome).await;

    assert_eq!(
        [fixture.free_balance(&fixture.alice, "USD"), fixture.free_balance(&fixture.alice, "EUR")],
        [700, 200]
    );
    assert_eq!([fixture.free_balance(&fixture.bob, "USD"), fixture.free_balance(&fixture.bob, "EUR")], [300, 300]);
    assert!(fixture.bob.wallet().proposals().is_empty());
    assert!(fixture.alice.wallet().proposals().is_empty());
    assert!(fixture.alice.wallet().allocations().is_empty());
}

#[tokio::test]
async fn a_withdrawn_allocation_is_refunded_immediately_and_cannot_settle() {
    let fixture = ClientFixture::funded().await;
    let terms = fixture.swap_terms(300, 200);
    let (outcome, proposal) = fixture.alice.propose(&terms, fixture.one_minute_from_now()).await.unwrap();
    fixture.wait_until_visible(&fixture.bob, &outcome).await;
    let proposal = proposal.unwrap();
    let outcome = fixture.alice.withdraw(&proposal.allocations).await.unwrap();
    assert!(outcome.is_committed());
    assert_eq!(fixture.free_balance(&fixture.alice, "USD"), 1_000);

    let outcome = fixture.bob.settle(&proposal).await.unwrap();
    assert_eq!(describe_outcome(&outcome), "InputSpent");
    assert_eq!(fixture.free_balance(&fixture.bob, "EUR"), 500, "the claim on Bob's position has ended");
    assert!(fixture.bob.wallet().proposals().is_empty(), "the lost race tells Bob that the proposal is gone");
}

#[tokio::test]
async fn a_rejected_proposal_is_refunded_and_removed_from_both_wallets() {
    let fixture = ClientFixture::funded().await;
    let terms = fixture.swap_terms(300, 200);
    let (outcome, proposal) = fixture.alice.propose(&terms, fixture.one_minute_from_now()).await.unwrap();
    fixture.wait_until_visible(&fixture.bob, &outcome).await;
    let outcome = fixture.bob.reject(&proposal.unwrap()).await.unwrap();
    fixture.wait_until_visible(&fixture.alice, &outcome).await;
    assert_eq!(fixture.free_balance(&fixture.alice, "USD"), 1_000);
    assert!(fixture.alice.wallet().proposals().is_empty());
    assert!(fixture.bob.wallet().proposals().is_empty());
}

#[tokio::test]
async fn an_allocation_can_be_returned_only_once_it_has_expired() {
    let fixture = ClientFixture::funded().await;
    let (_, proposal) =
        fixture.alice.propose(&fixture.swap_terms(300, 200), fixture.one_minute_from_now()).await.unwrap();
    let proposal = proposal.unwrap();
    let early = fixture.alice.expire(&proposal.allocations).await.unwrap();
    assert_eq!(describe_outcome(&early), "NotYetExpired");

    fixture.ledger.clock().advance(Duration::from_secs(60));
    assert_eq!(describe_outcome(&fixture.bob.settle(&proposal).await.unwrap()), "AllocationExpired");
    assert!(fixture.alice.expire(&proposal.allocations).await.unwrap().is_committed());
    assert_eq!(fixture.free_balance(&fixture.alice, "USD"), 1_000);
    assert!(fixture.alice.wallet().proposals().is_empty());
}

#[tokio::test]
async fn a_three_party_trade_settles_when_the_last_party_accepts() {
    let fixture = ClientFixture::funded().await;
    let carol = Account::open(&fixture.client, key(4)).await.unwrap();
    fixture.fund(&carol, "CHF", 50).await;
    let leg = |payer, receiver, asset: &str, units| Leg {
        payer,
        receiver,
        asset: fixture.asset(asset),
        quantity: quantity(units),
    };
    let (a, b, c) = (fixture.alice.party(), fixture.bob.party(), carol.party());
    let terms = Terms { legs: vec![leg(a, b, "USD", 10), leg(b, c, "EUR", 20), leg(c, a, "CHF", 30)], nonce: 7 };

    let (_, first) = fixture.alice.propose(&terms, fixture.one_minute_from_now()).await.unwrap();
    let missing = carol.settle(&first.unwrap()).await.unwrap_err();
    assert!(matches!(missing, AccountFault::Unfunded { leg: 1, payer } if payer == b), "{missing}");

    let (outcome, _) = fixture.bob.propose(&terms, fixture.one_minute_from_now()).await.unwrap();
    fixture.wait_until_visible(&carol, &outcome).await;
    let proposal = carol.wallet().proposal(&terms.id()).unwrap();
    assert_eq!(proposal.allocations.len(), 2);
    let outcome = carol.settle(&proposal).await.unwrap();
    fixture.wait_until_visible(&fixture.alice, &outcome).await;
    fixture.wait_until_visible(&fixture.bob, &outcome).await;
    assert_eq!(fixture.free_balance(&fixture.alice, "CHF"), 30);
    assert_eq!(fixture.free_balance(&fixture.bob, "USD"), 10);
    assert_eq!(fixture.free_balance(&carol, "EUR"), 20);
}

#[tokio::test]
async fn one_transaction_carries_many_settlements_out_of_one_position() {
    let fixture = ClientFixture::funded().await;
    let mut proposals = Vec::new();
    for eur in 1..=20 {
        let (outcome, proposal) =
            fixture.alice.propose(&fixture.swap_terms(10, eur), fixture.one_minute_from_now()).await.unwrap();
        fixture.wait_until_visible(&fixture.bob, &outcome).await;
        proposals.push(proposal.unwrap());
    }
    let eur = fixture.asset("EUR");
    let claim = fixture.bob.wallet().select(&fixture.bob.party(), &eur, quantity(210)).unwrap();
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.spend_all(claim.outputs());
    for proposal in &proposals {
        transaction.settle(&proposal.terms, &proposal.allocations);
    }
    let prepared = transaction.prepare().unwrap();
    let mut paid: Vec<_> = prepared.outputs().iter().map(|output| output.contract.value().unwrap()).collect();
    paid.sort_unstable_by_key(|(_, quantity)| *quantity);
    // Expect three positions: the sum of the twenty payments to Bob, the sum of the twenty payments to Alice, and Bob's
    // change.
    assert_eq!(paid, [(fixture.asset("USD"), quantity(200)), (eur, quantity(210)), (eur, quantity(290))]);
    let signed = prepared.sign(&key(3)).unwrap().finish().unwrap();
    let outcome = fixture.client.submit(&signed).await;
    claim.conclude(&outcome);
    fixture.wait_until_visible(&fixture.bob, &outcome).await;
    assert_eq!([fixture.free_balance(&fixture.bob, "USD"), fixture.free_balance(&fixture.bob, "EUR")], [200, 290]);
}

#[tokio::test]
async fn a_receiver_that_signs_can_spend_its_proceeds_in_the_same_transaction() {
    let fixture = ClientFixture::funded().await;
    let (_, proposal) =
        fixture.alice.propose(&fixture.swap_terms(300, 200), fixture.one_minute_from_now()).await.unwrap();
    let Proposal { terms, allocations } = proposal.unwrap();
    let (eur, carol) = (fixture.asset("EUR"), key(9).party());
    let claim = fixture.bob.wallet().select(&fixture.bob.party(), &eur, quantity(200)).unwrap();
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.spend_all(claim.outputs()).settle(&terms, &allocations);
    transaction.transfer(fixture.alice.party(), carol, eur, quantity(150));
    let prepared = transaction.prepare().unwrap();
    assert!(prepared.required_signers().contains(&fixture.alice.party()));
    let signed = prepared.sign(&key(2)).unwrap().sign(&key(3)).unwrap().finish().unwrap();
    assert!(fixture.client.submit(&signed).await.is_committed());
    let held = fixture.client.holdings(&carol, None, 10, Consistency::Linearizable).await.unwrap();
    assert_eq!(
        held.outputs.iter().map(|output| output.contract.value()).collect::<Vec<_>>(),
        [Some((eur, quantity(150)))]
    );
}

#[tokio::test]
async fn a_group_commits_atomically() {
    let fixture = ClientFixture::funded().await;
    let (alice, bob, bank) = (fixture.alice.party(), fixture.bob.party(), fixture.bank.party());
    let limits = fixture.client.cluster().await.unwrap().limits;
    let usd = fixture.alice.wallet().positions(&alice, &fixture.asset("USD"))[0];
    let eur = fixture.bob.wallet().positions(&bob, &fixture.asset("EUR"))[0];
    let pay = |nonce: u64, position: ledger::view::LiveOutput, to| {
        let fixture = &fixture;
        async move {
            let mut context = fixture.client.context().await.unwrap();
            context.nonce = nonce;
            let mut transaction = client::TransactionBuilder::new(context);
            let (owner, asset) = (position.contract.holder(), position.contract.asset());
            transaction.spend(&position).transfer(owner, to, asset, quantity(5));
            transaction.prepare().unwrap()
        }
    };
    let sign = |prepared: Vec<Prepared>, keys: [u8; 2]| {
        let signed = prepared.into_iter().zip(keys);
        signed.map(|(member, name)| member.sign(&key(name)).unwrap().finish().unwrap()).collect::<Vec<_>>()
    };

    // Both transactions spend the same position. The second is rejected, so the first is rejected with it.
    let conflicting_group = group(vec![pay(1, usd, bob).await, pay(2, usd, bank).await], &limits).unwrap();
    let outcomes = fixture.client.submit_group(&sign(conflicting_group, [2, 2])).await;
    assert_eq!(outcomes.iter().map(describe_outcome).collect::<Vec<_>>(), ["GroupMemberRejected", "InputSpent"]);

    let valid_group = group(vec![pay(3, usd, bob).await, pay(4, eur, alice).await], &limits).unwrap();
    let valid_group = sign(valid_group, [2, 3]);
    assert_eq!(
        describe_outcome(&fixture.client.submit(&valid_group[0]).await),
        "GroupIncomplete",
        "a member cannot commit without its group"
    );
    let outcomes = fixture.client.submit_group(&valid_group).await;
    assert!(outcomes.iter().all(client::Outcome::is_committed), "{outcomes:?}");
}

#[tokio::test]
async fn an_atomic_group_can_chain_transactions_but_cannot_include_an_already_sequenced_one() {
    let fixture = ClientFixture::funded().await;
    let (alice, bob, bank) = (fixture.alice.party(), fixture.bob.party(), fixture.bank.party());
    let limits = fixture.client.cluster().await.unwrap().limits;
    let usd = fixture.asset("USD");
    let position = fixture.alice.wallet().positions(&alice, &usd)[0];
    let pay = |nonce: u64, position: ledger::view::LiveOutput, to| {
        let fixture = &fixture;
        async move {
            let mut context = fixture.client.context().await.unwrap();
            context.nonce = nonce;
            let mut transaction = client::TransactionBuilder::new(context);
            let owner = position.contract.holder();
            transaction.spend(&position).transfer(owner, to, usd, quantity(5));
            transaction.prepare().unwrap()
        }
    };
    let sign = |prepared: Prepared, name: u8| prepared.sign(&key(name)).unwrap().finish().unwrap();

    let first = pay(1, position, bob).await;
    let received = first.outputs().into_iter().find(|output| output.contract.holder() == bob).unwrap();
    let second = pay(2, received, bank).await;
    let standalone = sign(first.clone(), 2);
    let chained = group(vec![first, second], &limits).unwrap();
    assert_eq!(chained[0].id(), standalone.id(), "a group does not change its members' names");
    let signed: Vec<_> = chained.into_iter().zip([2, 3]).map(|(member, name)| sign(member, name)).collect();
    let forged = client::SignedTransaction::decode(signed[0].bytes().clone()).unwrap();
    assert_ne!(forged.bytes(), standalone.bytes(), "signed for the group only");
    let outcomes = fixture.client.submit_group(&signed).await;
    assert!(outcomes.iter().all(client::Outcome::is_committed), "{outcomes:?}");
    assert!(fixture.client.submit(&standalone).await.is_committed(), "the one outcome of this identifier");

    let other = {
        let mut transaction = fixture.client.begin().await.unwrap();
        transaction.issue(usd, alice, quantity(1));
        transaction.prepare().unwrap()
    };
    let duplicate = pay(1, position, bob).await;
    let broken = group(vec![other, duplicate], &limits).unwrap();
    let signed: Vec<_> = broken.into_iter().zip([1, 2]).map(|(member, name)| sign(member, name)).collect();
    let outcomes = fixture.client.submit_group(&signed).await;
    assert_eq!(describe_outcome(&outcomes[0]), "GroupMemberSequenced");
}

#[tokio::test]
async fn a_group_cannot_be_empty_or_share_a_member() {
    let fixture = ClientFixture::funded().await;
    let limits = fixture.client.cluster().await.unwrap().limits;
    assert!(matches!(group(Vec::new(), &limits), Err(BuildFault::GroupSize { members: 0, .. })));
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.issue(fixture.asset("USD"), fixture.alice.party(), quantity(1));
    let grouped = group(vec![transaction.prepare().unwrap()], &limits).unwrap();
    assert_eq!(group(grouped, &limits).unwrap_err(), BuildFault::GroupedTwice { member: 0 });
}

#[tokio::test]
async fn commands_choose_their_inputs_when_they_are_applied() {
    let fixture = ClientFixture::funded().await;
    let context = fixture.client.context().await.unwrap();
    let (asset, from, to) = (fixture.asset("USD"), fixture.alice.party(), fixture.bob.party());
    let command = Command::Transfer { asset, from, to, quantity: quantity(100) };
    let signed = Prepared::command(&context, command).unwrap().sign(&key(2)).unwrap().finish().unwrap();
    let outcome = fixture.client.submit(&signed).await;
    fixture.wait_until_visible(&fixture.bob, &outcome).await;
    assert_eq!(fixture.free_balance(&fixture.bob, "USD"), 100);
    let self_transfer = Command::Transfer { asset, from, to: from, quantity: quantity(1) };
    assert_eq!(Prepared::command(&context, self_transfer).unwrap_err().name(), "CommandMalformed");
}

#[tokio::test]
async fn bookkeeping_positions_may_be_negative_until_the_grant_is_revoked() {
    let fixture = ClientFixture::new().await;
    let (bank, alice, bob) = (fixture.bank.party(), fixture.alice.party(), fixture.bob.party());
    let asset = fixture.asset("USD");
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.grant(asset, alice);
    let signed = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
    let outcome = fixture.client.submit(&signed).await;
    fixture.wait_until_visible(&fixture.alice, &outcome).await;
    let grant = fixture.alice.wallet().grants()[0];

    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.transfer(alice, bob, asset, quantity(40));
    assert!(matches!(transaction.prepare(), Err(BuildFault::Short { party, .. }) if party == alice));
    transaction.under_grant(&grant);
    let signed = transaction.prepare().unwrap().sign(&key(2)).unwrap().finish().unwrap();
    let outcome = fixture.client.submit(&signed).await;
    fixture.wait_until_visible(&fixture.alice, &outcome).await;
    fixture.wait_until_visible(&fixture.bob, &outcome).await;
    assert_eq!([fixture.free_balance(&fixture.alice, "USD"), fixture.free_balance(&fixture.bob, "USD")], [-40, 40]);

    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.revoke(&grant);
    let revocation = transaction.prepare().unwrap();
    assert_eq!(revocation.required_signers(), [bank]);
    let outcome = fixture.client.submit(&revocation.sign(&key(1)).unwrap().finish().unwrap()).await;
    fixture.wait_until_visible(&fixture.alice, &outcome).await;
    assert!(fixture.alice.wallet().grants().is_empty());
}

#[tokio::test]
async fn supply_is_issued_split_merged_and_redeemed() {
    let fixture = ClientFixture::new().await;
    fixture.fund(&fixture.bank, "USD", 100).await;
    let (bank, asset) = (fixture.bank.party(), fixture.asset("USD"));
    let mut transaction = fixture.client.begin().await.unwrap();
    let position = fixture.bank.wallet().positions(&bank, &asset)[0];
    transaction.split(&position, &[quantity(10), quantity(20), quantity(30)]);
    let signed = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
    let outcome = fixture.client.submit(&signed).await;
    fixture.wait_until_visible(&fixture.bank, &outcome).await;
    let quantities = |fixture: &ClientFixture| {
        let positions = fixture.bank.wallet().positions(&bank, &asset);
        positions.iter().map(|output| output.contract.value().unwrap().1.minor_units()).collect::<Vec<_>>()
    };
    assert_eq!(quantities(&fixture), [10, 20, 30, 40]);
    assert!(fixture.bank.merge(asset).await.unwrap().is_committed());
    assert_eq!(quantities(&fixture), [100]);
    assert!(fixture.bank.redeem(symbol("USD"), quantity(99)).await.unwrap().is_committed());
    assert_eq!(quantities(&fixture), [1]);
}

#[tokio::test]
async fn a_transaction_is_signed_elsewhere_from_its_canonical_bytes() {
    let fixture = ClientFixture::funded().await;
    let (alice, bob, asset) = (fixture.alice.party(), fixture.bob.party(), fixture.asset("USD"));
    let position = fixture.alice.wallet().positions(&alice, &asset)[0];
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.spend(&position).transfer(alice, bob, asset, quantity(1));
    let prepared = transaction.prepare().unwrap();

    // the signer decodes the bytes, checks them, and signs what it has checked
    let decoded: Body = borsh::from_slice(&prepared.canonical_bytes()).unwrap();
    let signature = key(2).sign(&decoded);
    let wrong_signature = key(3).sign(&decoded);

    let rejected = prepared.clone().add_signature(alice, wrong_signature).unwrap_err();
    assert_eq!(rejected, SignatureFault::False(alice));
    let not_a_signer = prepared.clone().add_signature(bob, wrong_signature).unwrap_err();
    assert_eq!(not_a_signer, SignatureFault::NotASigner(bob));
    assert_eq!(prepared.clone().finish().unwrap_err(), SignatureFault::Missing(vec![alice]));
    let size = prepared.size_bytes();
    let signed = prepared.add_signature(alice, signature).unwrap().finish().unwrap();
    assert_eq!(signed.bytes().len(), size);
    assert_eq!(client::SignedTransaction::decode(signed.bytes().clone()).unwrap(), signed);
    assert!(fixture.client.submit(&signed).await.is_committed());
}

#[tokio::test]
async fn a_broken_rule_is_found_without_a_round_trip() {
    let fixture = ClientFixture::funded().await;
    let mut transaction = fixture.client.begin().await.unwrap();
    assert!(matches!(transaction.prepare(), Err(BuildFault::Rejected(ref rejection)) if rejection.0.name() == "Empty"));
    transaction.issue(fixture.asset("USD"), fixture.alice.party(), quantity(0));
    assert!(
        matches!(transaction.prepare(), Err(BuildFault::Rejected(ref rejection)) if rejection.0.name() == "QuantityOutOfRange")
    );

    let position = fixture.alice.wallet().positions(&fixture.alice.party(), &fixture.asset("USD"))[0];
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.withdraw(&position);
    assert!(matches!(transaction.prepare(), Err(BuildFault::WrongKind { expected: "an allocation", .. })));
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.propose(&fixture.swap_terms(1, 1), 2, fixture.one_minute_from_now());
    assert!(matches!(transaction.prepare(), Err(BuildFault::NoSuchLeg { leg: 2, .. })));
}

#[tokio::test(start_paused = true)]
async fn an_account_rebuilds_a_transaction_whose_input_another_process_spent() {
    let fixture = ClientFixture::funded().await;
    fixture.fund(&fixture.alice, "USD", 900).await;
    // Open a wallet and disconnect it, so that it still selects the 900 USD position after that position has been
    // spent.
    let disconnected_node = fixture.ledger.node();
    let source = fixture.ledger.client_builder().node(disconnected_node.clone()).connect().unwrap();
    let wallet = Wallet::open(&source, &[fixture.alice.party()], WalletOptions::default()).await.unwrap();
    disconnected_node.stop();
    let stale_account = Account::over(fixture.client.clone(), wallet, key(2));

    let (bob, usd) = (fixture.bob.party(), fixture.asset("USD"));
    assert!(fixture.alice.transfer(bob, usd, quantity(850)).await.unwrap().is_committed());
    let size = fixture.ledger.size();
    let outcome = stale_account.transfer(bob, usd, quantity(850)).await.unwrap();
    assert!(outcome.is_committed(), "{}", describe_outcome(&outcome));
    assert_eq!(fixture.ledger.size(), size + 2, "a lost race, and another transaction with other inputs");
}
