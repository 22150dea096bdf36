//! Carries out an instruction, once for its reference.
//!
//! ```text
//! the reference's turn ─► in the journal? ─no─► strategy ─► ledger ─► wait for the journal ─► the record
//!                              └─yes─► the same instruction? ─► the record, or a refusal
//! ```

use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::time::Duration;

use client::strategy::{Request, Unsettled};
use client::{Consistency, Shortage, Signer};
use ledger::{AssetType, EventKind, NoteId, Party, SettlementReference, Terms};
use proto::{Problem, ProblemKind};
use rest::HttpFailure;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::access_log::{AccessEntry, Requester};
use crate::desk::Desk;
use crate::fault::REFERENCE_TAKEN;
use crate::instruction::{Commitment, DeskOperation, Instruction, Resolution};
use crate::journal::ReferenceState;
use crate::record::SettlementRecord;
use crate::tokens::AccessToken;
use crate::view::SettlementView;

/// How long a caller waits for an answer. Longer than a strategy waits for funds or for a node.
const ANSWER_PATIENCE: Duration = Duration::from_secs(45);

/// Who asks.
#[derive(Debug)]
pub(crate) struct Principal {
    pub(crate) token: Arc<AccessToken>,
    pub(crate) requester: Requester,
}

/// An instruction that is under way. It goes on if this is dropped.
#[derive(Debug)]
pub(crate) struct PendingInstruction {
    task: JoinHandle<Result<SettlementView, HttpFailure>>,
    deadline: Instant,
}

impl PendingInstruction {
    /// Waits until the instruction is final.
    pub(crate) async fn answer(self) -> Result<SettlementView, HttpFailure> {
        let late = || Err(unknown("it has no outcome yet").into());
        timeout_at(self.deadline, self.task).await.ok().and_then(Result::ok).unwrap_or_else(late)
    }
}

impl Desk {
    /// Begins an instruction as soon as there is room. `index` is its place in the request.
    pub(crate) async fn instruct(
        self: Arc<Self>,
        by: Arc<Principal>,
        index: usize,
        instruction: Instruction,
    ) -> Result<PendingInstruction, HttpFailure> {
        let deadline = Instant::now() + ANSWER_PATIENCE;
        let room = timeout_at(deadline, Arc::clone(&self.under_way).acquire_owned()).await;
        let room = room.map_err(|_elapsed| Problem::overloaded(Duration::from_secs(1)))?;
        let task = seams::tasks::spawn(async move {
            let _room = room;
            self.logged(&by, index, &instruction).await
        });
        Ok(PendingInstruction { task, deadline })
    }

    async fn logged(
        &self,
        by: &Principal,
        index: usize,
        instruction: &Instruction,
    ) -> Result<SettlementView, HttpFailure> {
        self.access_log.write(&by.requester, &AccessEntry::Instruction { index, instruction })?;
        let began = Instant::now();
        let result = self.carry_out(&by.token, instruction).await;
        if result.is_ok() {
            self.pulse.answered(self.client.now(), began.elapsed());
        }
        let ended = result.as_ref().map(|(_, record)| record.transaction).map_err(|failure| failure.0.code);
        // the outcome stands, and the failure is logged
        drop(self.access_log.write(&by.requester, &AccessEntry::result(index, instruction, ended)));
        let (party, record) = result?;
        Ok(self.view(&record, Some(party)).await.map_err(unknown)?)
    }

    async fn carry_out(
        &self,
        token: &Arc<AccessToken>,
        instruction: &Instruction,
    ) -> Result<(Party, SettlementRecord), HttpFailure> {
        self.tokens.still_valid(token)?;
        let Resolution { party, operation } = self.resolve(instruction).await?;
        token.may_act_for(&party)?;
        let signer = self.names.signer(&party)?;
        let record = match operation {
            DeskOperation::Referenced(reference, commitment) => {
                match self.once(token, &signer, reference, &commitment).await {
                    Ok(record) => record,
                    Err(failure) => {
                        return Err(
                            Box::pin(self.with_mismatch(failure, self.meant_proposal(instruction, party))).await
                        );
                    }
                }
            }
            DeskOperation::Cancel(kind, name) => Box::pin(self.cancel(&signer, kind, &name)).await?,
        };
        Ok((party, record))
    }

    async fn once(
        &self,
        token: &AccessToken,
        signer: &Arc<dyn Signer>,
        reference: SettlementReference,
        commitment: &Commitment,
    ) -> Result<SettlementRecord, HttpFailure> {
        let party = signer.party();
        let turn = self.turns.of(*NoteId::of_reference(&party, &reference).as_bytes());
        let _turn = turn.lock().await;
        let record = match self.in_journal(party, &reference).await? {
            Some(record) => record,
            None => match self.commit(token, signer, &reference, commitment).await {
                Ok(()) => self.in_journal(party, &reference).await?.ok_or_else(|| unknown("the journal lacks it"))?,
                // another desk may have done the same, and have left no funds or no proposal for this attempt
                Err(failure) if failure.0.status == 409 => {
                    Box::pin(self.on_ledger(party, &reference)).await?.ok_or(failure)?
                }
                Err(failure) => return Err(failure),
            },
        };
        if stands_for(&record, &party, &reference, commitment) {
            return Ok(record);
        }
        let detail = format!(
            "{reference:?} stands for another instruction: see transaction {}",
            record.transaction,
            reference = reference.as_str()
        );
        Err(HttpFailure::numbered(REFERENCE_TAKEN, detail))
    }

