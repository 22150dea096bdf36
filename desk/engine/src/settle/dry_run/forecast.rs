//! Tracks the references, proposals and funds that the instructions of a dry run would have changed so far.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use client::Shortage;
use client::strategy::Unsettled;
use client::write::{Content, have_same_legs, net_debts};
use ledger::books::hold::{hold_marker_leg, net_legs, payment_leg_of_hold, without_hold_marker_leg};
use ledger::{AssetType, EventKind, Leg, Party, Quantity, SettlementReference, TermsId};
use proto::{Problem, ProblemKind};

use super::{DryRunRequest, DryRunService, DryRunView, InstructionWithSettlementRecords};
use crate::base::error::EngineError;
use crate::model::record::SettlementRecord;
use crate::settle::capture::ProposalLocator;
use crate::settle::ordering::OrderingKey;
use crate::settle::proposals::{check_proposal_open, is_cancellation_complete, no_locked_funds_problem};
use crate::settle::resolver::{DeskOperation, LedgerAction};
use crate::settle::swap::DeskSwap;

/// The maximum number of references and proposals that one dry run tracks. Each takes a few hundred bytes.
const REFERENCES_AND_PROPOSALS_MAX: usize = 200_000;
const REDEEM_VERB: &str = "redeem";
const FUNDING_DEPENDENCY_WARNING: &str = "this instruction needs funds from earlier instructions in the request, which run concurrently: send it after \
     they have settled";
const RESTRICTION_WARNING: &str = "the asset's issuer may have restricted a counterparty, which this desk cannot check";

#[derive(Debug, Default)]
pub(super) struct DryRunForecast {
    /// The references used so far in the dry run, each with its instruction's index and ledger operation.
    instructions_by_reference: BTreeMap<OrderingKey, (usize, LedgerAction)>,
    swaps: BTreeMap<TermsId, PredictedSwap>,
    /// Each party's free balances, read from the ledger when the party first had to pay.
    opening_balances_by_party: BTreeMap<Party, BTreeMap<AssetType, i128>>,
    /// The amounts that each party has paid and received in the dry run, as `[paid, received]`.
    paid_and_received_by_account: BTreeMap<(Party, AssetType), [i128; 2]>,
}

#[derive(Debug, Clone)]
struct PredictedSwap {
    legs: Vec<Leg>,
    /// The legs whose funds are locked in an allocation, as `(leg index, whether the allocation is unexpired)`.
    locked_leg_indexes_and_is_unexpired: Vec<(u16, bool)>,
    /// The event that would close the swap (settlement, rejection or withdrawal), and the index of the instruction that
    /// causes it. `None` while the swap would stay open.
    closing_event_and_instruction_index: Option<(EventKind, usize)>,
}

/// The predicted effect of one instruction.
struct PredictedEffect {
    summary_verb: &'static str,
    kind: EventKind,
    legs: Vec<Leg>,
    /// The legs whose payers are debited by this instruction.
    debited_legs: Vec<Leg>,
    /// The funds that the instruction would pay out or refund, as `(receiving party, leg)`.
    credited_legs: Vec<(Party, Leg)>,
    swap: Option<(TermsId, PredictedSwap)>,
}

