//! Finds the party of a cancellation request (sese.020), and checks that the request describes that party's
//! instruction.
//!
//! Invariant: the party is never inferred from other uses of the `TxId`. Each firm chooses its own ids, so two firms
//! can use the same id.

use client::plain_text;
use ledger::{Leg, Party};
use proto::Problem;
use rusqlite::params;
use trades::{
    CancellationTarget, FileLine, IdentifierRole, IsoMessageDetails, LineOperation, TextAmount, is_currency_code,
};

use super::immediate::line_state::LineIdentity;
use super::lines::FileSession;
use super::repeats::FileIndex;
use crate::base::error::EngineError;

pub(super) const SCHEMA_SQL: &str = "
    CREATE TABLE messages (
        instruction TEXT, party TEXT, account TEXT, counterparty TEXT, given TEXT, received TEXT, PRIMARY KEY (instruction, party)
    ) WITHOUT ROWID;";

/// An instruction in the file that is being processed, with its names and amounts still unresolved.
struct UnresolvedInstruction {
    party: String,
    account: Option<String>,
    counterparty: String,
    delivered_and_received_amounts: [Option<TextAmount>; 2],
}

impl FileIndex {
    pub(super) fn record_message(&self, line: &FileLine) -> rusqlite::Result<()> {
        let (Some(keys), Ok(order)) = (&line.iso_details, &line.operation) else { return Ok(()) };
        let (party, counterparty, amounts) = match order {
            LineOperation::Instruction(it) => {
                (&it.party, it.counterparty.as_ref(), [it.amount_to_deliver.as_ref(), None])
            }
            LineOperation::Trade(it) => {
                (&it.party, Some(&it.counterparty), [Some(&it.amount_to_deliver), Some(&it.amount_to_receive)])
            }
            LineOperation::ReceiveFreeOfPayment { party, counterparty, amount_to_receive: receive } => {
                (party, Some(counterparty), [None, Some(receive)])
            }
            LineOperation::Cancellation { .. } => return Ok(()),
        };
        let [given, received] = amounts.map(|amount| amount.map(ToString::to_string));
        let row = params![plain_text(&keys.instruction_id), party, keys.account, counterparty, given, received];
        self.execute("INSERT OR IGNORE INTO messages VALUES (?, ?, ?, ?, ?, ?)", row).map(drop)
    }

    fn messages_with_instruction_id(&self, instruction: &str) -> rusqlite::Result<Vec<UnresolvedInstruction>> {
        let amount = |text: Option<String>| {
            text?
                .split_once(' ')
                .map(|(number, asset)| TextAmount { number: number.to_owned(), asset: asset.to_owned() })
        };
        let mut query = self.0.prepare_cached("SELECT * FROM messages WHERE instruction = ? LIMIT 1000")?;
        let rows = query.query_map([plain_text(instruction)], |row| {
            Ok(UnresolvedInstruction {
                party: row.get(1)?,
                account: row.get(2)?,
                counterparty: row.get(3)?,
                delivered_and_received_amounts: [row.get(4)?, row.get(5)?].map(amount),
            })
        });
        rows?.collect()
    }
}

impl FileSession {
    /// Determines the party that requests a cancellation. Uses the stated account owner if there is one. Otherwise
    /// looks up the account in the address book, then in the file's instructions, and finally falls back to the file's
    /// sender.
    pub(super) async fn cancelling_party(
        &self,
        keys: &IsoMessageDetails,
        stated: &CancellationTarget,
    ) -> Result<Party, Problem> {
        let names = self.planner.names();
        if let Some(owner) = &stated.party {
            return names.resolve_party("AcctOwnr", owner);
        }
        let mut accounts = keys.additional_identifiers.iter().filter(|it| it.role == IdentifierRole::Party);
        if let Some(party) = accounts.find_map(|it| names.address_book().party(&it.name).ok()) {
            return Ok(party);
        }
        let mut in_file = self.messages_with_same_id(keys).await?;
        in_file.retain(|it| it.account.is_some() && it.account == keys.account);
        match (in_file.as_slice(), self.possible_senders.as_slice()) {
            ([instruction], _) => names.resolve_party("AcctOwnr", &instruction.party),
            (_, [sender]) => Ok(*sender),
            _ => Err(Problem::bad_request(
                "AcctOwnr",
                "is missing, and the account does not identify a party: add it, or send the file with party=NAME",
            )),
        }
    }