    /// Returns when the journal has the commitment.
    async fn commit(
        &self,
        token: &AccessToken,
        signer: &Arc<dyn Signer>,
        reference: &SettlementReference,
        commitment: &Commitment,
    ) -> Result<(), HttpFailure> {
        let party = signer.party();
        match commitment {
            Commitment::Issue(leg) => {
                token.may_deliver(&party, &[*leg])?;
                Box::pin(self.issue_directly(signer, leg, reference)).await
            }
            Commitment::Pay(leg) => {
                let payment = Request::pay(party, leg.receiver, leg.asset, leg.quantity, 0);
                self.by_strategy(token, signer, payment, reference).await
            }
            Commitment::Propose(terms, expires_in) => {
                let turn = self.turns.of(*terms.id().as_bytes());
                let _turn = turn.lock().await;
                let proposal = Request::Propose { terms: terms.clone(), expires_at: self.expiry(*expires_in) };
                self.by_strategy(token, signer, proposal, reference).await
            }
            Commitment::Accept(terms) => {
                let proposal = self.to_accept(&party, terms).await?;
                self.by_strategy(token, signer, Request::Settle(proposal), reference).await
            }
        }
    }

    async fn by_strategy(
        &self,
        token: &AccessToken,
        signer: &Arc<dyn Signer>,
        request: Request,
        reference: &SettlementReference,
    ) -> Result<(), HttpFailure> {
        let (party, Terms { legs, .. }) = (signer.party(), request.terms());
        token.may_deliver(&party, legs)?;
        let paid: Vec<AssetType> = legs.iter().filter(|leg| leg.payer == party).map(|leg| leg.asset).collect();
        let settled = async { self.strategies.of(signer, &paid).await?.settle_as(request, reference.clone()).await };
        match settled.await {
            Ok(settled) => {
                // not dropped if this task is aborted, so that the next process finds the transaction
                let kept = ManuallyDrop::new(settled.kept);
                self.until_reached(settled.batch).await;
                drop(ManuallyDrop::into_inner(kept));
                Ok(())
            }
            Err(fault) => Err(Box::pin(self.unsettled(fault, &paid)).await),
        }
    }

    /// The failure of a request that pays these assets.
    pub(crate) async fn unsettled(&self, fault: Unsettled, paid: &[AssetType]) -> HttpFailure {
        if let (Unsettled::Shortage(Shortage::Insufficient { wanted, free, .. }), [asset]) = (&fault, paid)
            && let (Ok(wanted), Ok(free)) = (self.amount_text(asset, wanted).await, self.amount_text(asset, free).await)
        {
            return HttpFailure::numbered(
                fault.code(),
                format!("the party has to deliver {wanted}, and has {free} free"),
            );
        }
        match fault {
            Unsettled::Rejected(rejection) => rejection.into(),
            Unsettled::Refused(problem) => problem.into(),
            Unsettled::Unknown { .. } | Unsettled::Stopped => unknown(fault).into(),
            Unsettled::Shortage(_)
            | Unsettled::Build(_)
            | Unsettled::Signature(_)
            | Unsettled::Unfunded { .. }
            | Unsettled::NothingToFund
            | Unsettled::Unsupported(_)
            | Unsettled::TooManyOpen => HttpFailure::numbered(fault.code(), fault.to_string()),
        }
    }

    pub(crate) async fn in_journal(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        let reference = reference.clone();
        match self.journal.run(move |tables| tables.of_reference(&party, &reference)).await? {
            ReferenceState::Unused => Ok(None),
            ReferenceState::Given(record) => Ok(Some(*record)),
            ReferenceState::Forgotten(transaction) => Err(Problem::new(
                ProblemKind::OutcomeUnknown,
                format!(
                    "this reference was sent in transaction {transaction}, and the ledger forgot the outcome while the desk was \
                     down. It is never sent again: reconcile it with the counterparty"
                ),
            )),
        }
    }

    /// Asks the ledger for a reference that the journal does not have, or not yet.
    pub(crate) async fn on_ledger(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        let found = self.client.find_reference(&party, reference, Consistency::Linearizable).await?;
        let Some((event, head)) = found else { return Ok(None) };
        if event.parties().any(|named| self.names.is_followed(&named)) {
            self.until_reached(head.batch).await;
            if let Some(record) = self.in_journal(party, reference).await? {
                return Ok(Some(record));
            }
        }
        let Some(record) = SettlementRecord::after(None, &event, (&head).into()) else { return Ok(None) };
        self.brought_up_to_date(record).await.map(Some)
    }
}

/// Whether the reference was given to this very commitment.
fn stands_for(
    record: &SettlementRecord,
    party: &Party,
    reference: &SettlementReference,
    commitment: &Commitment,
) -> bool {
    let (kind, is_same) = match commitment {
        Commitment::Pay(leg) => (EventKind::Paid, record.legs == [*leg]),
        Commitment::Issue(leg) => (EventKind::Issued, record.legs == [*leg]),
        Commitment::Propose(terms, _) => (EventKind::Proposed, record.legs == terms.legs),
        Commitment::Accept(terms) => (EventKind::Settled, record.terms == Some(*terms)),
    };
    is_same && record.given_to(party, reference) == Some(kind)
}

/// The problem of an instruction that may have happened.
pub(crate) fn unknown(why: impl std::fmt::Display) -> Problem {
    Problem::new(
        ProblemKind::OutcomeUnknown,
        format!("{why}. Send the same instruction again: it happens at most once"),
    )
}
