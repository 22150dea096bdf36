//! Resolves an instruction's names and amounts to the ledger's party ids, asset types and quantities.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::write::{Content, JointWrite, check_transfer_legs, have_same_legs};
use ledger::books::hold::hold_marker_leg;
use ledger::{EventKind, Leg, Party, SettlementReference, Terms, TermsId};
use proto::Problem;

use super::capture::{DeskCapture, ProposalLocator};
use super::swap::{DeskSwap, swap_signers};
use crate::base::error::{EngineError, parse_field};
use crate::history::assets::AssetCache;
use crate::history::lookup::SettlementLookup;
use crate::history::names::NameRegistry;
use crate::history::references::ReferenceResolver;
use crate::model::caller::Caller;
use crate::model::instruction::{Instruction, InstructionAction, required_field};
use crate::model::record::SettlementRecord;

/// An instruction whose names and amounts are resolved.
#[derive(Debug, Clone)]
pub(crate) struct ResolvedOperation {
    pub(crate) party: Party,
    pub(crate) operation: DeskOperation,
}

#[derive(Debug, Clone)]
pub(crate) enum DeskOperation {
    /// An action with the reference that makes it idempotent.
    ActionWithReference(SettlementReference, LedgerAction),
    /// Refunds a proposal. The kind is [`EventKind::Rejected`] or [`EventKind::Withdrawn`].
    Cancel(EventKind, ProposalLocator),
}

/// The ledger operation that an instruction performs under its reference.
#[derive(Debug, Clone)]
pub(crate) enum LedgerAction {
    Pay(Leg),
    Issue(Leg),
    Propose(Terms, Duration),
    Accept(TermsId),
    Swap(Box<DeskSwap>),
    Capture(Box<DeskCapture>),
    /// Settles two or more legs, whose payers all sign.
    Transfer(Terms),
    Redeem(Leg),
}

/// Resolves the names and amounts of instructions.
#[derive(Debug, Clone)]
pub(crate) struct Resolver {
    pub(crate) is_dry_run: bool,
    names: Arc<NameRegistry>,
    assets: Arc<AssetCache>,
    reference_resolver: ReferenceResolver,
}

impl Resolver {
    pub(crate) fn new(names: &Arc<NameRegistry>, assets: &Arc<AssetCache>, references: ReferenceResolver) -> Arc<Self> {
        Arc::new(Self {
            is_dry_run: false,
            names: Arc::clone(names),
            assets: Arc::clone(assets),
            reference_resolver: references,
        })
    }

    pub(crate) const fn reference_resolver(&self) -> &ReferenceResolver {
        &self.reference_resolver
    }

    /// Returns a resolver for dry runs. Unlike the normal resolver, it does not record in the journal that an asset's
    /// amounts were parsed as minor units.
    pub(crate) fn for_dry_run(&self) -> Self {
        Self { is_dry_run: true, ..self.clone() }
    }

