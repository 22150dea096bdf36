//! The reference model of swaps. An honest party's balances change only by the terms that it has agreed to, once each,
//! and every result that the SDK reports is true.

use std::collections::{BTreeMap, BTreeSet};

use client::strategy::{Settled, Unsettled};
use ledger::{
    AssetType, Body, Contract, Intent, Movements, Note, Party, Sequence, SettlementReference, Terms, TermsId,
    TransactionId,
};

use crate::check::{CheckResults, Property};

#[derive(Debug, Default)]
pub(super) struct SwapBooks {
    honest: BTreeSet<Party>,
    agreed: BTreeSet<TermsId>,
    references: BTreeSet<(TermsId, Party, SettlementReference)>,
    settled: Vec<(TermsId, TransactionId)>,
    /// The swaps that were reported as failed, with their errors. The transaction id is present if only one transaction
    /// could settle the swap. Otherwise the terms were requested only once.
    failed: Vec<(TermsId, Option<TransactionId>, String)>,
}

impl SwapBooks {
    pub(super) fn of(honest: impl Iterator<Item = Party>) -> Self {
        Self { honest: honest.collect(), ..Self::default() }
    }

    pub(super) fn agree(&mut self, terms: &Terms) {
        self.agreed.insert(terms.id());
    }

    pub(super) fn give(&mut self, terms: &Terms, party: Party, reference: SettlementReference) {
        self.references.insert((terms.id(), party, reference));
    }

    pub(super) fn tell(&mut self, terms: &Terms, signed: Option<TransactionId>, result: Result<&Settled, &Unsettled>) {
        match result {
            Ok(settled) => self.settled.push((terms.id(), settled.transaction)),
            Err(Unsettled::Unknown { .. } | Unsettled::Stopped) => {}
            Err(fault) => self.failed.push((terms.id(), signed, fault.to_string())),
        }
    }

    pub(super) fn check(&self, committed: &[(Sequence, Body)], ordered: Sequence, findings: &mut CheckResults) {
        let mut settled_by = BTreeMap::new();
        for (place, body) in
            committed.iter().filter(|(_, body)| body.signers.iter().any(|party| self.honest.contains(party)))
        {
            let id = body.id();
            let Intent::Movements(movements) = &body.intent else {
                findings.violation(Property::AsInstructed, format!("a trader has signed the command {id}"));
                continue;
            };
            findings.count_checks(Property::AsInstructed, 1);
            if let Some(what) = self.departure(body, movements) {
                findings.violation(Property::AsInstructed, format!("in {id}, {what}"));
            }
            findings.count_checks(Property::AtMostOnce, movements.terms.len());
            for terms in movements.terms.iter().map(|entry| entry.terms.id()) {
                if let Some((first, _)) = settled_by.insert(terms, (id, *place)) {
                    findings.violation(Property::AtMostOnce, format!("{terms} were paid in {first} and in {id}"));
                }
            }
        }
        findings.count_checks(Property::CorrectResponses, self.settled.len() + self.failed.len());
        for (terms, transaction) in &self.settled {
            if settled_by.get(terms).is_none_or(|(id, _)| id != transaction) {
                let what = format!("the SDK reported that {transaction} settled {terms}, but it did not");
                findings.violation(Property::CorrectResponses, what);
            }
        }
        for (terms, signed, reason) in &self.failed {
            if let Some((id, place)) = settled_by.get(terms)
                && signed.is_none_or(|signed| signed == *id)
                && *place < ordered
            {
                let what = format!("the SDK reported that a swap failed ({reason}), but {id} settled it");
                findings.violation(Property::CorrectResponses, what);
            }
        }
    }

    /// Describes an effect of the transaction on an honest party that the party has not agreed to, if there is one.
    fn departure(&self, body: &Body, movements: &Movements) -> Option<String> {
        let settled: Vec<TermsId> = movements.terms.iter().map(|entry| entry.terms.id()).collect();
        if let Some(terms) = settled.iter().find(|terms| !self.agreed.contains(terms)) {
            return Some(format!("{terms} were settled, but no trader agreed to them"));
        }
        for note in body.notes.iter().filter(|note| self.honest.contains(&note.author())) {
            let is_given = |terms: &TermsId| matches!(note, Note::Reference { party, reference, .. } if self.references.contains(&(*terms, *party, reference.clone())));
            if !settled.iter().any(is_given) {
                return Some(format!("a note is attributed to {}, which never wrote it: {note:?}", note.author()));
            }
        }
        let mut surplus = BTreeMap::<(Party, AssetType), i128>::new();
        let spent = movements.inputs.iter().map(|input| (&input.contract, -1));
        for (contract, sign) in spent.chain(movements.outputs.iter().map(|output| (output, 1))) {
            let Contract::Position(held) = contract else { return Some(format!("{contract:?} is not a position")) };
            *surplus.entry((held.owner, held.asset)).or_default() += sign * held.quantity.minor_units();
        }
        for leg in movements.terms.iter().flat_map(|entry| &entry.terms.legs) {
            *surplus.entry((leg.payer, leg.asset)).or_default() += leg.quantity.minor_units();
            *surplus.entry((leg.receiver, leg.asset)).or_default() -= leg.quantity.minor_units();
        }
        let ((party, asset), units) =
            surplus.into_iter().find(|((party, _), units)| *units != 0 && self.honest.contains(party))?;
        Some(format!("the {asset} of {party} differs from the terms by {units}"))
    }
}
