//! Finds and generates key pairs in a PKCS#11 token, and signs with them.

use aws_lc_rs::digest::{SHA256, digest};
use cryptoki::mechanism::Mechanism;
use cryptoki::mechanism::eddsa::{EddsaParams, EddsaSignatureScheme};
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use cryptoki::session::Session;
use ledger::Signature;
use ledger::policy::PublicKey;

use crate::{Fault, Uri};

/// The DER encoding of the object identifier 1.3.101.112 (RFC 8410).
const ED25519_OID: &[u8] = &[0x06, 0x03, 0x2b, 0x65, 0x70];
/// The name of the Ed25519 curve as a DER string (PKCS#11 3.0). YubiHSM 2 accepts only the name, not the object
/// identifier.
const ED25519_NAME: &[u8] = b"\x13\x0cedwards25519";
/// The DER encoding of the object identifier 1.3.6.1.4.1.11591.15.1, which Luna HSMs use.
const ED25519_LEGACY_OID: &[u8] = &[0x06, 0x09, 0x2b, 0x06, 0x01, 0x04, 0x01, 0xda, 0x47, 0x0f, 0x01];
/// The DER encoding of the object identifier 1.2.840.10045.3.1.7 (RFC 5480).
const P256_OID: &[u8] = &[0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
const UNSUPPORTED_ALGORITHM_FAULT: Fault =
    Fault::UnusableKey("the key is neither an Ed25519 nor a P-256 key: select or create one that is");

/// A signature algorithm that the ledger accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// Ed25519, which can be used for a party's founding key and for the keys in a signing policy.
    Ed25519,
    /// ECDSA on P-256 with SHA-256, which can be used only for the keys in a signing policy.
    P256,
}

impl Algorithm {
    /// The algorithm of a key.
    #[must_use]
    pub const fn from_key(key: &PublicKey) -> Self {
        if matches!(key, PublicKey::P256(_)) { Self::P256 } else { Self::Ed25519 }
    }
}

pub(crate) fn find_private_key(session: &Session, uri: &Uri) -> Result<ObjectHandle, Fault> {
    let private = find_unique_object(session, uri, ObjectClass::PRIVATE_KEY)?;
    // Refuse a key that needs the PIN for every signature. Read errors are ignored, because not every module supports
    // this attribute.
    if let Ok([Attribute::AlwaysAuthenticate(true)]) =
        session.get_attributes(private, &[AttributeType::AlwaysAuthenticate]).as_deref()
    {
        return Err(Fault::UnusableKey(
            "the key requires a PIN for every signature, which is not supported: create one without CKA_ALWAYS_AUTHENTICATE",
        ));
    }
    Ok(private)
}

/// Returns the public key with the URI's label and id, if the token has exactly one such key visible.
pub(crate) fn find_public_key(session: &Session, uri: &Uri) -> Option<PublicKey> {
    let public = find_unique_object(session, uri, ObjectClass::PUBLIC_KEY).ok()?;
    let Attribute::EcPoint(point) = session.get_attributes(public, &[AttributeType::EcPoint]).ok()?.pop()? else {
        return None;
    };
    decode_point(read_key_algorithm(session, public).ok()?, &point)
}

fn read_key_algorithm(session: &Session, key: ObjectHandle) -> Result<Algorithm, Fault> {
    match session.get_attributes(key, &[AttributeType::KeyType, AttributeType::EcParams])?.as_slice() {
        [Attribute::KeyType(kind), ..] if *kind == KeyType::EC_EDWARDS => Ok(Algorithm::Ed25519),
        [_, Attribute::EcParams(curve)] if curve == P256_OID => Ok(Algorithm::P256),
        _ => Err(UNSUPPORTED_ALGORITHM_FAULT),
    }
}

fn find_unique_object(session: &Session, uri: &Uri, class: ObjectClass) -> Result<ObjectHandle, Fault> {
    let class = Some(Attribute::Class(class));
    let template = [class, uri.attribute("object").map(Attribute::Label), uri.attribute("id").map(Attribute::Id)];
    match session.find_objects(&template.into_iter().flatten().collect::<Vec<_>>())?.as_slice() {
        [] => Err(Fault::KeyNotFound),
        [only] => Ok(*only),
        several => Err(Fault::AmbiguousKey(several.len())),
    }
}

