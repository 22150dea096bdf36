//! The command line of `seriatim wallet`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use client::{DecimalAmount, ReferenceForms};
use ledger::note::{AssetName, DECIMALS_MAX};
use ledger::{Symbol, TermsId, TransactionId};

use super::{settle, swap};
use crate::cli::endpoints::NamedEndpoints;
use crate::cli::typed;

/// Act as one party: hold, issue, pay, propose and settle.
#[derive(Debug, Args)]
#[command(after_help = "\
Alice swaps 100 of her CASH for 5 of Bob's BOND:
  seriatim wallet keygen --key alice.key            (prints Alice's party; the same for bob.key)
  seriatim wallet --key alice.key issue CASH 1000
  seriatim wallet --key bob.key issue BOND 50
  seriatim wallet --key alice.key propose BOB 100 CASH@ALICE 5 BOND@BOB
  seriatim wallet --key bob.key proposals
  seriatim wallet --key bob.key accept TERMS
  seriatim wallet --key bob.key balance

The same in one transaction, by passing a file there and back:
  seriatim wallet --key alice.key offer BOB 100 CASH@ALICE 5 BOND@BOB -o offer.txt
  seriatim wallet --key bob.key countersign offer.txt -o accepted.txt --expect ALICE 5 BOND@BOB 100 CASH@ALICE
  seriatim wallet --key alice.key submit accepted.txt
  seriatim wallet outcome accepted.txt

Write a party as its key in hexadecimal, or as its address (`party1…`), which detects typing errors, or by its `name`,
such as \"Société Générale\", an LEI or a BIC. References and names that look the same are the same (docs/desk/overview.md).
Write an asset as SYMBOL@ISSUER, or as SYMBOL alone if the address book has it or this party issues it.
A number with a decimal point, such as 1000.50, counts whole units of an asset that its issuer has described (`describe`).
A number without one counts minor units. At a terminal, the wallet asks first if the asset has decimals.")]
pub(crate) struct WalletArguments {
    /// File with the party's private key
    #[arg(long, env = "SERIATIM_KEY", value_name = "FILE", default_value = "wallet.key", global = true)]
    pub(super) key: PathBuf,
    /// File with names of parties and assets [default: address-book.toml beside the key]
    #[arg(long, env = "SERIATIM_ADDRESS_BOOK", value_name = "FILE", global = true)]
    pub(super) address_book: Option<PathBuf>,
    #[command(flatten)]
    pub(super) endpoints: NamedEndpoints,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Do not ask whether a number without a decimal point is meant in minor units
    #[arg(long, visible_alias = "yes", global = true)]
    pub(super) minor_units: bool,
    #[command(subcommand)]
    pub(super) command: WalletCommand,
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct PartyFormat {
    /// Print the party as an address (`party1…`), which detects typing errors
    #[arg(long)]
    pub(super) address: bool,
}

#[derive(Debug, Clone, Args)]
pub(super) struct ReferenceOption {
    /// This party's own name for it, up to 140 bytes. Whoever sees the transaction reads it, and a second use is rejected, also of one that looks the same
    #[arg(long)]
    pub(super) reference: Option<ReferenceForms>,
}

#[derive(Debug, Subcommand)]
pub(super) enum WalletCommand {
    /// Create a key in the key file, which must not exist yet
    Keygen(PartyFormat),
    /// Print this party's public key
    #[command(alias = "address")]
    Party(PartyFormat),
    /// Print a pass, with which anybody can read this party's business on a private ledger until it expires
    ///
    /// Give it to a desk (POST /v1/passes), or send it to a node in the header Seriatim-Pass. It moves nothing, and cannot be
    /// revoked. The wallet's own commands need none.
    Pass {
        /// How long it is valid, at most 24h
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = crate::cli::typed::expiry)]
        valid_for: std::time::Duration,
    },
    /// Print what this party holds
    Balance,
    /// Issue a quantity of an asset of this party
    Issue {
        /// The asset's symbol
        symbol: Symbol,
        /// Quantity to issue
        #[arg(allow_negative_numbers = true)]
        quantity: DecimalAmount,
        /// Party that receives it [default: this party]
        #[arg(long)]
        to: Option<String>,
        #[command(flatten)]
        given: ReferenceOption,
    },
    /// Give an asset of this party a name and decimals, for ever
    Describe {
        /// The asset's symbol
        symbol: Symbol,
        /// Its name, such as "US dollar"
        name: AssetName,
        /// One whole unit is ten to this power minor units
        #[arg(long, value_parser = clap::value_parser!(u8).range(..=i64::from(DECIMALS_MAX)))]
        decimals: u8,
    },
    /// Add a party (`name bob party1…`) or an asset (`name USD@bank`) to the address book, or list it
    #[command(alias = "names")]
    Name {
        /// The party's name, or SYMBOL@ISSUER
        name: Option<String>,
        /// The party's address or key
        party: Option<String>,
    },
    /// Destroy a quantity of an asset that this party issued and now holds
    Redeem {
        /// The asset's symbol
        symbol: Symbol,
        /// Quantity to destroy
        #[arg(allow_negative_numbers = true)]
        quantity: DecimalAmount,
    },
    /// Pay another party
    Transfer {
        /// The party to pay
        to: String,
        /// Quantity to pay
        #[arg(allow_negative_numbers = true)]
        quantity: DecimalAmount,
        /// The asset to pay
        asset: String,
        #[command(flatten)]
        given: ReferenceOption,
    },
    /// Propose a swap and lock what this party pays
    Propose {
        /// The party that is to accept the terms
        with: String,
        /// Quantity that this party pays
        #[arg(allow_negative_numbers = true)]
        pay: DecimalAmount,
        /// Asset that this party pays
        pay_asset: String,
        /// Quantity that this party receives
        #[arg(allow_negative_numbers = true)]
        receive: DecimalAmount,
        /// Asset that this party receives
        receive_asset: String,
        /// Time until the proposal expires and can no longer settle, such as 2min; a number without a unit means seconds
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = typed::expiry)]
        expires_in: Duration,
        #[command(flatten)]
        given: ReferenceOption,
    },
    /// List the open proposals that name this party
    #[command(alias = "list-proposals")]
    Proposals,
    /// Accept a proposal and settle it
    Accept {
        /// Id of the terms, as `proposals` shows it
        terms: TermsId,
        #[command(flatten)]
        given: ReferenceOption,
    },
    /// Reject a proposal, which returns everything locked to it to the owners
    Reject {
        /// Id of the terms, as `proposals` shows it
        terms: TermsId,
    },
    /// Take back what this party locked to a proposal
    Withdraw {
        /// Id of the terms
        terms: TermsId,
    },
    /// Take back what this party locked to a proposal that has expired
    Expire {
        /// Id of the terms
        terms: TermsId,
    },
    #[command(flatten)]
    Swap(swap::SwapCommand),
    /// Settle a file of trades or payments: CSV, or ISO 20022
    Settle(settle::SettleArguments),
    /// Print every transaction that changed what this party holds, oldest first, as far back as history is kept
    History,
    /// Print the payment or the terms with a reference
    Find {
        /// The reference
        reference: ReferenceForms,
        /// The party whose reference it is [default: this party]
        #[arg(long, value_name = "PARTY")]
        of: Option<String>,
    },
    /// Print whether terms are open, settled, withdrawn, rejected or expired
    Terms {
        /// Id of the terms
        id: TermsId,
    },
    /// Print the outcome of a transaction
    Transaction {
        /// Id of the transaction
        id: TransactionId,
    },
    /// Fetch the proof of a settlement as it stands, for `seriatim verify proof`
    Proof {
        /// The settlement's reference
        #[arg(required_unless_present = "terms")]
        reference: Option<ReferenceForms>,
        /// The party whose reference it is [default: this party]
        #[arg(long, value_name = "PARTY", requires = "reference")]
        of: Option<String>,
        /// Id of the terms, instead of a reference
        #[arg(long, value_name = "ID", conflicts_with = "reference")]
        terms: Option<TermsId>,
        /// File to write the proof to
        #[arg(long, short)]
        output: PathBuf,
    },
    /// Fetch a transaction's receipt, for `seriatim verify receipt`
    Receipt {
        /// Id of the transaction
        id: TransactionId,
        /// File to write the receipt to
        #[arg(long, short)]
        output: PathBuf,
        /// Write JSON that also has the transaction, so that the receipt proves its legs and references
        #[arg(long)]
        with_transaction: bool,
    },
}