    /// Fails if a cancellation request contradicts itself or the instruction that it cancels. The sender may then mean
    /// a different instruction, or a partial cancellation.
    pub(super) async fn check_cancellation_matches(
        &self,
        name: &LineIdentity,
        keys: &IsoMessageDetails,
    ) -> Result<(), EngineError> {
        let (party, legs) = (name.party, self.instructed_legs(name, keys).await?);
        keys.additional_identifiers
            .iter()
            .try_for_each(|further| self.check_identifier_matches_legs(&legs, party, further))?;
        let Some(stated) = keys.cancellation_target.as_deref().filter(|_| !legs.is_empty()) else { return Ok(()) };
        let differs = |field| {
            Err(Problem::bad_request(field, "differs from the instruction with this TxId: correct the request").into())
        };

        let mut securities: Vec<&Leg> =
            legs.iter().filter(|leg| legs.len() == 1 || !is_currency_code(leg.asset.symbol.as_str())).collect();
        for (field, amount, is_security) in
            [("TxDtls/SttlmQty or FinInstrmId", &stated.securities, true), ("TxDtls/SttlmAmt", &stated.cash, false)]
        {
            let Some(amount) = amount else { continue };
            let Leg { asset, quantity, .. } = self.planner.for_dry_run().resolve_leg(party, party, amount).await?;
            match legs.iter().find(|leg| (leg.asset, leg.quantity) == (asset, quantity)) {
                Some(leg) if is_security => securities = vec![leg],
                Some(_) => {}
                None => return differs(field),
            }
        }
        match (securities.as_slice(), stated.is_delivery) {
            ([leg], Some(delivers)) if delivers != (leg.payer == party) => differs("SctiesMvmntTp"),
            _ => Ok(()),
        }
    }

    /// Returns the instruction's legs from the queue, the ledger or this file. The result is empty if the instruction
    /// is not found.
    async fn instructed_legs(&self, name: &LineIdentity, keys: &IsoMessageDetails) -> Result<Vec<Leg>, EngineError> {
        if let Some(legs) = self
            .runner
            .instruction_service
            .file_change_processor()
            .instruction_legs(name.party, name.identifying_reference().clone())
            .await?
        {
            return Ok(legs);
        }
        if let Some(own_message) = self.runner.matcher.line_settlements().find_for_line(name, false).await? {
            return Ok(own_message.record.legs);
        }
        let (book, mut legs) = (self.planner.names().address_book(), Vec::new());
        let own_message = self
            .messages_with_same_id(keys)
            .await?
            .into_iter()
            .find(|it| book.party(&it.party).is_ok_and(|it| it == name.party));
        if let Some(message) = own_message
            && let Ok(other) = book.party(&message.counterparty)
        {
            for (amount, (payer, receiver)) in
                message.delivered_and_received_amounts.iter().zip([(name.party, other), (other, name.party)])
            {
                if let Some(amount) = amount {
                    legs.extend(self.planner.for_dry_run().resolve_leg(payer, receiver, amount).await);
                }
            }
        }
        Ok(legs)
    }

    async fn messages_with_same_id(&self, keys: &IsoMessageDetails) -> Result<Vec<UnresolvedInstruction>, Problem> {
        let instruction = keys.instruction_id.clone();
        self.with_index(move |index| index.messages_with_instruction_id(&instruction)).await
    }
}