/// Reads the public key that belongs to a private key. Depending on the tool that created them, the two objects share
/// an id, a label or both.
pub(crate) fn read_public_key(session: &Session, private: ObjectHandle) -> Result<PublicKey, Fault> {
    let algorithm = read_key_algorithm(session, private)?;
    let mut identifiers = session.get_attributes(private, &[AttributeType::Id, AttributeType::Label])?;
    identifiers.retain(|name| !matches!(name, Attribute::Id(value) | Attribute::Label(value) if value.is_empty()));
    for link in [identifiers.as_slice()].into_iter().chain(identifiers.chunks(1)) {
        let template = [&[Attribute::Class(ObjectClass::PUBLIC_KEY)], link].concat();
        if let [public] = session.find_objects(&template)?.as_slice()
            && let [Attribute::EcPoint(point)] = session.get_attributes(*public, &[AttributeType::EcPoint])?.as_slice()
        {
            return decode_point(algorithm, point).ok_or(UNSUPPORTED_ALGORITHM_FAULT);
        }
    }
    Err(Fault::UnusableKey(
        "the token has no unique public key for this private key: store one with the same id and label",
    ))
}

/// Decodes a public key from a curve point. Modules return the point either raw or in a DER octet string, and only the
/// length distinguishes the two reliably.
fn decode_point(algorithm: Algorithm, encoded: &[u8]) -> Option<PublicKey> {
    let point = match encoded {
        [0x04, length @ (32 | 33 | 65), point @ ..] if point.len() == usize::from(*length) => point,
        raw => raw,
    };
    match algorithm {
        Algorithm::Ed25519 => point.try_into().ok().map(PublicKey::Ed25519).filter(PublicKey::is_valid),
        Algorithm::P256 => PublicKey::from_p256_point(point),
    }
}

/// Generates a key pair whose private half can only sign, and cannot leave the token.
pub(crate) fn generate_key_pair(session: &Session, uri: &Uri, algorithm: Algorithm) -> Result<ObjectHandle, Fault> {
    use Attribute::{
        Decrypt, Derive, EcParams, Extractable, Id, Label, Private, Sensitive, Sign, Token, Unwrap, Verify,
    };
    let label = uri.attribute("object").filter(|label| !label.is_empty());
    let label = label.ok_or_else(|| Fault::InvalidUri("name the new key with object=LABEL".to_owned()))?;
    let id = uri.attribute("id").map_or_else(|| session.generate_random_vec(16), Ok)?;
    let identifiers = [Label(label), Id(id)];
    // Refuse a label or id that is already in use, because a duplicate would make the existing key's URI ambiguous.
    for name in &identifiers {
        if !session.find_objects(&[Attribute::Class(ObjectClass::PRIVATE_KEY), name.clone()])?.is_empty() {
            return Err(Fault::UnusableKey("another key already has this label or id: choose a different one"));
        }
    }
    let (mechanism, curves): (_, &[_]) = match algorithm {
        Algorithm::Ed25519 => (Mechanism::EccEdwardsKeyPairGen, &[ED25519_OID, ED25519_NAME, ED25519_LEGACY_OID]),
        Algorithm::P256 => (Mechanism::EccKeyPairGen, &[P256_OID]),
    };
    let usage = [Sign(true), Decrypt(false), Derive(false), Unwrap(false)];
    let private =
        [&identifiers[..], &usage, &[Token(true), Private(true), Sensitive(true), Extractable(false)]].concat();
    let mut refusal = None;
    // Try the public key both with and without `CKA_PRIVATE`, because CloudHSM requires that attribute, whereas nShield
    // and YubiHSM 2 forbid it.
    for (curve, is_private) in
        [false, true].into_iter().flat_map(|is_private| curves.iter().map(move |curve| (curve, is_private)))
    {
        let public =
            [&identifiers[..], &[Token(true), Private(is_private), Verify(true), EcParams(curve.to_vec())]].concat();
        match session.generate_key_pair(&mechanism, &public, &private).map_err(Fault::from) {
            // Retry only after a refusal. After any other error, the token may have created the key.
            Err(fault @ Fault::OperationRefused(_)) => refusal = refusal.or(Some(fault)),
            generated => return Ok(generated?.1),
        }
    }
    Err(refusal.unwrap_or(UNSUPPORTED_ALGORITHM_FAULT))
}

pub(crate) fn sign(
    session: &Session,
    private: ObjectHandle,
    key: &PublicKey,
    message: &[u8; 48],
) -> Result<Signature, Fault> {
    let bytes = match Algorithm::from_key(key) {
        Algorithm::Ed25519 => {
            session.sign(&Mechanism::Eddsa(EddsaParams::new(EddsaSignatureScheme::Pure)), private, message)?
        }
        // Hash the message here, because not every token supports hashing.
        Algorithm::P256 => session.sign(&Mechanism::Ecdsa, private, digest(&SHA256, message).as_ref())?,
    };
    let signature = bytes.try_into().ok().map(|bytes| key.normalize(Signature::from_bytes(bytes)));
    signature.filter(|signature| key.verifies(message, signature)).ok_or(Fault::InvalidSignature)
}
