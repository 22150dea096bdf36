//! `seriatim wallet`: submits transactions and queries the ledger on behalf of one party.

mod arguments;
mod interruption;
mod keyring;
mod session;
mod write;
mod lookups;
mod proof;
mod history;
mod proposals;
mod key_names;
mod address_book;
mod file_questions;
mod settle;
mod armor;
mod swap;
mod policy;
mod request;
mod issuer;

use std::io::{IsTerminal, stderr, stdin};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use client::strategy::Unsettled;
use client::{AccountFault, AddressBook, BuildFault, Client, Consistency, Key};
use ledger::Party;
use proto::Problem;
use seams::OsEntropy;
use serde_json::json;

use super::endpoints::Endpoints;
use super::explain;
use arguments::{PartyFormat, WalletCommand};
use interruption::{SubmissionProgress, first_contact};
use issuer::IssuerCommand;
use keyring::{KeyFiles, Keyring};
use policy::{PolicyCommand, UnknownChangeOutcome};
use request::{RecordingSigner, RequestCommand, SigningRequest};
use session::WalletSession;
use swap::SwapCommand;

pub(crate) use arguments::WalletArguments;
pub(super) use request::read_signed_change;

/// The default validity period of a transaction created with `--prepare`. The client caps it at half of the ledger's
/// maximum validity period.
const REQUEST_VALIDITY: Duration = Duration::from_secs(12 * 3_600);

pub(crate) async fn run(arguments: WalletArguments) -> anyhow::Result<ExitCode> {
    let (as_json, progress) = (arguments.json, SubmissionProgress::default());
    if arguments.submits_transaction() {
        progress.report_on_signal(as_json).context("installing the signal handlers")?;
    }
    let result = Box::pin(dispatch(arguments, progress.clone())).await.map_err(unwrap_account_fault);
    progress.finish();
    // Print the error as JSON. Transaction outcomes are not handled here, because the command prints them itself.
    if let (true, Err(fault)) = (as_json, &result) {
        let detail = fault.chain().find_map(|cause| cause.downcast_ref::<Problem>()).map(json::problem);
        let detail = detail.unwrap_or_else(|| {
            let mut detail = match fault.downcast_ref::<desk_engine::FileFault>() {
                Some(file_fault) => json!(::desk::file_failure(file_fault.clone()).0),
                None => explain::catalogue_entry_for(fault).as_ref().map_or_else(|| json!({}), json::catalogue_entry),
            };
            detail["message"] = explain::format_with_causes(fault).into();
            detail
        });
        let is_unknown =
            fault.is::<UnknownChangeOutcome>() || matches!(fault.downcast_ref(), Some(Unsettled::Unknown { .. }));
        let outcome = if is_unknown { "unknown" } else { "failed" };
        println!("{}", json!({ "outcome": outcome, "detail": detail }));
    }
    result.map_err(with_wallet_remedy)
}

/// Replaces the advice for errors that the wallet shares with the APIs, which cannot name its commands.
fn with_wallet_remedy(fault: anyhow::Error) -> anyhow::Error {
    let summary = match (fault.downcast_ref::<Problem>(), fault.downcast_ref::<client::NameFault>()) {
        (Some(Problem { kind: proto::ProblemKind::NotFound, message, .. }), _) => {
            format!("{}. `seriatim wallet history` lists this party's transactions", client::visible_text(message))
        }
        (_, Some(client::NameFault::Unknown(_))) => {
            format!("{} with `seriatim wallet name NAME ADDRESS`", explain::format_with_causes(&fault))
        }
        _ => return fault,
    };
    fault.context(explain::Summary(summary))
}

/// Unwraps the cause of an `AccountFault`, so that the cause's code can be looked up in the error catalogue.
fn unwrap_account_fault(fault: anyhow::Error) -> anyhow::Error {
    match fault.downcast::<AccountFault>() {
        Ok(AccountFault::Problem(problem)) => problem.into(),
        Ok(AccountFault::Build(BuildFault::Rejected(refused))) => refused.0.into(),
        Ok(other) => other.into(),
        Err(fault) => fault,
    }
}

