//! The content of a signing request as JSON. The docstring of `seriatim.SigningRequest` describes the fields.

use ledger::policy::{PolicyAction, PolicyChange};
use ledger::{
    Body, Command, Contract, Intent, Leg, Movements, Note, SupplyChange, Terms, TermsAction, TermsEntry, UnsignedPass,
};
use serde_json::{Value, json};

use crate::policy::policy_fields;

pub(super) fn policy_change_json(change: &PolicyChange) -> Value {
    let (action, attempt) = match change.action {
        PolicyAction::Set(_) => ("set", None),
        PolicyAction::StartRecovery { attempt, .. } => ("start_recovery", Some(attempt)),
        PolicyAction::Veto { attempt } => ("veto", Some(attempt)),
        PolicyAction::CompleteRecovery { attempt } => ("complete_recovery", Some(attempt)),
        _ => ("unknown", None),
    };
    json!({
        "kind": "policy_change",
        "valid_until": u64::MAX,
        "ledger": change.cluster.to_string(),
        "party": change.party.to_string(),
        "action": action,
        "attempt": attempt,
        "policy": change.action.policy().map(policy_fields),
    })
}

pub(super) fn credential_json(unsigned: &UnsignedPass) -> Value {
    json!({
        "kind": "read_credential",
        "valid_until": unsigned.valid_until.unix_millis(),
        "ledger": unsigned.cluster.to_string(),
        "party": unsigned.party.to_string(),
    })
}

pub(super) fn transaction_json(body: &Body) -> Value {
    let no_movements = Movements { inputs: vec![], references: vec![], outputs: vec![], supply: vec![], terms: vec![] };
    let (movements, command) = match &body.intent {
        Intent::Movements(movements) => (movements, Vec::new()),
        Intent::Command(Command::Settle { terms }) => (&no_movements, legs_json(terms)),
        &Intent::Command(Command::Transfer { asset, from, to, quantity }) => {
            (&no_movements, vec![leg_json(&Leg { payer: from, receiver: to, asset, quantity })])
        }
    };
    let (mut references, mut assets) = (Vec::new(), Vec::new());
    for note in &body.notes {
        match note {
            Note::Reference { party, reference, .. } => {
                references.push(json!({ "party": party.to_string(), "reference": reference.as_str() }));
            }
            Note::Description(description) => assets.push(json!({
                "asset": description.asset.to_string(),
                "name": description.name.as_str(),
                "decimals": description.decimals,
            })),
        }
    }
    json!({
        "kind": "transaction",
        "valid_until": body.valid_until.unix_millis(),
        "ledger": body.cluster.to_string(),
        "transaction": body.id().to_string(),
        "signers": body.signers.iter().map(ToString::to_string).collect::<Value>(),
        "references": references,
        "assets": assets,
        "inputs": movements.inputs.iter().map(|input| contract_json(&input.contract)).collect::<Value>(),
        "outputs": movements.outputs.iter().map(contract_json).collect::<Value>(),
        "supply": movements.supply.iter().map(supply_change_json).collect::<Value>(),
        "terms": movements.terms.iter().map(terms_json).collect::<Value>(),
        "command": command,
    })
}

fn contract_json(contract: &Contract) -> Value {
    let mut fields = match contract {
        Contract::Position(position) => json!({ "type": "position", "owner": position.owner.to_string() }),
        Contract::Grant(grant) => json!({ "type": "grant", "owner": grant.owner.to_string() }),
        Contract::Allocation(allocation) => json!({
            "type": "allocation",
            "owner": allocation.payer.to_string(),
            "terms": allocation.terms.to_string(),
            "leg": allocation.leg,
            "return_to": allocation.return_to.to_string(),
            "expires_at": allocation.expires_at.unix_millis(),
        }),
    };
    fields["asset"] = contract.asset().to_string().into();
    fields["minor_units"] = contract.value().map_or(0, |(_, quantity)| quantity.minor_units()).to_string().into();
    fields
}

fn supply_change_json(change: &SupplyChange) -> Value {
    json!({ "asset": change.asset.to_string(), "minor_units": change.quantity.minor_units().to_string() })
}

fn terms_json(entry: &TermsEntry) -> Value {
    let action = match entry.action {
        TermsAction::Propose => "propose",
        TermsAction::Settle => "settle",
        TermsAction::Reject => "reject",
    };
    json!({ "action": action, "id": entry.terms.id().to_string(), "legs": legs_json(&entry.terms) })
}

fn legs_json(terms: &Terms) -> Vec<Value> {
    terms.legs.iter().map(leg_json).collect()
}

fn leg_json(leg: &Leg) -> Value {
    json!({
        "payer": leg.payer.to_string(),
        "receiver": leg.receiver.to_string(),
        "asset": leg.asset.to_string(),
        "minor_units": leg.quantity.minor_units().to_string(),
    })
}
