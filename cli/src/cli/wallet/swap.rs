//! Single-transaction swaps, agreed by exchanging files: `offer`, `countersign`, `submit` and `outcome`.
//!
//! Every step can safely be repeated, because the same terms settle only once. No funds are locked between the steps,
//! so the swap is rejected if a party spends the positions that it contributed.

mod arguments;
mod file;
mod outcome;

use std::io::{IsTerminal, stderr, stdin};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::write::Content;
use client::{
    Claim, Consistency, Context, DecimalAmount, Outcome, Prepared, Problem, ProblemKind, SwapAcceptance, SwapFault,
    SwapOffer, SwapShare,
};
use ledger::policy::{Authorization, AuthorizationFault, KeySignatures};
use ledger::{EventKind, Leg, Rejection, SettlementReference};
use seams::saturating;
use seams::shell;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::arguments::ReferenceOption;
use super::armor::would_overwrite;
use super::history;
use super::request::{RequestedOperation, SigningRequest};
use super::session::WalletSession;
use crate::cli::explain::Summary;
use crate::cli::naming::NameFormatter;
use crate::cli::output::confirm;
use arguments::{CountersignArguments, ExpectedSwapOption, OfferArguments};
use file::{AcceptedOffer, SignedOffer};

pub(super) use arguments::SwapCommand;
pub(super) use outcome::print as print_outcome;

/// The default validity period of a swap offer, in milliseconds. It equals the default for proposals.
const DEFAULT_OFFER_VALIDITY_MS: u64 = 3_600_000;
/// How far the offering party's clock may be ahead of this wallet's clock, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// The two legs of a swap, from the point of view of this wallet's party.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SwapLegs {
    pub(super) outgoing: Leg,
    pub(super) incoming: Leg,
}

impl WalletSession {
    pub(super) async fn swap(&self, command: SwapCommand) -> anyhow::Result<ExitCode> {
        match command {
            SwapCommand::Offer(arguments) => self.create_offer(arguments).await,
            SwapCommand::Countersign(arguments) => self.countersign(arguments).await,
            SwapCommand::Submit { acceptance, expected } => self.submit_accepted_offer(&acceptance, &expected).await,
            SwapCommand::Outcome { acceptance } => print_outcome(&self.client, &acceptance, self.is_json_output).await,
        }
    }

    async fn create_offer(&self, arguments: OfferArguments) -> anyhow::Result<ExitCode> {
        let OfferArguments {
            with,
            pay,
            pay_asset,
            receive,
            receive_asset,
            output,
            expires_in,
            given: reference_option,
        } = arguments;
        let (party, context) = (self.keys.party(), self.client.context().await?);
        let swap_legs = self.parse_legs(&with, (&pay, &pay_asset), (&receive, &receive_asset)).await?;
        ensure!(swap_legs.outgoing.receiver != party, "{with} is this party itself: is --key the right file?");
        ensure!(
            [swap_legs.outgoing, swap_legs.incoming].iter().all(|leg| leg.quantity.is_positive()),
            "both quantities must be above zero"
        );
        self.check_asset_to_receive(&swap_legs.incoming.asset).await?;
        let validity = validity_ms(expires_in, &context)?;
        let existing_offer =
            would_overwrite(&output).then(|| SignedOffer::read(&output).ok().map(|signed| signed.offer));
        let legs = vec![swap_legs.outgoing, swap_legs.incoming];
        let (terms, reference_option) = match existing_offer {
            Some(Some(existing_offer)) if existing_offer.terms().legs == legs => (
                existing_offer.terms().clone(),
                reuse_existing_swap_reference(reference_option, existing_offer.references().first(), &output)?,
            ),
            Some(_) => {
                bail!("{} already exists and is not an offer of this swap: choose another file", output.display())
            }
            None => (self.new_terms(legs, &reference_option), reference_option),
        };
        if let Some(winner) = outcome::settling_transaction(&self.client, &terms).await? {
            let remedy = "for a new swap, use another file and reference";
            return Err(anyhow::Error::new(Rejection::TermsSettled { terms: terms.id(), winner })
                .context(format!("this swap has settled already: {remedy}"))
                .context(Summary(format!("this swap has settled already, in transaction {winner}: {remedy}"))));
        }
        let share = self.build_own_swap_share(&swap_legs, reference_option).await?;
        let context = Context { valid_until: self.client.now().plus_millis(validity), ..context };
        let signed = self.sign_offer(SwapOffer::new(&context, terms, share)?).await?;
        signed.write(&output)?;
        self.print_offer(&signed.offer, &swap_legs).await?;
        self.report_written_file("offered", &signed.offer, &output, None);
        Ok(ExitCode::SUCCESS)
    }

