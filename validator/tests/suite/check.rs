use bytes::Bytes;
use ledger::Limits;
use ledger::bundle::BundleLayout;
use ledger::parallel::Serial;
use ledger::rejection::Rejection;
use proptest::prelude::*;
use seams::{Inline, ThreadPool};
use validator::check::{ParallelCompute, validate_bundle, validate_in_slices};

use crate::support::{TestTransactionKind, bundle, identity};

fn rejection_codes(submissions: &[Vec<TestTransactionKind>]) -> Vec<Option<u16>> {
    let (bytes, layout) = bundle(submissions);
    let verdicts = validate_bundle(&bytes, &layout, &identity(), &Limits::V1, &Inline);
    verdicts.verdicts().iter().map(|verdict| verdict.as_ref().err().map(Rejection::code)).collect()
}

#[test]
fn each_rejected_transaction_has_its_own_reason() {
    use TestTransactionKind::{Garbage, InvalidSignature, OtherCluster, Unsigned, Valid};
    let submissions =
        [vec![Valid], vec![Garbage], vec![InvalidSignature], vec![Unsigned], vec![OtherCluster], vec![Valid, Valid]];
    let (bytes, layout) = bundle(&submissions);
    let verdicts = validate_bundle(&bytes, &layout, &identity(), &Limits::V1, &Inline);
    let names: Vec<&str> =
        verdicts.verdicts().iter().map(|verdict| verdict.as_ref().err().map_or("", Rejection::name)).collect();
    assert_eq!(names, ["", "Malformed", "SignatureInvalid", "SignatureCount", "WrongCluster", "", ""]);
    let bitmap = verdicts.bitmap();
    let passed: Vec<_> = (0..bitmap.len()).filter(|index| bitmap.passed(*index) == Some(true)).collect();
    assert_eq!(passed, [0, 5, 6]);
    assert_eq!(verdicts.rejections().iter().map(|(index, _)| *index).collect::<Vec<_>>(), [1, 2, 3, 4]);
}

#[test]
fn a_group_with_a_malformed_member_is_rejected_as_a_whole() {
    use TestTransactionKind::{Garbage, Valid};
    let (bytes, layout) = bundle(&[vec![Valid], vec![Valid, Garbage, Valid, Garbage], vec![Valid]]);
    let verdicts = validate_bundle(&bytes, &layout, &identity(), &Limits::V1, &Inline);
    let rejected_with_group = Err(Rejection::GroupMemberRejected { member: 1, code: 100 });
    let malformed = Err(Rejection::Malformed {});
    assert_eq!(
        verdicts.verdicts(),
        [Ok(()), rejected_with_group.clone(), malformed.clone(), rejected_with_group, malformed, Ok(())]
    );
}

#[test]
fn an_empty_bundle_has_no_verdicts() {
    assert_eq!(rejection_codes(&[]), []);
}

fn any_kind() -> impl Strategy<Value = TestTransactionKind> {
    prop_oneof![
        20 => Just(TestTransactionKind::Valid),
        2 => Just(TestTransactionKind::InvalidSignature),
        1 => Just(TestTransactionKind::Unsigned),
        1 => Just(TestTransactionKind::OtherCluster),
        1 => Just(TestTransactionKind::Garbage),
    ]
}

/// Flips the bits in `mask` in one byte of a bundle. Returns the corrupted bundle and its layout, or `None` if the
/// layout no longer parses.
fn corrupt_bundle(bytes: &Bytes, offset: usize, mask: u8) -> Option<(Vec<u8>, BundleLayout)> {
    let mut bytes = bytes.to_vec();
    let offset = offset % bytes.len();
    bytes[offset] ^= mask;
    let layout = BundleLayout::read(&bytes, &Limits::V1).ok()?;
    Some((bytes, layout))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn verdicts_depend_on_the_bundle_alone(
        submissions in prop::collection::vec(prop::collection::vec(any_kind(), 1..5), 0..40),
        slice in 1_usize..100,
        offset in any::<usize>(),
        mask in any::<u8>(),
    ) {
        let (bytes, layout) = bundle(&submissions);
        let (bytes, layout) = corrupt_bundle(&bytes, offset, mask).unwrap_or_else(|| (bytes.to_vec(), (*layout).clone()));
        let (identity, limits) = (identity(), Limits::V1);
        let expected = validate_in_slices(&bytes, &layout, &identity, &limits, &Serial, usize::MAX);
        prop_assert_eq!(expected.verdicts().len(), layout.members().len());
        for threads in [1, 2, 3, 8] {
            let pool = ThreadPool::new(threads).unwrap();
            prop_assert_eq!(&validate_bundle(&bytes, &layout, &identity, &limits, &pool), &expected);
            for slice in [1, 2, slice] {
                let found = validate_in_slices(&bytes, &layout, &identity, &limits, &ParallelCompute(&pool), slice);
                prop_assert_eq!(&found, &expected, "{} threads, slices of {}", threads, slice);
            }
        }
    }
}
