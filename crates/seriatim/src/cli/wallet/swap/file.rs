//! The files of a swap: hexadecimal digits between two marker lines, so that they survive editors, and mails that quote and wrap.
//!
//! A wallet keeps nothing between its commands. So the party that offers signs its offer, which comes back inside the acceptance.
//! That signature tells the other party who offers, and the party itself that this is its offer. It is worth nothing on the ledger.

use std::path::Path;

use anyhow::Context;
use client::{Key, SwapAcceptance, SwapFault, SwapOffer};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::signature::{SignatureClaim, message};
use ledger::{Note, Party, SettlementReference, Signature};

const VERSION: u8 = 1;
const SIGNED_TAG: &[u8; 16] = b"seriatim offer..";
const CHECKSUM_TAG: &[u8; 16] = b"seriatim swap...";
const CHECKSUM_BYTES: usize = 4;
/// Enough for the largest offer and acceptance in UTF-16, quoted in a mail.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
const LINE_BYTES: usize = 32;

const OFFER: &str = "OFFER";
const ACCEPTANCE: &str = "ACCEPTANCE";

/// An offer with a valid signature of its party.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SignedOffer {
    pub(super) offer: SwapOffer,
    signature: Signature,
}

/// An offer and the answer to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AcceptedOffer {
    pub(super) signed: SignedOffer,
    pub(super) acceptance: SwapAcceptance,
}

impl SignedOffer {
    pub(super) fn new(offer: SwapOffer, key: &Key) -> Self {
        Self { signature: key.signing_key().sign(&signed_message(&offer)), offer }
    }

    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        read(file, |text| Self::decode(parts(&content_of(text, OFFER)?)?))
    }

    pub(super) fn write(&self, file: &Path) -> anyhow::Result<()> {
        write(file, OFFER, &canonical_bytes(&self.encode()))
    }

    fn encode(&self) -> (Vec<u8>, Signature) {
        (self.offer.encode(), self.signature)
    }

    fn decode((offer, signature): (Vec<u8>, Signature)) -> Result<Self, SwapFault> {
        let offer = SwapOffer::decode(&offer)?;
        if !(SignatureClaim { signer: offer.party(), message: signed_message(&offer), signature }).holds() {
            return Err(SwapFault::NotAsAgreed("the offer is not signed by the offering party"));
        }
        Ok(Self { offer, signature })
    }
}

impl AcceptedOffer {
    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        read(file, |text| {
            let (offer, acceptance): (_, Vec<u8>) = parts(&content_of(text, ACCEPTANCE)?)?;
            Ok(Self { signed: SignedOffer::decode(offer)?, acceptance: SwapAcceptance::decode(&acceptance)? })
        })
    }

    pub(super) fn write(&self, file: &Path) -> anyhow::Result<()> {
        write(file, ACCEPTANCE, &canonical_bytes(&(self.signed.encode(), self.acceptance.encode())))
    }

    /// The reference that a party has given the swap.
    pub(super) fn reference_of(&self, giver: &Party) -> Option<&SettlementReference> {
        self.acceptance.body().notes.iter().find_map(|note| match note {
            Note::Reference { party, reference, .. } if party == giver => Some(reference),
            Note::Reference { .. } | Note::Description(_) => None,
        })
    }
}

fn signed_message(offer: &SwapOffer) -> [u8; 48] {
    message(SIGNED_TAG, &tagged_hash(SIGNED_TAG, &[&offer.encode()]))
}

fn read<T>(file: &Path, parse: impl FnOnce(&str) -> Result<T, SwapFault>) -> anyhow::Result<T> {
    let parsed = || {
        let found = std::fs::metadata(file)?;
        if !found.is_file() || found.len() > FILE_BYTES_MAX {
            return Err(unreadable("the path is not a regular file, or the file is larger than 4 MiB").into());
        }
        // the block itself is ASCII, whatever encoding the mail around it has
        let lossy = |_| std::fs::read(file).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        anyhow::Ok(parse(&seams::files::read_text(file).or_else(lossy)?)?)
    };
    parsed().with_context(|| format!("{} cannot be used", file.display()))
}

fn write(file: &Path, kind: &str, content: &[u8]) -> anyhow::Result<()> {
    seams::files::replace(file, text_of(kind, content).as_bytes())
        .with_context(|| format!("writing {}", file.display()))
}

fn text_of(kind: &str, content: &[u8]) -> String {
    let mut bytes = [&[VERSION], content].concat();
    bytes.extend(checksum(&bytes));
    let lines: Vec<String> = bytes.chunks(LINE_BYTES).map(hex::encode).collect();
    format!("-----BEGIN SERIATIM {kind}-----\n{}\n-----END SERIATIM {kind}-----\n", lines.join("\n"))
}