    /// Signs an offer with the available spend keys. An offer is not binding, so one key is enough.
    async fn sign_offer(&self, offer: SwapOffer) -> anyhow::Result<SignedOffer> {
        let (policy, spend) = (self.keys.policy_status.id(), self.keys.policy().spend);
        let mut signatures = KeySignatures::new();
        let mut failure = None;
        for key in self.keys.keys_matching(|key| spend.keys.contains(key)) {
            if signatures.len() < spend.threshold.into() {
                match key.sign(SignedOffer::message_to_sign(&offer, policy)).await {
                    Ok(signature) => _ = signatures.insert(key.public_key(), signature),
                    Err(fault) => failure = Some(fault),
                }
            }
        }
        failure.filter(|_| signatures.is_empty()).map_or(Ok(()), Err)?;
        self.keys.require_read_key()?;
        let first_signature =
            *signatures.values().next().context("an offer needs one spend key: pass it with --sign-with")?;
        let signature =
            policy.map_or(Authorization::FoundingKey(first_signature), |id| Authorization::Policy { id, signatures });
        Ok(SignedOffer { offer, signature })
    }

    /// Fails unless current spend keys of the offering party signed the offer. Returns whether they form a quorum.
    async fn offer_has_spend_quorum(&self, signed: &SignedOffer) -> anyhow::Result<bool> {
        let status = self.client.policy(&signed.offer.party(), Consistency::Linearizable).await?;
        match signed.signature.check(status.id().as_ref().zip(status.policy())) {
            Ok(()) => Ok(true),
            Err(AuthorizationFault::TooFewSignatures(_)) => Ok(false),
            Err(_) => bail!(SwapFault::NotAsAgreed(
                "the offer is not signed by the offering party's current keys, so that party must run `offer` again"
            )),
        }
    }

    async fn countersign(&self, arguments: CountersignArguments) -> anyhow::Result<ExitCode> {
        let CountersignArguments { offer: file, output, expected, expires_within, given: reference_option } = arguments;
        let (signed, context) = (SignedOffer::read(&file)?, self.client.context().await?);
        let (offer, valid_until) = (&signed.offer, signed.offer.valid_until());
        if offer.check(&context)? != self.keys.party() {
            bail!("the offer is not addressed to this party: check that --key is the right file");
        }
        let swap_legs = self.offer_legs(offer)?;
        self.print_offer(offer, &swap_legs).await?;
        let is_expected = self.check_expected_legs_if_given(&expected, &swap_legs).await?;
        if let Some(transaction) = outcome::settling_transaction(&self.client, offer.terms()).await? {
            return Ok(outcome::print_settled(offer.terms(), &transaction, self.is_json_output));
        }
        self.require_unexpired(offer)?;
        self.offer_has_spend_quorum(&signed).await?;
        let latest =
            self.client.now().plus_millis(saturating::millis(expires_within).saturating_add(CLOCK_SKEW_MS_MAX));
        if valid_until > latest {
            let fault = anyhow::Error::new(SwapFault::ValidTooLong { valid_until, latest });
            return Err(fault.context(format!(
                "the offer is valid until {}, longer than --expires-within allows",
                history::format_log_time(valid_until)
            )));
        }
        let reference_option = match read_existing_acceptance(&output, offer)? {
            Some(earlier) => {
                reuse_existing_swap_reference(reference_option, earlier.reference_of(&self.keys.party()), &output)?
            }
            None => reference_option,
        };
        if !is_expected && self.request_file.is_none() {
            self.confirm_swap(&swap_legs).await?;
        }
        let share = self.build_own_swap_share(&swap_legs, reference_option).await?;
        // Use the terms' nonce as the transaction's nonce, so that the nonce does not change if the command is run
        // again.
        let prepared = offer.complete(&Context { nonce: offer.terms().nonce, ..context }, offer.terms(), &share)?;
        if self.request_file.is_some() {
            return self
                .prepare_request(RequestedOperation::CountersignOffer(prepared.body().clone().into(), signed.to_text()))
                .await;
        }
        let prepared = self.client.sign_with(&*self.keys.signer(), prepared).await?;
        self.write_acceptance(signed, SwapAcceptance::new(&prepared, &self.keys.party())?, &output).await
    }

