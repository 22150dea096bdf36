//! Makes a ledger private. A private ledger refuses commands with several signers, because these commands are the only
//! transactions whose outcome could reveal one party's data to another.

use borsh::BorshDeserialize;
use bytes::Bytes;
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::{Body, Command, Intent, Sequence};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};

use super::Api;

impl Api {
    /// Makes the ledger private. Safe to repeat. `is_confirmed` is required if the ledger already has transactions.
    ///
    /// # Errors
    /// Fails if the node has no TLS, protocol 9 is not active, the change needs confirmation or governors' signatures,
    /// or no leader confirms it.
    pub async fn make_private(&self, is_confirmed: bool) -> Result<String, Problem> {
        self.await_formation().await?;
        self.refuse_if_clock_jumped()?;
        self.await_freshness(Consistency::Linearizable).await?;
        let state = self.replica()?.state();
        if state.is_private() {
            return Ok("the ledger is already private".to_owned());
        }
        self.refuse_unsigned_change()?;
        self.require_tls()?;
        if state.protocol() < Protocol::PRIVACY {
            return Err(unsafe_change_problem(format!(
                "a private ledger needs protocol {}, but this ledger uses {}: run `seriatim admin raise-protocol`",
                Protocol::PRIVACY,
                state.protocol()
            )));
        }
        if state.head().size > Sequence::default() && !is_confirmed {
            return Err(Problem::bad_request(
                "confirm",
                "is required, because the ledger is in use and this cannot be undone. Clients without read \
                 credentials will permanently lose read access. Upgrade all clients and desks, issue certificates to \
                 auditors, then repeat the command with --confirm",
            ));
        }
        self.ensure_setting_committed(Setting::MakePrivate.change()).await?;
        Ok("the ledger is private: each party can read only its own data".to_owned())
    }

    /// Fails unless the cluster uses TLS. Checking this node is enough, because members with and without TLS cannot
    /// communicate.
    pub(super) fn require_tls(&self) -> Result<(), Problem> {
        match self.channels().identity() {
            Some(_) => Ok(()),
            None => Err(unsafe_change_problem("a private ledger needs TLS: restart the cluster with certificates")),
        }
    }
}

fn unsafe_change_problem(reason: impl Into<String>) -> Problem {
    Problem::new(ProblemKind::MembershipUnsafe, reason)
}

/// Refuses a command with several signers. If a signer has insufficient funds, the outcome contains that signer's
/// balance (error 210), and an outcome cannot be partly redacted.
pub(super) fn refuse_multi_signer_commands(members: &[Bytes]) -> Result<(), Problem> {
    let has_several_signers = |bytes: &Bytes| {
        // Decode only the body, which comes first in both transaction formats.
        Body::deserialize(&mut &bytes[..]).is_ok_and(|body| {
            matches!(body.intent, Intent::Command(Command::Settle { .. } | Command::Transfer { .. }))
                && body.signers.len() > 1
        })
    };
    if members.iter().any(has_several_signers) {
        let reason = "a private ledger does not accept commands with several signers, because the outcome can reveal a \
             payer's balance to the other signers: swap in one transaction, or propose and accept";
        return Err(Problem::new(ProblemKind::Forbidden, reason));
    }
    Ok(())
}
