//! Instructions: what callers write, and what that means in the ledger's terms.

use std::sync::Arc;
use std::time::Duration;

use client::ReferenceForms;
use ledger::{EventKind, Leg, Party, SettlementReference, Terms, TermsId};
use proto::Problem;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::assets::Assets;
use crate::error::parsed;
use crate::expiry::expiry_duration;
use crate::names::Names;
use crate::references::{References, forms};
use crate::swap::DeskSwap;

/// How long a proposal stays open unless the instruction says so.
const EXPIRES_IN: Duration = Duration::from_secs(3_600);

/// What a party does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Action)]
#[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
pub enum InstructionAction {
    Pay,
    Issue,
    Propose,
    Accept,
    Reject,
    Withdraw,
    Swap,
}

/// Something that one party wants done, or with `swap` two.
///
/// * `pay`: `reference`, `counterparty`, `deliver`.
/// * `issue`: `reference`, `deliver`, and `counterparty` unless the issuer keeps it.
/// * `swap`: `reference`, `counterparty`, `deliver`, `receive`, and perhaps `counterparty_reference`. The desk signs for both
///   parties, and it settles in one transaction.
/// * `propose`: `reference`, `counterparty`, `deliver`, `receive`, and perhaps `expires_in`.
/// * `accept`: `reference`, and either `terms` or `counterparty`, `deliver` and `receive`.
/// * `reject`: `terms`, or `counterparty` and its `reference`.
/// * `withdraw`: `terms`, or the `reference` of the proposal.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "action": "pay", "reference": "T-1", "party": "alice", "counterparty": "bob", "deliver": "1000.50 USD"
})))]
pub struct Instruction {
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub action: InstructionAction,
    /// The party that acts: a name, an address or 64 hexadecimal digits.
    pub party: String,
    /// The party's own name for the settlement, up to 140 bytes. It is part of the transaction, and settles once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// The other party.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty: Option<String>,
    /// What the party gives, such as `1000.50 USD` or `5 BOND@bob`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver: Option<String>,
    /// What the party gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
    /// How long a proposal stays open, such as `90s`. The default is `1h`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<String>,
    /// With `accept` and `swap`: the counterparty's reference, if it is not `reference`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty_reference: Option<String>,
    /// The id of proposed terms, which stands for all their legs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terms: Option<String>,
    /// What an earlier release made the `reference` of the same line of a file. If the party has used one, that counts.
    #[serde(skip)]
    pub earlier_references: Vec<String>,
    /// What only a line of a file can say.
    #[serde(skip)]
    pub further: FurtherReferences,
}

/// What an instruction is known by, besides its reference. The default is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FurtherReferences {
    /// It uses up this one, too.
    pub(crate) second: Option<SettlementReference>,
    /// The same for the counterparty of a swap.
    pub(crate) counterparty_second: Option<SettlementReference>,
    /// The nonce of earlier terms that it proposes again.
    pub(crate) terms: Option<u64>,
}

/// An instruction whose names and amounts are resolved.
#[derive(Debug, Clone)]
pub(crate) struct Resolution {
    pub(crate) party: Party,
    pub(crate) operation: DeskOperation,
}

#[derive(Debug, Clone)]
pub(crate) enum DeskOperation {
    /// It happens once for its reference.
    Referenced(SettlementReference, Commitment),
    /// It returns the funds of a proposal: [`EventKind::Rejected`] or [`EventKind::Withdrawn`].
    Cancel(EventKind, ProposalName),
}

/// What a reference stands for.
#[derive(Debug, Clone)]
pub(crate) enum Commitment {
    Pay(Leg),
    Issue(Leg),
    Propose(Terms, Duration),
    Accept(TermsId),
    Swap(Box<DeskSwap>),
}

#[derive(Debug, Clone)]
pub(crate) enum ProposalName {
    Terms(TermsId),
    Reference(Party, SettlementReference),
}

