//! Who reads: a caller's role, and the parties whose passes it has shown. [`super::visible`] decides what it sees.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flaws::{Flaw, is_planted};
use ledger::Party;
use ledger::pass::{Pass, PassFault};
use ledger::signature::{SignatureClaim, all_hold};
use proto::privacy::PassRefusal;
use proto::{Problem, ProblemKind};
use seams::offload;
use service::access::reads_everything;
use tls::Peer;
use tokio::time::Instant;

use super::Api;

/// Most passes in one call. Verifying them costs about as much as the largest submission.
pub const PASSES_MAX: usize = 8_192;
/// Verified passes that are remembered, in 10 MB. When there are more, all are forgotten.
const VERIFIED_MAX: usize = 8 * PASSES_MAX;

/// A caller whose passes are verified.
#[derive(Debug, Clone)]
pub struct Reader {
    pub(super) peer: Peer,
    pub(super) parties: Arc<BTreeSet<Party>>,
    /// When the first of its passes expires.
    pub(super) until: Option<Instant>,
}

impl Reader {
    /// A caller without passes.
    #[must_use]
    pub fn of(peer: Peer) -> Self {
        Self { peer, parties: Arc::default(), until: None }
    }

    /// For reads of what everybody may see.
    pub(super) fn anybody() -> Self {
        Self::of(Peer::Unknown)
    }
}

/// The passes whose signatures this node has verified, because callers show the same ones for minutes.
#[derive(Debug, Default)]
pub(super) struct VerifiedPasses(Mutex<HashSet<Pass>>);

impl VerifiedPasses {
    fn lock(&self) -> MutexGuard<'_, HashSet<Pass>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn retain_unknown(&self, passes: &mut Vec<Pass>) {
        let verified = self.lock();
        passes.retain(|pass| !verified.contains(pass));
    }

    fn add(&self, passes: Vec<Pass>) {
        let mut verified = self.lock();
        if verified.len() + passes.len() > VERIFIED_MAX {
            verified.clear();
        }
        verified.extend(passes);
    }
}

impl Api {
    /// The reader that a peer is with these passes, given as canonical bytes.
    ///
    /// # Errors
    /// If any of them is invalid, or there are too many.
    pub async fn reader(&self, peer: Peer, passes: &[Bytes]) -> Result<Reader, Problem> {
        if passes.is_empty() || reads_everything(peer) {
            return Ok(Reader::of(peer));
        }
        if passes.len() > PASSES_MAX {
            let message =
                format!("a request may carry at most {PASSES_MAX} read credentials: query fewer parties at a time");
            return Err(Problem::new(ProblemKind::MessageTooLarge, message));
        }
        let unknown = || Problem::new(ProblemKind::Starting, "this node does not know the cluster's incarnation yet");
        let (incarnation, now) = (*self.incarnation().ok_or_else(unknown)?.as_bytes(), self.log_time()?);
        let checked = |bytes: &Bytes| {
            let pass = Pass::decode(bytes)?;
            pass.content.check(self.info().identity.cluster, incarnation, now).map(|()| pass)
        };
        let passes: Vec<Pass> = passes.iter().map(checked).collect::<Result<_, _>>().map_err(refused)?;
        let parties = Arc::new(passes.iter().map(|pass| pass.content.party).collect());
        let left_ms = passes.iter().map(|pass| pass.content.valid_until.unix_millis() - now.unix_millis()).min();
        let until = left_ms.map(|left_ms| Instant::now() + Duration::from_millis(left_ms));
        self.verify_signatures(passes).await?;
        Ok(Reader { peer, parties, until })
    }

    async fn verify_signatures(&self, mut passes: Vec<Pass>) -> Result<(), Problem> {
        self.0.passes.retain_unknown(&mut passes);
        if passes.is_empty() || is_planted(Flaw::PassUnverified) {
            return Ok(());
        }
        let verify = move || {
            let claims: Vec<SignatureClaim> = passes.iter().map(Pass::claim).collect();
            all_hold(&claims).then_some(passes)
        };
        let verified = offload(self.replica()?.compute(), verify).await;
        self.0.passes.add(verified.ok_or_else(|| refused(PassFault::FalseSignature))?);
        Ok(())
    }
}

fn refused(fault: PassFault) -> Problem {
    PassRefusal::Invalid.problem(fault.to_string())
}
