//! `seriatim wallet`: uses a ledger with the key of one party.

mod arguments;
mod interruption;
mod session;
mod lookups;
mod proof;
mod history;
mod proposals;
mod address_book;
mod questions;
mod settle;
mod swap;

use std::io::{IsTerminal, stderr, stdin};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use client::{AccountFault, AddressBook, BuildFault, Key};
use ledger::Party;
use proto::Problem;
use seams::OsEntropy;
use serde_json::json;

use super::endpoints::Endpoints;
use super::explain;
use arguments::{PartyFormat, WalletCommand};
use interruption::WriteProgress;
use session::WalletSession;
use swap::SwapCommand;

pub(crate) use arguments::WalletArguments;

pub(crate) async fn run(arguments: WalletArguments) -> anyhow::Result<ExitCode> {
    let (as_json, progress) = (arguments.json, WriteProgress::default());
    if arguments.submits_transaction() {
        progress.report_on_signal(as_json).context("installing the signal handlers")?;
    }
    let ended = dispatch(arguments, progress.clone()).await.map_err(unwrap_account_fault);
    progress.finish();
    // for a transaction, the outcome has been printed already
    if let (true, Err(fault)) = (as_json, &ended) {
        let detail = fault.chain().find_map(|cause| cause.downcast_ref::<Problem>()).map(json::problem);
        let detail = detail.unwrap_or_else(|| {
            let mut detail = match fault.downcast_ref::<desk_engine::FileFault>() {
                Some(of_file) => json!(::desk::file_failure(of_file.clone()).0),
                None => explain::of_fault(fault).as_ref().map_or_else(|| json!({}), json::catalogue_entry),
            };
            detail["message"] = explain::with_causes(fault).into();
            detail
        });
        println!("{}", json!({ "outcome": "failed", "detail": detail }));
    }
    ended
}

/// Unwraps the cause of an account's fault, so that its number in the error catalogue is found.
fn unwrap_account_fault(fault: anyhow::Error) -> anyhow::Error {
    match fault.downcast::<AccountFault>() {
        Ok(AccountFault::Problem(problem)) => problem.into(),
        Ok(AccountFault::Build(BuildFault::Rejected(refused))) => refused.0.into(),
        Ok(other) => other.into(),
        Err(fault) => fault,
    }
}

async fn dispatch(arguments: WalletArguments, progress: WriteProgress) -> anyhow::Result<ExitCode> {
    let WalletArguments { key, address_book, endpoints, json, minor_units, command } = arguments;
    let endpoints = Endpoints::from(endpoints);
    let book = address_book.unwrap_or_else(|| key.with_file_name(AddressBook::FILE));
    if let WalletCommand::Keygen(format) = command {
        let created = keygen(&key, &book)?;
        print_party(created.party(), format, json);
        return Ok(ExitCode::SUCCESS);
    }
    if let WalletCommand::Party(format) = command {
        print_party(load(&key)?.party(), format, json);
        return Ok(ExitCode::SUCCESS);
    }
    if let WalletCommand::Name { name, party } = &command {
        return address_book::name(&book, name.as_deref(), party.as_deref(), json);
    }
    // look-ups need a key only on a private ledger
    let connect = || {
        let client = endpoints.client()?.connect()?;
        Key::load(&key).into_iter().for_each(|key| client.read_for(std::sync::Arc::new(key)));
        anyhow::Ok(client)
    };
    if let WalletCommand::Pass { valid_for } = command {
        return print_pass(&connect()?, &load(&key)?, valid_for, json).await;
    }
    if let WalletCommand::Find { reference, of } = &command {
        let book = AddressBook::load(&book)?;
        let party = match of {
            Some(party) => book.party(party)?,
            None => load(&key)?.party(),
        };
        return lookups::find(&connect()?, &book, &party, reference, json).await;
    }
    if let WalletCommand::Terms { id } = &command {
        return lookups::terms(&connect()?, id, json).await;
    }
    if let WalletCommand::Transaction { id } = &command {
        return lookups::transaction(&connect()?, id).await;
    }
    if let WalletCommand::Swap(SwapCommand::Outcome { acceptance }) = &command {
        return Box::pin(swap::print_outcome(&connect()?, acceptance, json)).await;
    }
    if let WalletCommand::Proof { reference, of, terms, output } = &command {
        let client = connect()?;
        let found = match (reference, of) {
            (Some(reference), Some(of)) => {
                proof::of_reference(&client, &AddressBook::load(&book)?.party(of)?, reference).await
            }
            (Some(reference), None) => proof::of_reference(&client, &load(&key)?.party(), reference).await,
            (None, _) => proof::of_terms(&client, terms.as_ref().context("specify a reference or --terms")?).await,
        };
        return proof::write(&found?, output, json);
    }
    if let WalletCommand::Receipt { id, output, with_transaction } = &command {
        return lookups::receipt(&connect()?, id, output, *with_transaction, json).await;
    }
    if let WalletCommand::Settle(arguments) = command {
        let (loaded, client) = (load(&key)?, connect()?);
        let wallet = settle::SettlingWallet { client, key: loaded, key_file: key.clone(), address_book: book, json };
        return Box::pin(settle::run(wallet, arguments)).await;
    }
    let session = WalletSession {
        key: load(&key)?,
        client: connect()?,
        book: AddressBook::load(&book)?,
        json,
        progress,
        warning: std::sync::OnceLock::new(),
        confirms_minor_units: !json && !minor_units && stdin().is_terminal() && stderr().is_terminal(),
    };
    warn_of_namesake(&key, session.key.party(), &session.book);
    session.run(command).await
}

