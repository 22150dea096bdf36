//! Resolves a file line into a plan: its parties and amounts, the instructions to execute, and a one-sentence
//! description.

use std::sync::Arc;

use client::{AddressBook, NameFault, ReferenceForms, visible_text};
use ledger::{AssetType, EventKind, Leg, Party, SettlementReference};
use proto::Problem;
use serde::Deserialize;
use serde::de::IntoDeserializer;
use trades::{LineOrder, TradeScope, WrittenAmount, WrittenInstruction, WrittenTrade};

use crate::base::error::EngineError;
use crate::history::assets::Assets;
use crate::history::names::Names;
use crate::history::references::ReferenceResolver;
use crate::history::view::Presenter;
use crate::model::caller::Caller;
use crate::model::instruction::{FurtherReferences, Instruction, InstructionAction};
use crate::model::record::SettlementRecord;
use crate::model::reference_forms::parse_reference_forms;
use crate::settle::resolver::{Commitment, DeskOperation, ProposalName, Resolution, Resolver};
use crate::settle::swap::swap_signers;

/// How long a trade waits for the counterparty's file by default. Firms send their files once a day.
pub(super) const TRADE_EXPIRES_IN: &str = "24h";

#[derive(Debug)]
pub(super) struct LinePlan {
    pub(super) description: String,
    pub(super) work: LineWork,
    /// The payments that the line specifies, if any.
    pub(super) legs: Vec<Leg>,
    /// The references that the line consumes.
    pub(super) references: Vec<(Party, SettlementReference)>,
}

#[derive(Debug)]
pub(super) enum LineWork {
    Instruct(Instruction),
    /// Settles a trade. Contains the one or two sides for which the caller acts.
    Trade(Vec<TradeSide>),
    /// Checks whether the payer has delivered the leg under the given reference, without submitting a transaction.
    AwaitDelivery(Leg, SettlementReference),
    /// Cancels an earlier instruction of this party.
    Cancel(Party),
}

/// A trade as one party sees it.
#[derive(Debug)]
pub(super) struct TradeSide {
    pub(super) delivered: Leg,
    pub(super) received: Leg,
    pub(super) reference: SettlementReference,
    pub(super) counterparty_reference: SettlementReference,
    /// The instruction that proposes the trade.
    pub(super) proposal: Instruction,
}

/// The execution stage of a line. Consecutive lines of one stage run concurrently. A line of a different stage may
/// depend on them, and waits until they finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineStage {
    Issue,
    Move,
    FollowUp,
}

impl TradeSide {
    /// The same trade as the counterparty sees it.
    pub(super) fn reversed(&self) -> Self {
        let proposal = self.proposal.clone();
        Self {
            delivered: self.received,
            received: self.delivered,
            reference: self.counterparty_reference.clone(),
            counterparty_reference: self.reference.clone(),
            proposal: Instruction {
                party: proposal.counterparty.unwrap_or_default(),
                counterparty: Some(proposal.party),
                deliver: proposal.receive,
                receive: proposal.deliver,
                ..proposal
            },
        }
    }
}

impl LinePlan {
    pub(super) const fn only_accepts(&self) -> bool {
        matches!(&self.work, LineWork::Instruct(Instruction { action: InstructionAction::Accept, .. }))
    }

    pub(super) const fn only_proposes(&self) -> bool {
        matches!(&self.work, LineWork::Instruct(Instruction { action: InstructionAction::Propose, .. }))
    }

    pub(super) const fn stage(&self) -> LineStage {
        match &self.work {
            LineWork::Trade(_) | LineWork::Cancel(_) => LineStage::Move,
            LineWork::AwaitDelivery(..) => LineStage::FollowUp,
            LineWork::Instruct(instruction) => match instruction.action {
                InstructionAction::Issue => LineStage::Issue,
                InstructionAction::Pay
                | InstructionAction::Swap
                | InstructionAction::Propose
                | InstructionAction::Accept => LineStage::Move,
                InstructionAction::Reject | InstructionAction::Withdraw => LineStage::FollowUp,
            },
        }
    }
}

pub(super) fn reference_taken(reference: &SettlementReference, record: &SettlementRecord) -> EngineError {
    let (reference, transaction) = (reference.as_str(), record.transaction);
    EngineError::ReferenceTaken(format!(
        "{reference:?} is already used for another instruction: see transaction {transaction}"
    ))
}

/// Resolves an asset name from a file. Falls back to a case-insensitive match if exactly one symbol in the address book
/// matches.
pub(crate) fn resolve_asset(book: &AddressBook, name: &str) -> Result<AssetType, NameFault> {
    book.asset(name).or_else(|unknown| {
        let mut candidates = book.assets().filter(|known| known.symbol.as_str().eq_ignore_ascii_case(name));
        candidates.next().filter(|_| candidates.next().is_none()).ok_or(unknown)
    })
}

/// Resolves the names and amounts in trade file lines, and builds a [`LinePlan`] for each line.
#[derive(Debug, Clone)]
pub(crate) struct Planner {
    names: Arc<Names>,
    assets: Arc<Assets>,
    resolver: Arc<Resolver>,
    presenter: Arc<Presenter>,
}

