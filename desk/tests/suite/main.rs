//! Integration tests of the desk's HTTP routes against an in-process ledger.
#![expect(clippy::unwrap_used, reason = "tests")]

mod fixture;

mod scoped_tokens;
mod controls;
mod dry_run;
mod amounts;
mod files;
mod history;
mod holds;
mod queued_files;
mod messages;
mod queued;
mod netting;
mod matching;
mod mappings;
mod instructions;
mod names;
mod idempotency;
mod order;
mod web_ui;
mod web_ui_day;
mod web_ui_review;
mod reads;
mod receipts;
mod references;
mod requests;
mod results;
mod rights;
mod search;
mod signing;
mod rotation;
mod policy_signing;
mod unsolicited;
mod statements;
mod stored;
mod stops;
mod calendar;
mod fairness;
mod swaps;
mod transfers;
mod changes;
mod trust;
