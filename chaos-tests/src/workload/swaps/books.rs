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
pub(super) struct SwapModel {
    honest_parties: BTreeSet<Party>,
    agreed_terms: BTreeSet<TermsId>,
    references: BTreeSet<(TermsId, Party, SettlementReference)>,
    settled_swaps: Vec<(TermsId, TransactionId)>,
    /// The swaps that were reported as failed, with their errors. The transaction id identifies the failed attempt. It
    /// is `None` for swaps within one process, whose terms are submitted only once.
    failed_swaps: Vec<(TermsId, Option<TransactionId>, String)>,
}

impl SwapModel {
    pub(super) fn new(honest_parties: impl Iterator<Item = Party>) -> Self {
        Self { honest_parties: honest_parties.collect(), ..Self::default() }
    }

    pub(super) fn record_agreement(&mut self, terms: &Terms) {
        self.agreed_terms.insert(terms.id());
    }

    pub(super) fn record_reference(&mut self, terms: &Terms, party: Party, reference: SettlementReference) {
        self.references.insert((terms.id(), party, reference));
    }

    pub(super) fn record_result(
        &mut self,
        terms: &Terms,
        signed: Option<TransactionId>,
        result: Result<&Settled, &Unsettled>,
    ) {
        match result {
            Ok(settled) => self.settled_swaps.push((terms.id(), settled.transaction)),
            Err(Unsettled::Unknown { .. } | Unsettled::Stopped) => {}
            Err(fault) => self.failed_swaps.push((terms.id(), signed, fault.to_string())),
        }
    }

    pub(super) fn check(&self, committed: &[(Sequence, Body)], log_size: Sequence, findings: &mut CheckResults) {
        let mut settled_by = BTreeMap::new();
        for (log_position, body) in
            committed.iter().filter(|(_, body)| body.signers.iter().any(|party| self.honest_parties.contains(party)))
        {
            let id = body.id();
            let Intent::Movements(movements) = &body.intent else {
                findings.record_violation(Property::AsInstructed, format!("a trader has signed the command {id}"));
                continue;
            };
            findings.count_checks(Property::AsInstructed, 1);
            if let Some(message) = self.find_unagreed_effect(body, movements) {
                findings.record_violation(Property::AsInstructed, format!("in {id}, {message}"));
            }
            findings.count_checks(Property::AtMostOnce, movements.terms.len());
            for terms in movements.terms.iter().map(|entry| entry.terms.id()) {
                if let Some((first, _)) = settled_by.insert(terms, (id, *log_position)) {
                    findings
                        .record_violation(Property::AtMostOnce, format!("{terms} were paid in {first} and in {id}"));
                }
            }
        }
        findings.count_checks(Property::CorrectResponses, self.settled_swaps.len() + self.failed_swaps.len());
        for (terms, transaction) in &self.settled_swaps {
            if settled_by.get(terms).is_none_or(|(id, _)| id != transaction) {
                let message = format!("the SDK reported that {transaction} settled {terms}, but it did not");
                findings.record_violation(Property::CorrectResponses, message);
            }
        }
        for (terms, signed, reason) in &self.failed_swaps {
            if let Some((id, log_position)) = settled_by.get(terms)
                && signed.is_none_or(|signed| signed == *id)
                && *log_position < log_size
            {
                let message = format!("the SDK reported that a swap failed ({reason}), but {id} settled it");
                findings.record_violation(Property::CorrectResponses, message);
            }
        }
    }

    /// Describes an effect of the transaction on an honest party that the party has not agreed to, if there is one.
    fn find_unagreed_effect(&self, body: &Body, movements: &Movements) -> Option<String> {
        let settled: Vec<TermsId> = movements.terms.iter().map(|entry| entry.terms.id()).collect();
        if let Some(terms) = settled.iter().find(|terms| !self.agreed_terms.contains(terms)) {
            return Some(format!("{terms} were settled, but no trader agreed to them"));
        }
        for note in body.notes.iter().filter(|note| self.honest_parties.contains(&note.author())) {
            let is_recorded = |terms: &TermsId| matches!(note, Note::Reference { party, reference, .. } if self.references.contains(&(*terms, *party, reference.clone())));
            if !settled.iter().any(is_recorded) {
                return Some(format!("a note is attributed to {}, which never wrote it: {note:?}", note.author()));
            }
        }
        let mut surplus = BTreeMap::<(Party, AssetType), i128>::new();
        let spent = movements.inputs.iter().map(|input| (&input.contract, -1));
        for (contract, sign) in spent.chain(movements.outputs.iter().map(|output| (output, 1))) {
            let Contract::Position(position) = contract else { return Some(format!("{contract:?} is not a position")) };
            *surplus.entry((position.owner, position.asset)).or_default() += sign * position.quantity.minor_units();
        }
        for leg in movements.terms.iter().flat_map(|entry| &entry.terms.legs) {
            *surplus.entry((leg.payer, leg.asset)).or_default() += leg.quantity.minor_units();
            *surplus.entry((leg.receiver, leg.asset)).or_default() -= leg.quantity.minor_units();
        }
        let ((party, asset), units) =
            surplus.into_iter().find(|((party, _), units)| *units != 0 && self.honest_parties.contains(party))?;
        Some(format!("the {asset} of {party} differs from the terms by {units}"))
    }
}