impl Planner {
    pub(crate) fn new(
        names: &Arc<Names>,
        assets: &Arc<Assets>,
        resolver: &Arc<Resolver>,
        presenter: &Arc<Presenter>,
    ) -> Self {
        Self {
            names: Arc::clone(names),
            assets: Arc::clone(assets),
            resolver: Arc::clone(resolver),
            presenter: Arc::clone(presenter),
        }
    }

    /// Returns a planner for dry runs, which resolves lines without recording anything.
    pub(super) fn for_dry_run(&self) -> Self {
        Self { resolver: Arc::new(self.resolver.for_dry_run()), ..self.clone() }
    }

    pub(super) async fn plan(
        &self,
        caller: &dyn Caller,
        reference: Option<&str>,
        earlier_references: &[String],
        order: LineOrder,
    ) -> Result<LinePlan, EngineError> {
        let required_reference = || {
            parse_reference_forms("reference", reference.unwrap_or_default())
                .map(|forms| forms.with_earlier(earlier_references))
        };
        match order {
            LineOrder::Instruction(written) => {
                Ok(self.plan_instruction(reference, earlier_references, written).await?)
            }
            LineOrder::Trade(written) => self.plan_trade(caller, required_reference()?, written).await,
            LineOrder::Cancellation { party } => {
                let party = self.names.party("party", &party.unwrap_or_default())?;
                self.check_acts_for(caller, &party)?;
                let description = format!("cancels the instruction {}", required_reference()?.plain());
                Ok(LinePlan { description, work: LineWork::Cancel(party), legs: vec![], references: vec![] })
            }
            LineOrder::Receipt { party, counterparty, receive } => {
                let (receiver, payer) = self.resolve_parties(&party, &counterparty)?;
                self.check_acts_for(caller, &receiver)?;
                let leg = self.resolve_leg(payer, receiver, &receive).await?;
                let [payer, amount, receiver] = self.presenter.format_leg_parts(&leg).await?;
                let description = format!("{receiver} expects {amount} from {payer}");
                let reference = self.resolver.references().for_lookup(leg.payer, &required_reference()?).await?;
                Ok(LinePlan {
                    description,
                    work: LineWork::AwaitDelivery(leg, reference),
                    legs: vec![leg],
                    references: vec![],
                })
            }
        }
    }

    async fn plan_instruction(
        &self,
        reference: Option<&str>,
        earlier_references: &[String],
        written: WrittenInstruction,
    ) -> Result<LinePlan, Problem> {
        let action = InstructionAction::deserialize(written.action.into_deserializer());
        let text = |amount: &Option<WrittenAmount>| amount.as_ref().map(|it| self.amount_text(it)).transpose();
        let instruction = Instruction {
            action: action
                .map_err(|fault: serde::de::value::Error| Problem::bad_request("action", fault.to_string()))?,
            deliver: text(&written.deliver)?,
            receive: text(&written.receive)?,
            party: written.party,
            reference: reference.map(str::to_owned),
            counterparty: written.counterparty,
            expires_in: written.expires_in,
            counterparty_reference: written.counterparty_reference,
            terms: written.terms,
            earlier_references: earlier_references.to_vec(),
            further: FurtherReferences::default(),
        };
        let Resolution { party, operation } = self.resolver.resolve(&instruction).await?;
        let book = self.names.book();
        let name = book.party_text(&party);
        let (reference, commitment) = match operation {
            DeskOperation::Referenced(reference, commitment) => (reference, commitment),
            DeskOperation::Cancel(kind, proposal) => {
                let verb = if kind == EventKind::Rejected { "rejects" } else { "withdraws" };
                let description = match proposal {
                    ProposalName::Terms(terms) => format!("{name} {verb} the proposal with terms {terms}"),
                    ProposalName::Reference(proposer, it) => {
                        format!(
                            "{name} {verb} proposal {} of {}",
                            visible_text(it.as_str()),
                            book.party_text(&proposer)
                        )
                    }
                };
                return Ok(LinePlan {
                    description,
                    work: LineWork::Instruct(instruction),
                    legs: vec![],
                    references: vec![],
                });
            }
        };
        let (description, legs) = match (commitment, &instruction.counterparty, written.deliver.zip(written.receive)) {
            (Commitment::Pay(leg) | Commitment::Issue(leg), ..) => {
                let verb = if instruction.action == InstructionAction::Pay { "pays" } else { "issues" };
                let [payer, amount, receiver] = self.presenter.format_leg_parts(&leg).await?;
                (format!("{payer} {verb} {amount} to {receiver}"), vec![leg])
            }
            (commitment, Some(counterparty), Some((deliver, receive))) => {
                let verb = if matches!(commitment, Commitment::Accept(_)) { "agrees" } else { "proposes" };
                let other = self.names.party("counterparty", counterparty)?;
                let legs =
                    [self.resolve_leg(party, other, &deliver).await?, self.resolve_leg(other, party, &receive).await?];
                (self.describe_swap(&format!("{verb} to deliver"), &legs).await?, legs.to_vec())
            }
            _ => (format!("{name} accepts the terms {}", instruction.terms.as_deref().unwrap_or_default()), vec![]),
        };
        Ok(LinePlan { description, work: LineWork::Instruct(instruction), legs, references: vec![(party, reference)] })
    }

