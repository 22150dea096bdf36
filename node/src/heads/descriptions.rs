//! Collects the nodes' signatures of an asset's first description, when somebody asks for them.
//!
//! The request shares its method with the exchange of heads, and begins with a tag. Older programs refuse it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use borsh::BorshDeserialize;
use bytes::Bytes;
use ledger::description::{FirstDescription, SignedDescription};
use ledger::head::HeadSignature;
use ledger::identifier::canonical_bytes;
use ledger::{AssetDescription, AssetType, Sequence};
use seams::CallError;
use tokio::time::{Instant, timeout};

use super::{CATCH_UP_TIMEOUT, Heads, IDLE_INTERVAL, SignatureCollection};

/// Stands where a head statement has its node's number.
pub(super) const TAG: &[u8] = b"seriatim first..";
/// Anybody can describe assets, so what was collected is dropped at this number.
const COLLECTED_MAX: usize = 4_096;

/// The signatures that were collected last for each asset, and when.
#[derive(Debug, Default)]
pub(super) struct CollectedDescriptions(Mutex<BTreeMap<AssetType, (Instant, SignedDescription)>>);

impl CollectedDescriptions {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<AssetType, (Instant, SignedDescription)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Heads {
    /// This replica's first description of an asset, signed by every member that has the same and answers promptly.
    pub(crate) async fn signed_description(&self, found: (Sequence, AssetDescription)) -> SignedDescription {
        let (head, asset) = (*self.newest.borrow(), found.1.asset);
        let first = FirstDescription::new(head.cluster, head.group, found.0, found.1);
        let (status, keys) = (self.sequencer.status(), self.state.configuration().nodes.clone());
        let others: Vec<_> = status.members.all().filter(|(node, _)| *node != status.id).collect();
        if let Some((at, signed)) = self.descriptions.lock().get(&asset) {
            let has_signed = |node: &u64| signed.signatures.iter().any(|it| keys.get(node) == Some(&it.node));
            if at.elapsed() < IDLE_INTERVAL || others.iter().all(|(node, _)| has_signed(node)) {
                return signed.clone();
            }
        }
        let request = Bytes::from([TAG, &canonical_bytes(&first)].concat());
        let mut collection = SignatureCollection::begin(self, &status.members, &request);
        let mut signatures = vec![first.sign(&self.key)];
        while let Some((node, answer)) = collection.next_prompt().await {
            let signature = answer.and_then(|bytes| HeadSignature::try_from_slice(&bytes).ok());
            let signature = signature.filter(|it| keys.get(&node) == Some(&it.node) && first.is_signed(it));
            signatures.extend(signature.inspect(|_| collection.count(node)));
        }
        let signed = SignedDescription::new(first, signatures);
        let mut collected = self.descriptions.lock();
        if collected.len() >= COLLECTED_MAX {
            collected.clear();
        }
        collected.insert(asset, (Instant::now(), signed.clone()));
        signed
    }

    /// Signs a peer's description if it is this replica's first, too.
    pub(super) async fn serve_description(&self, body: &[u8]) -> Result<Bytes, CallError> {
        let refused = |message: &str| CallError::Refused { code: 409, message: message.to_owned(), retry_after: None };
        let asked = FirstDescription::try_from_slice(body).ok().ok_or_else(|| refused("not a description"))?;
        let mut newest = self.newest.clone();
        // a replica that does not get there in time refuses below
        drop(timeout(CATCH_UP_TIMEOUT, newest.wait_for(|head| head.size > asked.sequence)).await);
        let head = *self.newest.borrow();
        let found = self.state.asset(&asked.description.asset).ok().and_then(|record| record.description);
        let own = found.map(|(place, found)| FirstDescription::new(head.cluster, head.group, place, found));
        let own = own
            .filter(|own| *own == asked)
            .ok_or_else(|| refused("that is not the asset's first description on this node"))?;
        Ok(canonical_bytes(&own.sign(&self.key)).into())
    }
}
