//! Makes a wallet command's write at most once per reference, and tells a repeat from a conflict.

use client::write::{Content, FirstStep, Write, WriteSteps, at_most_once, look_up_reference};
use client::{Account, AccountFault, Outcome, ReferenceForms, Shortage, quoted_text};
use desk_engine::EngineError;
use ledger::{AssetType, Body, Note, Rejection, Sequence, SettlementEvent, TransactionId};

use super::arguments::ReferenceOption;
use super::lookups::pruned_references_warning;
use super::session::WalletSession;
use crate::cli::explain::Summary;
use crate::cli::naming::NameFormatter;

/// An attempt that was rejected as a duplicate, or that failed without an outcome.
type Failure = anyhow::Result<Outcome>;

struct WalletWrite<'a> {
    session: &'a WalletSession,
    reference_option: &'a ReferenceOption,
    write: Write,
}

impl WriteSteps for WalletWrite<'_> {
    type Output = Outcome;
    type Error = Failure;

    async fn attempt(&mut self) -> Result<Outcome, Failure> {
        let account = self.session.open_account_with_reference(self.reference_option).await.map_err(Err)?;
        match account.execute(self.write.clone()).await {
            Ok(duplicate @ Outcome::Rejected { rejection: Rejection::NoteRepeated { .. }, .. }) => Err(Ok(duplicate)),
            Ok(outcome) => Ok(outcome),
            Err(fault) => {
                let funds = self.write.required_funds(&account.party()).unwrap_or_default();
                let assets: Vec<AssetType> = funds.into_iter().map(|(asset, _)| asset).collect();
                Err(Err(self.session.explain_shortage(&account, &assets, fault).await))
            }
        }
    }

    /// Never returns an original, because the wallet reports a repeat as error 214.
    async fn find_original(&self, failure: Option<&Failure>) -> Result<Option<Outcome>, Failure> {
        let (Some(content), Some(reference)) = (self.write.content(), &self.reference_option.reference) else {
            return Ok(None);
        };
        let check = match failure {
            None => self.session.require_unused_reference(self.reference_option, &content).await,
            // The attempt's own rejection reports a repeat, so only a conflict replaces it.
            Some(Ok(_)) => self.session.find_repeat(reference, &content).await.map(drop),
            Some(Err(_)) => Ok(()),
        };
        check.map(|()| None).map_err(Err)
    }
}

impl WalletSession {
    pub(super) async fn write(&self, write: Write, reference_option: &ReferenceOption) -> anyhow::Result<Outcome> {
        let mut steps = WalletWrite { session: self, reference_option, write };
        Box::pin(at_most_once(&mut steps, FirstStep::LookUp)).await.or_else(|failure| failure)
    }

    /// Adds context to an insufficient-funds error: the required assets, and any assets of the party with the same
    /// symbol but another issuer.
    pub(super) async fn explain_shortage(
        &self,
        account: &Account,
        needed: &[AssetType],
        fault: AccountFault,
    ) -> anyhow::Error {
        let AccountFault::Shortage(shortage) = fault else { return fault.into() };
        let mut namesakes = account.wallet().assets(&account.party());
        namesakes.retain(|held| !needed.contains(held) && needed.iter().any(|asset| asset.symbol == held.symbol));
        let list = |assets: Vec<String>| assets.join(" and ");
        let mut context =
            format!("the party cannot pay with {}", list(needed.iter().map(ToString::to_string).collect()));
        if !namesakes.is_empty() {
            context += &format!("; this party has {}", list(namesakes.iter().map(ToString::to_string).collect()));
        }
        let names = NameFormatter::for_assets(&self.client, &self.address_book, needed.iter().copied()).await;
        let (Shortage::Insufficient { wanted, free, .. }, [asset], Ok(names)) = (&shortage, needed, names) else {
            return anyhow::Error::new(shortage).context(context);
        };
        let [wanted, free] = [wanted, free].map(|quantity| names.format_quantity(asset, &quantity));
        let remedy = match namesakes.first() {
            Some(held) => format!("For its {} from another issuer, write {}", held.symbol, names.format_asset(held)),
            None if asset.issuer == account.party() => {
                "That is the party's own asset: check the symbol, which is case-sensitive, or issue more".to_owned()
            }
            None => "Fund the party, or reduce the amount".to_owned(),
        };
        let summary = format!(
            "the party cannot pay {wanted} {}, because it has {free} available. {remedy}",
            names.format_asset(asset)
        );
        anyhow::Error::new(shortage).context(context).context(Summary(summary))
    }

