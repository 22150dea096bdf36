//! Options shared by `verify receipt` and `verify proof`: the result that the user expects, and the address book.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use client::verdict::{ExpectedAmount, ProofVerdict, SettlementExpectation};
use client::{AddressBook, DecimalAmount, ReferenceForms, quoted_text};

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ExpectedSettlementState {
    Settled,
    Proposed,
    Rejected,
    Withdrawn,
    Expired,
    Committed,
    Failed,
}

/// Options that specify the result that a receipt or proof must prove.
#[derive(Debug, Args)]
pub(super) struct ExpectationArguments {
    /// Exit with 1 unless the file proves this verdict. `committed` and `failed` describe only the transaction's
    /// outcome, not whether a settlement took place
    #[arg(long, value_name = "VERDICT", ignore_case = true)]
    expect: Option<ExpectedSettlementState>,
    /// Exit with 1 if the file states anything that cannot be verified, such as a name that is not in your address book
    #[arg(long)]
    pub(super) strict: bool,
    /// With --expect: an expected leg, such as `--leg alice bob 1000.50 USD`. Repeat for every leg. The settlement must
    /// have exactly these legs
    #[arg(long, num_args = 4, value_names = ["PAYER", "RECEIVER", "AMOUNT", "ASSET"], requires = "expect")]
    leg: Vec<String>,
    /// Read the --leg amounts as minor units, so that the file does not need to prove the assets' decimals
    #[arg(long, requires = "leg")]
    minor_units: bool,
    /// Check only the settlement with this reference. A transaction may contain hundreds of settlements
    #[arg(long, allow_hyphen_values = true)]
    reference: Option<ReferenceForms>,
    /// The party that must own the reference [default: any]
    #[arg(long, value_name = "PARTY", requires = "reference")]
    of: Option<String>,
    /// Address book file with the names of parties and assets [default: address-book.toml, if it exists]
    #[arg(long, env = "SERIATIM_ADDRESS_BOOK", value_name = "FILE")]
    address_book: Option<PathBuf>,
}

impl ExpectationArguments {
    pub(super) const fn has_expected_state(&self) -> bool {
        self.expect.is_some()
    }

    pub(super) const fn has_legs(&self) -> bool {
        !self.leg.is_empty()
    }

    pub(super) const fn has_reference(&self) -> bool {
        self.reference.is_some()
    }

    pub(super) fn address_book_path(&self) -> &Path {
        self.address_book.as_deref().unwrap_or(Path::new(AddressBook::FILE))
    }

    pub(super) fn load_address_book(&self) -> anyhow::Result<AddressBook> {
        let path = self.address_book_path();
        ensure!(self.address_book.is_none() || path.exists(), "there is no address book {}", path.display());
        Ok(AddressBook::load(path)?)
    }

    pub(super) fn expectation(&self, book: &AddressBook) -> anyhow::Result<SettlementExpectation> {
        ensure!(
            !self.has_legs()
                || !matches!(self.expect, Some(ExpectedSettlementState::Committed | ExpectedSettlementState::Failed)),
            "--leg cannot be combined with --expect committed or failed, because a committed transaction may be \
             only a proposal. To check that the legs were paid, use --expect settled"
        );
        let mut expectation = SettlementExpectation::default();
        if let Some(state) = self.expect {
            expectation = expectation.state(match state {
                ExpectedSettlementState::Settled => ProofVerdict::Settled,
                ExpectedSettlementState::Proposed => ProofVerdict::Proposed,
                ExpectedSettlementState::Rejected => ProofVerdict::Rejected,
                ExpectedSettlementState::Withdrawn => ProofVerdict::Withdrawn,
                ExpectedSettlementState::Expired => ProofVerdict::Expired,
                ExpectedSettlementState::Committed => ProofVerdict::Committed,
                ExpectedSettlementState::Failed => ProofVerdict::Failed,
            });
        }
        if let Some(reference) = &self.reference {
            let owner = self.of.as_deref().map(|party| book.party(party)).transpose().context("--of")?;
            expectation = expectation.reference(reference.as_written().as_str(), owner);
        }
        for words @ [payer, receiver, amount, asset] in self.leg.as_chunks().0 {
            let read = || {
                anyhow::Ok((book.party(payer)?, book.party(receiver)?, self.parse_amount(amount)?, book.asset(asset)?))
            };
            let (payer, receiver, amount, asset) =
                read().with_context(|| format!("--leg {}", quoted_text(&words.join(" "))))?;
            expectation = expectation.leg(payer, receiver, amount, asset);
        }
        Ok(expectation)
    }

    fn parse_amount(&self, text: &str) -> anyhow::Result<ExpectedAmount> {
        let number: DecimalAmount = text.parse()?;
        if !self.minor_units {
            return Ok(ExpectedAmount::Whole(number));
        }
        ensure!(!number.has_point(), "with --minor-units, an amount must not have a decimal point");
        Ok(ExpectedAmount::Minor(number.quantity(None)?))
    }
}
