//! Resolves a file line into a plan: its parties and amounts, the instructions to execute, and a one-sentence
//! description.

use std::sync::Arc;

use client::{AddressBook, NameFault, ReferenceForms, visible_text};
use ledger::{AssetType, EventKind, Leg, Party, SettlementReference};
use proto::Problem;
use serde::Deserialize;
use serde::de::IntoDeserializer;
use trades::{InstructedSides, LineOperation, ParsedInstruction, ParsedTrade, TextAmount};

use crate::base::error::EngineError;
use crate::history::assets::AssetCache;
use crate::history::names::NameRegistry;
use crate::history::references::ReferenceResolver;
use crate::history::view::SettlementPresenter;
use crate::model::caller::Caller;
use crate::model::instruction::{AdditionalReferences, Instruction, InstructionAction};
use crate::model::reference_forms::parse_reference_forms;
use crate::settle::capture::ProposalLocator;
use crate::settle::resolver::{DeskOperation, LedgerAction, ResolvedOperation, Resolver};
use crate::settle::swap::swap_signers;

/// How long a trade waits for the counterparty's file by default. Firms send their files once a day.
pub(super) const DEFAULT_TRADE_EXPIRY: &str = "24h";

#[derive(Debug)]
pub(super) struct LinePlan {
    pub(super) description: String,
    pub(super) action: LineAction,
    /// The payments that the line specifies, if any.
    pub(super) legs: Vec<Leg>,
    /// The references that the line consumes.
    pub(super) consumed_references: Vec<(Party, SettlementReference)>,
}

#[derive(Debug)]
pub(super) enum LineAction {
    Execute(Instruction),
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
    pub(super) delivered_leg: Leg,
    pub(super) received_leg: Leg,
    pub(super) reference: SettlementReference,
    pub(super) counterparty_reference: SettlementReference,
    /// The instruction that proposes the trade.
    pub(super) proposal: Instruction,
}

/// The execution stage of a line. Consecutive lines of one stage run concurrently. A line of a different stage may
/// depend on them, and waits until they finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineExecutionStage {
    Issue,
    Transfer,
    AfterTransfer,
}

