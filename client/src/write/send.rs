//! Signs a write's transactions, resolves their outcome, and rebuilds them if they were outdated.

use std::sync::Arc;
use std::time::Duration;

use ledger::Body;
use tokio::time::sleep;

use crate::connection::client::Client;
use crate::connection::rebuild::RebuildCounter;
use crate::connection::signer::Signer;
use crate::transaction::faults::AccountFault;
use crate::transaction::outcome::{Outcome, SignedSubmission};
use crate::transaction::prepared::{Prepared, SignedTransaction};

/// Signs a transaction or an atomic group. Returns the signed transactions, and the body of the first.
///
/// # Errors
/// If the signer fails, or another party must sign too.
///
/// # Panics
/// If `members` is empty.
pub async fn sign(
    client: &Client,
    signer: &dyn Signer,
    members: Vec<Prepared>,
) -> Result<(Vec<SignedTransaction>, Body), AccountFault> {
    let mut signed = Vec::new();
    for member in members {
        signed.push(client.sign_if_required(signer, member).await?);
    }
    // Check for missing signatures only after the signer has seen every transaction. A signer that records
    // transactions for offline signing needs the whole atomic group.
    let (signed, mut bodies): (_, Vec<_>) = signed.into_iter().map(Prepared::into_signed).collect::<Result<_, _>>()?;
    Ok((signed, bodies.swap_remove(0)))
}

/// Signs a transaction or an atomic group with each of `signers` that it needs, and submits it.
pub(super) async fn sign_and_submit(
    client: &Client,
    signers: &[Arc<dyn Signer>],
    members: Vec<Prepared>,
) -> Result<Outcome, AccountFault> {
    let mut signed = Vec::new();
    for mut member in members {
        for signer in signers {
            member = client.sign_if_required(&**signer, member).await?;
        }
        signed.push(member.finish()?);
    }
    let outcome = Outcome::from_group(client.submit_group(&signed).await);
    Ok(client.reauthorize_group(SignedSubmission::from_transactions(&signed), signers, outcome).await)
}

impl Client {
    pub(crate) async fn sign_if_required(
        &self,
        signer: &dyn Signer,
        mut prepared: Prepared,
    ) -> Result<Prepared, AccountFault> {
        if prepared.required_signers().contains(&signer.party()) {
            prepared = self.sign_with(signer, prepared).await?;
        }
        prepared.check_size()?;
        Ok(prepared)
    }
}

/// Tries to resolve an unknown outcome, after each pause that `next_pause` returns. Stops if only another party can
/// make the signatures valid again.
pub(crate) async fn resolve_while(
    client: &Client,
    signers: &[Arc<dyn Signer>],
    mut outcome: Outcome,
    mut next_pause: impl FnMut() -> Option<Duration>,
) -> Outcome {
    while let Outcome::Unknown { token, .. } = &outcome
        && !outcome.is_unauthorised()
        && let Some(pause) = next_pause()
    {
        sleep(pause).await;
        outcome = client.resolve_and_reauthorize(token, signers).await;
    }
    outcome
}

/// Calls `send`, which builds, signs and submits a transaction, and calls it again while the transaction's expiry time
/// or ledger head was outdated. No copy of the previous transaction can commit then.
///
/// # Errors
/// Returns the error of `send`.
pub async fn rebuild_if_outdated<T, E, F: Future<Output = Result<(Outcome, T), E>>>(
    client: &Client,
    send: impl Fn() -> F,
) -> Result<(Outcome, T), E> {
    let mut rebuilds = RebuildCounter::default();
    loop {
        let sent = send().await?;
        if !rebuilds.should_rebuild(client, &sent.0) {
            return Ok(sent);
        }
    }
}