    /// Completes `wallet countersign` using the signed transaction from a signing request.
    pub(super) async fn countersign_from_request(
        &self,
        offer: &str,
        prepared: &Prepared,
        output: &Path,
    ) -> anyhow::Result<ExitCode> {
        self.keys.check_read_access()?;
        let (signed, acceptance) = (SignedOffer::parse(offer)?, SwapAcceptance::new(prepared, &self.keys.party())?);
        signed.offer.verify(&self.client.context().await?, &acceptance)?;
        read_existing_acceptance(output, &signed.offer)?;
        self.write_acceptance(signed, acceptance, output).await
    }

    async fn write_acceptance(
        &self,
        signed: SignedOffer,
        acceptance: SwapAcceptance,
        output: &Path,
    ) -> anyhow::Result<ExitCode> {
        if let Some(exit_code) =
            outcome::print_if_final(&self.client, signed.offer.terms(), &acceptance, self.is_json_output).await?
        {
            return Ok(exit_code);
        }
        let accepted_offer = AcceptedOffer { signed_offer: signed, acceptance };
        accepted_offer.write(output)?;
        self.report_written_file(
            "countersigned",
            &accepted_offer.signed_offer.offer,
            output,
            Some(&accepted_offer.acceptance),
        );
        Ok(ExitCode::SUCCESS)
    }

    async fn submit_accepted_offer(&self, file: &Path, expected: &ExpectedSwapOption) -> anyhow::Result<ExitCode> {
        let accepted_offer = AcceptedOffer::read(file)?;
        let (offer, acceptance) = (&accepted_offer.signed_offer.offer, &accepted_offer.acceptance);
        if offer.party() != self.keys.party() {
            bail!(
                "only the party that made the offer can submit it: check that --key is the right file. To see \
                 the swap's status, run `seriatim wallet outcome {}`",
                shell::quote_path(file)
            );
        }
        let prepared = offer.verify(&self.client.context().await?, acceptance)?;
        let swap_legs = self.offer_legs(offer)?;
        self.print_offer(offer, &swap_legs).await?;
        let is_expected = self.check_expected_legs_if_given(expected, &swap_legs).await?;
        if let Some(exit_code) =
            outcome::print_if_final(&self.client, offer.terms(), acceptance, self.is_json_output).await?
        {
            return Ok(exit_code);
        }
        self.require_unexpired(offer)?;
        if let Some(unknown) = self.outcome_if_acceptor_keys_retired(offer, acceptance).await? {
            return self.print_outcome(&unknown, Some(offer.terms()));
        }
        let has_quorum = self.offer_has_spend_quorum(&accepted_offer.signed_offer).await?;
        if self.request_file.is_some() {
            return self
                .prepare_request(RequestedOperation::CompleteSwap(
                    prepared.body().clone().into(),
                    accepted_offer.to_text(),
                ))
                .await;
        }
        // If fewer keys than the spend threshold signed the offer, ask the user to confirm before signing the swap with
        // a full quorum.
        if !has_quorum && !is_expected {
            self.confirm_swap(&swap_legs).await?;
        }
        self.submit_signed_swap(offer, self.client.sign_with(&*self.keys.signer(), prepared).await?).await
    }