impl DryRunForecast {
    /// Applies an instruction to the dry run's predicted state and returns its preview. Changes nothing if the
    /// instruction would fail.
    pub(super) async fn apply_instruction(
        &mut self,
        request: &DryRunRequest,
        index: usize,
        findings: InstructionWithSettlementRecords,
    ) -> Result<DryRunView, EngineError> {
        let (desk, InstructionWithSettlementRecords { party, operation, existing_settlement, proposal }) =
            (&*request.service, findings);
        if self.instructions_by_reference.len() + self.swaps.len() >= REFERENCES_AND_PROPOSALS_MAX {
            let message = format!(
                "the instruction was not checked: a dry run is limited to {REFERENCES_AND_PROPOSALS_MAX} references and proposals"
            );
            return Err(Problem::new(ProblemKind::MessageTooLarge, message).into());
        }
        match operation {
            DeskOperation::ActionWithReference(reference, action) => {
                if let Some((summary, terms)) =
                    self.find_repeated_instruction(&party, &reference, &action, existing_settlement.as_ref())?
                {
                    return Ok(dry_run_view(Some(&reference), terms, summary, true));
                }
                let step = self.predict_effect(desk, party, index, &action, proposal).await?;
                request.caller.check_may_deliver(&party, &step.legs)?;
                action.check_joint_delivery_limits(&*request.caller)?;
                if let LedgerAction::Swap(swap) = &action {
                    desk.strategies.check_swaps_supported(swap.delivered_assets())?;
                }
                let view = self.apply_effect(desk, party, step, Some(&reference)).await?;
                if let LedgerAction::Swap(swap) = &action {
                    self.instructions_by_reference
                        .extend(ordering_keys(swap).map(|key| (key, (index, action.clone()))));
                }
                self.instructions_by_reference
                    .insert(OrderingKey::from_reference(&party, reference.as_str()), (index, action));
                Ok(view)
            }
            DeskOperation::Cancel(kind, name) => {
                let terms = self.resolve_terms(&name).map_or_else(|| proposal_terms_id(&proposal), Ok)?;
                let has_ended = match self.swaps.get(&terms) {
                    Some(swap) => {
                        swap.closing_event_and_instruction_index.is_some_and(|(end, _)| end == kind)
                            && swap.involves(&party)
                    }
                    None => proposal.as_ref().is_ok_and(|record| is_cancellation_complete(record, &party, kind)),
                };
                if has_ended {
                    return Ok(dry_run_view(
                        None,
                        Some(terms),
                        "the proposal has already ended in this way".to_owned(),
                        true,
                    ));
                }
                let step = self.find_open_swap(desk, &party, terms, proposal)?.cancel(party, terms, kind, index)?;
                self.apply_effect(desk, party, step, None).await
            }
        }
    }

    /// If the instruction repeats an existing settlement or an earlier instruction in the dry run, returns a summary
    /// for the preview and the terms id. Fails if the reference was used with different details.
    fn find_repeated_instruction(
        &self,
        party: &Party,
        reference: &SettlementReference,
        action: &LedgerAction,
        existing_settlement: Option<&SettlementRecord>,
    ) -> Result<Option<(String, Option<TermsId>)>, EngineError> {
        if let Some(record) = existing_settlement {
            return Ok(Some((
                format!("the instruction was already executed, and is {}", record.status().name()),
                record.terms_id,
            )));
        }
        if let LedgerAction::Swap(swap) = action {
            return self.find_repeated_swap(swap);
        }
        let Some((index, earlier)) =
            self.instructions_by_reference.get(&OrderingKey::from_reference(party, reference.as_str()))
        else {
            return Ok(None);
        };
        let content = |of: &LedgerAction| Content { terms: terms_id_of(of), ..of.content() };
        let is_same = match (action, earlier) {
            (LedgerAction::Capture(one), LedgerAction::Capture(other)) => {
                (&one.hold, one.part) == (&other.hold, other.part)
                    && have_same_legs(&one.further_legs, &other.further_legs)
            }
            (LedgerAction::Capture(_), _) => false,
            (LedgerAction::Transfer(_), _) => action.content().repeats(&earlier.content()),
            _ => content(action).repeats(&content(earlier)),
        };
        if is_same {
            Ok(Some((format!("this repeats instruction {index}"), terms_id_of(earlier))))
        } else {
            Err(reference_conflict_error(*index))
        }
    }

