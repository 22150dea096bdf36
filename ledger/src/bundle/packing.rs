//! Packed bundles: the compressed form in which bundles are ordered and stored from protocol version 3 on. Transactions
//! repeat the same parties, assets and transaction identifiers, so packing makes a bundle three to seven times smaller.
//!
//! ```text
//! version u8 = 2
//! length u32       of the bundle, in bytes, little-endian
//! an LZ4 block     the bundle
//! ```
//! Digests, certificates and checks refer to the unpacked bundle. The gateway packs each bundle once.

use std::borrow::Cow;

use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};

use super::BundleFault;
use crate::limits::Limits;

/// The version byte that starts a compressed bundle.
const PACKED_FORMAT_VERSION: u8 = 2;
const _: () =
    assert!(PACKED_FORMAT_VERSION != super::FORMAT_VERSION, "the first byte tells packed bundles from others");
/// The size of a compressed bundle's header: one version byte and four length bytes.
const HEADER_BYTES: usize = 5;

/// Compresses a bundle with LZ4, or returns `None` if the result would not be smaller.
#[must_use]
pub fn pack(bundle: &[u8]) -> Option<Vec<u8>> {
    let [first, second, third, fourth] = u32::try_from(bundle.len()).ok()?.to_le_bytes();
    let mut packed = vec![0; HEADER_BYTES.saturating_add(get_maximum_output_size(bundle.len()))];
    let (header, block) = packed.split_first_chunk_mut::<HEADER_BYTES>()?;
    *header = [PACKED_FORMAT_VERSION, first, second, third, fourth];
    let length = compress_into(bundle, block).ok()?.saturating_add(HEADER_BYTES);
    packed.truncate(length);
    // Release the spare capacity, because the buffer was sized for the worst case and is long-lived.
    packed.shrink_to_fit();
    (length < bundle.len()).then_some(packed)
}

/// Whether `bytes` start with the version byte of a compressed bundle.
#[must_use]
pub const fn is_packed(bytes: &[u8]) -> bool {
    matches!(bytes, [PACKED_FORMAT_VERSION, ..])
}

/// Returns the bundle's uncompressed size in bytes, whether or not `bytes` is compressed.
#[must_use]
pub fn unpacked_bytes(bytes: &[u8]) -> usize {
    parse_header(bytes).map_or(bytes.len(), |(length, _)| length)
}

/// Decompresses a packed bundle. An uncompressed bundle is returned unchanged.
///
/// # Errors
/// Fails if the compressed data is invalid, or the bundle exceeds the limits.
pub fn unpack<'a>(bytes: &'a [u8], limits: &Limits) -> Result<Cow<'a, [u8]>, BundleFault> {
    let Some((length, block)) = parse_header(bytes) else {
        return if is_packed(bytes) { Err(CORRUPTION_FAULT) } else { Ok(Cow::Borrowed(bytes)) };
    };
    // Check the declared length before allocating memory.
    if length > limits.bundle_bytes_max {
        return Err(BundleFault::TooLarge("bytes"));
    }
    let mut bundle = vec![0; length];
    match decompress_into(block, &mut bundle) {
        Ok(written) if written == length => Ok(Cow::Owned(bundle)),
        Ok(_) | Err(_) => Err(CORRUPTION_FAULT),
    }
}

const CORRUPTION_FAULT: BundleFault = BundleFault::Malformed("the packed bundle cannot be unpacked");

/// Splits a compressed bundle into its uncompressed length and its LZ4 block. Returns `None` if `bytes` is not a
/// compressed bundle.
fn parse_header(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let ([PACKED_FORMAT_VERSION, length @ ..], block) = bytes.split_first_chunk::<HEADER_BYTES>()? else { return None };
    Some((usize::try_from(u32::from_le_bytes(*length)).ok()?, block))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: &Limits = &Limits::V1;

    fn unpack_to_vec(bytes: &[u8]) -> Result<Vec<u8>, BundleFault> {
        unpack(bytes, LIMITS).map(Cow::into_owned)
    }

    #[test]
    fn a_packed_bundle_unpacks_to_the_same_bytes() {
        for length in [0, 1, 20, 100, 5_000, 300_000] {
            let repetitive: Vec<u8> =
                (0..length).map(|at| if at == 0 { 1 } else { u8::try_from(at % 50).unwrap_or(0) }).collect();
            let Some(packed) = pack(&repetitive) else {
                assert!(length < 100, "{length}");
                continue;
            };
            assert!(is_packed(&packed) && packed.len() < repetitive.len(), "{length}");
            assert_eq!(unpacked_bytes(&packed), repetitive.len());
            assert_eq!(unpack_to_vec(&packed), Ok(repetitive));
        }
    }

    #[test]
    fn an_incompressible_bundle_is_not_packed() {
        let mut random = [0; 5_000];
        blake3::Hasher::new().finalize_xof().fill(&mut random);
        let bytes = [[1].as_slice(), &random].concat();
        assert_eq!(pack(&bytes), None);
        assert_eq!(unpack_to_vec(&bytes), Ok(bytes));
    }

    #[test]
    fn the_packed_format_is_fixed() {
        // The LZ4 block contains three literals, a twelve-byte match that repeats them, and the five trailing literals
        // that LZ4 requires.
        let packed = [2, 20, 0, 0, 0, 0x38, 1, 2, 3, 3, 0, 0x50, 4, 5, 6, 7, 8];
        let bundle = [1, 2, 3, 1, 2, 3, 1, 2, 3, 1, 2, 3, 1, 2, 3, 4, 5, 6, 7, 8];
        assert_eq!(unpack_to_vec(&packed), Ok(bundle.to_vec()));
    }

    #[test]
    fn a_corrupt_or_oversized_packed_bundle_is_refused() {
        let packed = pack(&[1; 1_000]).unwrap_or_default();
        for cut in 1..packed.len() {
            assert!(unpack_to_vec(packed.get(..cut).unwrap_or_default()).is_err(), "{cut}");
        }
        for length in [0_u32, 999, 1_001] {
            let mut wrong = packed.clone();
            wrong.splice(1..5, length.to_le_bytes());
            assert_eq!(unpack_to_vec(&wrong), Err(CORRUPTION_FAULT), "{length}");
        }
        assert_eq!(unpack_to_vec(&[2, 255, 255, 255, 255, 0]), Err(BundleFault::TooLarge("bytes")));
    }
}
