//! Integration tests of the desk's HTTP routes against an in-process ledger.
#![expect(clippy::unwrap_used, reason = "tests")]

mod fixture;

mod confinement;
mod dry_run;
mod amounts;
mod files;
mod history;
mod holds;
mod kept_files;
mod messages;
mod kept;
mod netting;
mod matching;
mod mappings;
mod instructions;
mod names;
mod once;
mod order;
mod page;
mod page_day;
mod page_review;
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
mod trust;