    /// Checks whether an earlier swap or accepted proposal in the dry run already settles the same legs under the same
    /// references. If so, returns a summary for the preview and the terms id.
    fn find_repeated_swap(&self, swap: &DeskSwap) -> Result<Option<(String, Option<TermsId>)>, EngineError> {
        let uses: Vec<_> = ordering_keys(swap).map(|key| self.instructions_by_reference.get(&key)).collect();
        let Some((index, earlier)) = uses.iter().flatten().next() else { return Ok(None) };
        let terms = terms_id_of(earlier);
        let has_settled = terms.and_then(|terms| self.swaps.get(&terms)).is_some_and(|it| {
            matches!(it.closing_event_and_instruction_index, Some((EventKind::Settled, _)))
                && have_same_legs(&it.legs, &swap.terms.legs)
        });
        match has_settled && uses.iter().all(|used| used.is_some_and(|(_, other)| terms_id_of(other) == terms)) {
            true => Ok(Some((format!("this repeats instruction {index}"), terms))),
            false => Err(reference_conflict_error(*index)),
        }
    }

    async fn predict_effect(
        &self,
        desk: &DryRunService,
        party: Party,
        index: usize,
        action: &LedgerAction,
        proposal: Result<SettlementRecord, EngineError>,
    ) -> Result<PredictedEffect, EngineError> {
        let payment = |verb, kind, leg: &Leg, paid| PredictedEffect {
            summary_verb: verb,
            kind,
            legs: vec![*leg],
            debited_legs: paid,
            credited_legs: vec![(leg.receiver, *leg)],
            swap: None,
        };
        Ok(match action {
            LedgerAction::Pay(leg) => payment("pay", EventKind::Paid, leg, vec![*leg]),
            LedgerAction::Issue(leg) => payment("issue", EventKind::Issued, leg, vec![]),
            LedgerAction::Redeem(leg) => {
                PredictedEffect { credited_legs: vec![], ..payment(REDEEM_VERB, EventKind::Paid, leg, vec![*leg]) }
            }
            LedgerAction::Transfer(terms) => {
                let settled = PredictedSwap {
                    legs: terms.legs.clone(),
                    locked_leg_indexes_and_is_unexpired: vec![],
                    closing_event_and_instruction_index: Some((EventKind::Settled, index)),
                };
                PredictedEffect::net("transfer", terms.legs.clone(), None, Some((terms.id(), settled)))?
            }
            LedgerAction::Capture(capture) => {
                let terms = self.resolve_terms(&capture.hold).map_or_else(|| proposal_terms_id(&proposal), Ok)?;
                let hold = self.find_open_swap(desk, &party, terms, proposal)?;
                let (payment, onward) = capture.apply_to(&desk.presenter, &hold.legs, &party).await?;
                let captured = hold.accept(party, terms, index)?.swap;
                let effect = PredictedEffect::net("capture", onward, Some(&payment), captured)?;
                PredictedEffect { legs: net_legs(&payment, &effect.legs), ..effect }
            }
            LedgerAction::Propose(terms, _) => {
                let own_legs = (0..).zip(&terms.legs).filter(|(_, leg)| leg.payer == party);
                let (locked, paid) = own_legs.map(|(number, leg)| ((number, true), *leg)).unzip();
                let legs = terms.legs.clone();
                let swap = Some((
                    terms.id(),
                    PredictedSwap {
                        legs: legs.clone(),
                        locked_leg_indexes_and_is_unexpired: locked,
                        closing_event_and_instruction_index: None,
                    },
                ));
                PredictedEffect {
                    summary_verb: if payment_leg_of_hold(&legs).is_some() { "hold" } else { "propose" },
                    kind: EventKind::Proposed,
                    legs,
                    debited_legs: paid,
                    credited_legs: vec![],
                    swap,
                }
            }
            LedgerAction::Swap(swap) => {
                let (kind, legs) = (EventKind::Settled, swap.terms.legs.clone());
                let settled_swap = PredictedSwap {
                    legs: legs.clone(),
                    locked_leg_indexes_and_is_unexpired: vec![],
                    closing_event_and_instruction_index: Some((kind, index)),
                };
                let (paid, received) = (legs.clone(), legs.iter().map(|leg| (leg.receiver, *leg)).collect());
                PredictedEffect {
                    summary_verb: "swap",
                    kind,
                    legs,
                    debited_legs: paid,
                    credited_legs: received,
                    swap: Some((swap.terms.id(), settled_swap)),
                }
            }
            LedgerAction::Accept(terms) => {
                self.find_open_swap(desk, &party, *terms, proposal)?.accept(party, *terms, index)?
            }
        })
    }

