//! The command line of `seriatim wallet`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use client::party_file::KeySource;
use client::{DecimalAmount, ReferenceForms};
use ledger::note::{AssetName, DECIMALS_MAX};
use ledger::{Symbol, TermsId, TransactionId};

use super::issuer::IssuerCommand;
use super::policy::{PolicyCommand, PolicyEdit, RotateArguments};
use super::request::RequestCommand;
use super::settle;
use super::swap::SwapCommand;
use crate::cli::endpoints::EndpointsWithLedgerName;
use crate::cli::parsers;

/// Issue, transfer and swap assets with one party's key.
#[derive(Debug, Args)]
#[command(after_help = "\
Alice swaps 100 of her CASH for 5 of Bob's BOND:
  seriatim wallet keygen --key alice.key            # prints Alice's public key; repeat for Bob
  seriatim wallet --key alice.key issue CASH 1000
  seriatim wallet --key bob.key issue BOND 50
  seriatim wallet --key alice.key propose BOB 100 CASH@ALICE 5 BOND@BOB
  seriatim wallet --key bob.key proposals
  seriatim wallet --key bob.key accept TERMS
  seriatim wallet --key bob.key balance

The same swap in one transaction, by exchanging files:
  seriatim wallet --key alice.key offer BOB 100 CASH@ALICE 5 BOND@BOB -o offer.txt
  seriatim wallet --key bob.key countersign offer.txt -o accepted.txt \\
      --expect ALICE 5 BOND@BOB 100 CASH@ALICE
  seriatim wallet --key alice.key submit accepted.txt
  seriatim wallet --key bob.key outcome accepted.txt

Specify a party by its hexadecimal key, its checksummed address (`party1…`), or its name in the
address book, such as \"Société Générale\", an LEI or a BIC. References and names that differ only
in look-alike characters are treated as equal (see docs/desk/api.md). Specify an asset as
SYMBOL@ISSUER, or as SYMBOL alone if it is in the address book or this party issues it.

An amount with a decimal point, such as 1000.50, is in major units (such as dollars), and requires
that the issuer has set the asset's decimals with `describe`. An amount without a decimal point is
in minor units: with two decimals, `1000 USD` is 10.00 USD, whereas a desk reads 1000.00 USD. If
the asset has decimals, the wallet warns about such an amount, and in a terminal asks you to confirm
it. To state that you mean minor units, write `1000 USD --minor-units`.

Interrupting a command does not cancel a transaction that it has submitted. Use --reference, so that
you can safely run the command again.")]
pub(crate) struct WalletArguments {
    /// The party's key file or party file. After a key rotation, NAME.key refers to the keys listed in NAME.party
    #[arg(
        long,
        alias = "key-file",
        env = "SERIATIM_KEY",
        value_name = "FILE",
        default_value = "wallet.key",
        global = true
    )]
    pub(super) key: PathBuf,
    /// An additional key for this command: a key file or a PKCS#11 URI. Can be repeated
    #[arg(long, value_name = "KEY", global = true)]
    pub(super) sign_with: Vec<KeySource>,
    /// Instead of submitting, write a request file for officers to sign on their own machines (see `request`)
    #[arg(long, value_name = "FILE", global = true)]
    pub(super) prepare: Option<PathBuf>,
    /// How long a prepared transaction stays valid [default: 12h, or the ledger's maximum if that is shorter]
    #[arg(long, value_name = "TIME", value_parser = parsers::parse_expiry, global = true)]
    pub(super) submit_within: Option<Duration>,
    /// Address book file with the names of parties and assets [default: address-book.toml next to the key file]
    #[arg(long, env = "SERIATIM_ADDRESS_BOOK", value_name = "FILE", global = true)]
    pub(super) address_book: Option<PathBuf>,
    #[command(flatten)]
    pub(super) endpoints: EndpointsWithLedgerName,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Confirm that amounts without a decimal point are in minor units, so that the wallet does not warn or prompt
    #[arg(long, global = true)]
    pub(super) minor_units: bool,
    /// Do not ask for confirmation before signing a request, reapplying policy changes, removing parties from an
    /// issuer's lists, or using minor units or an unissued asset
    #[arg(long, global = true)]
    pub(super) yes: bool,
    #[command(subcommand)]
    pub(super) command: WalletCommand,
}

