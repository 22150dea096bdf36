//! Collects node signatures on facts that clients verify offline: the first description that an issuer published for an
//! asset, or a party's signing policy.
//!
//! A peer signs only statements that its own state confirms. The request uses the same RPC method as the head exchange,
//! and is distinguished by a leading tag. Older binaries refuse the request.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::description::{FirstDescription, SignedDescription};
use ledger::head::HeadSignature;
use ledger::identifier::canonical_bytes;
use ledger::policy::{PolicyId, PolicyStatement, SignedPolicyStatement};
use ledger::signature::SigningKey;
use ledger::{AssetDescription, AssetType, Sequence};
use seams::CallError;
use seams::sync::Mutex;
use state::LedgerState;
use tokio::time::{Instant, timeout};

use super::{CATCH_UP_TIMEOUT, HeadExchange, IDLE_EXCHANGE_INTERVAL, SignatureCollection};

/// The number of co-signed statements at which their cache is cleared. The limit is needed because any client can
/// create new asset descriptions and signing policies.
const CACHED_STATEMENTS_MAX: usize = 4_096;

/// A fact about the ledger that nodes co-sign.
pub(super) trait CosignableStatement: Clone + BorshSerialize + BorshDeserialize {
    /// The prefix that identifies the statement type in a request. A head exchange request, which uses the same RPC
    /// method, begins with a node id instead.
    const TAG: &'static [u8];
    /// The id of the asset or policy that the statement is about, which is used as the cache key.
    type Subject: Ord;

    fn subject(&self) -> Self::Subject;
    /// The last log position that a replica must have applied to confirm the statement.
    fn required_log_position(&self) -> Sequence;
    fn is_confirmed_by(&self, state: &LedgerState) -> bool;
    fn sign_with(&self, key: &SigningKey) -> HeadSignature;
    fn is_valid_signature(&self, signature: &HeadSignature) -> bool;
}

impl CosignableStatement for FirstDescription {
    const TAG: &'static [u8] = b"seriatim first..";
    type Subject = AssetType;

    fn subject(&self) -> AssetType {
        self.description.asset
    }

    fn required_log_position(&self) -> Sequence {
        self.sequence
    }

    fn is_confirmed_by(&self, state: &LedgerState) -> bool {
        let found = state.asset_description_status(&self.description.asset).ok().and_then(|record| record.description);
        found.is_some_and(|found| asset_description_statement(state, found) == *self)
    }

    fn sign_with(&self, key: &SigningKey) -> HeadSignature {
        self.sign(key)
    }

    fn is_valid_signature(&self, signature: &HeadSignature) -> bool {
        self.is_signed(signature)
    }
}

impl CosignableStatement for PolicyStatement {
    const TAG: &'static [u8] = b"seriatim inforce";
    type Subject = PolicyId;

    fn subject(&self) -> PolicyId {
        self.id
    }

    fn required_log_position(&self) -> Sequence {
        Sequence::new(self.until.get().saturating_sub(1))
    }

    fn is_confirmed_by(&self, state: &LedgerState) -> bool {
        let found = state.policy_at(&self.party, self.required_log_position()).ok().flatten();
        found.is_some_and(|(policy, _)| Self::new(state.identity(), self.party, &policy, self.until) == *self)
    }

    fn sign_with(&self, key: &SigningKey) -> HeadSignature {
        self.sign(key)
    }

    fn is_valid_signature(&self, signature: &HeadSignature) -> bool {
        self.is_signed(signature)
    }
}

fn asset_description_statement(
    state: &LedgerState,
    (sequence, description): (Sequence, AssetDescription),
) -> FirstDescription {
    FirstDescription::new(state.identity().cluster, state.identity().group, sequence, description)
}

#[derive(Debug, Clone)]
struct CosignedStatement<S> {
    statement: S,
    signatures: Vec<HeadSignature>,
    collected_at: Instant,
}

type StatementCache<S> = Mutex<BTreeMap<<S as CosignableStatement>::Subject, CosignedStatement<S>>>;