    pub(crate) async fn resolve(&self, instruction: &Instruction) -> Result<ResolvedOperation, Problem> {
        let party = self.names.resolve_party("party", &instruction.party)?;
        let operation = match instruction.action {
            InstructionAction::Pay => {
                instruction.allow_only_fields(&["reference", "counterparty", "deliver"])?;
                let (reference, receiver) =
                    (self.resolve_reference(instruction, party).await?, self.resolve_counterparty(instruction, party)?);
                DeskOperation::ActionWithReference(
                    reference,
                    LedgerAction::Pay(self.resolve_leg("deliver", &instruction.deliver, party, receiver).await?),
                )
            }
            InstructionAction::Issue => DeskOperation::ActionWithReference(
                self.resolve_reference(instruction, party).await?,
                self.resolve_issue(instruction, party).await?,
            ),
            InstructionAction::Propose => {
                instruction.allow_only_fields(&["reference", "counterparty", "deliver", "receive", "expires_in"])?;
                let (reference, [delivered, received]) =
                    (self.resolve_reference(instruction, party).await?, self.resolve_legs(instruction, party).await?);
                let terms = Terms::referenced(vec![delivered, received], &party, &reference);
                let terms =
                    Terms { nonce: instruction.additional_references.terms_nonce.unwrap_or(terms.nonce), ..terms };
                DeskOperation::ActionWithReference(reference, LedgerAction::Propose(terms, instruction.expires_in()?))
            }
            InstructionAction::Accept => DeskOperation::ActionWithReference(
                self.resolve_reference(instruction, party).await?,
                LedgerAction::Accept(self.resolve_terms_to_accept(instruction, party).await?),
            ),
            // Box the swap's large future, so that it does not increase the size of every payment's task.
            InstructionAction::Swap => Box::pin(self.resolve_swap(instruction, party)).await?,
            InstructionAction::Hold
            | InstructionAction::Capture
            | InstructionAction::Transfer
            | InstructionAction::Redeem => {
                let reference = self.resolve_reference(instruction, party).await?;
                let action = Box::pin(self.resolve_payment_action(instruction, party, &reference)).await?;
                DeskOperation::ActionWithReference(reference, action)
            }
            InstructionAction::Reject => {
                DeskOperation::Cancel(EventKind::Rejected, self.resolve_proposal(instruction, party).await?)
            }
            InstructionAction::Withdraw => {
                DeskOperation::Cancel(EventKind::Withdrawn, self.resolve_proposal(instruction, party).await?)
            }
        };
        Ok(ResolvedOperation { party, operation })
    }

    async fn resolve_reference(&self, instruction: &Instruction, party: Party) -> Result<SettlementReference, Problem> {
        let forms = instruction.reference()?;
        let is_response = matches!(instruction.action, InstructionAction::Accept | InstructionAction::Capture);
        if is_response && instruction.terms.is_none() {
            return self
                .reference_resolver
                .resolve_for_response([party, self.resolve_counterparty(instruction, party)?], &forms)
                .await;
        }
        self.reference_resolver.resolve_for_submission(party, &forms).await
    }

    async fn resolve_issue(&self, instruction: &Instruction, party: Party) -> Result<LedgerAction, Problem> {
        instruction.allow_only_fields(&["reference", "counterparty", "deliver"])?;
        let receiver = instruction
            .counterparty
            .as_deref()
            .map(|text| self.names.resolve_party("counterparty", text))
            .transpose()?;
        let leg = self.resolve_leg("deliver", &instruction.deliver, party, receiver.unwrap_or(party)).await?;
        if leg.asset.issuer != party {
            let issuer = self.names.address_book().party_text(&leg.asset.issuer);
            return Err(Problem::bad_request("deliver", format!("only {issuer} can issue this asset")));
        }
        Ok(LedgerAction::Issue(leg))
    }

