//! `--prepare` and `wallet request`: collect the signatures for a transaction or policy change from key holders
//! (officers) on separate machines.
//!
//! A signing request contains the exact bytes to sign, so it commits at most once, regardless of which keys sign it or
//! how often it is submitted.

mod file;
mod review;
mod difference;
mod description;

use std::io::{IsTerminal, stderr, stdin};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use client::{Outcome, Prepared, Signer};
use futures::future::{BoxFuture, ready};
use ledger::identifier::canonical_bytes;
use ledger::policy::{ReadCredential, SignedPolicyChange};
use ledger::{Body, Contract, Intent, Party, Rejection, UnsignedPass};
use proto::Problem;
use seams::shell;
use seams::sync::Mutex;
use tokio::task::spawn_blocking;

use super::keyring::KeyFiles;
use super::policy::ChangeSummary;
use super::session::WalletSession;
use crate::cli::output::confirm;
use crate::cli::text::CommandOutput;

use review::{ReviewArguments, ReviewContext};

pub(super) use file::{RequestedOperation, SigningRequest};

#[derive(Debug, Subcommand)]
pub(super) enum RequestCommand {
    /// Print what a request does and who still has to sign it. Works offline
    Show(ReviewArguments),
    /// Review a request, and sign it with the keys of --key and --sign-with. Works offline
    Sign(ReviewArguments),
    /// Combine copies of a request that were signed separately. Works offline
    Merge {
        /// Request file, to which the signatures are added
        file: PathBuf,
        /// Other copies of the same request
        #[arg(required = true, value_name = "COPY")]
        copies: Vec<PathBuf>,
    },
    /// Cancel a policy request, and every other open request of the party. The admin keys must sign
    Cancel {
        /// Request file. The command fails if this request has already committed
        file: Option<PathBuf>,
    },
    /// Submit a fully signed request. It commits at most once, so you can safely repeat this command
    Submit {
        /// Request file
        file: PathBuf,
        /// For a request that `countersign` prepared: the file to write the acceptance to
        #[arg(long, short)]
        output: Option<PathBuf>,
    },
}

/// Reads the fully signed policy change in a request file.
pub(in crate::cli) fn read_signed_change(path: &Path) -> anyhow::Result<SignedPolicyChange> {
    let (request, name) = (SigningRequest::read(path)?, path.display());
    let signed =
        request.signed_change().with_context(|| format!("{name} requests a transaction, not a policy change"))?;
    request.require_complete().with_context(|| format!("complete {name} with `seriatim wallet request sign`"))?;
    Ok(signed)
}

pub(super) async fn sign(
    file: &Path,
    mut request: SigningRequest,
    mut review: ReviewContext,
    files: &KeyFiles,
    is_confirmed: bool,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let (mut keys, unavailable) = files.open_keys(&request.policy()).await?;
    review.add_default_key_names(&keys);
    keys.retain(|key| request.accepts_signer(&key.public_key()));
    ensure!(
        !keys.is_empty(),
        "no available key can sign this request{unavailable}: check --key against `seriatim wallet request show {}`",
        shell::quote_path(file)
    );
    if !is_confirmed {
        eprintln!("{}\n", request.describe(&review, file).text);
        let may_prompt = stdin().is_terminal() && stderr().is_terminal();
        ensure!(may_prompt, "nothing was signed: review the request, and confirm it with --yes");
        ensure!(spawn_blocking(|| confirm("signing this request")).await??, "nothing was signed");
    }
    let mut faults = request.sign_with(keys.clone()).await;
    if !keys.iter().any(|key| request.signers().any(|signer| *signer == key.public_key()))
        && let Some(fault) = faults.pop()
    {
        return Err(fault.context("nothing was signed"));
    }
    faults.iter().for_each(|fault| eprintln!("warning: a key did not sign: {fault:#}"));
    request.write(file)?;
    let mut output = request.describe(&review, file);
    if !is_confirmed {
        output.text = request.signatures_text(&review, file);
    }
    Ok(print(output, Some("signed"), as_json))
}

pub(super) fn merge(file: &Path, copies: &[PathBuf], book: &Path, as_json: bool) -> anyhow::Result<ExitCode> {
    let mut request = SigningRequest::read(file)?;
    for copy in copies {
        request.merge(SigningRequest::read(copy)?).with_context(|| format!("{} cannot be merged", copy.display()))?;
    }
    request.write(file)?;
    Ok(print(request.describe(&ReviewContext::offline(book)?, file), Some("merged"), as_json))
}

pub(super) fn print(CommandOutput { text, mut json }: CommandOutput, outcome: Option<&str>, as_json: bool) -> ExitCode {
    if let Some(outcome) = outcome {
        json["outcome"] = outcome.into();
    }
    println!("{}", if as_json { json.to_string() } else { text });
    ExitCode::SUCCESS
}

impl WalletSession {
    /// Writes an unsigned signing request to the file specified by `--prepare`.
    pub(super) async fn prepare_request(&self, operation: RequestedOperation) -> anyhow::Result<ExitCode> {
        self.write_request(SigningRequest::new(&self.client, &self.keys.policy_status, operation).await?)
    }