impl Instruction {
    /// Refuses a field that the action would ignore.
    fn allow_only(&self, allowed: &[&str]) -> Result<(), Problem> {
        let fields = [
            ("reference", &self.reference),
            ("counterparty", &self.counterparty),
            ("deliver", &self.deliver),
            ("receive", &self.receive),
            ("expires_in", &self.expires_in),
            ("counterparty_reference", &self.counterparty_reference),
            ("terms", &self.terms),
        ];
        match fields.into_iter().find(|(name, value)| value.is_some() && !allowed.contains(name)) {
            Some((name, _)) => Err(Problem::bad_request(
                name,
                format!("has no meaning here: this instruction takes {}", allowed.join(", ")),
            )),
            None => Ok(()),
        }
    }

    fn reference(&self) -> Result<ReferenceForms, Problem> {
        let written = forms("reference", required("reference", self.reference.as_deref())?)?;
        Ok(written.with_earlier(&self.earlier_references))
    }

    /// The reference of the proposal that it accepts, or of the other party of its swap.
    fn counterparty_reference(&self) -> Result<ReferenceForms, Problem> {
        self.counterparty_reference
            .as_deref()
            .map_or_else(|| self.reference(), |text| forms("counterparty_reference", text))
    }

    pub(crate) fn expires_in(&self) -> Result<Duration, Problem> {
        let Some(text) = &self.expires_in else { return Ok(EXPIRES_IN) };
        expiry_duration(text).map_err(|why| Problem::bad_request("expires_in", why))
    }
}

/// Resolves the names and amounts of instructions.
#[derive(Debug, Clone)]
pub(crate) struct Resolver {
    pub(crate) is_trial: bool,
    names: Arc<Names>,
    assets: Arc<Assets>,
    references: References,
}

impl Resolver {
    pub(crate) fn new(names: &Arc<Names>, assets: &Arc<Assets>, references: References) -> Arc<Self> {
        Arc::new(Self { is_trial: false, names: Arc::clone(names), assets: Arc::clone(assets), references })
    }

    pub(crate) const fn references(&self) -> &References {
        &self.references
    }

    /// The same, but it leaves no record of what it has read.
    pub(crate) fn trial(&self) -> Self {
        Self { is_trial: true, ..self.clone() }
    }

    pub(crate) async fn resolve(&self, instruction: &Instruction) -> Result<Resolution, Problem> {
        let party = self.names.party("party", &instruction.party)?;
        let operation = match instruction.action {
            InstructionAction::Pay => {
                instruction.allow_only(&["reference", "counterparty", "deliver"])?;
                let (reference, receiver) =
                    (self.reference(instruction, party).await?, self.counterparty(instruction, party)?);
                DeskOperation::Referenced(
                    reference,
                    Commitment::Pay(self.leg("deliver", &instruction.deliver, party, receiver).await?),
                )
            }
            InstructionAction::Issue => DeskOperation::Referenced(
                self.reference(instruction, party).await?,
                self.issue(instruction, party).await?,
            ),
            InstructionAction::Propose => {
                instruction.allow_only(&["reference", "counterparty", "deliver", "receive", "expires_in"])?;
                let (reference, [given, got]) =
                    (self.reference(instruction, party).await?, self.legs(instruction, party).await?);
                let terms = Terms::referenced(vec![given, got], &party, &reference);
                let terms = Terms { nonce: instruction.further.terms.unwrap_or(terms.nonce), ..terms };
                DeskOperation::Referenced(reference, Commitment::Propose(terms, instruction.expires_in()?))
            }
            InstructionAction::Accept => DeskOperation::Referenced(
                self.reference(instruction, party).await?,
                Commitment::Accept(self.accepted(instruction, party).await?),
            ),
            // boxed, so that it does not enlarge the task of every payment
            InstructionAction::Swap => Box::pin(self.swap(instruction, party)).await?,
            InstructionAction::Reject => {
                DeskOperation::Cancel(EventKind::Rejected, self.proposal_name(instruction, party).await?)
            }
            InstructionAction::Withdraw => {
                DeskOperation::Cancel(EventKind::Withdrawn, self.proposal_name(instruction, party).await?)
            }
        };
        Ok(Resolution { party, operation })
    }

    async fn reference(&self, instruction: &Instruction, party: Party) -> Result<SettlementReference, Problem> {
        let forms = instruction.reference()?;
        if instruction.action == InstructionAction::Accept && instruction.terms.is_none() {
            return self.references.answering([party, self.counterparty(instruction, party)?], &forms).await;
        }
        self.references.own(party, &forms).await
    }