    /// Resolves a hold, capture, transfer or redemption.
    async fn resolve_payment_action(
        &self,
        instruction: &Instruction,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<LedgerAction, Problem> {
        if instruction.action == InstructionAction::Hold {
            instruction.allow_only_fields(&["reference", "counterparty", "deliver", "expires_in"])?;
            let receiver = self.resolve_counterparty(instruction, party)?;
            let payment = self.resolve_leg("deliver", &instruction.deliver, party, receiver).await?;
            let terms = Terms::referenced(vec![payment, hold_marker_leg(receiver)], &party, reference);
            Ok(LedgerAction::Propose(terms, instruction.expires_in()?))
        } else if instruction.action == InstructionAction::Capture {
            self.resolve_capture(instruction, party).await.map(|capture| LedgerAction::Capture(Box::new(capture)))
        } else if instruction.action == InstructionAction::Transfer {
            instruction.allow_only_fields(&["reference", "legs"])?;
            Ok(match self.resolve_listed_legs(instruction, party).await?[..] {
                [leg] => LedgerAction::Pay(leg),
                ref legs => LedgerAction::Transfer(Terms::referenced(legs.to_vec(), &party, reference)),
            })
        } else {
            instruction.allow_only_fields(&["reference", "deliver"])?;
            let leg = self.resolve_leg("deliver", &instruction.deliver, party, party).await?;
            if leg.asset.issuer != party {
                let issuer = self.names.address_book().party_text(&leg.asset.issuer);
                let reason = format!("only {issuer} can redeem this asset: pay the amount to {issuer}");
                return Err(Problem::bad_request("deliver", reason));
            }
            Ok(LedgerAction::Redeem(leg))
        }
    }

    async fn resolve_capture(&self, instruction: &Instruction, party: Party) -> Result<DeskCapture, Problem> {
        let hold = if let Some(terms) = &instruction.terms {
            instruction.allow_only_fields(&["reference", "terms", "receive", "legs"])?;
            ProposalLocator::Terms(parse_field("terms", terms)?)
        } else {
            instruction.allow_only_fields(&[
                "reference",
                "counterparty",
                "counterparty_reference",
                "receive",
                "legs",
            ])?;
            let (payer, forms) =
                (self.resolve_counterparty(instruction, party)?, instruction.counterparty_reference()?);
            ProposalLocator::Reference(payer, self.reference_resolver.resolve_for_lookup(payer, &forms).await?)
        };
        let part = match &instruction.receive {
            Some(text) => Some(self.assets.parse_amount("receive", text, self.is_dry_run).await?),
            None => None,
        };
        Ok(DeskCapture { hold, part, further_legs: self.resolve_listed_legs(instruction, party).await? })
    }

    async fn resolve_listed_legs(&self, instruction: &Instruction, party: Party) -> Result<Vec<Leg>, Problem> {
        let mut legs = Vec::new();
        for (index, leg) in instruction.legs().enumerate() {
            let field = |name| format!("legs[{index}].{name}");
            let payer =
                leg.payer.as_deref().map_or(Ok(party), |text| self.names.resolve_party(&field("payer"), text))?;
            let receiver = self.names.resolve_party(&field("receiver"), &leg.receiver)?;
            let (asset, quantity) = self.assets.parse_amount(&field("amount"), &leg.amount, self.is_dry_run).await?;
            legs.push(Leg { payer, receiver, asset, quantity });
        }
        let checked = check_transfer_legs(&party, &legs, instruction.action == InstructionAction::Capture);
        checked.map(|()| legs).map_err(|reason| Problem::bad_request("legs", reason))
    }

    async fn resolve_swap(&self, instruction: &Instruction, party: Party) -> Result<DeskOperation, Problem> {
        instruction.allow_only_fields(&[
            "reference",
            "counterparty",
            "deliver",
            "receive",
            "counterparty_reference",
        ])?;
        let (own_reference, [delivered, received]) =
            (self.resolve_reference(instruction, party).await?, self.resolve_legs(instruction, party).await?);
        let counterparty_reference = self
            .reference_resolver
            .resolve_for_submission(received.payer, &instruction.counterparty_reference()?)
            .await?;
        let terms = Terms::referenced(vec![delivered, received], &party, &own_reference);
        let swap = DeskSwap::new(
            terms,
            [(party, own_reference.clone()), (received.payer, counterparty_reference)],
            &instruction.additional_references,
        );
        Ok(DeskOperation::ActionWithReference(own_reference, LedgerAction::Swap(Box::new(swap))))
    }

    async fn resolve_terms_to_accept(&self, instruction: &Instruction, party: Party) -> Result<TermsId, Problem> {
        if let Some(terms) = &instruction.terms {
            instruction.allow_only_fields(&["reference", "terms"])?;
            return parse_field("terms", terms);
        }
        instruction.allow_only_fields(&[
            "reference",
            "counterparty",
            "deliver",
            "receive",
            "counterparty_reference",
        ])?;
        let [delivered, received] = self.resolve_legs(instruction, party).await?;
        let counterparty_reference =
            self.reference_resolver.stored_spelling(received.payer, &instruction.counterparty_reference()?).await?;
        Ok(Terms::referenced(vec![received, delivered], &received.payer, &counterparty_reference).id())
    }

    /// Returns the proposer and reference that identify the proposal to accept, for an acceptance that has no `terms`
    /// field.
    pub(crate) async fn locate_proposal_to_accept(
        &self,
        instruction: &Instruction,
        party: Party,
    ) -> Option<ProposalLocator> {
        let (proposer, forms) =
            (self.resolve_counterparty(instruction, party).ok()?, instruction.counterparty_reference().ok()?);
        Some(ProposalLocator::Reference(
            proposer,
            self.reference_resolver.resolve_for_lookup(proposer, &forms).await.ok()?,
        ))
    }

    async fn resolve_proposal(&self, instruction: &Instruction, party: Party) -> Result<ProposalLocator, Problem> {
        if let Some(terms) = &instruction.terms {
            instruction.allow_only_fields(&["terms"])?;
            return Ok(ProposalLocator::Terms(parse_field("terms", terms)?));
        }
        let proposer = if instruction.action == InstructionAction::Withdraw {
            instruction.allow_only_fields(&["reference"]).map(|()| party)?
        } else {
            instruction
                .allow_only_fields(&["reference", "counterparty"])
                .and_then(|()| self.resolve_counterparty(instruction, party))?
        };
        Ok(ProposalLocator::Reference(
            proposer,
            self.reference_resolver.resolve_for_lookup(proposer, &instruction.reference()?).await?,
        ))
    }

    /// Resolves the leg that the party delivers and the leg that it receives, in that order.
    async fn resolve_legs(&self, instruction: &Instruction, party: Party) -> Result<[Leg; 2], Problem> {
        let counterparty = self.resolve_counterparty(instruction, party)?;
        let delivered_leg = self.resolve_leg("deliver", &instruction.deliver, party, counterparty).await?;
        Ok([delivered_leg, self.resolve_leg("receive", &instruction.receive, counterparty, party).await?])
    }

    fn resolve_counterparty(&self, instruction: &Instruction, party: Party) -> Result<Party, Problem> {
        let counterparty = self
            .names
            .resolve_party("counterparty", required_field("counterparty", instruction.counterparty.as_deref())?)?;
        if counterparty == party {
            Err(Problem::bad_request("counterparty", "must differ from the party"))
        } else {
            Ok(counterparty)
        }
    }

    async fn resolve_leg(
        &self,
        field: &str,
        text: &Option<String>,
        payer: Party,
        receiver: Party,
    ) -> Result<Leg, Problem> {
        let (asset, quantity) =
            self.assets.parse_amount(field, required_field(field, text.as_deref())?, self.is_dry_run).await?;
        Ok(Leg { payer, receiver, asset, quantity })
    }
}

impl LedgerAction {
    pub(crate) fn content(&self) -> Content {
        match self {
            Self::Pay(leg) => Content::new(EventKind::Paid, &[*leg]),
            Self::Issue(leg) => Content::new(EventKind::Issued, &[*leg]),
            Self::Propose(terms, _) => Content::new(EventKind::Proposed, &terms.legs),
            Self::Accept(terms) => Content::of_acceptance(*terms),
            Self::Swap(swap) => swap.content(),
            Self::Capture(_) => Content::new(EventKind::Settled, &[]),
            Self::Transfer(terms) => JointWrite::content_of_legs(&terms.legs),
            Self::Redeem(leg) => Content { is_redemption: Some(true), ..Content::new(EventKind::Paid, &[*leg]) },
        }
    }

