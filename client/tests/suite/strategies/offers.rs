//! Tests of swaps between two processes: offers, acceptances, and counterparties that cheat or stop responding.

use std::time::Duration;

use client::strategy::{Outbox, Request, StrategyOptions, SwapOptions, Unsettled};
use client::{Consistency, Outcome, Prepared, SwapAcceptance, SwapOffer, SwapShare};
use ledger::transaction::{SeenHead, SupplyChange};
use ledger::view::LiveOutput;
use ledger::{
    AssetDescription, AtomicGroupId, Body, ClusterId, Command, Contract, EventKind, Grant, Hash, Input, Intent,
    Movements, Note, Party, Position, Quantity, Reference, ReferenceTarget, Rejection, Signature, Terms, Unlock,
};
use tokio::time::sleep;

use super::swap_fixture::{INITIAL_BALANCE, SWAP_STRATEGIES, SwapFixture, claimed_position_count, reference, swapper};

fn options_with_reference(text: &str) -> SwapOptions {
    SwapOptions::default().with_reference(reference(text))
}

fn is_expired<T>(result: &Result<T, Unsettled>) -> bool {
    matches!(result, Err(Unsettled::Rejected(Rejection::Expired { .. })))
}

#[tokio::test(start_paused = true)]
async fn every_strategy_swaps_with_every_other_in_one_transaction() {
    for (first, second) in SWAP_STRATEGIES.iter().flat_map(|first| SWAP_STRATEGIES.map(|second| (first, second))) {
        let fixture = SwapFixture::open(None).await;
        let (alice, bob) = (fixture.open_strategy(0, first).await, fixture.open_strategy(1, second).await);
        for number in 0..2 {
            let terms = fixture.purchase(0, 1, 100, 5);
            let open =
                swapper(&alice).offer(terms.clone(), &options_with_reference(&format!("A-{number}"))).await.unwrap();
            let offer = SwapOffer::decode(&open.offer().encode()).unwrap();
            let (acceptance, bob_result) =
                swapper(&bob).accept(&offer, &terms, &options_with_reference(&format!("B-{number}"))).await.unwrap();
            let alice_result = open.settle(&SwapAcceptance::decode(&acceptance.encode()).unwrap()).unwrap();
            let transactions = [alice_result.await, bob_result.await].map(|settled| settled.unwrap().transaction);
            assert_eq!(transactions, [acceptance.transaction(); 2], "{first} with {second}");
        }
        assert_eq!(
            [fixture.balance_changes(0).await, fixture.balance_changes(1).await],
            [[-200, 10], [200, -10]],
            "{first} with {second}"
        );
        sleep(Duration::from_secs(1)).await;
        for (strategy, cash) in [(&alice, -200), (&bob, 200)] {
            assert_eq!(
                (claimed_position_count(strategy), strategy.stocks()[&fixture.cash].total().minor_units()),
                (0, INITIAL_BALANCE + cash)
            );
            assert_eq!((strategy.metrics().requests, strategy.metrics().settled), (2, 2));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn both_parties_find_the_swap_by_their_references_and_cannot_use_them_again() {
    let fixture = SwapFixture::open(None).await;
    let (alice, bob) = (
        swapper(&fixture.open_strategy(0, "serial").await),
        swapper(&fixture.open_strategy(1, "serial").await),
    );
    let swap = async |terms: &Terms, [first, second]: [&str; 2]| {
        let open = alice.offer(terms.clone(), &options_with_reference(first)).await.unwrap();
        let (acceptance, bob_result) = bob.accept(open.offer(), terms, &options_with_reference(second)).await.unwrap();
        [open.settle(&acceptance).unwrap().await, bob_result.await].map(|result| result.err().map(|fault| fault.code()))
    };
    let terms = fixture.purchase(0, 1, 100, 5);
    assert_eq!(swap(&terms, ["A", "B"]).await, [None; 2]);
    for (party, text) in [(fixture.party(0), "A"), (fixture.party(1), "B")] {
        let found = fixture.client.find_reference(&party, &reference(text), Consistency::Linearizable).await;
        let (event, _) = found.unwrap().unwrap();
        assert_eq!((event.kind, event.terms, &event.legs), (EventKind::Settled, Some(terms.id()), &terms.legs));
    }
    assert_eq!(swap(&terms, ["A2", "B2"]).await, [Some(213); 2]);
    for references in [["A", "B3"], ["A3", "B"]] {
        assert_eq!(swap(&fixture.purchase(0, 1, 100, 5), references).await, [Some(214); 2]);
    }
    assert_eq!(fixture.balance_changes(1).await, [100, -5]);
}

#[tokio::test(start_paused = true)]
async fn an_offer_that_is_replayed_is_paid_once() {
    let fixture = SwapFixture::open(None).await;
    let bob = swapper(&fixture.open_strategy(1, "bookkeeping:5").await);
    let (context, terms) = (fixture.client.context().await.unwrap(), fixture.purchase(0, 1, 100, 5));
    // Fund the offer with a grant, so that the transactions of its two acceptances have no conflicting input.
    let grant =
        find_output(&fixture, 0, |contract| matches!(contract, Contract::Grant(it) if it.asset == fixture.cash)).await;
    let offer = SwapOffer::new(&context, terms.clone(), SwapShare::new(fixture.party(0), [&grant], vec![])).unwrap();
    let too_long = bob.accept(&offer, &terms, &SwapOptions::default()).await.unwrap_err();
    assert_eq!(too_long.code(), 443, "{too_long}");
    let (options, mut codes) = (SwapOptions::default().valid_for(Duration::from_secs(120)), Vec::new());
    for (acceptance, result) in
        [bob.accept(&offer, &terms, &options).await.unwrap(), bob.accept(&offer, &terms, &options).await.unwrap()]
    {
        let signed = offer.verify(&context, &acceptance).unwrap().sign(&fixture.keys[0]).unwrap();
        assert!(fixture.client.submit(&signed.finish().unwrap()).await.is_definite());
        codes.push(result.await.err().map(|fault| fault.code()));
    }
    assert_eq!((codes, fixture.balance_changes(1).await), (vec![None, Some(213)], [100, -5]));
}

#[tokio::test(start_paused = true)]
async fn an_offer_frees_its_funds_when_it_is_released_or_dropped_or_expires() {
    let fixture = SwapFixture::open(None).await;
    let (alice, bob) = (fixture.open_strategy(0, "serial").await, fixture.open_strategy(1, "serial").await);
    let terms = fixture.purchase(0, 1, 100, 5);
    let offer = async || swapper(&alice).offer(terms.clone(), &SwapOptions::default()).await.unwrap();
    let open = offer().await;
    assert_eq!(claimed_position_count(&alice), 1);
    // the open offer does not block payments in other assets
    alice.settle(Request::pay(fixture.party(0), fixture.party(2), fixture.stock, Quantity::new(1), 0)).await.unwrap();
    open.release().await;
    assert_eq!(claimed_position_count(&alice), 0);
    drop(offer().await);
    let open = offer().await;
    let (acceptance, bob_result) = swapper(&bob).accept(open.offer(), &terms, &SwapOptions::default()).await.unwrap();
    let sent = open.offer().clone();
    let waiting = alice.settle(Request::pay(fixture.party(0), fixture.party(2), fixture.cash, Quantity::new(1), 1));
    waiting.await.unwrap();
    assert_eq!(open.settle(&acceptance).unwrap_err().code(), 442);
    // Bob's funds must stay reserved, because the ledger's clock has not advanced and Alice could still submit the
    // swap.
    sleep(Duration::from_secs(100)).await;
    assert_eq!(claimed_position_count(&bob), 1);
    // Move the ledger's clock past the swap's expiry. The ledger is idle, so Bob's strategy must advance log time
    // itself to confirm the expiry.
    fixture.ledger.clock().advance(Duration::from_secs(20));
    assert!(is_expired(&bob_result.await));
    assert_eq!((claimed_position_count(&bob), fixture.balance_changes(1).await), (0, [0, 0]));
    assert_eq!(swapper(&bob).accept(&sent, &terms, &SwapOptions::default()).await.unwrap_err().code(), 442);
    assert_eq!((alice.metrics().failed, bob.metrics().failed), (3, 2));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_process_recovers_the_outcome_of_an_acceptance() {
    for is_submitted in [true, false] {
        let (fixture, directory) = (SwapFixture::open(None).await, tempfile::tempdir().unwrap());
        let outbox = Outbox::open(directory.path().join("first")).unwrap();
        let options = StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() };
        let (alice, bob) =
            (fixture.open_strategy(0, "serial").await, fixture.open_strategy_with(1, "serial", &options).await);
        let terms = fixture.purchase(0, 1, 100, 5);
        let open = swapper(&alice)
            .offer(terms.clone(), &SwapOptions::default().valid_for(Duration::from_secs(600)))
            .await
            .unwrap();
        let long = SwapOptions::default().valid_for(Duration::from_secs(600));
        let (acceptance, _result) = swapper(&bob).accept(open.offer(), &terms, &long).await.unwrap();
        // simulate a restart with the outbox content from the time that the acceptance was sent
        let next = Outbox::open(directory.path().join("next")).unwrap();
        next.keep(&outbox.kept().unwrap()[0]).await.unwrap();
        let recovered = async || next.recover(&fixture.client).await.unwrap().remove(0);
        let (transaction, outcome) = recovered().await;
        assert_eq!((transaction.id(), transaction.settles()), (acceptance.transaction(), vec![terms.id()]));
        assert!(matches!(outcome, Outcome::Unknown { .. }), "{outcome:?}");
        if is_submitted {
            open.settle(&acceptance).unwrap().await.unwrap();
        } else {
            fixture.ledger.clock().advance(Duration::from_secs(600));
        }
        for outcome in [recovered().await.1, fixture.client.resolve(&acceptance.unresolved()).await] {
            assert!(outcome.is_definite() && outcome.is_committed() == is_submitted, "{outcome:?}");
        }
    }
}

async fn find_output(fixture: &SwapFixture, party: usize, predicate: impl Fn(&Contract) -> bool) -> LiveOutput {
    let held = fixture.client.all_holdings(&fixture.party(party)).await.unwrap();
    held.into_iter().find(|output| predicate(&output.contract)).unwrap()
}

fn movements_mut(body: &mut Body) -> &mut Movements {
    let Intent::Movements(movements) = &mut body.intent else { panic!("a command") };
    movements
}

/// Builds an acceptance from any body, even one that breaks the ledger's rules.
fn build_acceptance(body: &Body, signature: Signature) -> SwapAcceptance {
    let bytes = [b"seriatim accept.\x01".as_slice(), &borsh::to_vec(&(body, signature)).unwrap()].concat();
    SwapAcceptance::decode(&bytes).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_tampered_acceptance_is_never_signed() {
    let fixture = SwapFixture::open(None).await;
    let (alice, [a, b, c]) = (fixture.open_strategy(0, "serial").await, [0, 1, 2].map(|number| fixture.party(number)));
    let (cash, stock, context) = (fixture.cash, fixture.stock, fixture.client.context().await.unwrap());
    let is_stock = |contract: &Contract| contract.value().is_some_and(|(asset, _)| asset == stock);
    let (alice_position, bob_position) =
        (find_output(&fixture, 0, is_stock).await, find_output(&fixture, 1, is_stock).await);
    let grant = find_output(&fixture, 0, |contract| matches!(contract, Contract::Grant(it) if it.asset == cash)).await;
    let terms = fixture.purchase(0, 1, 100, 5);
    let position =
        |owner: Party, asset, units| Contract::Position(Position { asset, owner, quantity: Quantity::new(units) });
    // This closure subtracts `units` from Alice's output position of `asset`.
    let reduce_alice_output = |body: &mut Body, asset, units: i128| {
        let is_alice_output = |output: &&mut Contract| output.holder() == a && output.asset() == asset;
        let alice_output = movements_mut(body).outputs.iter_mut().find(is_alice_output).unwrap();
        *alice_output = position(a, asset, alice_output.value().unwrap().1.minor_units() - units);
    };
    let note = |party, target| Note::Reference { party, reference: reference("X"), target };
    let own_asset = ledger::AssetType { issuer: a, symbol: "IOU".parse().unwrap() };
    type Attack<'a> = (&'a str, &'a dyn Fn(&mut Body));
    let attacks: &[Attack<'_>] = &[
        ("by -101, but the terms specify -100", &|body| {
            reduce_alice_output(body, cash, 1);
            movements_mut(body).outputs.push(position(b, cash, 1));
        }),
        ("by 4, but the terms specify 5", &|body| {
            reduce_alice_output(body, stock, 1);
            movements_mut(body).outputs.push(position(b, stock, 1));
        }),
        ("differ from those that it requested", &|body| {
            reduce_alice_output(body, cash, 1);
            movements_mut(body).outputs.push(position(a, cash, 1));
        }),
        ("exactly the funds", &|body| {
            movements_mut(body).inputs.push(Input {
                origin: alice_position.origin,
                contract: alice_position.contract,
                unlock: Unlock::Owner,
            });
            reduce_alice_output(body, stock, -INITIAL_BALANCE);
        }),
        ("exactly the funds", &|body| {
            movements_mut(body).references.push(Reference { origin: grant.origin, contract: grant.contract });
            reduce_alice_output(body, cash, -7);
            movements_mut(body).outputs.push(position(a, cash, -7));
        }),
        ("an input is not a position", &|body| {
            let contract = Contract::Grant(Grant { asset: own_asset, owner: b });
            movements_mut(body).inputs.push(Input { origin: grant.origin, contract, unlock: Unlock::Owner });
        }),
        ("an output is not a position", &|body| {
            movements_mut(body).outputs.push(Contract::Grant(Grant { asset: own_asset, owner: b }))
        }),
        ("an output is not a position", &|body| movements_mut(body).outputs.push(position(c, cash, 1))),
        ("issues", &|body| {
            movements_mut(body).supply.push(SupplyChange { asset: own_asset, quantity: Quantity::new(9) });
            movements_mut(body).outputs.push(position(b, own_asset, 9));
        }),
        ("exactly the offer's terms", &|body| movements_mut(body).terms[0].terms.nonce ^= 1),
        ("exactly the offer's terms", &|body| {
            let mut second = movements_mut(body).terms[0].clone();
            second.terms.nonce ^= 1;
            movements_mut(body).terms.push(second);
        }),
        ("exactly the offer's terms", &|body| movements_mut(body).terms.clear()),
        ("a command", &|body| body.intent = Intent::Command(Command::Settle { terms: terms.clone() })),
        ("references differ", &|body| body.notes.push(note(a, ReferenceTarget::Terms(0)))),
        ("references differ", &|body| body.notes.clear()),
        ("a note is not a reference", &|body| body.notes.push(note(b, ReferenceTarget::Payment(0)))),
        ("a note is not a reference", &|body| {
            body.notes.push(Note::Description(AssetDescription {
                asset: own_asset,
                name: "x".parse().unwrap(),
                decimals: 2,
            }));
        }),
        ("expiry differs", &|body| body.valid_until = body.valid_until.plus_millis(1)),
        ("another ledger", &|body| body.cluster = ClusterId::of_name("elsewhere")),
        ("atomic group", &|body| body.atomic = Some(AtomicGroupId::of(&[]))),
        ("signers", &|body| body.signers.push(c)),
        ("NotConserved", &|body| movements_mut(body).outputs.push(position(b, cash, 1))),
    ];
    let honest = |offer: &SwapOffer| -> Prepared {
        offer.complete(&context, &terms, &SwapShare::new(b, [&bob_position], vec![])).unwrap()
    };
    for (expected_message, attack) in attacks {
        let open = swapper(&alice).offer(terms.clone(), &options_with_reference("A")).await.unwrap();
        let mut body = honest(open.offer()).body().clone();
        attack(&mut body);
        let refused = open.settle(&build_acceptance(&body, fixture.keys[1].sign(&body))).unwrap_err();
        assert!(refused.to_string().contains(expected_message), "{expected_message}: {refused}");
    }
    for (signer, code) in [(2, Some(414)), (1, None)] {
        let open = swapper(&alice).offer(terms.clone(), &options_with_reference("A")).await.unwrap();
        let body = honest(open.offer()).body().clone();
        assert_eq!(alice.metrics().transactions, 0);
        assert_eq!(
            open.settle(&build_acceptance(&body, fixture.keys[signer].sign(&body))).err().map(|it| it.code()),
            code
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_acceptance_that_refers_to_a_head_commits_only_if_the_head_is_in_the_log() {
    let fixture = SwapFixture::open(None).await;
    let alice = fixture.open_strategy(0, "serial").await;
    let (context, terms) = (fixture.client.context().await.unwrap(), fixture.purchase(0, 1, 100, 5));
    let bob_position =
        find_output(&fixture, 1, |contract| contract.value().is_some_and(|(asset, _)| asset == fixture.stock)).await;
    let head = fixture.client.position(Consistency::Linearizable).await.unwrap();
    for (log_root, code) in [(Hash::from_bytes([0; 32]), Some(202)), (head.log_root, None)] {
        let open = swapper(&alice).offer(terms.clone(), &options_with_reference("A")).await.unwrap();
        let share = SwapShare::new(fixture.party(1), [&bob_position], vec![]);
        let mut body = open.offer().complete(&context, &terms, &share).unwrap().body().clone();
        body.seen_head = Some(SeenHead { size: head.size, log_root });
        let settled = open.settle(&build_acceptance(&body, fixture.keys[1].sign(&body))).unwrap().await;
        assert_eq!(settled.err().map(|fault| fault.code()), code);
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_or_unexpected_offer_is_refused() {
    let fixture = SwapFixture::open(None).await;
    let bob = fixture.open_strategy(1, "serial").await;
    let (context, terms) = (fixture.client.context().await.unwrap(), fixture.purchase(0, 1, 100, 5));
    let is_cash = |contract: &Contract| contract.value().is_some_and(|(asset, _)| asset == fixture.cash);
    let (alice_position, bob_position) =
        (find_output(&fixture, 0, is_cash).await, find_output(&fixture, 1, is_cash).await);
    let offer = |cluster: ClusterId, terms: &Terms, party: usize, funds: &[LiveOutput]| {
        let content = (
            cluster,
            0_u16,
            fixture.client.now().plus_millis(1_000),
            terms,
            SwapShare::new(fixture.party(party), funds, vec![]),
        );
        SwapOffer::decode(&[b"seriatim offer..\x01".as_slice(), &borsh::to_vec(&content).unwrap()].concat()).unwrap()
    };
    let this_cluster = context.identity.cluster;
    let ring = Terms { legs: [terms.legs.clone(), vec![fixture.leg(2, 0, fixture.cash, 1)]].concat(), nonce: 1 };
    for (offer, expected_message) in [
        (
            offer(this_cluster, &Terms { nonce: terms.nonce, ..fixture.purchase(0, 1, 99, 5) }, 0, &[alice_position]),
            "different terms",
        ),
        (
            offer(this_cluster, &fixture.purchase(0, 2, 100, 5), 0, &[alice_position]),
            "not addressed to this party",
        ),
        (offer(this_cluster, &terms, 1, &[bob_position]), "not addressed to this party"),
        (offer(this_cluster, &ring, 0, &[alice_position]), "exactly one other"),
        (offer(this_cluster, &terms, 0, &[alice_position, bob_position]), "of the offering party"),
        (offer(this_cluster, &terms, 0, &[]), "406 Short"),
        (offer(ClusterId::of_name("elsewhere"), &terms, 0, &[alice_position]), "another ledger"),
    ] {
        let refused = swapper(&bob).accept(&offer, &terms, &SwapOptions::default()).await.unwrap_err();
        assert!(refused.to_string().contains(expected_message), "{expected_message}: {refused}");
    }
    sleep(Duration::from_millis(1)).await;
    assert_eq!(claimed_position_count(&bob), 0);

    let bytes = offer(this_cluster, &terms, 0, &[alice_position]).encode();
    assert!((0..bytes.len()).all(|length| SwapOffer::decode(&bytes[..length]).is_err()));
    for (refused, expected_message) in [
        (SwapOffer::decode(&[bytes.as_slice(), &[0]].concat()).err(), "truncated or modified"),
        (SwapOffer::decode(&[&bytes[..16], &[2], &bytes[17..]].concat()).err(), "version 2"),
        (SwapOffer::decode(&vec![0; 1 << 20]).err(), "too many"),
        (SwapAcceptance::decode(&bytes).err(), "an offer, not an acceptance"),
    ] {
        assert!(
            refused.as_ref().is_some_and(|it| it.code() == 440 && it.to_string().contains(expected_message)),
            "{expected_message}: {refused:?}"
        );
    }
}

/// Checks the version 1 encoding of an offer field by field. Any change to the encoding requires a new version.
#[tokio::test]
async fn the_bytes_of_an_offer_never_change() {
    let fixture = SwapFixture::open(None).await;
    let (context, terms) = (fixture.client.context().await.unwrap(), fixture.purchase(0, 1, 100, 5));
    let held = find_output(&fixture, 0, |contract| contract.value().is_some()).await;
    let share = SwapShare::new(fixture.party(0), [&held], vec![reference("A-1")]);
    let expected = [
        b"seriatim offer..\x01".as_slice(),
        context.identity.cluster.as_bytes(),
        &[0, 0],
        &context.valid_until.unix_millis().to_le_bytes(),
        &borsh::to_vec(&terms).unwrap(),
        fixture.party(0).as_bytes(),
        &[1, 0, 0, 0],
        &borsh::to_vec(&(held.origin, held.contract)).unwrap(),
        // These bytes encode an empty list of change positions, followed by a list with the single reference `A-1`.
        b"\0\0\0\0\x01\0\0\0\x03A-1",
    ]
    .concat();
    assert_eq!(SwapOffer::new(&context, terms, share).unwrap().encode(), expected);
}