    pub(super) fn write_request(&self, mut request: SigningRequest) -> anyhow::Result<ExitCode> {
        let file = self.request_file.as_deref().context("specify the request file with --prepare")?;
        request.write(file)?;
        self.submission_progress.finish();
        if request.bodies().iter().any(is_merge) {
            bail!(
                "the funds are in too many positions, so {} only merges them: sign and submit it, then run this \
                 command again with another file",
                file.display()
            );
        }
        let mut review = ReviewContext::offline(&self.address_book_file)?;
        (review.has_verified_decimals, review.now) = (true, self.client.now());
        review.add_default_key_names(&self.keys.available_keys);
        Ok(print(request.describe(&review, file), Some("prepared"), self.is_json_output))
    }

    pub(super) async fn submit_request(
        &mut self,
        request: &SigningRequest,
        output: Option<&Path>,
    ) -> anyhow::Result<ExitCode> {
        let name = self.client.cluster().await?.name.clone();
        ensure!(
            name == request.ledger,
            "the request is for the ledger {:?}, not {name:?}: check --endpoint",
            request.ledger
        );
        request
            .require_complete()
            .context("nothing was submitted, and `seriatim wallet request sign` must come first")?;
        let is_countersigned = matches!(request.operation, RequestedOperation::CountersignOffer(..));
        ensure!(
            is_countersigned == output.is_some(),
            "use --output if, and only if, `countersign` prepared the request"
        );
        if let Some(signed) = request.signed_change() {
            self.refuse_discarded_keys(signed.change.action.policy())?;
            return self.submit_change(&signed, ChangeSummary::default()).await;
        }
        if request.policy_id() != self.keys.policy_status.id() {
            const OUTDATED_REQUEST_MESSAGE: &str = "the party's policy has changed since the request was prepared";
            ensure!(!is_countersigned, "{OUTDATED_REQUEST_MESSAGE}: prepare it again");
            eprintln!(
                "warning: {OUTDATED_REQUEST_MESSAGE}: unless the request has already committed, prepare it again"
            );
        }
        let (context, mut members) = (self.client.context().await?, Vec::new());
        for (index, body) in request.bodies().iter().enumerate() {
            members.push(request.add_collected_signatures(index, Prepared::decode(&canonical_bytes(body), &context)?)?);
        }
        match (&request.operation, members.as_slice(), output) {
            (RequestedOperation::CountersignOffer(_, offer), [signed], Some(output)) => {
                self.countersign_from_request(offer, signed, output).await
            }
            (RequestedOperation::CompleteSwap(_, acceptance), ..) => {
                self.submit_from_request(acceptance, request).await
            }
            _ => self.submit_request_transactions(members, request).await,
        }
    }

    async fn submit_request_transactions(
        &self,
        members: Vec<Prepared>,
        request: &SigningRequest,
    ) -> anyhow::Result<ExitCode> {
        let first = members.first().context("the request is empty")?.body().clone();
        let members = members.into_iter().map(Prepared::finish).collect::<Result<Vec<_>, _>>()?;
        members.last().into_iter().for_each(|last| self.submission_progress.mark_submitted(&last.unresolved()));
        let outcome = Outcome::from_group(self.client.submit_group(&members).await);
        self.check_for_conflict(&outcome, &first).await?;
        if matches!(outcome.rejection(), Some(Rejection::InputSpent { .. } | Rejection::InputUnknown { .. })) {
            eprintln!("another transaction has used the request's funds since it was prepared: prepare it again");
        }
        if let Some(terms) = request.terms().filter(|_| !self.is_json_output && outcome.is_committed()) {
            println!("terms {}", terms.id());
        }
        self.print_outcome(&outcome, request.terms())
    }
}

/// Whether the transaction only merges its signer's positions. A merge is needed before a payment that would otherwise
/// have too many inputs.
fn is_merge(body: &Body) -> bool {
    let Intent::Movements(movements) = &body.intent else { return false };
    let mut contracts = movements.inputs.iter().map(|input| &input.contract).chain(&movements.outputs);
    (body.notes.is_empty() && movements.supply.is_empty() && movements.terms.is_empty())
        && contracts.all(|contract| matches!(contract, Contract::Position(it) if body.signers == [it.owner]))
}

/// A signer for `--prepare` that records transaction bodies instead of signing them, so that nothing is submitted.
#[derive(Debug)]
pub(super) struct RecordingSigner {
    read_credential_signer: Arc<dyn Signer>,
    bodies: Mutex<Vec<Body>>,
}

impl RecordingSigner {
    pub(super) fn new(read_credential_signer: Arc<dyn Signer>) -> Arc<Self> {
        Arc::new(Self { read_credential_signer, bodies: Mutex::default() })
    }

    pub(super) fn recorded_bodies(&self) -> Vec<Body> {
        self.bodies.lock().clone()
    }
}

impl Signer for RecordingSigner {
    fn party(&self) -> Party {
        self.read_credential_signer.party()
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        self.bodies.lock().push(prepared.body().clone());
        Box::pin(ready(Ok(prepared)))
    }

    fn sign_read_credential(&self, content: UnsignedPass) -> BoxFuture<'_, Result<ReadCredential, Problem>> {
        self.read_credential_signer.sign_read_credential(content)
    }
}