    async fn plan_trade(
        &self,
        caller: &dyn Caller,
        reference: ReferenceForms,
        written: WrittenTrade,
    ) -> Result<LinePlan, EngineError> {
        let (party, other) = self.resolve_parties(&written.party, &written.counterparty)?;
        let delivered = self.resolve_leg(party, other, &written.deliver).await?;
        let received = self.resolve_leg(other, party, &written.receive).await?;
        let their_reference =
            written.counterparty_reference.as_deref().map(|text| parse_reference_forms("counterparty_reference", text));
        let their_reference = their_reference.transpose()?.unwrap_or_else(|| reference.clone());
        let references = self.resolver.references();
        let their_reference = references.for_response([other, party], &their_reference).await?;
        let reference = references.for_response([party, other], &reference).await?;
        let book = self.names.book();
        let (deliver, receive) = (self.amount_text(&written.deliver)?, self.amount_text(&written.receive)?);
        let side = |[delivered, received]: [Leg; 2],
                    [deliver, receive]: [&String; 2],
                    [own_reference, their_reference]: [&SettlementReference; 2]| {
            let proposal = Instruction {
                action: InstructionAction::Propose,
                party: book.party_text(&delivered.payer),
                reference: Some(own_reference.to_string()),
                counterparty: Some(book.party_text(&received.payer)),
                deliver: Some(deliver.clone()),
                receive: Some(receive.clone()),
                expires_in: Some(written.expires_in.clone().unwrap_or_else(|| TRADE_EXPIRES_IN.to_owned())),
                counterparty_reference: None,
                terms: None,
                earlier_references: Vec::new(),
                further: FurtherReferences::default(),
            };
            TradeSide {
                delivered,
                received,
                reference: own_reference.clone(),
                counterparty_reference: their_reference.clone(),
                proposal,
            }
        };
        if written.scope == TradeScope::Swap {
            swap_signers(&self.names, caller, [party, other])?;
        }
        let mut sides = Vec::new();
        let own_side = self.check_acts_for(caller, &party);
        if own_side.is_ok() {
            sides.push(side([delivered, received], [&deliver, &receive], [&reference, &their_reference]));
        }
        if written.scope != TradeScope::OwnSide && self.check_acts_for(caller, &other).is_ok() {
            sides.push(side([received, delivered], [&receive, &deliver], [&their_reference, &reference]));
        }
        if sides.is_empty() {
            own_side?;
        }
        Ok(LinePlan {
            description: self.describe_swap("delivers", &[delivered, received]).await?,
            references: sides.iter().map(|side| (side.delivered.payer, side.reference.clone())).collect(),
            work: LineWork::Trade(sides),
            legs: vec![delivered, received],
        })
    }

    pub(super) const fn names(&self) -> &Arc<Names> {
        &self.names
    }

    pub(super) const fn assets(&self) -> &Arc<Assets> {
        &self.assets
    }

    pub(super) const fn presenter(&self) -> &Arc<Presenter> {
        &self.presenter
    }

    pub(super) fn references(&self) -> &ReferenceResolver {
        self.resolver.references()
    }

    pub(super) fn check_acts_for(&self, caller: &dyn Caller, party: &Party) -> Result<(), EngineError> {
        caller.may_act_for(party)?;
        self.names.signer(party).map(drop)
    }

    fn resolve_parties(&self, party: &str, counterparty: &str) -> Result<(Party, Party), Problem> {
        let (party, other) = (self.names.party("party", party)?, self.names.party("counterparty", counterparty)?);
        if party == other {
            Err(Problem::bad_request("counterparty", "must differ from the party"))
        } else {
            Ok((party, other))
        }
    }

    /// Formats an amount from a file in the syntax of an instruction.
    fn amount_text(&self, amount: &WrittenAmount) -> Result<String, Problem> {
        let book = self.names.book();
        let asset = resolve_asset(&book, &amount.asset);
        let asset = asset.map_err(|fault| Problem::bad_request("asset", fault.to_string()))?;
        Ok(format!("{} {}", amount.number, book.asset_text(&asset)))
    }

    pub(super) async fn resolve_leg(
        &self,
        payer: Party,
        receiver: Party,
        amount: &WrittenAmount,
    ) -> Result<Leg, Problem> {
        let text = self.amount_text(amount)?;
        let (asset, quantity) = self.assets.parse_amount(&text, &text, self.resolver.is_dry_run).await?;
        Ok(Leg { payer, receiver, asset, quantity })
    }

    async fn describe_swap(&self, verb: &str, [delivered, received]: &[Leg; 2]) -> Result<String, Problem> {
        let ([party, deliver, other], [_, receive, _]) =
            (self.presenter.format_leg_parts(delivered).await?, self.presenter.format_leg_parts(received).await?);
        Ok(format!("{party} {verb} {deliver} to {other} against {receive}"))
    }
}
