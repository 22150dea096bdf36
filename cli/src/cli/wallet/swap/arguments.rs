//! Command-line arguments for single-transaction swaps.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use client::DecimalAmount;

use super::super::arguments::ReferenceOption;
use crate::cli::parsers;

#[derive(Debug, Subcommand)]
pub(in crate::cli::wallet) enum SwapCommand {
    /// Write an offer for a single-transaction swap, for the other party to `countersign`. No funds are locked
    Offer(OfferArguments),
    /// Verify and sign an offer, so that the offering party can `submit` it
    Countersign(CountersignArguments),
    /// Verify the acceptance of this party's offer, then sign and submit the swap
    Submit {
        /// Acceptance file written by `countersign`
        acceptance: PathBuf,
        #[command(flatten)]
        expected: ExpectedSwapOption,
    },
    /// Print the outcome of a countersigned swap
    Outcome {
        /// Acceptance file written by `countersign`
        acceptance: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(in crate::cli::wallet) struct OfferArguments {
    /// The counterparty, which must countersign the offer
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
    /// File to write the offer to. If the file already contains an offer of the same swap, that offer is renewed with
    /// the same reference and can still settle only once
    #[arg(long, short)]
    pub(super) output: PathBuf,
    /// Time until the offer expires, such as 2min [default: 1h, or the ledger's maximum if that is shorter]
    #[arg(long, value_name = "TIME", value_parser = parsers::parse_expiry)]
    pub(super) expires_in: Option<Duration>,
    #[command(flatten)]
    pub(super) given: ReferenceOption,
}

#[derive(Debug, Args)]
pub(in crate::cli::wallet) struct CountersignArguments {
    /// Offer file written by `offer`
    pub(super) offer: PathBuf,
    /// File to write the acceptance to
    #[arg(long, short)]
    pub(super) output: PathBuf,
    #[command(flatten)]
    pub(super) expected: ExpectedSwapOption,
    /// Refuse an offer that stays valid for longer than this. The offering party signs last, so it can settle or
    /// abandon the swap until the offer expires
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parsers::parse_expiry)]
    pub(super) expires_within: Duration,
    #[command(flatten)]
    pub(super) given: ReferenceOption,
}

#[derive(Debug, Args)]
pub(in crate::cli::wallet) struct ExpectedSwapOption {
    /// Sign only if the swap has this counterparty and these amounts to pay and receive. Without this option, `submit`
    /// signs the swap that this party offered. `countersign` then asks for confirmation in a terminal, and otherwise
    /// only shows the offer
    #[arg(long, num_args = 5, action = clap::ArgAction::Set, value_names = ["WITH", "PAY", "PAY_ASSET", "RECEIVE", "RECEIVE_ASSET"])]
    pub(super) expect: Vec<String>,
}