    /// Checks a swap acceptance's signatures against the counterparty's current keys. Returns `None` if they are valid.
    ///
    /// If the signing keys were retired, returns an unknown outcome, because the swap could still commit: an earlier
    /// run may have sent this party's signature, and the counterparty can sign again.
    async fn outcome_if_acceptor_keys_retired(
        &self,
        offer: &SwapOffer,
        acceptance: &SwapAcceptance,
    ) -> anyhow::Result<Option<Outcome>> {
        let acceptor = self.offer_legs(offer)?.outgoing.receiver;
        let status = self.client.policy(&acceptor, Consistency::Linearizable).await?;
        match acceptance.authorization().check(status.id().as_ref().zip(status.policy())) {
            Ok(()) => Ok(None),
            Err(AuthorizationFault::RetiredKeys) => {
                let message =
                    "the counterparty has replaced the keys that signed the acceptance: ask it to countersign again";
                let problem = Problem::new(ProblemKind::OutcomeUnknown, message);
                Ok(Some(Outcome::Unknown { token: acceptance.unresolved(), problem }))
            }
            Err(_) => bail!(SwapFault::NotAsAgreed(
                "the acceptance is not signed by a quorum of the counterparty's spend keys: ask it to countersign again"
            )),
        }
    }

    /// Completes `wallet submit` using the signatures collected in a signing request.
    pub(super) async fn submit_from_request(
        &self,
        accepted: &str,
        request: &SigningRequest,
    ) -> anyhow::Result<ExitCode> {
        self.keys.check_read_access()?;
        let AcceptedOffer { signed_offer: signed, acceptance } = AcceptedOffer::parse(accepted)?;
        let prepared = signed.offer.verify(&self.client.context().await?, &acceptance)?;
        self.submit_signed_swap(&signed.offer, request.add_collected_signatures(0, prepared)?).await
    }

    async fn submit_signed_swap(&self, offer: &SwapOffer, prepared: Prepared) -> anyhow::Result<ExitCode> {
        let body = prepared.body().clone();
        let signed = prepared.finish()?;
        self.submission_progress.mark_submitted(&signed.unresolved());
        let outcome = self.client.submit(&signed).await;
        // After a rejection, check whether the swap has settled anyway, because another acceptance of the same terms
        // may have committed first.
        if outcome.rejection().is_some()
            && let Some(winner) = outcome::settling_transaction(&self.client, offer.terms()).await?
        {
            self.submission_progress.finish();
            return Ok(outcome::print_settled(offer.terms(), &winner, self.is_json_output));
        }
        self.check_for_conflict(&outcome, &body).await?;
        outcome.rejection().into_iter().for_each(outcome::explain_spent_input);
        let code = self.print_outcome(&outcome, Some(offer.terms()))?;
        self.print_legs("settled", &outcome, &offer.terms().legs).await;
        Ok(code)
    }

    /// Builds the legs of a swap from command-line arguments.
    pub(super) async fn parse_legs(
        &self,
        counterparty: &str,
        paid: (&DecimalAmount, &str),
        received: (&DecimalAmount, &str),
    ) -> anyhow::Result<SwapLegs> {
        let (party, counterparty) = (self.keys.party(), self.address_book.party(counterparty)?);
        let (asset, other) = (self.resolve_asset(paid.1)?, self.resolve_asset(received.1)?);
        Ok(SwapLegs {
            outgoing: self.resolve_leg(party, counterparty, paid.0, asset).await?,
            incoming: self.resolve_leg(counterparty, party, received.0, other).await?,
        })
    }

    /// Extracts the legs of an offer. The caller has checked that the offer is between this party and one other.
    fn offer_legs(&self, offer: &SwapOffer) -> Result<SwapLegs, SwapFault> {
        let party = self.keys.party();
        match offer.terms().legs[..] {
            [pays, receives] | [receives, pays] if pays.payer == party && receives.receiver == party => {
                Ok(SwapLegs { outgoing: pays, incoming: receives })
            }
            _ => Err(SwapFault::NotAsAgreed("the offer is not a swap with one leg in each direction")),
        }
    }

