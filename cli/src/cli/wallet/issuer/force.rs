//! `wallet issuer force`: a transfer that the issuer and its controller sign instead of the holder.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use client::write::{ForceStep, ForcedTransfer};
use client::{AccountFault, Consistency, DecimalAmount, ReferenceForms};
use ledger::controls::ControlledIssuer;

use super::super::arguments::ReferenceOption;
use super::super::keyring::{KeyFiles, Keyring};
use super::super::request::RequestedOperation;
use super::super::session::WalletSession;

#[derive(Debug, clap::Args)]
pub(in crate::cli::wallet) struct ForceArguments {
    /// The holder. Freeze it first, so that it cannot move the funds meanwhile
    from: String,
    /// The party that receives the funds
    to: String,
    /// Quantity to transfer. If the free funds do not suffice, the holder's proposals are withdrawn
    #[arg(allow_negative_numbers = true)]
    quantity: DecimalAmount,
    /// The asset to transfer
    asset: String,
    /// The issuer's identifier for the transfer, such as the number of a court order. The holder sees it
    #[arg(long)]
    reference: ReferenceForms,
    /// The controller's party file. Omit it with --prepare, because the officers of both parties then sign the request
    #[arg(long, value_name = "FILE")]
    controller: Option<PathBuf>,
}

impl WalletSession {
    pub(in crate::cli::wallet) async fn force(&self, arguments: ForceArguments) -> anyhow::Result<ExitCode> {
        let ForceArguments { from, to, quantity, asset, reference, controller } = arguments;
        let (holder, receiver) = (self.address_book.party(&from)?, self.address_book.party(&to)?);
        let asset = self.resolve_asset(&asset)?;
        ensure!(
            asset.issuer == self.keys.party() && ControlledIssuer::of_controller(&asset.issuer).is_none(),
            "only the asset's issuer can force a transfer: pass its party file with --key"
        );
        let transfer = ForcedTransfer::new(self.resolve_leg(holder, receiver, &quantity, asset).await?)?;
        let option = ReferenceOption { reference: Some(reference) };
        self.require_unused_reference(&option, &transfer.content()).await?;
        let reference = option.for_new()?.context("the transfer needs a reference")?;
        let explain = |fault| {
            let AccountFault::Shortage(shortage) = fault else { return anyhow::Error::new(fault) };
            anyhow::Error::new(shortage).context(format!("{from} holds too little"))
        };
        if self.request_file.is_some() {
            let members = match transfer.next_step(&self.client, &reference, None).await.map_err(explain)? {
                ForceStep::Transfer(members) => members,
                ForceStep::Merge(members) => {
                    eprintln!(
                        "the funds are in too many positions, so this request only merges them: submit it, and repeat \
                         this command"
                    );
                    members
                }
            };
            return self
                .prepare_request(RequestedOperation::Transactions(members.iter().map(|it| it.body().clone()).collect()))
                .await;
        }
        let path = controller
            .context("the controller must sign too: pass its party file with --controller, or use --prepare FILE")?;
        let files = KeyFiles::find(&path, self.keys.extra_key_sources(), false)?;
        ensure!(
            files.party()? == transfer.issuer().controller(),
            "{} is not this issuer's controller: check --controller",
            path.display()
        );
        let controller = Keyring::open(&self.client, files, None, Consistency::Linearizable).await?;
        controller.require_spend_quorum().context("the controller cannot sign")?;
        self.submission_progress.mark_sending_repeatable();
        let outcome =
            transfer.execute(&self.client, &[self.keys.signer(), controller.signer()], &reference, None).await;
        if !outcome.as_ref().is_ok_and(|outcome| outcome.is_committed() || !outcome.is_definite()) {
            self.require_unused_reference(&option, &transfer.content()).await?;
        }
        self.print_outcome(&outcome.map_err(explain)?, None)
    }
}