async fn dispatch(arguments: WalletArguments, progress: SubmissionProgress) -> anyhow::Result<ExitCode> {
    arguments.check_prepare_flags()?;
    let WalletArguments {
        key,
        sign_with,
        prepare,
        submit_within,
        address_book,
        endpoints,
        json,
        minor_units,
        yes,
        command,
    } = arguments;
    let endpoints = Endpoints::from(endpoints);
    let default_book_file = if keyring::pkcs11_source(&key).is_some() {
        AddressBook::FILE.into()
    } else {
        key.with_file_name(AddressBook::FILE)
    };
    let book_file = address_book.unwrap_or(default_book_file);
    let needs_all_keys =
        matches!(command, WalletCommand::Rotate(_) | WalletCommand::Policy(_) | WalletCommand::Request(_));
    let (book, files) = (|| AddressBook::load(&book_file), || KeyFiles::find(&key, &sign_with, needs_all_keys));
    let connect = || {
        let validity = prepare.as_ref().map(|_| submit_within.unwrap_or(REQUEST_VALIDITY));
        // A file for later signing includes no head, because a transaction with a pruned head cannot be rebuilt.
        let builder = endpoints.client_builder()?.sign_observed_head(prepare.is_none());
        anyhow::Ok(validity.into_iter().fold(builder, client::ClientBuilder::validity).connect()?)
    };
    let open = async |party: Option<Party>, consistency| {
        let files = files()?;
        // Determine the party before connecting, so that a missing key is reported without waiting for a node.
        party.map_or_else(|| files.party(), Ok)?;
        let client = connect()?;
        let keys = first_contact(Box::pin(Keyring::open(&client, files, party, consistency))).await?;
        anyhow::Ok((client, keys))
    };
    let session = async |party: Option<Party>| {
        let (book, (client, keys)) = (book()?, open(party, Consistency::Linearizable).await?);
        if party.is_none() && keys.stored_party_file_path().is_none() {
            warn_of_name_conflict(&key, keys.party(), &book);
        }
        check_validity_period(&client, submit_within).await?;
        anyhow::Ok(WalletSession {
            recording_signer: RecordingSigner::new(keys.signer()),
            keys,
            client,
            address_book: book,
            address_book_file: book_file.clone(),
            is_json_output: json,
            request_file: prepare.clone(),
            submission_progress: progress.clone(),
            reference_reuse_warning: std::sync::OnceLock::new(),
            skips_prompts: yes,
            should_warn_of_minor_unit_amounts: !minor_units,
            may_prompt: !(json || yes) && stdin().is_terminal() && stderr().is_terminal(),
        })
    };
    let reader = async || Box::pin(prepare_client_for_reads(connect()?, files())).await;
    let resolve_party = |name: Option<&str>| name.map(|name| anyhow::Ok(book()?.party(name)?)).transpose();
    #[expect(clippy::wildcard_enum_match_arm, reason = "the session matches every command")]
    match command {
        WalletCommand::Keygen(format) => Ok(print_party(keygen(&key, &book_file)?.party(), format, json)),
        WalletCommand::Party(format) => Ok(print_party(files()?.party()?, format, json)),
        WalletCommand::Name { name, party } => {
            address_book::add_or_list(&book_file, name.as_deref(), party.as_deref(), json)
        }
        WalletCommand::Pass { valid_for } => {
            let (client, keys) = open(None, Consistency::Local).await?;
            print_read_credential(&client, &keys, valid_for, json).await
        }
        WalletCommand::Find { reference, of: owner } => {
            let (owner, (client, wallet_party)) = (resolve_party(owner.as_deref())?, reader().await?);
            lookups::find_by_reference(&client, &book()?, &owner.map_or(wallet_party, Ok)?, &reference, json).await
        }
        WalletCommand::Terms { id } => lookups::print_terms_status(&reader().await?.0, &id, json).await,
        WalletCommand::Transaction { id } => lookups::print_transaction(&reader().await?.0, &id).await,
        WalletCommand::Swap(SwapCommand::Outcome { acceptance }) => {
            Box::pin(swap::print_outcome(&reader().await?.0, &acceptance, json)).await
        }
        WalletCommand::Proof { reference, of: owner, terms, output } => {
            let (owner, (client, wallet_party)) = (resolve_party(owner.as_deref())?, reader().await?);
            let owner = reference.is_some().then(|| owner.map_or(wallet_party, Ok)).transpose()?;
            let fetch = || async {
                Ok(match reference.as_ref().zip(owner) {
                    Some((reference, owner)) => proof::fetch_by_reference(&client, &owner, reference).await?,
                    None => proof::fetch_by_terms(&client, &terms.context("specify a reference or --terms")?).await?,
                })
            };
            proof::write(&Box::pin(proof::fetch_attested(&client, fetch)).await?, &output, json)
        }
        WalletCommand::Receipt { id, output, with_transaction } => {
            lookups::write_receipt(&reader().await?.0, &id, &output, with_transaction, json).await
        }
        WalletCommand::Settle(arguments) => {
            let (client, keys) = open(None, Consistency::Linearizable).await?;
            let wallet = settle::SettleContext {
                client,
                keys,
                key_file: key.clone(),
                address_book_file: book_file.clone(),
                is_json_output: json,
            };
            Box::pin(settle::run(wallet, arguments)).await
        }
        WalletCommand::Issuer(IssuerCommand::Create(arguments)) => {
            Box::pin(arguments.run(&connect()?, &key, &book_file, json)).await
        }
        WalletCommand::Issuer(IssuerCommand::Powers { issuer }) => issuer::print_powers(&book()?, &issuer, json),
        WalletCommand::Issuer(IssuerCommand::Read(query)) => {
            let (client, party) = reader().await?;
            Box::pin(query.run(&client, &book()?, party, json)).await
        }
        WalletCommand::Rotate(arguments) => Box::pin(session(None).await?.rotate(arguments)).await,
        WalletCommand::Policy(PolicyCommand::Read(query)) => {
            policy::run_query(&connect()?, &book()?, files(), &query, json).await
        }
        WalletCommand::Policy(PolicyCommand::Change(edit)) => {
            let mut session = session(resolve_party(edit.party())?).await?;
            Box::pin(session.edit_policy(edit)).await
        }
        WalletCommand::Policy(PolicyCommand::Reapply(arguments)) => {
            policy::reapply(&connect()?, files()?, arguments, yes, json).await
        }
        WalletCommand::Request(RequestCommand::Show(arguments)) => {
            let (request, review) =
                Box::pin(arguments.load_and_check_request(&book_file, files().ok().as_ref(), connect().ok())).await?;
            Ok(request::print(request.describe(&review, &arguments.file), None, json))
        }
        WalletCommand::Request(RequestCommand::Sign(arguments)) => {
            let files = files()?;
            let (request, review) =
                Box::pin(arguments.load_and_check_request(&book_file, Some(&files), connect().ok())).await?;
            Box::pin(request::sign(&arguments.file, request, review, &files, yes, json)).await
        }
        WalletCommand::Request(RequestCommand::Merge { file, copies }) => {
            request::merge(&file, &copies, &book_file, json)
        }
        WalletCommand::Request(RequestCommand::Cancel { file }) => {
            let request = file.as_deref().map(SigningRequest::read).transpose()?;
            Box::pin(session(request.as_ref().map(|it| it.party)).await?.cancel_requests(request.as_ref())).await
        }
        WalletCommand::Request(RequestCommand::Submit { file, output }) => {
            let request = SigningRequest::read(&file)?;
            Box::pin(session(Some(request.party)).await?.submit_request(&request, output.as_deref())).await
        }
        command => Box::pin(session(None).await?.run(command)).await,
    }
}

