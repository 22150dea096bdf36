//! Checks that configuration changes are authorised. Once governors are appointed, a change needs the signatures of a
//! quorum of them.
//!
//! The replay stores the most recently signed settings, and accepts the next change only if it starts from those
//! settings.

use ledger::change::DecodedChange;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::governance::{GovernedChange, GovernedSettings, Quorum, SignedChange};
use ledger::protocol::Protocol;
use ledger::signature::SignatureClaim;

use crate::evidence::Chunk;

/// Checks a chunk's configuration change. `settings` are the settings that the governors signed most recently, if any.
///
/// # Errors
/// Returns a message that explains why the change should not have taken effect.
pub(crate) fn check_change(
    chunk: &Chunk,
    change: &ConfigurationChange,
    settings: Option<&GovernedSettings>,
) -> Result<(), String> {
    match (DecodedChange::decode_with_newest_protocol(change).into_signed_change(), settings, change) {
        (Some(signed), ..) => {
            check_change_is_applicable(chunk, &signed.change, settings).and_then(|()| check_signatures(&signed))
        }
        (None, None, _) => Ok(()),
        (None, Some(settings), ConfigurationChange::RegisterNode { node, key })
            if settings.voters.get(node) == Some(key) =>
        {
            Ok(())
        }
        (None, Some(_), _) => Err(format!("the ledger has governors, and none has signed the change {change:?}")),
    }
}

fn check_change_is_applicable(
    chunk: &Chunk,
    change: &GovernedChange,
    settings: Option<&GovernedSettings>,
) -> Result<(), String> {
    let GovernedChange { before, after, .. } = change;
    let continues_settings = settings.map_or(!before.has_governors(), |settings| settings == before);
    let matches_restore_point =
        change.restored.map(|matches_restore_point| chunk.before.agrees_with(&matches_restore_point.head));
    let retention_periods = [after.keep_history_ms, after.keep_references_ms];
    let rules = [
        ((change.cluster, change.group) == (chunk.cluster, chunk.group), "it is for another ledger"),
        (change.epoch == chunk.before.epoch, "it is for another epoch"),
        (continues_settings, "it misstates the settings before it"),
        (
            matches_restore_point == (before.incarnation != after.incarnation).then_some(true),
            "it approves no restore to this place",
        ),
        (after.governors.required > 0 && after.validators.required > 0, "it requires no signatures"),
        (
            retention_periods.iter().flatten().all(|keep_ms| *keep_ms >= KEEP_HISTORY_MS_MIN),
            "it keeps the past too briefly",
        ),
        (before.protocol >= Protocol::GOVERNORS, "its protocol has no governors"),
        (after.is_private || !before.is_private, "it opens a private ledger"),
        (
            before.acknowledged_gaps.difference(&after.acknowledged_gaps).is_empty(),
            "it withdraws an acknowledgement",
        ),
        (!after.is_private || before.protocol >= Protocol::PRIVACY, "its protocol has no private ledgers"),
        (
            [Some(before.protocol), before.protocol.next()].contains(&Some(after.protocol)),
            "it skips a protocol",
        ),
    ];
    match rules.into_iter().find(|(holds, _)| !holds) {
        Some((_, reason)) => Err(format!("a signed change took effect, and must not: {reason}")),
        None => Ok(()),
    }
}

fn check_signatures(SignedChange { change, signatures, .. }: &SignedChange) -> Result<(), String> {
    let message = change.message();
    for Quorum { required, keys, .. } in [&change.before.governors, &change.after.governors] {
        let claims = signatures.iter().map(|(&signer, &signature)| SignatureClaim { signer, message, signature });
        let valid_signatures = claims.filter(|claim| keys.contains(&claim.signer) && claim.holds()).count();
        if valid_signatures < usize::from(*required) {
            return Err(format!(
                "a change took effect that {valid_signatures} governors have signed, where {required} have to"
            ));
        }
    }
    Ok(())
}