async fn print_pass(
    client: &client::Client,
    key: &Key,
    validity: std::time::Duration,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let pass = client.prepare_pass(key.party(), validity).await?.sign(key.signing_key());
    let (party, valid_until) = (key.party().to_string(), desk_engine::time_text(pass.content.valid_until));
    match as_json {
        true => println!("{}", json!({ "pass": pass.to_string(), "party": party, "valid_until": valid_until })),
        false => println!("{pass}"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Never replaces a key, and warns if the file's name stands for a party already.
fn keygen(file: &Path, book: &Path) -> anyhow::Result<Key> {
    let created = Key::generate(&OsEntropy);
    let existed = file.symlink_metadata().is_ok();
    created.save(file).with_context(|| match existed {
        true => "an existing key is never replaced, because its funds would be lost: choose another file with --key",
        false => "the key cannot be saved",
    })?;
    warn_of_namesake(file, created.party(), &AddressBook::load(book).unwrap_or_default());
    Ok(created)
}

/// Warns if the key's file has the name of another party.
fn warn_of_namesake(file: &Path, party: Party, book: &AddressBook) {
    let name = file.file_stem().and_then(|stem| desk_engine::KeyFolder::name_of(&stem.to_string_lossy()).ok());
    if let Some((name, other)) = name.and_then(|name| book.entry(&name)).filter(|(_, other)| *other != party) {
        let (file, other) = (file.display(), other.address());
        eprintln!("warning: the address book maps {name} to {other}, but the key in {file} belongs to another party");
    }
}

fn load(file: &Path) -> anyhow::Result<Key> {
    if file.exists() {
        return Key::load(file).with_context(|| format!("the key in {} cannot be used", file.display()));
    }
    Key::load(file).with_context(|| {
        let file = file.display();
        format!(
            "no key in {file}: create one with `seriatim wallet --key {file} keygen`, or specify another file \
             with --key or SERIATIM_KEY"
        )
    })
}

fn print_party(party: Party, format: PartyFormat, as_json: bool) {
    if as_json {
        println!("{}", json!({ "party": party.to_string(), "address": party.address() }));
        return;
    }
    if format.address {
        println!("{}", party.address());
        return;
    }
    println!("{party}");
    if std::io::stdout().is_terminal() {
        eprintln!("the same party as an address, with a checksum that detects typing errors: {}", party.address());
    }
}