impl WalletArguments {
    /// Whether the command submits a transaction and prints its outcome. False for `wallet settle`, which reports on a
    /// whole trade file.
    pub(crate) const fn submits_transaction(&self) -> bool {
        self.command.signs_without_counterparty()
            || self.command.signs_policy_change()
            || matches!(
                self.command,
                WalletCommand::Expire { .. }
                    | WalletCommand::Swap(SwapCommand::Submit { .. })
                    | WalletCommand::Request(RequestCommand::Submit { .. })
                    | WalletCommand::Policy(PolicyCommand::Change(PolicyEdit::Complete { .. }))
            )
    }

    /// Refuses `--prepare` and `--submit-within` for commands that would ignore them.
    pub(super) fn check_prepare_flags(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.prepare.is_none() || self.command.signs_transaction() || self.command.signs_policy_change(),
            "this command cannot be prepared, and did nothing: --prepare is for commands that sign one transaction or \
             policy change"
        );
        anyhow::ensure!(
            self.submit_within.is_none() || (self.prepare.is_some() && self.command.signs_without_counterparty()),
            "--submit-within requires --prepare, and does not apply to policy changes or offers: omit it"
        );
        Ok(())
    }
}

impl WalletCommand {
    /// Whether the command signs a single transaction, which requires a quorum of the party's spend keys.
    pub(super) const fn signs_transaction(&self) -> bool {
        self.signs_without_counterparty()
            || matches!(self, Self::Swap(SwapCommand::Countersign(_) | SwapCommand::Submit { .. }))
    }

    const fn signs_without_counterparty(&self) -> bool {
        matches!(
            self,
            Self::Issue { .. }
                | Self::Describe { .. }
                | Self::Redeem { .. }
                | Self::Transfer { .. }
                | Self::Propose { .. }
                | Self::Accept { .. }
                | Self::Reject { .. }
                | Self::Withdraw { .. }
                | Self::Issuer(IssuerCommand::Force(_))
                | Self::Issuer(IssuerCommand::Control(_))
        )
    }

    const fn signs_policy_change(&self) -> bool {
        use PolicyEdit::{Recover, Set, Veto};
        matches!(
            self,
            Self::Rotate(_)
                | Self::Request(RequestCommand::Cancel { .. })
                | Self::Policy(PolicyCommand::Change(Set(_) | Recover { .. } | Veto))
        )
    }
}