/// The content between the marker lines of this kind. Text around them is not looked at.
fn content_of(text: &str, kind: &str) -> Result<Vec<u8>, SwapFault> {
    let is_decoration = |character: &char| character.is_whitespace() || ">=-–—\u{200b}\u{feff}".contains(*character);
    let text: String =
        text.chars().filter(|character| !is_decoration(character)).collect::<String>().to_ascii_uppercase();
    let mut blocks = text.split(&format!("BEGINSERIATIM{kind}")).skip(1).collect::<Vec<_>>().into_iter();
    let name = kind.to_ascii_lowercase();
    let block = match (blocks.next(), blocks.next()) {
        (Some(block), None) => block,
        (Some(_), Some(_)) => return Err(unreadable(format!("the file contains more than one {name}: keep only one"))),
        (None, _) if text.contains("BEGINSERIATIMOFFER") => {
            return Err(unreadable("the file contains an offer, which the other party must `countersign` first"));
        }
        (None, _) if text.contains("BEGINSERIATIMACCEPTANCE") => {
            return Err(unreadable("the file contains an acceptance: use it with `submit` or `outcome`"));
        }
        (None, _) => return Err(unreadable(format!("the file has no line BEGIN SERIATIM {kind}"))),
    };
    let Some((digits, _)) = block.split_once(&format!("ENDSERIATIM{kind}")) else {
        return Err(unreadable(format!("the file is truncated: the line END SERIATIM {kind} is missing")));
    };
    if let Some(foreign) = digits.chars().find(|character| !character.is_ascii_hexdigit()) {
        return Err(unreadable(format!(
            "the {name} contains the character {foreign:?}, which is not a hexadecimal digit"
        )));
    }
    let bytes = hex::decode(digits).unwrap_or_default();
    match bytes.split_last_chunk().filter(|(content, sum)| checksum(content) == **sum) {
        Some(([VERSION, content @ ..], _)) => Ok(content.to_vec()),
        Some(([version, ..], _)) => Err(unreadable(format!(
            "the file has format version {version}, but this binary supports only version {VERSION}"
        ))),
        Some(([], _)) | None => {
            Err(unreadable(format!("the {name} is incomplete or corrupt: its checksum does not match")))
        }
    }
}

fn parts<T: borsh::BorshDeserialize>(content: &[u8]) -> Result<T, SwapFault> {
    borsh::from_slice(content).map_err(|fault| unreadable(format!("the file was not written by a wallet: {fault}")))
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    tagged_hash(CHECKSUM_TAG, &[bytes]).first_chunk().copied().unwrap_or_default()
}

fn unreadable(why: impl Into<String>) -> SwapFault {
    SwapFault::Unreadable(why.into())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use client::SwapShare;
    use client::testkit::LocalLedger;
    use ledger::{AssetType, Leg, Quantity, Terms};

    use super::*;

    #[test]
    fn the_files_in_the_swap_vectors_are_read() {
        let vectors = include_str!("../../../../../../docs/swap-vectors.json");
        let vectors: serde_json::Value = serde_json::from_str(vectors).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let [offer, acceptance] = ["offer_file", "acceptance_file"].map(|name| {
            let path = directory.path().join(name);
            std::fs::write(&path, vectors[name].as_str().unwrap()).unwrap();
            path
        });
        let accepted = AcceptedOffer::read(&acceptance).unwrap();
        assert_eq!(SignedOffer::read(&offer).unwrap(), accepted.signed);
        assert_eq!(vectors["swaps"][0]["offer"], hex::encode(accepted.signed.offer.encode()));
        assert_eq!(vectors["swaps"][0]["acceptance"], hex::encode(accepted.acceptance.encode()));
    }

    #[test]
    fn a_file_survives_mail_or_names_its_damage() {
        let content: Vec<u8> = (0..100).collect();
        let text = text_of(OFFER, &content);
        let quoted: String = text.lines().map(|line| format!("> > {line}\r\n")).collect();
        for mangled in [
            format!("Grüße,\n{quoted}\n-- \nAlice"),
            text.replace('\n', " "),
            text.replace('\n', "=\n\u{a0}"),
            text.replace("-----", "—–"),
            text.to_uppercase(),
            text.to_lowercase(),
            text_of(ACCEPTANCE, &[7]) + &quoted,
        ] {
            assert_eq!(content_of(&mangled, OFFER).unwrap(), content, "{mangled}");
        }
        for (mangled, why) in [
            (String::new(), "no line BEGIN"),
            (text.repeat(2), "more than one offer"),
            (text_of(ACCEPTANCE, &content), "contains an acceptance"),
            (text.lines().take(3).collect(), "truncated"),
            (text.replacen("0a", "0b", 1), "checksum"),
            (text.replacen("0a", "0", 1), "checksum"),
            (text.replacen("0a", "Oa", 1), "the character 'O'"),
            (text.replacen("0a", "\u{1b}a", 1), "'\\u{1b}'"),
        ] {
            let refused = content_of(&mangled, OFFER).unwrap_err().to_string();
            assert!(refused.contains(why), "{why}: {refused}");
        }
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
        let read = |key| SignedOffer::decode(SignedOffer::new(offer.clone(), key).encode()).map(|signed| signed.offer);
        assert_eq!(read(&alice).unwrap(), offer);
        assert_eq!(read(&bob).unwrap_err().code(), 441);
    }
}