    async fn issue(&self, instruction: &Instruction, party: Party) -> Result<Commitment, Problem> {
        instruction.allow_only(&["reference", "counterparty", "deliver"])?;
        let receiver =
            instruction.counterparty.as_deref().map(|text| self.names.party("counterparty", text)).transpose()?;
        let leg = self.leg("deliver", &instruction.deliver, party, receiver.unwrap_or(party)).await?;
        if leg.asset.issuer != party {
            let issuer = self.names.book().party_text(&leg.asset.issuer);
            return Err(Problem::bad_request("deliver", format!("only {issuer} can issue this asset")));
        }
        Ok(Commitment::Issue(leg))
    }

    async fn swap(&self, instruction: &Instruction, party: Party) -> Result<DeskOperation, Problem> {
        instruction.allow_only(&["reference", "counterparty", "deliver", "receive", "counterparty_reference"])?;
        let (own, [given, got]) = (self.reference(instruction, party).await?, self.legs(instruction, party).await?);
        let theirs = self.references.own(got.payer, &instruction.counterparty_reference()?).await?;
        let terms = Terms::referenced(vec![given, got], &party, &own);
        let swap = DeskSwap::new(terms, [(party, own.clone()), (got.payer, theirs)], &instruction.further);
        Ok(DeskOperation::Referenced(own, Commitment::Swap(Box::new(swap))))
    }

    async fn accepted(&self, instruction: &Instruction, party: Party) -> Result<TermsId, Problem> {
        if let Some(terms) = &instruction.terms {
            instruction.allow_only(&["reference", "terms"])?;
            return parsed("terms", terms);
        }
        instruction.allow_only(&["reference", "counterparty", "deliver", "receive", "counterparty_reference"])?;
        let [given, got] = self.legs(instruction, party).await?;
        let theirs = self.references.stored(got.payer, &instruction.counterparty_reference()?).await?;
        Ok(Terms::referenced(vec![got, given], &got.payer, &theirs).id())
    }

    /// The proposal that an acceptance without `terms` is about.
    pub(crate) async fn intended_proposal(&self, instruction: &Instruction, party: Party) -> Option<ProposalName> {
        let (proposer, forms) =
            (self.counterparty(instruction, party).ok()?, instruction.counterparty_reference().ok()?);
        Some(ProposalName::Reference(proposer, self.references.known(proposer, &forms).await.ok()?))
    }

    async fn proposal_name(&self, instruction: &Instruction, party: Party) -> Result<ProposalName, Problem> {
        if let Some(terms) = &instruction.terms {
            instruction.allow_only(&["terms"])?;
            return Ok(ProposalName::Terms(parsed("terms", terms)?));
        }
        let proposer = if instruction.action == InstructionAction::Withdraw {
            instruction.allow_only(&["reference"]).map(|()| party)?
        } else {
            instruction
                .allow_only(&["reference", "counterparty"])
                .and_then(|()| self.counterparty(instruction, party))?
        };
        Ok(ProposalName::Reference(proposer, self.references.known(proposer, &instruction.reference()?).await?))
    }

    /// The leg that the party pays, and the one that it receives.
    async fn legs(&self, instruction: &Instruction, party: Party) -> Result<[Leg; 2], Problem> {
        let other = self.counterparty(instruction, party)?;
        let given = self.leg("deliver", &instruction.deliver, party, other).await?;
        Ok([given, self.leg("receive", &instruction.receive, other, party).await?])
    }

    fn counterparty(&self, instruction: &Instruction, party: Party) -> Result<Party, Problem> {
        let other = self.names.party("counterparty", required("counterparty", instruction.counterparty.as_deref())?)?;
        if other == party { Err(Problem::bad_request("counterparty", "is the party itself")) } else { Ok(other) }
    }

    async fn leg(&self, field: &str, text: &Option<String>, payer: Party, receiver: Party) -> Result<Leg, Problem> {
        let (asset, quantity) = self.assets.read(field, required(field, text.as_deref())?, self.is_trial).await?;
        Ok(Leg { payer, receiver, asset, quantity })
    }
}

fn required<'a>(field: &str, text: Option<&'a str>) -> Result<&'a str, Problem> {
    text.ok_or_else(|| Problem::bad_request(field, "is missing"))
}
