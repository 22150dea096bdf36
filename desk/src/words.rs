//! Says in sentences what a transaction does, for the person who signs it. They are made from the transaction, not from the request.

use ledger::{Body, Contract, EventKind, Intent, Leg, Note, Sequence, SettlementEvent};
use proto::Problem;

use crate::desk::Desk;
use crate::view::time_text;

impl Desk {
    /// Such as `alice pays 10.00 USD to bob, and bob pays 1 BOND to alice`.
    pub(crate) async fn legs_text(&self, legs: &[Leg], kind: EventKind) -> Result<String, Problem> {
        let (book, mut texts) = (self.names.book(), Vec::new());
        let verb = if kind == EventKind::Issued { "issues" } else { "pays" };
        for Leg { payer, receiver, asset, quantity } in legs {
            let (payer, receiver) = (book.party_text(payer), book.party_text(receiver));
            texts.push(format!("{payer} {verb} {} to {receiver}", self.amount_text(asset, quantity).await?));
        }
        Ok(texts.join(", and "))
    }

    pub(crate) async fn words(&self, body: &Body) -> Result<Vec<String>, Problem> {
        let (book, mut words) = (self.names.book(), Vec::new());
        for event in SettlementEvent::of(body.id(), Sequence::default(), body) {
            let legs = self.legs_text(&event.legs, event.kind).await?;
            match event.kind {
                EventKind::Paid | EventKind::Issued => words.push(format!("{legs}.")),
                EventKind::Proposed => words.push(format!("Proposed: {legs}.")),
                EventKind::Settled => words.push(format!("Settled: {legs}.")),
                EventKind::Rejected => words.push(format!("Rejected: {legs}.")),
                EventKind::Withdrawn | EventKind::Expired => {}
            }
            for (_, locked) in &event.allocations {
                let (amount, owner) =
                    (self.amount_text(&locked.asset, locked.quantity).await?, book.party_text(&locked.return_to));
                words.push(match event.kind == EventKind::Proposed {
                    true => format!("{amount} of {owner} are locked until {}.", time_text(locked.expires_at)),
                    false => format!("{amount} return to {owner}."),
                });
            }
            for (party, reference) in &event.references {
                words.push(format!("The reference of {} is {:?}.", book.party_text(party), reference.as_str()));
            }
        }
        for note in &body.notes {
            if let Note::Description(described) = note {
                let (asset, name) = (book.asset_text(&described.asset), described.name.as_str());
                words.push(format!("{asset} is called {name:?} and has {} decimals, for ever.", described.decimals));
            }
        }
        let is_position = |input: &ledger::Input| matches!(input.contract, Contract::Position(_));
        if matches!(&body.intent, Intent::Movements(movements) if movements.inputs.iter().any(is_position)) {
            words.push("The rest of the positions that are spent returns as change.".to_owned());
        }
        let ledger = &self.client.cluster().await?.name;
        words.push(format!("Valid on the ledger {ledger:?} until {}.", time_text(body.valid_until)));
        Ok(words)
    }
}