    /// Returns a proposal's terms id without querying the ledger. A reference is looked up among the dry run's earlier
    /// instructions, which take precedence over the ledger's records.
    fn resolve_terms(&self, locator: &ProposalLocator) -> Option<TermsId> {
        match locator {
            ProposalLocator::Terms(terms) => Some(*terms),
            ProposalLocator::Reference(party, reference) => terms_id_of(
                &self.instructions_by_reference.get(&OrderingKey::from_reference(party, reference.as_str()))?.1,
            ),
        }
    }

    fn find_open_swap(
        &self,
        desk: &DryRunService,
        party: &Party,
        terms: TermsId,
        proposal: Result<SettlementRecord, EngineError>,
    ) -> Result<PredictedSwap, EngineError> {
        match self.swaps.get(&terms) {
            Some(swap) if !swap.involves(party) => {
                Err(Problem::bad_request("party", "is not a party to these terms").into())
            }
            Some(PredictedSwap { closing_event_and_instruction_index: Some((_, index)), .. }) => {
                Err(EngineError::ProposalEnded(format!("instruction {index} ends the proposal")))
            }
            Some(swap) => Ok(swap.clone()),
            None => {
                let (record, now) = (proposal?, desk.client.now());
                check_proposal_open(&record, party)?;
                let locked = record.allocations.iter().map(|(_, locked)| (locked.leg, now < locked.expires_at));
                Ok(PredictedSwap {
                    locked_leg_indexes_and_is_unexpired: locked.collect(),
                    legs: record.legs,
                    closing_event_and_instruction_index: None,
                })
            }
        }
    }

    /// Applies one instruction's predicted effect to the dry run's state, if the payers have sufficient funds.
    async fn apply_effect(
        &mut self,
        desk: &DryRunService,
        party: Party,
        step: PredictedEffect,
        reference: Option<&SettlementReference>,
    ) -> Result<DryRunView, EngineError> {
        let needs_earlier_funds = self.check_funds(desk, &step.debited_legs).await?;
        let has_unchecked_party = step.check_restrictions(desk).await?;
        let name = desk.names.address_book().party_text(&party);
        let legs = match step.legs[..] {
            [leg] if step.summary_verb == REDEEM_VERB => {
                desk.presenter.format_payer_amount_receiver(&leg).await?[1].clone()
            }
            _ => desk.presenter.legs_text(&step.legs, step.kind).await?,
        };
        let paid = step.debited_legs.iter().map(|leg| (0, leg.payer, leg));
        for (side, party, leg) in paid.chain(step.credited_legs.iter().map(|(party, leg)| (1, *party, leg))) {
            let sum = &mut self.paid_and_received_by_account.entry((party, leg.asset)).or_default()[side];
            *sum = sum.saturating_add(leg.quantity.minor_units());
        }
        let terms = step.swap.as_ref().map(|(terms, _)| *terms);
        self.swaps.extend(step.swap);
        let view = dry_run_view(reference, terms, format!("{name} would {}: {legs}", step.summary_verb), false);
        let warnings = [(needs_earlier_funds, FUNDING_DEPENDENCY_WARNING), (has_unchecked_party, RESTRICTION_WARNING)];
        let warnings = warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned());
        Ok(DryRunView { warnings: warnings.collect(), ..view })
    }

    /// Checks that the payers have sufficient funds. Returns whether any payer depends on funds received earlier in the
    /// dry run.
    async fn check_funds(&mut self, desk: &DryRunService, paid: &[Leg]) -> Result<bool, EngineError> {
        let mut needs_earlier_funds = false;
        for Leg { asset, payer, .. } in paid {
            let party = *payer;
            let balances = match self.opening_balances_by_party.entry(party) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => {
                    let sums = desk.holdings.balances(&party).await?.into_iter();
                    // Saturate at `i128::MAX`, because a balance can exceed the largest quantity.
                    let free =
                        sums.map(|(asset, balances)| (asset, balances.free.to_string().parse().unwrap_or(i128::MAX)));
                    unknown.insert(free.collect())
                }
            };
            let [spent, received] =
                self.paid_and_received_by_account.get(&(party, *asset)).copied().unwrap_or_default();
            let remaining = balances.get(asset).copied().unwrap_or(0).saturating_sub(spent);
            let legs = paid.iter().filter(|leg| leg.asset == *asset && leg.payer == party);
            let required_units = legs.fold(0_i128, |sum, leg| sum.saturating_add(leg.quantity.minor_units()));
            if remaining.saturating_add(received) < required_units {
                let (required_units, free) =
                    (Quantity::new(required_units), Quantity::new(remaining.saturating_add(received)));
                let shortage = Shortage::Insufficient { wanted: required_units, free, claimed: Quantity::ZERO };
                let shortage = Unsettled::Shortage(shortage);
                return Err(match paid.iter().all(|leg| leg.payer == party) {
                    true => desk.presenter.unsettled_error(shortage, &[*asset]).await,
                    false => {
                        desk.presenter
                            .unsettled_error_for_payer(
                                &desk.names.address_book().party_text(&party),
                                shortage,
                                &[*asset],
                            )
                            .await
                    }
                });
            }
            needs_earlier_funds |= remaining < required_units;
        }
        Ok(needs_earlier_funds)
    }
}

