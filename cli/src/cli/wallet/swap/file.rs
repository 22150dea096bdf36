//! The offer and acceptance files of a single-transaction swap.
//!
//! A wallet stores no state between commands, so the offering party signs its offer, and the acceptance includes that
//! signed offer. The signature identifies the offering party to the counterparty, and lets the offering party recognise
//! its own offer. The signature authorises nothing on the ledger.

use std::path::Path;

use anyhow::Context;
use borsh::{BorshDeserialize, BorshSerialize};
use client::{SwapAcceptance, SwapFault, SwapOffer};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::policy::{Authorization, PolicyId, PublicKey};
use ledger::signature::message;
use ledger::{Note, Party, SettlementReference};

use super::super::armor::{self, ACCEPTANCE_KIND, OFFER_KIND};

/// The file format version for offers signed by the party's founding key.
const FOUNDING_KEY_FORMAT_VERSION: u8 = 1;
/// The file format version for offers signed by the keys of a signing policy.
const POLICY_FORMAT_VERSION: u8 = 2;

/// A swap offer with valid signatures. The caller must still check on the ledger that the signing keys are the offering
/// party's current keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SignedOffer {
    pub(super) offer: SwapOffer,
    /// The offering party's signatures over the message that [`Self::message_to_sign`] returns.
    pub(super) signature: Authorization,
}

/// A signed offer and the counterparty's acceptance of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AcceptedOffer {
    pub(super) signed_offer: SignedOffer,
    pub(super) acceptance: SwapAcceptance,
}

impl SignedOffer {
    /// Returns the message that the offering party signs. The message covers the offer and the party's policy id, if
    /// any.
    pub(super) fn message_to_sign(offer: &SwapOffer, policy: Option<PolicyId>) -> [u8; 48] {
        let (tag, policy) = match policy {
            Some(policy) => (b"seriatim offer 2", canonical_bytes(&policy)),
            None => (b"seriatim offer..", Vec::new()),
        };
        message(tag, &tagged_hash(tag, &[&offer.encode(), &policy]))
    }

    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        read(file, Self::parse)
    }

    pub(super) fn parse(text: &str) -> Result<Self, SwapFault> {
        Self::decode(text, OFFER_KIND).map(|(signed, ())| signed)
    }

    pub(super) fn write(&self, file: &Path) -> anyhow::Result<()> {
        write(file, &self.to_text())
    }

    pub(super) fn to_text(&self) -> String {
        self.encode(OFFER_KIND, &())
    }

    /// Encodes the signed offer, followed by `rest`, as ASCII-armoured text of the given `kind`.
    fn encode(&self, kind: &str, rest: &impl BorshSerialize) -> String {
        let offer = self.offer.encode();
        let (version, content) = match &self.signature {
            Authorization::FoundingKey(signature) => {
                (FOUNDING_KEY_FORMAT_VERSION, canonical_bytes(&(offer, signature, rest)))
            }
            Authorization::Policy { id, signatures } => {
                (POLICY_FORMAT_VERSION, canonical_bytes(&(offer, id, signatures, rest)))
            }
        };
        armor::encode(kind, version, &content)
    }

    fn decode<T: BorshDeserialize>(text: &str, kind: &str) -> Result<(Self, T), SwapFault> {
        let (version, content) = armor::decode(text, kind, POLICY_FORMAT_VERSION).map_err(SwapFault::Unreadable)?;
        let (offer, signature, rest): (Vec<u8>, _, T) = if version == FOUNDING_KEY_FORMAT_VERSION {
            let (offer, signature, rest) = decode_content(&content)?;
            (offer, Authorization::FoundingKey(signature), rest)
        } else {
            let (offer, id, signatures, rest) = decode_content(&content)?;
            (offer, Authorization::Policy { id, signatures }, rest)
        };
        let offer = SwapOffer::decode(&offer)?;
        let is_signed = match &signature {
            Authorization::FoundingKey(signature) => {
                PublicKey::from(offer.party()).verifies(&Self::message_to_sign(&offer, None), signature)
            }
            Authorization::Policy { id, signatures } => {
                let message = Self::message_to_sign(&offer, Some(*id));
                !signatures.is_empty() && signatures.iter().all(|(key, signature)| key.verifies(&message, signature))
            }
        };
        if !is_signed {
            return Err(SwapFault::NotAsAgreed("the offer is not signed by the offering party"));
        }
        Ok((Self { offer, signature }, rest))
    }
}