    /// Returns the legs that a transfer or capture lists. The desk signs for their payers.
    pub(crate) fn listed_legs(&self) -> &[Leg] {
        match self {
            Self::Transfer(terms) => &terms.legs,
            Self::Capture(capture) => &capture.further_legs,
            Self::Pay(_) | Self::Issue(_) | Self::Propose(..) | Self::Accept(_) | Self::Swap(_) | Self::Redeem(_) => {
                &[]
            }
        }
    }

    /// Returns the payers of [`Self::listed_legs`].
    pub(crate) fn listed_payers(&self) -> BTreeSet<Party> {
        self.listed_legs().iter().map(|leg| leg.payer).collect()
    }

    /// Fails unless the caller may act for every party that signs this action of `party`, and the desk has their keys.
    pub(crate) fn check_signers(
        &self,
        names: &NameRegistry,
        caller: &dyn Caller,
        party: &Party,
    ) -> Result<(), EngineError> {
        if let Self::Swap(swap) = self {
            return swap_signers(names, caller, swap.parties).map(drop);
        }
        caller.check_may_act_for(party)?;
        names.signer(party)?;
        for payer in self.listed_payers() {
            caller.check_may_act_for(&payer).map_err(|refusal| Problem {
                message: format!("{}, {}, which pays a leg", refusal.message, names.address_book().party_text(&payer)),
                ..refusal
            })?;
            names.signer(&payer)?;
        }
        Ok(())
    }