fn parse_proposal_terms(text: &str) -> Result<TermsId, String> {
    text.parse().map_err(|fault| format!("{fault}. `seriatim wallet proposals` lists each reference with its terms id"))
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct PartyFormat {
    /// Print the party as an address (`party1…`), whose checksum detects typing errors
    #[arg(long)]
    pub(super) address: bool,
}

#[derive(Debug, Clone, Args)]
pub(super) struct ReferenceOption {
    /// This party's identifier for the settlement, up to 140 bytes, visible to anyone who can read the transaction.
    /// Reusing it, or one that looks identical, fails: with error 214 for a repeat, and otherwise with 419
    #[arg(long)]
    pub(super) reference: Option<ReferenceForms>,
}

impl ReferenceOption {
    /// Returns the reference in the spelling that a new settlement uses.
    pub(super) fn for_new(&self) -> anyhow::Result<Option<ledger::SettlementReference>> {
        let reference = self.reference.as_ref().map(ReferenceForms::for_new).transpose();
        Ok(reference.map_err(|fault| anyhow::anyhow!("the reference {fault}"))?.cloned())
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum WalletCommand {
    /// Create a key in the key file, which must not exist yet
    Keygen(PartyFormat),
    /// Print this party's id, which is its first public key and never changes
    #[command(alias = "address")]
    Party(PartyFormat),
    /// Print a read credential, which lets its holder read this party's data on a private ledger until it expires
    ///
    /// Give the credential to a desk (POST /v1/passes), or send it to a node in the Seriatim-Pass header. It cannot
    /// move funds, and only a change of the party's policy revokes it. The wallet's own commands do not need one.
    #[command(visible_alias = "read-credential")]
    Pass {
        /// How long the credential is valid, at most 24h
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = crate::cli::parsers::parse_expiry)]
        valid_for: std::time::Duration,
    },
    /// Print this party's balances
    Balance,
    /// Issue a quantity of an asset, with this party as the issuer
    Issue {
        /// The asset's symbol
        symbol: Symbol,
        /// Quantity to issue
        #[arg(allow_negative_numbers = true)]
        quantity: DecimalAmount,
        /// Party that receives the issued quantity [default: this party]
        #[arg(long)]
        to: Option<String>,
        #[command(flatten)]
        given: ReferenceOption,
    },
    /// Set the name and decimals of an asset that this party issues. They cannot be changed later
    Describe {
        /// The asset's symbol
        symbol: Symbol,
        /// The asset's name, such as "US dollar"
        name: AssetName,
        /// Number of decimal places. For example, 2 means that one whole unit is 100 minor units
        #[arg(long, value_parser = clap::value_parser!(u8).range(..=i64::from(DECIMALS_MAX)))]
        decimals: u8,
    },
    /// Add a party (`name bob party1…`), an asset (`name USD@bank`) or a policy key (`name ann ed25519:…`) to the
    /// address book, or list its entries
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
        #[command(flatten)]
        given: ReferenceOption,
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
    /// Propose a swap and lock this party's funds for it
    Propose {
        /// The counterparty, which must accept the proposal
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
        /// Time until the proposal expires and can no longer settle, such as 2min; a number without a unit means
        /// seconds [default: 1h, counted from the request's expiry with --prepare]
        #[arg(long, value_name = "TIME", value_parser = parsers::parse_expiry)]
        expires_in: Option<Duration>,
        #[command(flatten)]
        given: ReferenceOption,
    },
    /// List the open proposals that involve this party
    #[command(alias = "list-proposals")]
    Proposals,
    /// Accept a proposal and settle it
    Accept {
        /// Id of the terms, as `proposals` shows it
        #[arg(value_parser = parse_proposal_terms)]
        terms: TermsId,
        #[command(flatten)]
        given: ReferenceOption,
    },
    /// Reject a proposal and return its locked funds to their owners
    Reject {
        /// Id of the terms, as `proposals` shows it
        #[arg(value_parser = parse_proposal_terms)]
        terms: TermsId,
    },
    /// Withdraw from a proposal and unlock this party's funds
    Withdraw {
        /// Id of the terms
        #[arg(value_parser = parse_proposal_terms)]
        terms: TermsId,
    },
    /// Unlock this party's funds from an expired proposal
    Expire {
        /// Id of the terms
        #[arg(value_parser = parse_proposal_terms)]
        terms: TermsId,
    },
    #[command(flatten)]
    Swap(SwapCommand),
    /// Settle the trades or payments in a CSV, spreadsheet or ISO 20022 file
    Settle(settle::SettleArguments),
    /// Replace this party's key with a new one, keeping its id and holdings
    Rotate(RotateArguments),
    /// Show or change the keys that act for a party: m-of-n signing, recovery keys and read-only keys
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Create an issuer with controls, freeze holders, pause assets, force transfers and list holders
    #[command(subcommand)]
    Issuer(IssuerCommand),
    /// Review, sign and submit a request file written by --prepare
    #[command(subcommand)]
    Request(RequestCommand),
    /// Print every retained transaction that changed this party's holdings, oldest first
    History,
    /// Look up a payment or terms by reference
    Find {
        /// The reference to look up
        reference: ReferenceForms,
        /// The party that owns the reference [default: this party]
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
    /// Fetch a proof of a settlement's current state, for `seriatim verify proof`
    Proof {
        /// The settlement's reference
        #[arg(required_unless_present = "terms")]
        reference: Option<ReferenceForms>,
        /// The party that owns the reference [default: this party]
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
        /// Write the receipt as JSON and include the transaction, so that the receipt also proves the legs and
        /// references
        #[arg(long)]
        with_transaction: bool,
    },
}
