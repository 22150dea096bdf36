//! `wallet proposals`: lists a party's open proposals.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use client::holdings::CONCURRENT_LOOKUPS_MAX;
use client::{AddressBook, Client, Consistency, Proposal};
use futures::{StreamExt, stream};
use ledger::books::hold::without_hold_marker_leg;
use ledger::{Contract, LogTime, Party, SettlementReference, TermsId};
use proto::Problem;
use serde_json::Value;

use super::history;
use crate::cli::naming::NameFormatter;

/// Lists the open proposals that involve `party`. Expired proposals are listed last, with the command that refunds
/// them.
pub(super) async fn list(client: &Client, book: &AddressBook, party: Party, as_json: bool) -> anyhow::Result<ExitCode> {
    let (mut all, mut after) = (Vec::new(), None);
    let log_time = loop {
        let page = client.proposals(&party, after.as_ref(), Consistency::Linearizable).await?;
        all.extend(page.proposals);
        after = page.next;
        if after.is_none() {
            break page.head.log_time.max(client.now());
        }
    };
    all.sort_by_key(|proposal| proposal.has_expired(log_time));
    let references = fetch_references(client, &all).await?;
    let references_for =
        |proposal: &Proposal| references.get(&proposal.terms.id()).map(Vec::as_slice).unwrap_or_default();
    if as_json {
        let view = |proposal| {
            let mut view = json::proposal_to_json(proposal, log_time);
            view["references"] = history::references_json(references_for(proposal));
            view
        };
        println!("{}", all.iter().map(view).collect::<Value>());
    } else {
        let assets = all.iter().flat_map(|proposal| &proposal.terms.legs).map(|leg| leg.asset);
        let name_formatter = NameFormatter::for_assets(client, book, assets).await?;
        all.iter().for_each(|proposal| print(party, proposal, references_for(proposal), &name_formatter, log_time));
    }
    if all.is_empty() && !as_json {
        eprintln!("no open proposals");
    }
    Ok(ExitCode::SUCCESS)
}

/// Fetches the references of the transactions that created these proposals, unless those transactions were pruned.
async fn fetch_references(
    client: &Client,
    proposals: &[Proposal],
) -> Result<BTreeMap<TermsId, Vec<(Party, SettlementReference)>>, Problem> {
    let allocation_outputs = proposals.iter().flat_map(|proposal| &proposal.allocations);
    let transactions: BTreeSet<_> = allocation_outputs.map(|output| output.origin.transaction).collect();
    let lookups = stream::iter(&transactions).map(|id| client.transaction(id, Consistency::Linearizable, true));
    let (mut lookups, mut references) = (lookups.buffered(CONCURRENT_LOOKUPS_MAX), BTreeMap::<_, Vec<_>>::new());
    while let Some(status) = lookups.next().await {
        for event in status?.events() {
            event
                .terms
                .into_iter()
                .for_each(|terms| references.entry(terms).or_default().extend(event.references.clone()));
        }
    }
    Ok(references)
}

fn print(
    wallet_party: Party,
    proposal: &Proposal,
    references: &[(Party, SettlementReference)],
    naming: &NameFormatter,
    log_time: LogTime,
) {
    let terms = proposal.terms.id();
    println!("{}terms {terms}", if proposal.has_expired(log_time) { "expired " } else { "" });
    for leg in without_hold_marker_leg(&proposal.terms.legs) {
        println!("    {}", naming.format_leg(leg));
    }
    references.iter().for_each(|(party, reference)| println!("    {}", naming.format_reference(party, reference)));
    for output in &proposal.allocations {
        let Contract::Allocation(locked) = &output.contract else { continue };
        let expiry_text = history::format_log_time(locked.expires_at);
        let (payer, amount) =
            (naming.format_party(&locked.payer), naming.format_quantity(&locked.asset, &locked.quantity));
        match locked.expires_at <= log_time {
            false => println!("    {payer} has locked {amount} until {expiry_text}"),
            true if locked.payer == wallet_party => {
                println!("    expired at {expiry_text}: `seriatim wallet expire {terms}` returns {amount}");
            }
            true => println!("    expired at {expiry_text}: {payer} can take back {amount}"),
        }
    }
}