    /// Fails if the listed legs of any payer, or either leg of a swap, exceed the caller's limits.
    pub(crate) fn check_joint_delivery_limits(&self, caller: &dyn Caller) -> Result<(), EngineError> {
        if let Self::Swap(swap) = self {
            return swap.check_delivery_limits(caller);
        }
        Ok(self.listed_payers().iter().try_for_each(|payer| caller.check_may_deliver(payer, self.listed_legs()))?)
    }

    /// Returns whether this action repeats `record`, which has used the party's `reference`. A capture's onward
    /// transfer is not compared.
    pub(crate) fn repeats(&self, record: &SettlementRecord, party: &Party, reference: &SettlementReference) -> bool {
        let mut content = self.content();
        match self {
            Self::Swap(swap) => return swap.matches_settlement(record),
            Self::Capture(capture) => return capture.has_captured(record, party),
            // A party that only accepted a trade has not made this proposal, although the legs are the same.
            Self::Propose(terms, _)
                if !record.is_initiated_by(party, reference)
                    && record.event_kind_for_reference(party, reference) != Some(EventKind::Proposed) =>
            {
                content.terms = Some(terms.id());
            }
            Self::Pay(_)
            | Self::Issue(_)
            | Self::Propose(..)
            | Self::Accept(_)
            | Self::Transfer(_)
            | Self::Redeem(_) => {}
        }
        content.repeats(&record.content())
    }

    /// Fails unless this action [repeats](Self::repeats) `record`.
    pub(crate) fn check_repeats(
        &self,
        record: &SettlementRecord,
        party: &Party,
        reference: &SettlementReference,
    ) -> Result<(), EngineError> {
        if self.repeats(record, party, reference) { Ok(()) } else { Err(reference_taken_error(reference, record)) }
    }

    /// Fails like [`Self::check_repeats`], or if the action captures a hold with another onward transfer than `record`.
    pub(crate) async fn check_repeats_fully(
        &self,
        lookup: &SettlementLookup,
        record: &SettlementRecord,
        party: &Party,
        reference: &SettlementReference,
    ) -> Result<(), EngineError> {
        self.check_repeats(record, party, reference)?;
        let Some((payment, _)) = record.capture().filter(|(payment, _)| payment.receiver == *party) else {
            return Ok(());
        };
        let expected = if let Self::Capture(capture) = self { capture.onward_legs(&payment) } else { Some(Vec::new()) };
        let actual = lookup.find_onward_transfer(record).await?.map(|onward| onward.legs).unwrap_or_default();
        match expected.is_some_and(|expected| have_same_legs(&expected, &actual)) {
            true => Ok(()),
            false => Err(reference_taken_error(reference, record)),
        }
    }
}

pub(crate) fn reference_taken_error(reference: &SettlementReference, record: &SettlementRecord) -> EngineError {
    let (reference, transaction) = (reference.as_str(), record.transaction);
    EngineError::ReferenceTaken(format!(
        "{reference:?} is already used for another instruction: see transaction {transaction}"
    ))
}
