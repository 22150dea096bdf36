//! Checksums or encrypts each object together with its name, so that a modified or substituted object is detected.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use seams::{Entropy, OsEntropy};

/// How the objects of a repository are stored.
#[derive(Clone)]
pub(crate) enum ObjectProtection {
    /// Each object is stored as plaintext followed by a BLAKE3 hash, which detects corruption but not forgery.
    Checksum,
    /// Each object is encrypted with AES-256-GCM and followed by a random salt. The object's key is derived from that
    /// salt and this secret.
    Encryption([u8; 32]),
}

/// Derives an object's key and nonce. Each key encrypts only one object, so the nonce is constant.
fn derive_cipher(secret: &[u8; 32], salt: &[u8; 32]) -> (LessSafeKey, Nonce) {
    let key = blake3::derive_key("seriatim backup object 1", &[*secret, *salt].concat());
    (
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).expect("the key has 256 bits")),
        Nonce::assume_unique_for_key([0; 12]),
    )
}

fn checksum(name: &str, content: &[u8]) -> [u8; 32] {
    blake3::keyed_hash(blake3::hash(name.as_bytes()).as_bytes(), content).into()
}

impl ObjectProtection {
    /// The number of bytes that the checksum or encryption adds to each object.
    pub(crate) const fn overhead_bytes(&self) -> u64 {
        match self {
            Self::Checksum => 32,
            Self::Encryption(_) => 48,
        }
    }

    pub(crate) fn protect(&self, name: &str, mut content: Vec<u8>) -> Vec<u8> {
        let mut trailer = [0; 32];
        match self {
            Self::Checksum => trailer = checksum(name, &content),
            Self::Encryption(secret) => {
                OsEntropy.fill(&mut trailer);
                let (key, nonce) = derive_cipher(secret, &trailer);
                key.seal_in_place_append_tag(nonce, Aad::from(name), &mut content)
                    .expect("objects are far below 64 GiB");
            }
        }
        content.extend(trailer);
        content
    }

    /// Verifies an object and returns its content, or `None` if the object was modified or the name or key is wrong.
    pub(crate) fn verify_and_decode(&self, name: &str, mut object: Vec<u8>) -> Option<Vec<u8>> {
        let (body, trailer) = object.split_last_chunk_mut::<32>()?;
        let length = match self {
            Self::Checksum => (checksum(name, body) == *trailer).then_some(body.len())?,
            Self::Encryption(secret) => {
                let (key, nonce) = derive_cipher(secret, trailer);
                key.open_in_place(nonce, Aad::from(name), body).ok()?.len()
            }
        };
        object.truncate(length);
        Some(object)
    }
}

impl std::fmt::Debug for ObjectProtection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ObjectProtection").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_rejected_if_modified_renamed_or_read_with_the_wrong_key() {
        let content = b"a secret settlement".to_vec();
        for (protection, readable) in
            [(ObjectProtection::Checksum, true), (ObjectProtection::Encryption([1; 32]), false)]
        {
            let object = protection.protect("a", content.clone());
            assert_eq!(u64::try_from(object.len() - content.len()), Ok(protection.overhead_bytes()));
            assert_eq!(object.starts_with(&content), readable);
            assert_eq!(object == protection.protect("a", content.clone()), readable, "no key is used twice");
            assert_eq!(protection.verify_and_decode("a", object.clone()), Some(content.clone()));
            assert_eq!(protection.verify_and_decode("b", object.clone()), None);
            assert_eq!(ObjectProtection::Encryption([2; 32]).verify_and_decode("a", object.clone()), None);
            for index in 0..object.len() {
                let mut changed = object.clone();
                changed[index] ^= 1;
                assert_eq!(
                    (
                        protection.verify_and_decode("a", changed),
                        protection.verify_and_decode("a", object[..index].to_vec())
                    ),
                    (None, None)
                );
            }
        }
    }
}
