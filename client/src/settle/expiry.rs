//! Releases the expired holds and proposals of open accounts, so that each expiry gets its event even if the process
//! that locked the funds has exited.
//!
//! One task per connection visits the accounts in turn. Its request rate does not depend on their number.

use std::sync::Weak;
use std::time::Duration;

use ledger::Party;
use proto::Problem;
use proto::convert::Consistency;
use tokio::time::{Instant, sleep, sleep_until};

use super::connection::Connection;
use crate::Client;
use crate::write::{EXPIRY_ROUND_DURATION_MIN, release_if_long_expired};

/// The pause after each request, which limits an idle connection to 50 requests per second.
const REQUEST_PAUSE: Duration = Duration::from_millis(20);
/// The additional pause for each proposal that a request has returned.
const PAUSE_PER_PROPOSAL: Duration = Duration::from_millis(1);

/// Runs until the connection is closed or dropped.
pub(super) async fn release_expired_funds(connection: Weak<Connection>) {
    let mut next_round_at = Instant::now() + EXPIRY_ROUND_DURATION_MIN;
    loop {
        sleep_until(next_round_at).await;
        next_round_at = Instant::now() + EXPIRY_ROUND_DURATION_MIN;
        let open_connection = connection.upgrade().filter(|it| !*it.is_closed.borrow());
        let Some(accounts) = open_connection.map(|it| it.accounts.lock().clone()) else { return };
        for account in accounts {
            let open_account = account.upgrade().filter(|it| it.ledger.ensure_open().is_ok());
            let Some((party, client)) = open_account.map(|it| (it.party, it.client.clone())) else { continue };
            if let Err(problem) = release_funds_of(&client, &party).await {
                tracing::debug!(%problem, "the party's expired proposals could not be read");
                sleep(REQUEST_PAUSE).await;
            }
        }
    }
}

async fn release_funds_of(client: &Client, party: &Party) -> Result<(), Problem> {
    let mut after = None;
    loop {
        let page = client.proposals(party, after.as_ref(), Consistency::Local).await?;
        // Refund each proposal separately, so that no transaction reveals one counterparty to another.
        for proposal in &page.proposals {
            release_if_long_expired(client, proposal, |other| other == party).await;
        }
        sleep(REQUEST_PAUSE + PAUSE_PER_PROPOSAL * seams::saturating::to_u32(page.proposals.len())).await;
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}
