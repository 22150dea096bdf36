//! The options with which `verify receipt` and `verify proof` are told what to expect, and how to name parties.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use client::verdict::{ExpectedAmount, ProofVerdict, SettlementExpectation};
use client::{AddressBook, DecimalAmount, ReferenceForms, quoted_text};

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ExpectedState {
    Settled,
    Proposed,
    Rejected,
    Withdrawn,
    Expired,
    Committed,
    Failed,
}

/// What the file should prove.
#[derive(Debug, Args)]
pub(super) struct ExpectationArguments {
    /// Exit with 1 unless this is the verdict. `committed` and `failed` are about the transaction, whatever it does
    #[arg(long, value_name = "VERDICT", ignore_case = true)]
    expect: Option<ExpectedState>,
    /// Exit with 1 if the file states anything that cannot be checked, such as a name that your address book lacks
    #[arg(long)]
    pub(super) strict: bool,
    /// With --expect: a leg, such as `--leg alice bob 1000.50 USD`. Repeat it for every leg: the settlement must have exactly these
    #[arg(long, num_args = 4, value_names = ["PAYER", "RECEIVER", "AMOUNT", "ASSET"], requires = "expect")]
    leg: Vec<String>,
    /// The amounts of --leg count minor units, so the file need not prove the assets' decimals
    #[arg(long, requires = "leg")]
    minor_units: bool,
    /// Judge only the settlement with this reference; a transaction may carry hundreds
    #[arg(long, allow_hyphen_values = true)]
    reference: Option<ReferenceForms>,
    /// The party whose reference it has to be [default: any]
    #[arg(long, value_name = "PARTY", requires = "reference")]
    of: Option<String>,
    /// File with names of parties and assets [default: address-book.toml, if it is there]
    #[arg(long, env = "SERIATIM_ADDRESS_BOOK", value_name = "FILE")]
    address_book: Option<PathBuf>,
}

impl ExpectationArguments {
    pub(super) const fn has_state(&self) -> bool {
        self.expect.is_some()
    }

    pub(super) const fn has_legs(&self) -> bool {
        !self.leg.is_empty()
    }

    pub(super) const fn has_reference(&self) -> bool {
        self.reference.is_some()
    }

    pub(super) fn book_path(&self) -> &Path {
        self.address_book.as_deref().unwrap_or(Path::new(AddressBook::FILE))
    }

    pub(super) fn book(&self) -> anyhow::Result<AddressBook> {
        let path = self.book_path();
        ensure!(self.address_book.is_none() || path.exists(), "there is no address book {}", path.display());
        Ok(AddressBook::load(path)?)
    }

    pub(super) fn expectation(&self, book: &AddressBook) -> anyhow::Result<SettlementExpectation> {
        ensure!(
            !self.has_legs() || !matches!(self.expect, Some(ExpectedState::Committed | ExpectedState::Failed)),
            "a mere proposal is committed too, so that says nothing about legs: to check that they were paid, give --expect settled"
        );
        let mut expectation = SettlementExpectation::default();
        if let Some(state) = self.expect {
            expectation = expectation.state(match state {
                ExpectedState::Settled => ProofVerdict::Settled,
                ExpectedState::Proposed => ProofVerdict::Proposed,
                ExpectedState::Rejected => ProofVerdict::Rejected,
                ExpectedState::Withdrawn => ProofVerdict::Withdrawn,
                ExpectedState::Expired => ProofVerdict::Expired,
                ExpectedState::Committed => ProofVerdict::Committed,
                ExpectedState::Failed => ProofVerdict::Failed,
            });
        }
        if let Some(reference) = &self.reference {
            let of = self.of.as_deref().map(|party| book.party(party)).transpose().context("--of")?;
            expectation = expectation.reference(reference.as_written().as_str(), of);
        }
        for words @ [payer, receiver, amount, asset] in self.leg.as_chunks().0 {
            let read =
                || anyhow::Ok((book.party(payer)?, book.party(receiver)?, self.amount(amount)?, book.asset(asset)?));
            let (payer, receiver, amount, asset) =
                read().with_context(|| format!("--leg {}", quoted_text(&words.join(" "))))?;
            expectation = expectation.leg(payer, receiver, amount, asset);
        }
        Ok(expectation)
    }

    fn amount(&self, text: &str) -> anyhow::Result<ExpectedAmount> {
        let number: DecimalAmount = text.parse()?;
        if !self.minor_units {
            return Ok(ExpectedAmount::Whole(number));
        }
        ensure!(!number.has_point(), "with --minor-units, an amount has no decimal point");
        Ok(ExpectedAmount::Minor(number.quantity(None)?))
    }
}
