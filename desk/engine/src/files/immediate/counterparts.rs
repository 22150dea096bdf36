//! Finds the counterparty's side of a settlement message. Searches the same file, and the recent proposals and payments
//! that existed when the file arrived.
//!
//! Identical instructions for a trade are paired in order: a party's first with the counterparty's first, its second
//! with the second, and so on.

use borsh::BorshDeserialize;
use client::plain_text;
use ledger::identifier::canonical_bytes;
use ledger::{EventKind, Leg, Party, SettlementReference};
use rusqlite::types::Type;
use rusqlite::{OptionalExtension, Params, Result, Row, params};
use trades::{CalendarDay, TradeDifference};

use super::line_state::{LineIdentity, references_used_by};
use super::matching::first_difference;
use crate::files::planned::PlannedLine;
use crate::files::repeats::{FileIndex, LineEffect, RelatedLines, content_hash, hash_legs, to_sql_integer};
use crate::model::calendar::DeskTimeZone;
use crate::model::record::{SettlementRecord, SettlementStatus};

pub(in crate::files) const SCHEMA_SQL: &str = "
    -- `terms` are the legs, the date and the kind of quantity; `rank` counts a party's equal instructions for a trade
    CREATE TABLE sides (
        line INTEGER, party BLOB, other BLOB, trade TEXT, terms BLOB, rank INTEGER, instruction TEXT,
        content BLOB, moves BLOB, legs BLOB, date TEXT, is_face_amount INTEGER
    );
    CREATE INDEX sides_by_trade ON sides (trade, party, terms, rank);
    CREATE INDEX sides_by_other ON sides (trade, other);
    CREATE INDEX sides_by_instruction ON sides (instruction, party);
    CREATE INDEX sides_by_moves ON sides (moves, party);
    CREATE TABLE proposed (party BLOB, other BLOB, trade TEXT, moves BLOB);
    CREATE INDEX proposed_by_moves ON proposed (moves, party);
    CREATE INDEX proposed_by_trade ON proposed (trade, other);
    CREATE TABLE paid (moves BLOB, day TEXT, reference TEXT);
    CREATE INDEX paid_by_moves ON paid (moves, day);";

/// The maximum number of instructions that one query examines when it searches for the counterparty's side of a trade.
const COUNTERPART_CANDIDATES_MAX: u32 = 100;

/// The result of searching for the counterparty's side of a message.
#[derive(Debug, Clone)]
pub(in crate::files) enum CounterpartMatch {
    /// Another message in the file has matching terms.
    MatchingTerms { line: u64, instruction: SettlementReference, related_lines: RelatedLines },
    /// Another unpaired message in the file has the same trade reference but different terms.
    DifferentTerms { line: u64, mismatch: TradeDifference, legs: Vec<Leg>, date: String },
    /// The counterparty has instructed the same legs under a different reference. Contains that reference.
    DifferentReference(String),
    /// A party other than the expected counterparty has proposed a trade to the message's party under the same
    /// reference.
    UnexpectedProposer(Party),
}

/// One party's side of a trade, as stored in the `sides` table.
struct IndexedTradeSide {
    line_number: u64,
    party: Party,
    counterparty: Party,
    trade_reference: String,
    terms_hash: [u8; 32],
    rank_among_duplicates: i64,
    instruction_reference: String,
    content_hash: [u8; 32],
    legs_hash: [u8; 32],
    legs: Vec<Leg>,
    settlement_date: String,
    is_face_amount: bool,
}