    /// Returns whether the user passed `--expect`. Fails if `--expect` describes a different swap.
    async fn check_expected_legs_if_given(
        &self,
        expected: &ExpectedSwapOption,
        swap_legs: &SwapLegs,
    ) -> anyhow::Result<bool> {
        let [with, pay, pay_asset, receive, receive_asset] = expected.expect.as_slice() else { return Ok(false) };
        let amount =
            |text: &str| text.parse::<DecimalAmount>().with_context(|| format!("--expect: the amount {text:?}"));
        let expected = self.parse_legs(with, (&amount(pay)?, pay_asset), (&amount(receive)?, receive_asset)).await?;
        if expected != *swap_legs {
            let [expected, offered] = [self.describe_swap(&expected).await?, self.describe_swap(swap_legs).await?];
            let fault = anyhow::Error::new(SwapFault::NotAsAgreed("the offer has different terms"));
            return Err(fault.context(format!("according to the offer, {offered}; according to --expect, {expected}")));
        }
        Ok(true)
    }

    /// Asks the user to confirm a swap. Fails if prompting is impossible, because nothing may be signed without review.
    async fn confirm_swap(&self, swap_legs: &SwapLegs) -> anyhow::Result<()> {
        if self.is_json_output || !stdin().is_terminal() || !stderr().is_terminal() {
            let swap = self.describe_swap(swap_legs).await?;
            bail!(
                "nothing was signed: {swap}. To sign this swap, confirm it with --expect WITH PAY PAY_ASSET \
                 RECEIVE RECEIVE_ASSET"
            );
        }
        ensure!(spawn_blocking(|| confirm("signing this swap")).await??, "nothing was signed");
        Ok(())
    }

    fn require_unexpired(&self, offer: &SwapOffer) -> anyhow::Result<()> {
        let valid_until = offer.valid_until();
        if self.client.now() >= valid_until {
            let fault = anyhow::Error::new(SwapFault::Expired { valid_until });
            let cause = format!("the offer expired at {}", history::format_log_time(valid_until));
            let summary = format!("{cause}, so nothing was signed. The offering party must make it again");
            return Err(fault.context(cause).context(crate::cli::explain::Summary(summary)));
        }
        Ok(())
    }

    /// Builds this party's contribution to the swap transaction: its reference, and the positions that pay its leg.
    async fn build_own_swap_share(
        &self,
        swap_legs: &SwapLegs,
        reference_option: ReferenceOption,
    ) -> anyhow::Result<SwapShare> {
        let content = Content::new(EventKind::Settled, &[swap_legs.outgoing, swap_legs.incoming]);
        self.require_unused_reference(&reference_option, &content).await?;
        let account = self.open_account_with_reference(&reference_option).await?;
        let Leg { payer, asset, quantity, .. } = swap_legs.outgoing;
        let claims = match account.claim_for_swap(asset, quantity).await {
            Ok(claims) => claims,
            Err(fault) => return Err(self.explain_shortage(&account, &[asset], fault).await),
        };
        Ok(SwapShare::new(
            payer,
            claims.iter().flat_map(Claim::outputs),
            Vec::from_iter(reference_option.for_new()?),
        ))
    }

    async fn load_name_formatter(&self, swap_legs: &SwapLegs) -> anyhow::Result<NameFormatter> {
        Ok(NameFormatter::for_assets(
            &self.client,
            &self.address_book,
            [swap_legs.outgoing.asset, swap_legs.incoming.asset],
        )
        .await?)
    }

    async fn describe_swap(&self, swap_legs: &SwapLegs) -> anyhow::Result<String> {
        let name_formatter = self.load_name_formatter(swap_legs).await?;
        let [pays, receives] = [swap_legs.outgoing, swap_legs.incoming].map(|leg| {
            format!(
                "{} {}",
                name_formatter.format_quantity(&leg.asset, &leg.quantity),
                name_formatter.format_asset(&leg.asset)
            )
        });
        Ok(format!(
            "this party pays {pays} to {} and receives {receives}",
            name_formatter.format_party(&swap_legs.outgoing.receiver)
        ))
    }

    /// Prints the amounts that this party pays and receives. Prints nothing with `--json`, where the result includes
    /// the terms.
    async fn print_offer(&self, offer: &SwapOffer, swap_legs: &SwapLegs) -> anyhow::Result<()> {
        if !self.is_json_output {
            println!("terms {}\n    {}", offer.terms().id(), self.describe_swap(swap_legs).await?);
            let name_formatter = NameFormatter::for_assets(&self.client, &self.address_book, []).await?;
            offer
                .references()
                .iter()
                .for_each(|reference| println!("    {}", name_formatter.format_reference(&offer.party(), reference)));
            println!("    valid until {}", history::format_log_time(offer.valid_until()));
        }
        Ok(())
    }