/// Prepares the client for a read-only command, and returns it with the wallet's party. If the key cannot be loaded,
/// the error is returned in place of the party, because only a private ledger requires a key for reads.
async fn prepare_client_for_reads(
    client: Client,
    files: anyhow::Result<KeyFiles>,
) -> anyhow::Result<(Client, anyhow::Result<Party>)> {
    let files = match files.and_then(|files| files.party().map(|_| files)) {
        Ok(files) => files,
        Err(fault) => return Ok((client, Err(fault))),
    };
    let keys = Keyring::open(&client, files, None, Consistency::Local).await?;
    keys.check_read_access()?;
    Ok((client, Ok(keys.party())))
}

async fn check_validity_period(client: &Client, requested: Option<Duration>) -> anyhow::Result<()> {
    let validity_max = Duration::from_millis(client.cluster().await?.limits.validity_ms_max / 2);
    ensure!(
        requested.is_none_or(|requested| !requested.is_zero() && requested <= validity_max),
        "--submit-within must be above zero, and at most {} on this ledger",
        humantime::format_duration(validity_max)
    );
    Ok(())
}

async fn print_read_credential(
    client: &Client,
    keys: &Keyring,
    validity: Duration,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    keys.require_read_key()?;
    let credential = keys.signer().sign_read_credential(client.prepare_pass(keys.party(), validity).await?).await?;
    let (party, valid_until) = (keys.party().to_string(), desk_engine::format_rfc3339(credential.content.valid_until));
    match as_json {
        true => println!("{}", json!({ "pass": credential.to_string(), "party": party, "valid_until": valid_until })),
        false => println!("{credential}"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates a key file, and never overwrites an existing one. Warns if the address book maps the file's name to another
/// party.
fn keygen(file: &Path, book: &Path) -> anyhow::Result<Key> {
    ensure!(
        keyring::pkcs11_source(file).is_none(),
        "`keygen` writes a file: create a key in an HSM with `seriatim key`"
    );
    let new_key = Key::generate(&OsEntropy);
    let file_existed = file.symlink_metadata().is_ok();
    if let Some((party_file, _)) = (!file_existed).then(|| keyring::load_party_file(file)).transpose()?.flatten() {
        anyhow::bail!("this name stands for the party in {}: choose another file with --key", party_file.display());
    }
    new_key.save(file).with_context(|| match file_existed {
        true => "an existing key is never replaced, because its funds would be lost: choose another file with --key",
        false => "the key cannot be saved",
    })?;
    warn_of_name_conflict(file, new_key.party(), &AddressBook::load(book).unwrap_or_default());
    Ok(new_key)
}

/// Warns if the address book maps the key file's name to a different party.
fn warn_of_name_conflict(file: &Path, party: Party, book: &AddressBook) {
    let name =
        file.file_stem().and_then(|stem| desk_engine::KeyDirectory::party_name_from_stem(&stem.to_string_lossy()).ok());
    if let Some((name, other)) = name.and_then(|name| book.entry(&name)).filter(|(_, other)| *other != party) {
        let (file, other) = (file.display(), other.address());
        eprintln!("warning: the address book maps {name} to {other}, but the key in {file} belongs to another party");
    }
}

fn print_party(party: Party, format: PartyFormat, as_json: bool) -> ExitCode {
    if as_json {
        println!("{}", json!({ "party": party.to_string(), "address": party.address() }));
    } else if format.address {
        println!("{}", party.address());
    } else {
        println!("{party}");
        if std::io::stdout().is_terminal() {
            eprintln!("the same party as an address, with a checksum that detects typing errors: {}", party.address());
        }
    }
    ExitCode::SUCCESS
}