impl TradeSide {
    /// The same trade as the counterparty sees it.
    pub(super) fn reversed(&self) -> Self {
        let proposal = self.proposal.clone();
        Self {
            delivered_leg: self.received_leg,
            received_leg: self.delivered_leg,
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
    pub(super) const fn is_acceptance(&self) -> bool {
        matches!(&self.action, LineAction::Execute(Instruction { action: InstructionAction::Accept, .. }))
    }

    pub(super) const fn is_proposal(&self) -> bool {
        matches!(&self.action, LineAction::Execute(Instruction { action: InstructionAction::Propose, .. }))
    }

    pub(super) const fn stage(&self) -> LineExecutionStage {
        match &self.action {
            LineAction::Trade(_) | LineAction::Cancel(_) => LineExecutionStage::Transfer,
            LineAction::AwaitDelivery(..) => LineExecutionStage::AfterTransfer,
            LineAction::Execute(instruction) => match instruction.action {
                InstructionAction::Issue => LineExecutionStage::Issue,
                InstructionAction::Pay
                | InstructionAction::Hold
                | InstructionAction::Capture
                | InstructionAction::Transfer
                | InstructionAction::Redeem
                | InstructionAction::Swap
                | InstructionAction::Propose
                | InstructionAction::Accept => LineExecutionStage::Transfer,
                InstructionAction::Reject | InstructionAction::Withdraw => LineExecutionStage::AfterTransfer,
            },
        }
    }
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
pub(crate) struct LinePlanner {
    names: Arc<NameRegistry>,
    assets: Arc<AssetCache>,
    resolver: Arc<Resolver>,
    presenter: Arc<SettlementPresenter>,
}

impl LinePlanner {
    pub(crate) fn new(
        names: &Arc<NameRegistry>,
        assets: &Arc<AssetCache>,
        resolver: &Arc<Resolver>,
        presenter: &Arc<SettlementPresenter>,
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
        order: LineOperation,
    ) -> Result<LinePlan, EngineError> {
        let required_reference = || {
            parse_reference_forms("reference", reference.unwrap_or_default())
                .map(|forms| forms.with_earlier(earlier_references))
        };
        match order {
            LineOperation::Instruction(written) => {
                Ok(self.plan_instruction(reference, earlier_references, written).await?)
            }
            LineOperation::Trade(written) => self.plan_trade(caller, required_reference()?, written).await,
            LineOperation::Cancellation { party } => {
                let party = self.names.resolve_party("party", &party.unwrap_or_default())?;
                self.check_acts_for(caller, &party)?;
                let description = format!("cancels the instruction {}", required_reference()?.plain());
                Ok(LinePlan {
                    description,
                    action: LineAction::Cancel(party),
                    legs: vec![],
                    consumed_references: vec![],
                })
            }
            LineOperation::ReceiveFreeOfPayment { party, counterparty, amount_to_receive: receive } => {
                let (receiver, payer) = self.resolve_parties(&party, &counterparty)?;
                self.check_acts_for(caller, &receiver)?;
                let leg = self.resolve_leg(payer, receiver, &receive).await?;
                let [payer, amount, receiver] = self.presenter.format_payer_amount_receiver(&leg).await?;
                let description = format!("{receiver} expects {amount} from {payer}");
                let reference =
                    self.resolver.reference_resolver().resolve_for_lookup(leg.payer, &required_reference()?).await?;
                Ok(LinePlan {
                    description,
                    action: LineAction::AwaitDelivery(leg, reference),
                    legs: vec![leg],
                    consumed_references: vec![],
                })
            }
        }
    }

    async fn plan_instruction(
        &self,
        reference: Option<&str>,
        earlier_references: &[String],
        written: ParsedInstruction,
    ) -> Result<LinePlan, Problem> {
        let action = InstructionAction::deserialize(written.action.into_deserializer());
        let text = |amount: &Option<TextAmount>| amount.as_ref().map(|it| self.amount_text(it)).transpose();
        let instruction = Instruction {
            action: action
                .map_err(|fault: serde::de::value::Error| Problem::bad_request("action", fault.to_string()))?,
            deliver: text(&written.amount_to_deliver)?,
            receive: text(&written.amount_to_receive)?,
            party: written.party,
            reference: reference.map(str::to_owned),
            counterparty: written.counterparty,
            expires_in: written.expires_in,
            counterparty_reference: written.counterparty_reference,
            terms: written.terms_id,
            legs: None,
            not_after: None,
            legacy_references: earlier_references.to_vec(),
            additional_references: AdditionalReferences::default(),
        };
        let ResolvedOperation { party, operation } = self.resolver.resolve(&instruction).await?;
        let book = self.names.address_book();
        let name = book.party_text(&party);
        let (reference, commitment) = match operation {
            DeskOperation::ActionWithReference(reference, commitment) => (reference, commitment),
            DeskOperation::Cancel(kind, proposal) => {
                let verb = if kind == EventKind::Rejected { "rejects" } else { "withdraws" };
                let description = match proposal {
                    ProposalLocator::Terms(terms) => format!("{name} {verb} the proposal with terms {terms}"),
                    ProposalLocator::Reference(proposer, it) => {
                        format!(
                            "{name} {verb} proposal {} of {}",
                            visible_text(it.as_str()),
                            book.party_text(&proposer)
                        )
                    }
                };
                return Ok(LinePlan {
                    description,
                    action: LineAction::Execute(instruction),
                    legs: vec![],
                    consumed_references: vec![],
                });
            }
        };
        let (description, legs) =
            match (commitment, &instruction.counterparty, written.amount_to_deliver.zip(written.amount_to_receive)) {
                (LedgerAction::Pay(leg) | LedgerAction::Issue(leg), ..) => {
                    let verb = if instruction.action == InstructionAction::Pay { "pays" } else { "issues" };
                    let [payer, amount, receiver] = self.presenter.format_payer_amount_receiver(&leg).await?;
                    (format!("{payer} {verb} {amount} to {receiver}"), vec![leg])
                }
                (commitment, Some(counterparty), Some((deliver, receive))) => {
                    let verb = if matches!(commitment, LedgerAction::Accept(_)) { "agrees" } else { "proposes" };
                    let other_party = self.names.resolve_party("counterparty", counterparty)?;
                    let legs = [
                        self.resolve_leg(party, other_party, &deliver).await?,
                        self.resolve_leg(other_party, party, &receive).await?,
                    ];
                    (self.describe_swap(&format!("{verb} to deliver"), &legs).await?, legs.to_vec())
                }
                _ => (format!("{name} accepts the terms {}", instruction.terms.as_deref().unwrap_or_default()), vec![]),
            };
        Ok(LinePlan {
            description,
            action: LineAction::Execute(instruction),
            legs,
            consumed_references: vec![(party, reference)],
        })
    }

    async fn plan_trade(
        &self,
        caller: &dyn Caller,
        reference: ReferenceForms,
        written: ParsedTrade,
    ) -> Result<LinePlan, EngineError> {
        let (party, other) = self.resolve_parties(&written.party, &written.counterparty)?;
        let outgoing_leg = self.resolve_leg(party, other, &written.amount_to_deliver).await?;
        let incoming_leg = self.resolve_leg(other, party, &written.amount_to_receive).await?;
        let their_reference =
            written.counterparty_reference.as_deref().map(|text| parse_reference_forms("counterparty_reference", text));
        let their_reference = their_reference.transpose()?.unwrap_or_else(|| reference.clone());
        let references = self.resolver.reference_resolver();
        let their_reference = references.resolve_for_response([other, party], &their_reference).await?;
        let reference = references.resolve_for_response([party, other], &reference).await?;
        let book = self.names.address_book();
        let (deliver, receive) =
            (self.amount_text(&written.amount_to_deliver)?, self.amount_text(&written.amount_to_receive)?);
        let side = |[outgoing_leg, incoming_leg]: [Leg; 2],
                    [deliver, receive]: [&String; 2],
                    [own_reference, their_reference]: [&SettlementReference; 2]| {
            let proposal = Instruction {
                action: InstructionAction::Propose,
                party: book.party_text(&outgoing_leg.payer),
                reference: Some(own_reference.to_string()),
                counterparty: Some(book.party_text(&incoming_leg.payer)),
                deliver: Some(deliver.clone()),
                receive: Some(receive.clone()),
                expires_in: Some(written.expires_in.clone().unwrap_or_else(|| DEFAULT_TRADE_EXPIRY.to_owned())),
                counterparty_reference: None,
                terms: None,
                legs: None,
                not_after: None,
                legacy_references: Vec::new(),
                additional_references: AdditionalReferences::default(),
            };
            TradeSide {
                delivered_leg: outgoing_leg,
                received_leg: incoming_leg,
                reference: own_reference.clone(),
                counterparty_reference: their_reference.clone(),
                proposal,
            }
        };
        if written.instructed_sides == InstructedSides::Swap {
            swap_signers(&self.names, caller, [party, other])?;
        }
        let mut sides = Vec::new();
        let own_side = self.check_acts_for(caller, &party);
        if own_side.is_ok() {
            sides.push(side([outgoing_leg, incoming_leg], [&deliver, &receive], [&reference, &their_reference]));
        }
        if written.instructed_sides != InstructedSides::OwnSide && self.check_acts_for(caller, &other).is_ok() {
            sides.push(side([incoming_leg, outgoing_leg], [&receive, &deliver], [&their_reference, &reference]));
        }
        if sides.is_empty() {
            own_side?;
        }
        Ok(LinePlan {
            description: self.describe_swap("delivers", &[outgoing_leg, incoming_leg]).await?,
            consumed_references: sides.iter().map(|side| (side.delivered_leg.payer, side.reference.clone())).collect(),
            action: LineAction::Trade(sides),
            legs: vec![outgoing_leg, incoming_leg],
        })
    }

    pub(super) const fn names(&self) -> &Arc<NameRegistry> {
        &self.names
    }

    pub(super) const fn assets(&self) -> &Arc<AssetCache> {
        &self.assets
    }

    pub(super) const fn presenter(&self) -> &Arc<SettlementPresenter> {
        &self.presenter
    }

    pub(super) fn reference_resolver(&self) -> &ReferenceResolver {
        self.resolver.reference_resolver()
    }

    pub(super) fn check_acts_for(&self, caller: &dyn Caller, party: &Party) -> Result<(), EngineError> {
        caller.check_may_act_for(party)?;
        self.names.signer(party).map(drop)
    }

    fn resolve_parties(&self, party: &str, counterparty: &str) -> Result<(Party, Party), Problem> {
        let (party, other) =
            (self.names.resolve_party("party", party)?, self.names.resolve_party("counterparty", counterparty)?);
        if party == other {
            Err(Problem::bad_request("counterparty", "must differ from the party"))
        } else {
            Ok((party, other))
        }
    }

    /// Formats an amount from a file in the syntax of an instruction.
    fn amount_text(&self, amount: &TextAmount) -> Result<String, Problem> {
        let book = self.names.address_book();
        let asset = resolve_asset(&book, &amount.asset);
        let asset = asset.map_err(|fault| Problem::bad_request("asset", fault.to_string()))?;
        Ok(format!("{} {}", amount.number, book.asset_text(&asset)))
    }

    pub(super) async fn resolve_leg(&self, payer: Party, receiver: Party, amount: &TextAmount) -> Result<Leg, Problem> {
        let text = self.amount_text(amount)?;
        let (asset, quantity) = self.assets.parse_amount(&text, &text, self.resolver.is_dry_run).await?;
        Ok(Leg { payer, receiver, asset, quantity })
    }

    async fn describe_swap(&self, verb: &str, [delivered, received]: &[Leg; 2]) -> Result<String, Problem> {
        let ([party, deliver, other], [_, receive, _]) = (
            self.presenter.format_payer_amount_receiver(delivered).await?,
            self.presenter.format_payer_amount_receiver(received).await?,
        );
        Ok(format!("{party} {verb} {deliver} to {other} against {receive}"))
    }
}
