//! Views of signing policies, their changes, and the keys that authorised a transaction.

use ledger::policy::{
    Authorization, Policy, PolicyAction, PolicyRecord, PolicyState, PublicKey, Quorum, SignedPolicyChange,
};
use ledger::{Head, Party};
use serde::Serialize;
use utoipa::ToSchema;

use crate::outcomes::HeadView;
use crate::{canonical_hex, to_strings, to_views};

/// A set of keys, of which `threshold` must sign.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = KeyQuorum)]
pub struct KeyQuorumView {
    threshold: u8,
    /// The public keys, each written as `ed25519:` or `p256:` followed by the key in hexadecimal.
    keys: Vec<String>,
}

impl From<&Quorum> for KeyQuorumView {
    fn from(quorum: &Quorum) -> Self {
        Self { threshold: quorum.threshold, keys: to_strings(&quorum.keys) }
    }
}

/// A signing policy: the keys and thresholds that act for a party.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Policy)]
pub struct PolicyView {
    spend: KeyQuorumView,
    admin: KeyQuorumView,
    /// The keys that can read the party's data but cannot sign transactions.
    readers: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery: Option<KeyQuorumView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery_delay_ms: Option<u64>,
}

impl From<&Policy> for PolicyView {
    fn from(policy: &Policy) -> Self {
        Self {
            spend: (&policy.spend).into(),
            admin: (&policy.admin).into(),
            readers: to_strings(&policy.readers),
            recovery: policy.recovery.as_ref().map(|recovery| (&recovery.quorum).into()),
            recovery_delay_ms: policy.recovery.as_ref().map(|recovery| recovery.delay_ms),
        }
    }
}

/// A pending key recovery, which the party's admin keys can still veto.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PendingRecovery)]
pub struct PendingRecoveryView {
    attempt: u64,
    policy: PolicyView,
    started_at_ms: u64,
    /// The time left before the key recovery can complete, in milliseconds. It is measured at the ledger head in the
    /// same response.
    remaining_ms: u64,
}

/// A party's current signing policy, and any pending key recovery.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PolicyStatus)]
pub struct PolicyStatusView {
    party: String,
    head: HeadView,
    /// The number of changes to the party's signing policy so far.
    revision: u64,
    /// The id of the current policy: its version, a hyphen and its hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    policy_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<PolicyView>,
    /// The log position of the change that activated the policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    since: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pending_recovery: Option<PendingRecoveryView>,
}

impl PolicyStatusView {
    /// Creates the view of a party's signing policy at `head`. `clock_ms` is the time at that head on the clock for key
    /// recovery delays, and determines how long a pending recovery must still wait.
    #[must_use]
    pub fn new(party: &Party, state: Option<&PolicyState>, head: &Head, clock_ms: u64) -> Self {
        let pending_recovery = state.and_then(|state| {
            state.pending.as_ref().map(|pending| PendingRecoveryView {
                attempt: state.attempts,
                policy: (&pending.policy).into(),
                started_at_ms: pending.started_at.unix_millis(),
                remaining_ms: pending.due_ms.saturating_sub(clock_ms),
            })
        });
        Self {
            party: party.to_string(),
            head: head.into(),
            revision: state.map_or(0, |state| state.revision),
            policy_id: state.map(|state| state.id.to_string()),
            policy: state.map(|state| (&state.policy).into()),
            since: state.map(|state| state.since.get()),
            pending_recovery,
        }
    }
}

/// A signed change of a party's policy.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PolicyChange)]
pub struct PolicyChangeView {
    party: String,
    /// The kind of policy change: `set`, `start_recovery`, `veto` or `complete_recovery`.
    action: &'static str,
    /// The id of the policy to which the change applies; absent for the first policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<String>,
    /// The sequence number of the key recovery attempt that this change concerns.
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<PolicyView>,
    /// The public keys that signed the policy change.
    keys: Vec<String>,
    canonical: String,
}

impl From<&SignedPolicyChange> for PolicyChangeView {
    fn from(signed: &SignedPolicyChange) -> Self {
        let change = &signed.change;
        let (action, attempt) = match change.action {
            PolicyAction::Set(_) => ("set", None),
            PolicyAction::StartRecovery { attempt, .. } => ("start_recovery", Some(attempt)),
            PolicyAction::Veto { attempt } => ("veto", Some(attempt)),
            PolicyAction::CompleteRecovery { attempt } => ("complete_recovery", Some(attempt)),
            _ => ("unknown", None),
        };
        Self {
            party: change.party.to_string(),
            action,
            previous: change.previous.map(|id| id.to_string()),
            attempt,
            policy: change.action.policy().map(Into::into),
            keys: to_strings(signed.signatures.keys()),
            canonical: canonical_hex(signed),
        }
    }
}

/// A committed policy change.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PolicyRecord)]
pub struct PolicyRecordView {
    revision: u64,
    sequence: u64,
    log_time_ms: u64,
    /// The id of the policy in force after the change.
    policy_id: String,
    change: PolicyChangeView,
}

impl From<&PolicyRecord> for PolicyRecordView {
    fn from(record: &PolicyRecord) -> Self {
        Self {
            revision: record.state.revision,
            sequence: record.sequence.get(),
            log_time_ms: record.log_time.unix_millis(),
            policy_id: record.state.id.to_string(),
            change: (&record.signed_change).into(),
        }
    }
}

/// A page of a party's policy changes.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PolicyChanges)]
pub struct PolicyChangesView {
    changes: Vec<PolicyRecordView>,
    /// The value of `after` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<u64>,
}

impl PolicyChangesView {
    /// Creates a page of policy changes from `records`.
    #[must_use]
    pub fn new(records: &[PolicyRecord], has_more: bool) -> Self {
        Self { changes: to_views(records), next: records.last().filter(|_| has_more).map(|last| last.state.revision) }
    }
}

/// The keys that signed a transaction for one party.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PartyAuthorization)]
pub struct AuthorizationView {
    party: String,
    /// The id of the policy under which the keys signed. Absent if the founding key signed.
    #[serde(skip_serializing_if = "Option::is_none")]
    policy_id: Option<String>,
    keys: Vec<String>,
}

impl AuthorizationView {
    pub(crate) fn new(party: &Party, authorization: &Authorization) -> Self {
        let (policy_id, keys) = match authorization {
            Authorization::FoundingKey(_) => (None, to_strings([PublicKey::from(*party)])),
            Authorization::Policy { id, signatures } => (Some(id.to_string()), to_strings(signatures.keys())),
        };
        Self { party: party.to_string(), policy_id, keys }
    }
}