impl PredictedEffect {
    /// Fails if an issuer's controls would stop the instruction. Returns whether a party's restriction is unreadable.
    async fn check_restrictions(&self, desk: &DryRunService) -> Result<bool, EngineError> {
        let is_checked = |leg: &&Leg| match self.kind {
            EventKind::Proposed => self.debited_legs.iter().any(|debited| debited.asset == leg.asset),
            EventKind::Paid | EventKind::Issued | EventKind::Settled => true,
            EventKind::Withdrawn | EventKind::Rejected | EventKind::Expired => false,
        };
        let mut has_unchecked_party = false;
        for Leg { payer, receiver, asset, .. } in self.legs.iter().filter(is_checked) {
            for (party, is_payer) in [(payer, true), (receiver, false)] {
                let restriction = match desk.client.restriction(asset, *party).await {
                    Err(Problem { kind: ProblemKind::Unauthenticated | ProblemKind::Forbidden, .. }) => {
                        has_unchecked_party = true;
                        continue;
                    }
                    read => read?,
                };
                restriction.and_then(|it| it.rejection(asset, is_payer)).map_or(Ok(()), Err)?;
            }
        }
        Ok(has_unchecked_party)
    }

    /// Predicts the settlement of `legs`, for which each payer needs only its net payment.
    fn net(
        summary_verb: &'static str,
        legs: Vec<Leg>,
        captured: Option<&Leg>,
        swap: Option<(TermsId, PredictedSwap)>,
    ) -> Result<Self, EngineError> {
        let own_leg = |((party, asset), quantity)| Leg { payer: party, receiver: party, asset, quantity };
        let reverse = |leg: &Leg| Leg { payer: leg.receiver, receiver: leg.payer, ..*leg };
        // The net receipts are the net debts of the reversed legs. The hold's payer has already been debited.
        let escrowed = captured.map(|leg| Leg { payer: hold_marker_leg(leg.receiver).receiver, ..*leg });
        let reversed: Vec<Leg> = legs.iter().chain(&escrowed).map(reverse).collect();
        let credits = net_debts(&reversed, None)?;
        Ok(Self {
            summary_verb,
            kind: EventKind::Settled,
            debited_legs: net_debts(&legs, captured)?.into_iter().map(own_leg).collect(),
            credited_legs: credits.into_iter().map(own_leg).map(|leg| (leg.receiver, leg)).collect(),
            legs,
            swap,
        })
    }
}

impl PredictedSwap {
    fn involves(&self, party: &Party) -> bool {
        self.legs.iter().any(|leg| leg.payer == *party || leg.receiver == *party)
    }