impl FileIndex {
    /// Adds a message to the index, unless its instruction is already indexed.
    pub(in crate::files) fn record_side(&self, line: &PlannedLine) -> Result<()> {
        let (Ok(plan), Some(keys), [name]) = (&line.plan, &line.iso_message, line.identities.as_slice()) else {
            return Ok(());
        };
        let mut parties = plan.legs.iter().flat_map(|leg| [leg.payer, leg.receiver]);
        let Some(counterparty) = parties.find(|party| *party != name.party) else { return Ok(()) };
        if self.find_side(name)?.is_some() {
            return Ok(());
        }
        let date = keys.settlement_date.map(|day| day.to_string()).unwrap_or_default();
        let row = params![
            to_sql_integer(line.line_number),
            name.party.as_bytes(),
            counterparty.as_bytes(),
            plain_text(name.trade_reference.as_str()),
            hash_legs(&plan.legs, &format!("{date} {}", keys.is_face_amount)),
            plain_text(name.identifying_reference().as_str()),
            content_hash(line),
            hash_legs(&plan.legs, ""),
            canonical_bytes(&plan.legs),
            date,
            keys.is_face_amount,
        ];
        let insert = "INSERT INTO sides VALUES (?1, ?2, ?3, ?4, ?5,
            coalesce((SELECT max(rank) FROM sides WHERE trade = ?4 AND party = ?2 AND terms = ?5), 0) + 1, ?6, ?7, ?8, ?9, ?10, ?11)";
        self.execute(insert, row).map(drop)
    }

    /// Adds an open proposal or a payment to the index.
    pub(in crate::files) fn record_settlement(&self, record: &SettlementRecord, zone: DeskTimeZone) -> Result<()> {
        for leg in &record.legs {
            let Some(reference) = references_used_by(record, &leg.payer).next() else { continue };
            let legs_hash = hash_legs(&record.legs, "");
            if record.event_kind == EventKind::Paid {
                let day = zone.date_at(record.time).to_string();
                self.execute("INSERT INTO paid VALUES (?, ?, ?)", params![legs_hash, day, reference.as_str()])?;
            } else if record.status() == SettlementStatus::Open {
                let trade = plain_text(reference.as_str().split(" (part ").next().unwrap_or_default());
                let row = params![leg.payer.as_bytes(), leg.receiver.as_bytes(), trade, legs_hash];
                self.execute("INSERT INTO proposed VALUES (?, ?, ?, ?)", row)?;
            }
        }
        Ok(())
    }

    /// Removes the earliest indexed payment that matches `leg` on or after the day `from`, and returns its reference.
    pub(in crate::files) fn take_matching_payment(&self, leg: &Leg, from: CalendarDay) -> Result<Option<String>> {
        let take =
            "DELETE FROM paid WHERE rowid = (SELECT rowid FROM paid WHERE moves = ? AND day >= ? ORDER BY day LIMIT 1)
                    RETURNING reference";
        self.0
            .prepare_cached(take)?
            .query_row(params![hash_legs(&[*leg], ""), from.to_string()], |row| row.get(0))
            .optional()
    }

    /// The parties that have an instruction with this reference in the file.
    pub(in crate::files) fn instructing_parties(&self, instruction: &str) -> Result<Vec<Party>> {
        Ok(
            self.query_sides("instruction = ?", [plain_text(instruction)])?
                .into_iter()
                .map(|side| side.party)
                .collect(),
        )
    }

    /// Finds the file line that cancels, holds or postpones a party's proposal, and returns it with the proposal's
    /// instruction id. A proposal from a table row or an older desk version has no instruction id, so it is found by
    /// its trade reference.
    pub(in crate::files) fn find_blocking_line(
        &self,
        party: &Party,
        trade: &str,
        instruction: Option<String>,
    ) -> Result<Option<(String, (u64, LineEffect))>> {
        let instructions = match instruction {
            Some(instruction) => vec![instruction],
            None => {
                let sides = self.query_sides("trade = ? AND party = ?", params![trade, party.as_bytes()])?;
                sides.into_iter().map(|side| side.instruction_reference).chain([trade.to_owned()]).collect()
            }
        };
        for instruction in instructions {
            if let Some(stop) = self.lines_with_reference(&instruction, party, &[0; 32])?.blocking_line {
                return Ok(Some((instruction, stop)));
            }
        }
        Ok(None)
    }

    pub(in crate::files) fn find_counterpart(&self, name: &LineIdentity) -> Result<Option<CounterpartMatch>> {
        let Some(own_side) = self.find_side(name)? else { return Ok(None) };
        if let Some(equal) = self.find_paired_side(&own_side)? {
            let counterpart_related_lines =
                self.lines_with_reference(&equal.instruction_reference, &equal.party, &equal.content_hash)?;
            let instruction = equal.instruction_reference.parse().map_err(|fault| conversion_error(Box::new(fault)))?;
            return Ok(Some(CounterpartMatch::MatchingTerms {
                line: equal.line_number,
                instruction,
                related_lines: counterpart_related_lines,
            }));
        }
        let (party, counterparty) = (own_side.party.as_bytes(), own_side.counterparty.as_bytes());
        let mut opposing_sides =
            self.query_sides("trade = ? AND party = ?", params![own_side.trade_reference, counterparty])?;
        opposing_sides.extend(self.query_sides("trade = ? AND other = ?", params![own_side.trade_reference, party])?);
        // Require both parties to match unless the message has a common id (`CmonId`), because unrelated firms may use
        // the same instruction ids.
        opposing_sides.retain(|side| {
            name.has_common_trade_id || (side.party, side.counterparty) == (own_side.counterparty, own_side.party)
        });
        if let Some(side) = self.first_unpaired_side(opposing_sides)? {
            let mismatch = match side.legs_hash == own_side.legs_hash {
                true if side.is_face_amount != own_side.is_face_amount => TradeDifference::UnitsVersusFaceAmount,
                true if side.settlement_date == own_side.settlement_date => return Ok(None),
                _ => first_difference(&own_side.party, &own_side.legs, &side.legs),
            };
            return Ok(Some(CounterpartMatch::DifferentTerms {
                line: side.line_number,
                mismatch,
                legs: side.legs,
                date: side.settlement_date,
            }));
        }
        self.find_near_match(&own_side)
    }

    fn find_near_match(&self, own_side: &IndexedTradeSide) -> Result<Option<CounterpartMatch>> {
        let (party, counterparty) = (own_side.party.as_bytes(), own_side.counterparty.as_bytes());
        let same_legs = self.query_sides("moves = ? AND party = ?", params![own_side.legs_hash, counterparty])?;
        if let Some(side) =
            self.first_unpaired_side(same_legs)?.filter(|side| side.trade_reference != own_side.trade_reference)
        {
            return Ok(Some(CounterpartMatch::DifferentReference(side.trade_reference)));
        }
        // Exclude proposals that another message in the file refers to.
        let query = "SELECT trade FROM (SELECT trade FROM proposed WHERE moves = ?1 AND party = ?2 LIMIT ?4) AS open
                     WHERE NOT EXISTS (SELECT 1 FROM sides WHERE sides.trade = open.trade AND sides.party = ?3)";
        let row = params![own_side.legs_hash, counterparty, party, COUNTERPART_CANDIDATES_MAX];
        if let Some(trade) = self.0.prepare_cached(query)?.query_row(row, |row| row.get(0)).optional()? {
            return Ok(Some(CounterpartMatch::DifferentReference(trade)));
        }
        let mut query =
            self.0.prepare_cached("SELECT party FROM proposed WHERE trade = ? AND other = ? AND party != ?")?;
        let third = query
            .query_row(params![own_side.trade_reference, party, counterparty], |row| decode_column(row, 0))
            .optional()?;
        Ok(third.map(CounterpartMatch::UnexpectedProposer))
    }

    fn first_unpaired_side(&self, sides: Vec<IndexedTradeSide>) -> Result<Option<IndexedTradeSide>> {
        for side in sides {
            let stop =
                self.lines_with_reference(&side.instruction_reference, &side.party, &side.content_hash)?.blocking_line;
            if !matches!(stop, Some((_, LineEffect::CancelsInstruction))) && self.find_paired_side(&side)?.is_none() {
                return Ok(Some(side));
            }
        }
        Ok(None)
    }

    fn find_paired_side(&self, side: &IndexedTradeSide) -> Result<Option<IndexedTradeSide>> {
        let key =
            params![side.trade_reference, side.counterparty.as_bytes(), side.terms_hash, side.rank_among_duplicates];
        Ok(self.query_sides("trade = ? AND party = ? AND terms = ? AND rank = ?", key)?.pop())
    }

    fn find_side(&self, name: &LineIdentity) -> Result<Option<IndexedTradeSide>> {
        let key = params![plain_text(name.identifying_reference().as_str()), name.party.as_bytes()];
        Ok(self.query_sides("instruction = ? AND party = ?", key)?.pop())
    }

    fn query_sides(&self, condition: &str, values: impl Params) -> Result<Vec<IndexedTradeSide>> {
        let side = |row: &Row<'_>| {
            Ok(IndexedTradeSide {
                line_number: row.get::<_, i64>(0)?.unsigned_abs(),
                party: decode_column(row, 1)?,
                counterparty: decode_column(row, 2)?,
                trade_reference: row.get(3)?,
                terms_hash: row.get(4)?,
                rank_among_duplicates: row.get(5)?,
                instruction_reference: row.get(6)?,
                content_hash: row.get(7)?,
                legs_hash: row.get(8)?,
                legs: decode_column(row, 9)?,
                settlement_date: row.get(10)?,
                is_face_amount: row.get(11)?,
            })
        };
        let query = format!("SELECT * FROM sides WHERE {condition} LIMIT {COUNTERPART_CANDIDATES_MAX}");
        self.0.prepare_cached(&query)?.query_map(values, side)?.collect()
    }
}

fn decode_column<T: BorshDeserialize>(row: &Row<'_>, column: usize) -> Result<T> {
    T::try_from_slice(&row.get::<_, Vec<u8>>(column)?).map_err(|fault| conversion_error(Box::new(fault)))
}

fn conversion_error(fault: Box<dyn std::error::Error + Send + Sync>) -> rusqlite::Error {
    rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, fault)
}
