//! Compares the SDK with the swap vectors of docs/reference/encoding.md, which a separate implementation produced.

use borsh::BorshDeserialize;
use client::{Context, Key, SwapAcceptance, SwapOffer};
use ledger::check::LedgerIdentity;
use ledger::{ClusterId, Limits, LogTime};
use serde_json::Value;

fn vectors() -> Value {
    serde_json::from_str(include_str!("../../../docs/swap-vectors.json")).unwrap()
}

fn bytes(value: &Value) -> Vec<u8> {
    hex::decode(value.as_str().unwrap()).unwrap()
}

fn decoded<T: BorshDeserialize>(value: &Value) -> T {
    borsh::from_slice(&bytes(value)).unwrap()
}

fn context(vectors: &Value, swap: &Value) -> Context {
    let number = |field: &str| swap[field].as_str().unwrap().parse::<u64>().unwrap();
    Context {
        identity: LedgerIdentity { cluster: ClusterId::of_name(vectors["ledger"].as_str().unwrap()), group: 0 },
        limits: Limits::V1,
        valid_until: LogTime::from_unix_millis(number("valid_until")),
        nonce: number("nonce"),
    }
}

fn error_code(invalid: &Value) -> u16 {
    match invalid["rule"].as_str().unwrap() {
        "format" => 440,
        "remainder" => 406,
        "S9" => 121,
        "S10" => 414,
        _ => 441,
    }
}

#[test]
fn the_sdk_produces_the_published_messages() {
    let vectors = vectors();
    let [offerer, acceptor] = ["offerer_seed", "acceptor_seed"].map(|seed| Key::from_seed(decoded(&vectors[seed])));
    for swap in vectors["swaps"].as_array().unwrap() {
        let (context, name) = (context(&vectors, swap), &swap["name"]);
        let offer = SwapOffer::new(&context, decoded(&swap["terms"]), decoded(&swap["offerer_share"])).unwrap();
        assert_eq!(offer.encode(), bytes(&swap["offer"]), "{name}");

        let received = SwapOffer::decode(&bytes(&swap["offer"])).unwrap();
        let prepared = received.complete(&context, offer.terms(), &decoded(&swap["acceptor_share"])).unwrap();
        let acceptance = SwapAcceptance::new(&prepared.sign(&acceptor).unwrap(), &acceptor.party()).unwrap();
        assert_eq!(acceptance.encode(), bytes(&swap["acceptance"]), "{name}");

        let received = SwapAcceptance::decode(&bytes(&swap["acceptance"])).unwrap();
        let signed = offer.verify(&context, &received).unwrap().sign(&offerer).unwrap().finish().unwrap();
        assert_eq!(*signed.bytes(), bytes(&swap["transaction"]), "{name}");
    }
}

#[test]
fn the_acceptor_refuses_every_invalid_offer() {
    let vectors = vectors();
    let swap = &vectors["swaps"][0];
    let (context, terms, share) = (context(&vectors, swap), decoded(&swap["terms"]), decoded(&swap["acceptor_share"]));
    for invalid in vectors["invalid_offers"].as_array().unwrap() {
        let result =
            SwapOffer::decode(&bytes(&invalid["message"])).and_then(|offer| offer.complete(&context, &terms, &share));
        assert_eq!(result.err().map(|fault| fault.code()), Some(error_code(invalid)), "{}", invalid["name"]);
    }
}

#[test]
fn the_offerer_refuses_every_invalid_acceptance() {
    let vectors = vectors();
    let swap = &vectors["swaps"][0];
    let (context, offer) = (context(&vectors, swap), SwapOffer::decode(&bytes(&swap["offer"])).unwrap());
    for invalid in vectors["invalid_acceptances"].as_array().unwrap() {
        let result = SwapAcceptance::decode(&bytes(&invalid["message"]))
            .and_then(|acceptance| offer.verify(&context, &acceptance));
        assert_eq!(result.err().map(|fault| fault.code()), Some(error_code(invalid)), "{}", invalid["name"]);
    }
}