    /// Opens the party's account and attaches the `--reference` value, if given, to its operations.
    pub(super) async fn open_account_with_reference(&self, option: &ReferenceOption) -> anyhow::Result<Account> {
        let reference = option.for_new()?;
        Ok(reference.into_iter().fold(self.open_account().await?, |account, it| account.with_reference(it)))
    }

    /// Fails if the party has already used the `--reference` value or a look-alike spelling of it: with error 214 if
    /// `content` repeats that write, and otherwise with error 419.
    pub(super) async fn require_unused_reference(
        &self,
        option: &ReferenceOption,
        content: &Content,
    ) -> anyhow::Result<()> {
        let Some(reference) = &option.reference else { return Ok(()) };
        let Some(winner) = self.find_repeat(reference, content).await? else { return Ok(()) };
        let reference = quoted_text(reference.as_written().as_str());
        let summary = format!("already done: {reference} committed in transaction {winner}, and was not repeated");
        Err(anyhow::Error::new(Rejection::NoteRepeated { note: 0, winner }).context(Summary(summary)))
    }

    /// Fails with error 419 if a transaction from a file was rejected because another write has one of its references.
    pub(super) async fn check_for_conflict(&self, outcome: &Outcome, body: &Body) -> anyhow::Result<()> {
        let Some(Rejection::NoteRepeated { note, winner }) = outcome.rejection() else { return Ok(()) };
        let Some(Note::Reference { party, reference, .. }) = body.notes.get(usize::from(*note)) else { return Ok(()) };
        if *party != self.keys.party() {
            let name = self.address_book.party_text(party);
            return Err(conflict_error(&format!("{name} has already used its reference, in transaction {winner}")));
        }
        for event in SettlementEvent::of(body.id(), Sequence::new(0), body) {
            let content =
                Content { is_redemption: Some(body.atomic.is_some()), ..Content::new(event.kind, &event.legs) };
            if event.references.contains(&(*party, reference.clone())) {
                self.find_repeat(&reference.as_str().parse()?, &content).await?;
            }
        }
        Ok(())
    }

    /// Returns the original's transaction if `content` repeats it, or `None` if the reference is unused. Fails with
    /// error 419 if another write has the reference.
    async fn find_repeat(
        &self,
        reference: &ReferenceForms,
        content: &Content,
    ) -> anyhow::Result<Option<TransactionId>> {
        let status = look_up_reference(&self.client, &self.keys.party(), reference).await?;
        let Some((original, (event, _))) = Content::of_original(&self.client, &status).await?.zip(status.found) else {
            if let Some(warning) = pruned_references_warning(status.forgotten) {
                self.reference_reuse_warning.get_or_init(|| {
                    eprintln!("warning: {warning}");
                    warning
                });
            }
            return Ok(None);
        };
        if content.repeats(&original) {
            return Ok(Some(event.transaction));
        }
        let assets = event.legs.iter().map(|leg| leg.asset);
        let names = NameFormatter::for_assets(&self.client, &self.address_book, assets).await?;
        let (usage, details) = match original.is_redemption {
            Some(true) => ("a redemption, which starts with", names.format_redemption(&event)),
            Some(false) | None => ("another write, in", names.format_event(&event)),
        };
        Err(conflict_error(&format!(
            "the reference is already used for {usage} transaction {}: {details}",
            event.transaction
        )))
    }
}

fn conflict_error(cause: &str) -> anyhow::Error {
    EngineError::ReferenceTaken(format!("this command had no effect, because {cause}")).into()
}
