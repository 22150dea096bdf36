//! Fetches and verifies policy statements, which are node-signed records of a party's signing policy. They prove that a
//! transaction's keys were authorised when the transaction was sequenced.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use ledger::policy::{Authorization, SignedPolicyStatement};
use ledger::transaction::ReceivedTransaction;
use ledger::{Party, Sequence};
use proto::{Problem, ProblemKind};
use seams::compiled_once;

use super::{InvalidProof, TransactionProof};
use crate::connection::client::Client;
use crate::verification::heads::TrustedNodes;

/// The maximum number of signing policy statements that are fetched concurrently.
const CONCURRENT_FETCHES_MAX: usize = 8;

/// The records of parties' signing policies that enough trusted nodes have signed.
pub(crate) struct TrustedPolicies<'a>(Vec<&'a SignedPolicyStatement>);

impl<'a> TrustedPolicies<'a> {
    /// Verifies the signatures on signing policy statements, and retains the statements that enough trusted nodes
    /// signed. Both the receipt's nodes and `current_nodes` are trusted, because a statement is signed when it is
    /// requested.
    pub(crate) fn verify(
        statements: &'a [SignedPolicyStatement],
        nodes: &TrustedNodes,
        current_nodes: Option<&TrustedNodes>,
    ) -> Result<Self, InvalidProof> {
        let mut trusted_statements = Vec::new();
        for signed in statements {
            if signed.signatures.is_empty() || !signed.signatures.iter().all(|it| signed.statement.is_signed(it)) {
                return Err(InvalidProof::PolicyStatement(signed.statement.party));
            }
            let signers: BTreeSet<Party> = signed.signatures.iter().map(|it| it.node).collect();
            let has_quorum = |nodes: &TrustedNodes| {
                signers.iter().filter(|node| nodes.keys.contains(node)).count() >= nodes.required.max(1)
            };
            if has_quorum(nodes) || current_nodes.is_some_and(has_quorum) {
                trusted_statements.push(signed);
            }
        }
        Ok(Self(trusted_statements))
    }

    /// Checks that each signer with a signing policy satisfied it at `log_position`. Without a log position, a policy
    /// from any time is accepted.
    pub(super) fn check_signers(
        &self,
        received: &ReceivedTransaction,
        log_position: Option<Sequence>,
    ) -> Result<(), InvalidProof> {
        let body = &received.transaction().body;
        for (party, authorization) in signers_with_policy(received) {
            let is_authorized = self.0.iter().map(|signed| &signed.statement).any(|statement| {
                (statement.cluster, statement.group, statement.party) == (body.cluster, body.group, party)
                    && log_position.is_none_or(|log_position| statement.covers(log_position))
                    && authorization.check(Some((&statement.id, &statement.policy))).is_ok()
            });
            if !is_authorized {
                return Err(InvalidProof::Unauthorized(party));
            }
        }
        Ok(())
    }
}

fn signers_with_policy(received: &ReceivedTransaction) -> impl Iterator<Item = (Party, Authorization)> {
    let signers = received.transaction().body.signers.iter().zip(received.authorizations());
    let with_policy = signers.filter(|(_, authorization)| matches!(**authorization, Authorization::Policy { .. }));
    with_policy.map(|(party, authorization)| (*party, authorization.into_owned()))
}

impl Client {
    /// Fetches the node-signed statements of signing policies that are needed to verify these proofs. Makes no request
    /// if no signer has a policy. Statements remain available after key rotations and pruning.
    ///
    /// # Errors
    /// If no node responds in time, or the ledger has no such policy.
    #[compiled_once]
    pub async fn policy_statements(&self, proofs: &[TransactionProof]) -> Result<Vec<SignedPolicyStatement>, Problem> {
        let mut statements: Vec<SignedPolicyStatement> = Vec::new();
        // Start with the newest transaction to save requests, because its policy statement usually covers the earlier
        // transactions too.
        for proof in proofs.iter().rev() {
            let Ok(received) = ReceivedTransaction::decode(&proof.transaction) else { continue };
            let log_position = proof.receipt.record.sequence;
            let mut parties: Vec<Party> = signers_with_policy(&received).map(|(party, _)| party).collect();
            parties.retain(|party| {
                !statements.iter().any(|it| it.statement.party == *party && it.statement.covers(log_position))
            });
            let fetches = stream::iter(parties).map(|party| async move {
                self.policy_statement(&party, log_position).await?.ok_or_else(|| {
                    let message = format!(
                        "the ledger has no policy for {} at position {log_position}: check whether it was restored from a backup",
                        party.address()
                    );
                    Problem::new(ProblemKind::DoubtfulAnswer, message)
                })
            });
            statements.extend(fetches.buffered(CONCURRENT_FETCHES_MAX).try_collect::<Vec<_>>().await?);
        }
        Ok(statements)
    }
}
