//! The command line of a swap in one transaction.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use client::DecimalAmount;

use super::super::arguments::ReferenceOption;
use crate::cli::typed;

#[derive(Debug, Subcommand)]
pub(in crate::cli::wallet) enum SwapCommand {
    /// Write an offer of a swap in one transaction, for the other party to `countersign`. It locks nothing
    Offer(OfferArguments),
    /// Check an offer and sign it, for the party that made it to `submit`
    Countersign(CountersignArguments),
    /// Check the acceptance of an own offer, sign it and settle it
    Submit {
        /// File with the acceptance, as `countersign` wrote it
        acceptance: PathBuf,
        #[command(flatten)]
        expected: ExpectOption,
    },
    /// Print what became of a countersigned swap
    Outcome {
        /// File with the acceptance, as `countersign` wrote it
        acceptance: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(in crate::cli::wallet) struct OfferArguments {
    /// The party that is to countersign
    pub(super) with: String,
    /// Quantity that this party pays
    #[arg(allow_negative_numbers = true)]
    pub(super) pay: DecimalAmount,
    /// Asset that this party pays
    pub(super) pay_asset: String,
    /// Quantity that this party receives
    #[arg(allow_negative_numbers = true)]
    pub(super) receive: DecimalAmount,
    /// Asset that this party receives
    pub(super) receive_asset: String,
    /// File to write the offer to. If it has an offer of the same swap, that one is renewed with its reference, and settles only once
    #[arg(long, short)]
    pub(super) output: PathBuf,
    /// Time until the swap can no longer settle, such as 2min [default: 1h, or what the ledger allows]
    #[arg(long, value_name = "TIME", value_parser = typed::expiry)]
    pub(super) expires_in: Option<Duration>,
    #[command(flatten)]
    pub(super) given: ReferenceOption,
}

#[derive(Debug, Args)]
pub(in crate::cli::wallet) struct CountersignArguments {
    /// File with the offer, as `offer` wrote it
    pub(super) offer: PathBuf,
    /// File to write the acceptance to
    #[arg(long, short)]
    pub(super) output: PathBuf,
    #[command(flatten)]
    pub(super) expected: ExpectOption,
    /// Refuse an offer that is valid for longer: until it expires, the other party decides whether it settles
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = typed::expiry)]
    pub(super) expires_within: Duration,
    #[command(flatten)]
    pub(super) given: ReferenceOption,
}

#[derive(Debug, Args)]
pub(in crate::cli::wallet) struct ExpectOption {
    /// Sign only this swap: the other party, what this party pays, and what it receives. Without it, `submit` signs what this
    /// party has offered, and `countersign` asks at a terminal or else only shows the offer
    #[arg(long, num_args = 5, action = clap::ArgAction::Set, value_names = ["WITH", "PAY", "PAY_ASSET", "RECEIVE", "RECEIVE_ASSET"])]
    pub(super) expect: Vec<String>,
}