    /// Reports that an offer or acceptance file was written, and prints the next step.
    fn report_written_file(
        &self,
        outcome_name: &str,
        offer: &SwapOffer,
        file: &Path,
        acceptance: Option<&SwapAcceptance>,
    ) {
        let (file, valid_until) = (file.display().to_string(), history::format_log_time(offer.valid_until()));
        if self.is_json_output {
            let mut report = json!({ "outcome": outcome_name, "file": file, "terms": json::terms(offer.terms()), "valid_until": valid_until });
            if let Some(acceptance) = acceptance {
                report["transaction"] = acceptance.transaction().to_string().into();
            }
            if let Some(warning) = self.reference_reuse_warning.get() {
                report["warnings"] = json!([warning]);
            }
            println!("{report}");
        } else if acceptance.is_some() {
            println!(
                "{outcome_name}: send {file} back to the other party, who can settle it with `seriatim wallet submit` \
                 until {valid_until}"
            );
            println!(
                "to check whether the swap has settled, run `seriatim wallet outcome {}`",
                shell::quote_path(&file)
            );
        } else {
            println!(
                "{outcome_name}: send {file} to the other party, who accepts it with `seriatim wallet countersign`"
            );
            println!(
                "no funds are locked: if this party spends this asset before submitting the swap, it may have to \
                 renew the offer"
            );
        }
    }
}

/// Reads the acceptance that is already stored in `file`, if any. Fails if the file contains anything that must not be
/// overwritten.
fn read_existing_acceptance(file: &Path, offer: &SwapOffer) -> anyhow::Result<Option<AcceptedOffer>> {
    // Do not overwrite an acceptance that expires later than the new one, because it may still settle and
    // `wallet outcome` needs it.
    let is_replaceable = |earlier: &AcceptedOffer| {
        earlier.signed_offer.offer.terms() == offer.terms()
            && earlier.signed_offer.offer.valid_until() <= offer.valid_until()
    };
    let refusal =
        || format!("{} already exists and is not an acceptance of this offer: choose another file", file.display());
    would_overwrite(file)
        .then(|| AcceptedOffer::read(file).ok().filter(is_replaceable).with_context(refusal))
        .transpose()
}

/// Returns the existing swap file's reference, so that renewing the swap preserves it even if `--reference` is omitted.
/// Without the reference, the same trade could settle a second time by another method.
fn reuse_existing_swap_reference(
    requested: ReferenceOption,
    earlier: Option<&SettlementReference>,
    file: &Path,
) -> anyhow::Result<ReferenceOption> {
    if requested.reference.is_some_and(|requested| !requested.all().any(|form| Some(form) == earlier)) {
        let existing = if earlier.is_some() { "under another reference" } else { "without a reference" };
        bail!(
            "{} already contains this swap {existing}, and it may still settle. To renew it, omit --reference. Use \
             another file only if you intend a second swap",
            file.display()
        );
    }
    Ok(ReferenceOption { reference: earlier.cloned().map(Into::into) })
}

fn validity_ms(expires_in: Option<Duration>, context: &Context) -> anyhow::Result<u64> {
    // Limit the offer's validity to half of the ledger's maximum validity period, to leave a margin for clock skew.
    let validity_max = context.limits.validity_ms_max / 2;
    match expires_in.map(saturating::millis) {
        None => Ok(DEFAULT_OFFER_VALIDITY_MS.min(validity_max)),
        Some(0) => bail!("--expires-in 0: the offer would expire at once and could never settle"),
        Some(requested_ms) if requested_ms <= validity_max => Ok(requested_ms),
        Some(_) => {
            let validity_max = humantime::format_duration(Duration::from_millis(validity_max));
            bail!(
                "--expires-in: on this ledger, an offer can be valid for {validity_max} at most. For a longer period, use `propose`"
            )
        }
    }
}