impl AcceptedOffer {
    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        read(file, Self::parse)
    }

    pub(super) fn parse(text: &str) -> Result<Self, SwapFault> {
        let (signed, acceptance) = SignedOffer::decode::<Vec<u8>>(text, ACCEPTANCE_KIND)?;
        Ok(Self { signed_offer: signed, acceptance: SwapAcceptance::decode(&acceptance)? })
    }

    pub(super) fn write(&self, file: &Path) -> anyhow::Result<()> {
        write(file, &self.to_text())
    }

    pub(super) fn to_text(&self) -> String {
        self.signed_offer.encode(ACCEPTANCE_KIND, &self.acceptance.encode())
    }

    /// Returns the reference that `owner` attached to the swap, if any.
    pub(super) fn reference_of(&self, owner: &Party) -> Option<&SettlementReference> {
        self.acceptance.body().notes.iter().find_map(|note| match note {
            Note::Reference { party, reference, .. } if party == owner => Some(reference),
            Note::Reference { .. } | Note::Description(_) => None,
        })
    }
}

fn read<T>(file: &Path, parse: impl FnOnce(&str) -> Result<T, SwapFault>) -> anyhow::Result<T> {
    let parsed = || anyhow::Ok(parse(&armor::read(file)?.map_err(|reason| SwapFault::Unreadable(reason.to_owned()))?)?);
    parsed().with_context(|| format!("{} cannot be used", file.display()))
}

fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    seams::files::replace(file, text.as_bytes()).with_context(|| format!("writing {}", file.display()))
}

fn decode_content<T: BorshDeserialize>(content: &[u8]) -> Result<T, SwapFault> {
    borsh::from_slice(content)
        .map_err(|fault| SwapFault::Unreadable(format!("the file was not written by a wallet: {fault}")))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use client::testkit::LocalLedger;
    use client::{Key, SwapShare};
    use ledger::{AssetType, Leg, Quantity, Terms};

    use super::*;

    #[test]
    fn offer_and_acceptance_files_match_the_test_vectors() {
        let vectors = include_str!("../../../../../docs/swap-vectors.json");
        let vectors: serde_json::Value = serde_json::from_str(vectors).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let [offer, acceptance] = ["offer_file", "acceptance_file"].map(|name| {
            let path = directory.path().join(name);
            std::fs::write(&path, vectors[name].as_str().unwrap()).unwrap();
            path
        });
        let accepted = AcceptedOffer::read(&acceptance).unwrap();
        assert_eq!(SignedOffer::read(&offer).unwrap(), accepted.signed_offer);
        assert_eq!(vectors["offer_file"].as_str().unwrap().trim(), accepted.signed_offer.to_text().trim());
        assert_eq!(vectors["acceptance_file"].as_str().unwrap().trim(), accepted.to_text().trim());
        assert_eq!(vectors["swaps"][0]["offer"], hex::encode(accepted.signed_offer.offer.encode()));
        assert_eq!(vectors["swaps"][0]["acceptance"], hex::encode(accepted.acceptance.encode()));
    }

    #[tokio::test]
    async fn an_offer_in_the_name_of_another_party_is_refused() {
        let context = LocalLedger::new("files").client().context().await.unwrap();
        let [alice, bob] = [1, 2].map(|name| Key::from_seed([name; 32]));
        let asset = AssetType { issuer: bob.party(), symbol: "X".parse().unwrap() };
        let leg = |payer: &Key, receiver: &Key| Leg {
            payer: payer.party(),
            receiver: receiver.party(),
            asset,
            quantity: Quantity::new(1),
        };
        let terms = Terms { legs: vec![leg(&alice, &bob), leg(&bob, &alice)], nonce: 1 };
        let offer = SwapOffer::new(&context, terms, SwapShare::new(alice.party(), [], Vec::new())).unwrap();
        let read = |key: &Key| {
            let signature =
                Authorization::FoundingKey(key.signing_key().sign(&SignedOffer::message_to_sign(&offer, None)));
            SignedOffer::parse(&SignedOffer { offer: offer.clone(), signature }.to_text()).map(|signed| signed.offer)
        };
        assert_eq!(read(&alice).unwrap(), offer);
        assert_eq!(read(&bob).unwrap_err().code(), 441);
    }
}
