//! Makes a ledger private, and refuses the one kind of transaction whose outcome would tell a party about another.

use borsh::BorshDeserialize;
use bytes::Bytes;
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::{Body, Command, Intent, Sequence};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};

use super::Api;

impl Api {
    /// Makes the ledger private. Safe to repeat. `is_confirmed` is needed once it has transactions.
    ///
    /// # Errors
    /// If the node has no TLS, protocol 9 is not active, it needs a confirmation or governors, or no leader confirms it.
    pub async fn make_private(&self, is_confirmed: bool) -> Result<String, Problem> {
        self.await_formation().await?;
        self.refuse_clock_leap()?;
        self.await_freshness(Consistency::Linearizable).await?;
        let state = self.replica()?.state();
        if state.is_private() {
            return Ok("the ledger is already private".to_owned());
        }
        self.refuse_unsigned()?;
        self.require_tls()?;
        if state.protocol() < Protocol::PRIVACY {
            return Err(unsafe_change(format!(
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
        self.ensure(Setting::MakePrivate.change()).await?;
        Ok("the ledger is private: each party can read only its own data".to_owned())
    }

    /// Members with and without TLS do not understand each other, so this node answers for all.
    pub(super) fn require_tls(&self) -> Result<(), Problem> {
        match self.channels().identity() {
            Some(_) => Ok(()),
            None => Err(unsafe_change("a private ledger needs TLS: restart the cluster with certificates")),
        }
    }
}

fn unsafe_change(why: impl Into<String>) -> Problem {
    Problem::new(ProblemKind::MembershipUnsafe, why)
}

/// Refuses a command with several signers. If one of them lacks funds, the outcome has its balance (error 210), and an outcome
/// cannot be shown in part.
pub(super) fn refuse_joint_commands(members: &[Bytes]) -> Result<(), Problem> {
    let is_joint = |bytes: &Bytes| {
        // both transaction formats begin with the body
        Body::deserialize(&mut &bytes[..]).is_ok_and(|body| {
            matches!(body.intent, Intent::Command(Command::Settle { .. } | Command::Transfer { .. }))
                && body.signers.len() > 1
        })
    };
    if members.iter().any(is_joint) {
        let why = "a private ledger does not accept commands with several signers, because the outcome can reveal a \
             payer's balance to the other signers: swap in one transaction, or propose and accept";
        return Err(Problem::new(ProblemKind::Forbidden, why));
    }
    Ok(())
}