/// Caches the latest majority-signed statement for each asset and each signing policy.
#[derive(Debug, Default)]
pub(super) struct StatementCaches {
    asset_descriptions: StatementCache<FirstDescription>,
    policies: StatementCache<PolicyStatement>,
}

impl HeadExchange {
    /// Collects the members' signatures on the first description that the issuer published for an asset.
    pub(crate) async fn co_sign_asset_description(&self, found: (Sequence, AssetDescription)) -> SignedDescription {
        let statement = asset_description_statement(&self.state, found);
        let cosigned_statement = self.co_sign(&self.statement_caches.asset_descriptions, statement, |_| true).await;
        SignedDescription::new(cosigned_statement.statement, cosigned_statement.signatures)
    }

    /// Collects the members' signatures for a policy statement, or returns a cached statement that also covers
    /// `sequence`.
    pub(crate) async fn co_sign_policy_statement(
        &self,
        statement: PolicyStatement,
        sequence: Sequence,
    ) -> SignedPolicyStatement {
        let cosigned_statement =
            self.co_sign(&self.statement_caches.policies, statement, |cached| cached.covers(sequence)).await;
        SignedPolicyStatement::new(cosigned_statement.statement, cosigned_statement.signatures)
    }

    /// Collects signatures from every member that confirms the statement promptly, unless a cached statement can be
    /// reused.
    async fn co_sign<S: CosignableStatement>(
        &self,
        cache: &StatementCache<S>,
        statement: S,
        is_reusable: impl Fn(&S) -> bool,
    ) -> CosignedStatement<S> {
        let (status, keys) = (self.sequencer.status(), self.state.configuration().nodes.clone());
        let cached = cache.lock().get(&statement.subject()).filter(|cached| is_reusable(&cached.statement)).cloned();
        if let Some(cached) = cached {
            let has_signed = |node| cached.signatures.iter().any(|it| keys.get(&node) == Some(&it.node));
            let is_complete = status.members.all().all(|(node, _)| node == status.id || has_signed(node));
            if is_complete || cached.collected_at.elapsed() < IDLE_EXCHANGE_INTERVAL {
                return cached;
            }
        }
        let request = Bytes::from([S::TAG, &canonical_bytes(&statement)].concat());
        let mut collection = SignatureCollection::begin(self, &status.members, &request);
        let mut signatures = vec![statement.sign_with(&self.signing_key)];
        while let Some((node, response)) = collection.next_within_grace_period().await {
            let signature = response.and_then(|bytes| HeadSignature::try_from_slice(&bytes).ok());
            let signature =
                signature.filter(|it| keys.get(&node) == Some(&it.node) && statement.is_valid_signature(it));
            signatures.extend(signature.inspect(|_| collection.record_signer(node)));
        }
        let cosigned_statement = CosignedStatement { statement, signatures, collected_at: Instant::now() };
        if cosigned_statement.signatures.len() > status.members.all().count() / 2 {
            let mut cache = cache.lock();
            if cache.len() >= CACHED_STATEMENTS_MAX {
                cache.clear();
            }
            cache.insert(cosigned_statement.statement.subject(), cosigned_statement.clone());
        }
        cosigned_statement
    }

    /// Co-signs a peer's statement about an asset description or signing policy, if this replica's state confirms it.
    pub(super) async fn serve_co_sign_request<S: CosignableStatement>(&self, body: &[u8]) -> Result<Bytes, CallError> {
        let refusal_error =
            |message: &str| CallError::Refused { code: 409, message: message.to_owned(), retry_after: None };
        let statement = S::try_from_slice(body).ok().ok_or_else(|| refusal_error("the statement cannot be decoded"))?;
        let (mut newest, last) = (self.newest_head.clone(), statement.required_log_position());
        // Wait for this replica to catch up. If the wait times out, the check below refuses the request.
        drop(timeout(CATCH_UP_TIMEOUT, newest.wait_for(|head| head.size > last)).await);
        if !statement.is_confirmed_by(&self.state) {
            return Err(refusal_error("this node's ledger does not confirm the statement"));
        }
        Ok(canonical_bytes(&statement.sign_with(&self.signing_key)).into())
    }
}
