//! Compares the SDK with the swap vectors of docs/reference/encoding.md, which a separate implementation produced.

use borsh::BorshDeserialize;
use client::{Context, Key, SwapAcceptance, SwapOffer};
use ledger::check::LedgerIdentity;
use ledger::{ClusterId, Limits, LogTime};
use serde_json::Value;

fn load_vectors() -> Value {
    serde_json::from_str(include_str!("../../../docs/swap-vectors.json")).unwrap()
}

fn decode_hex(value: &Value) -> Vec<u8> {
    hex::decode(value.as_str().unwrap()).unwrap()
}

fn decode_borsh<T: BorshDeserialize>(value: &Value) -> T {
    borsh::from_slice(&decode_hex(value)).unwrap()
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

fn expected_error_code(invalid: &Value) -> u16 {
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
    let vectors = load_vectors();
    let [offerer, acceptor] =
        ["offerer_seed", "acceptor_seed"].map(|seed| Key::from_seed(decode_borsh(&vectors[seed])));
    for swap in vectors["swaps"].as_array().unwrap() {
        let (context, name) = (context(&vectors, swap), &swap["name"]);
        let offer =
            SwapOffer::new(&context, decode_borsh(&swap["terms"]), decode_borsh(&swap["offerer_share"])).unwrap();
        assert_eq!(offer.encode(), decode_hex(&swap["offer"]), "{name}");

        let received = SwapOffer::decode(&decode_hex(&swap["offer"])).unwrap();
        let prepared = received.complete(&context, offer.terms(), &decode_borsh(&swap["acceptor_share"])).unwrap();
        let acceptance = SwapAcceptance::new(&prepared.sign(&acceptor).unwrap(), &acceptor.party()).unwrap();
        assert_eq!(acceptance.encode(), decode_hex(&swap["acceptance"]), "{name}");

        let received = SwapAcceptance::decode(&decode_hex(&swap["acceptance"])).unwrap();
        let signed = offer.verify(&context, &received).unwrap().sign(&offerer).unwrap().finish().unwrap();
        assert_eq!(*signed.bytes(), decode_hex(&swap["transaction"]), "{name}");
    }
}

#[test]
fn the_acceptor_refuses_every_invalid_offer() {
    let vectors = load_vectors();
    let swap = &vectors["swaps"][0];
    let (context, terms, share) =
        (context(&vectors, swap), decode_borsh(&swap["terms"]), decode_borsh(&swap["acceptor_share"]));
    for invalid in vectors["invalid_offers"].as_array().unwrap() {
        let result = SwapOffer::decode(&decode_hex(&invalid["message"]))
            .and_then(|offer| offer.complete(&context, &terms, &share));
        assert_eq!(result.err().map(|fault| fault.code()), Some(expected_error_code(invalid)), "{}", invalid["name"]);
    }
}

#[test]
fn the_offerer_refuses_every_invalid_acceptance() {
    let vectors = load_vectors();
    let swap = &vectors["swaps"][0];
    let (context, offer) = (context(&vectors, swap), SwapOffer::decode(&decode_hex(&swap["offer"])).unwrap());
    for invalid in vectors["invalid_acceptances"].as_array().unwrap() {
        let result = SwapAcceptance::decode(&decode_hex(&invalid["message"]))
            .and_then(|acceptance| offer.verify(&context, &acceptance));
        assert_eq!(result.err().map(|fault| fault.code()), Some(expected_error_code(invalid)), "{}", invalid["name"]);
    }
}