    fn accept(self, party: Party, terms: TermsId, index: usize) -> Result<PredictedEffect, EngineError> {
        let mut paid = Vec::new();
        for (number, leg) in (0..)
            .zip(if payment_leg_of_hold(&self.legs).is_some_and(|it| it.receiver == party) {
                &self.legs[..1]
            } else {
                &self.legs
            })
            .filter(|(number, _)| !self.locked_leg_indexes_and_is_unexpired.contains(&(*number, true)))
        {
            if leg.payer == party {
                paid.push(*leg);
            } else if self.locked_leg_indexes_and_is_unexpired.contains(&(number, false)) {
                return Err(EngineError::ProposalEnded(format!("the proposal with terms {terms} has expired")));
            } else {
                return Err(Unsettled::Unfunded { leg: number, payer: leg.payer }.into());
            }
        }
        let (kind, received) = (EventKind::Settled, self.legs.iter().map(|leg| (leg.receiver, *leg)).collect());
        let (legs, swap) = (
            without_hold_marker_leg(&self.legs).to_vec(),
            Some((terms, Self { closing_event_and_instruction_index: Some((kind, index)), ..self })),
        );
        Ok(PredictedEffect { summary_verb: "accept", kind, legs, debited_legs: paid, credited_legs: received, swap })
    }

    fn cancel(
        self,
        party: Party,
        terms: TermsId,
        kind: EventKind,
        index: usize,
    ) -> Result<PredictedEffect, EngineError> {
        let (mut locked, mut received) = (Vec::new(), Vec::new());
        for (number, can_settle) in self.locked_leg_indexes_and_is_unexpired {
            match self.legs.get(usize::from(number)).filter(|leg| kind == EventKind::Rejected || leg.payer == party) {
                Some(leg) => received.push((leg.payer, *leg)),
                None => locked.push((number, can_settle)),
            }
        }
        if received.is_empty() {
            return Err(no_locked_funds_problem().into());
        }
        let (end, verb) = (
            locked.is_empty().then_some((kind, index)),
            if kind == EventKind::Rejected { "reject" } else { "withdraw" },
        );
        let swap = Some((
            terms,
            Self {
                legs: self.legs.clone(),
                locked_leg_indexes_and_is_unexpired: locked,
                closing_event_and_instruction_index: end,
            },
        ));
        Ok(PredictedEffect {
            summary_verb: verb,
            kind,
            legs: self.legs,
            debited_legs: vec![],
            credited_legs: received,
            swap,
        })
    }
}

fn terms_id_of(action: &LedgerAction) -> Option<TermsId> {
    match action {
        LedgerAction::Pay(_) | LedgerAction::Issue(_) | LedgerAction::Redeem(_) | LedgerAction::Capture(_) => None,
        LedgerAction::Propose(terms, _) | LedgerAction::Transfer(terms) => Some(terms.id()),
        LedgerAction::Accept(terms) => Some(*terms),
        LedgerAction::Swap(swap) => Some(swap.terms.id()),
    }
}

fn ordering_keys(swap: &DeskSwap) -> impl Iterator<Item = OrderingKey> {
    swap.references.iter().map(|(party, reference)| OrderingKey::from_reference(party, reference.as_str()))
}

fn reference_conflict_error(index: usize) -> EngineError {
    EngineError::ReferenceTaken(format!("instruction {index} uses the same reference with different details"))
}

fn proposal_terms_id(proposal: &Result<SettlementRecord, EngineError>) -> Result<TermsId, EngineError> {
    Ok(proposal.as_ref().map_err(Clone::clone)?.terms_id.expect("a proposal has terms"))
}

fn dry_run_view(
    reference: Option<&SettlementReference>,
    terms: Option<TermsId>,
    understood: String,
    repeats: bool,
) -> DryRunView {
    let (reference, terms) = (reference.map(ToString::to_string), terms.map(|terms| terms.to_string()));
    DryRunView { dry_run: true, status: "understood", reference, understood, repeats, terms, warnings: Vec::new() }
}
