//! `seriatim key`: creates a key in a file or an HSM, and prints its public key.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use clap::{Args, ValueEnum};
use client::Key;
use client::party_file::{KeySource, PartyFile, is_party_file, is_policy_key, write_policy_key};
use ledger::Party;
use ledger::policy::PublicKey;
use serde_json::{Value, json};
use service::KeyFile;

const P256_FOUNDING_KEY_ERROR: &str = "a founding key must be an Ed25519 key: create the party with `seriatim wallet keygen`, and \
    move it to the P-256 key with `seriatim wallet rotate --new-key URI`";

/// Create a key in a file or an HSM, and print its public key.
#[derive(Debug, Args)]
#[command(after_help = "\
Without options, a missing file is created as the key of a governor, validator or prover.
An existing key is never overwritten.

Examples:
  seriatim admin add-validator $(seriatim key validator.key)
  seriatim key --governor ann.key
  seriatim key --policy officer.key
  seriatim key --show alice.party
  seriatim key --algorithm p256 'pkcs11:token=bank;object=spend?module-path=/opt/hsm.so&pin-source=env:HSM_PIN'")]
pub(crate) struct KeyArguments {
    /// Key file, party file or PKCS#11 URI
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Create a key for a party's signing policy, unless the key exists
    #[arg(long)]
    policy: bool,
    /// Print the key for its appointment as a governor: with a checksum, and a proof that you hold it
    #[arg(long, conflicts_with_all = ["policy", "algorithm", "show", "party_file", "retry_pin"])]
    governor: bool,
    /// Generate the key inside the HSM with this algorithm, unless the key exists
    #[arg(long, value_enum)]
    algorithm: Option<Algorithm>,
    /// Print the public key in the form that policies use, and create nothing
    #[arg(long, conflicts_with_all = ["policy", "algorithm", "party_file"])]
    show: bool,
    /// Log in once more with a PIN that the HSM has rejected. Check the PIN first, because failures lock the token
    #[arg(long)]
    retry_pin: bool,
    /// Also write a party file for a new party, whose founding key is this Ed25519 key
    #[arg(long, value_name = "FILE", conflicts_with = "policy")]
    party_file: Option<PathBuf>,
    /// Set to `key` to create a new key even though a validator's or prover's key at this path was lost
    #[arg(long, env = "SERIATIM_ACCEPT_LOST", value_name = "STATE")]
    accept_lost: Option<String>,
    /// Print output as JSON. For a plain key file, also pass --show
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Algorithm {
    Ed25519,
    #[value(alias = "p-256")]
    P256,
}

pub(crate) async fn run(arguments: &KeyArguments) -> anyhow::Result<ExitCode> {
    let path = &arguments.file;
    ensure!(
        !arguments.retry_pin || path.to_str().is_some_and(pkcs11::Uri::has_scheme),
        "--retry-pin needs the key's PKCS#11 URI, which its party file lists"
    );
    let is_party = is_party_file(path) || path.extension().is_some_and(|name| name == "party") && !path.exists();
    let (text, json) = if arguments.governor {
        governor_key_output(arguments)?
    } else if is_party {
        party_file_keys_output(arguments)?
    } else {
        open_or_create_key(arguments).await?
    };
    // Print only the public key for an ordinary key file, even with `--json`. Releases up to 0.3.0 did so, and scripts
    // may depend on it.
    let is_plain = text.parse::<Party>().is_ok() && arguments.party_file.is_none();
    println!("{}", if arguments.json && !is_plain { json.to_string() } else { text });
    Ok(ExitCode::SUCCESS)
}

fn governor_key_output(arguments: &KeyArguments) -> anyhow::Result<(String, Value)> {
    let path = &arguments.file;
    ensure!(
        !path.to_str().is_some_and(pkcs11::Uri::has_scheme),
        "a governor's key cannot be in an HSM: name a key file"
    );
    open_file_key(arguments, &KeySource::File(path.clone()))?;
    let key = super::governor_key::GovernorKey::from_key(&Key::load(path)?);
    Ok((
        key.to_string(),
        json!({ "source": path, "governor": key.to_string(), "party": key.party.to_string() }),
    ))
}

fn party_file_keys_output(arguments: &KeyArguments) -> anyhow::Result<(String, Value)> {
    ensure!(
        !arguments.policy && arguments.algorithm.is_none() && arguments.party_file.is_none(),
        "{} is a party file: name a key file or a PKCS#11 URI",
        arguments.file.display()
    );
    let file = PartyFile::load(&arguments.file)?;
    let keys: Vec<String> = file.open_keys()?.iter().map(|key| key.public_key().to_string()).collect();
    let entry = |(source, key): (&KeySource, &String)| json!({ "source": source.to_string(), "public_key": key });
    let entries: Vec<Value> = file.keys.iter().zip(&keys).map(entry).collect();
    Ok((keys.join("\n"), json!({ "party": file.party.to_string(), "keys": entries })))
}

async fn open_or_create_key(arguments: &KeyArguments) -> anyhow::Result<(String, Value)> {
    let path = &arguments.file;
    let source = path.to_str().map_or_else(|| Ok(KeySource::File(path.clone())), str::parse)?;
    let (key, mut party) = if let KeySource::Pkcs11(uri) = &source {
        (open_hsm_key(arguments, &uri.parse()?)?, None)
    } else {
        let key = open_file_key(arguments, &source)?;
        (key, party_of_founding_key(key).filter(|_| !is_policy_key(path)))
    };
    let text = party.filter(|_| !arguments.policy && !arguments.show).map_or(key.to_string(), |id| id.to_string());
    if let Some(target) = &arguments.party_file {
        ensure!(!is_policy_key(path), "a policy key cannot found a party: use `seriatim wallet policy attach`");
        party = Some(create_party_file(&source, target).await?);
    }
    let party = party.map(|party| party.to_string());
    Ok((text, json!({ "source": source.to_string(), "public_key": key.to_string(), "party": party })))
}

fn open_hsm_key(arguments: &KeyArguments, uri: &pkcs11::Uri) -> anyhow::Result<PublicKey> {
    if arguments.retry_pin {
        pkcs11::clear_rejected_pins(uri)?;
    }
    let generate = |algorithm| pkcs11::TokenSigningKey::open_or_generate(uri, algorithm);
    let key = match arguments.algorithm {
        Some(Algorithm::P256) if arguments.party_file.is_some() => bail!(P256_FOUNDING_KEY_ERROR),
        Some(Algorithm::P256) => generate(pkcs11::Algorithm::P256),
        Some(Algorithm::Ed25519) => generate(pkcs11::Algorithm::Ed25519),
        None => match pkcs11::TokenSigningKey::open(uri) {
            Err(pkcs11::Fault::KeyNotFound) if arguments.policy => generate(pkcs11::Algorithm::Ed25519),
            opened => opened,
        },
    };
    Ok(key?.public_key())
}

fn open_file_key(arguments: &KeyArguments, source: &KeySource) -> anyhow::Result<PublicKey> {
    let path = &arguments.file;
    ensure!(
        arguments.algorithm != Some(Algorithm::P256),
        "key files hold only Ed25519 keys: omit --algorithm, or name an HSM with a PKCS#11 URI"
    );
    if arguments.policy && !path.exists() {
        let directory = path.parent().unwrap_or(path);
        std::fs::create_dir_all(directory).with_context(|| format!("creating {}", directory.display()))?;
        write_policy_key(path, &Key::generate(&seams::OsEntropy))?;
    }
    if arguments.policy || arguments.show || is_policy_key(path) {
        return Ok(source.open()?.public_key());
    }
    let file = KeyFile {
        path,
        accept_lost_flag_value: arguments.accept_lost.as_deref(),
        loss_consequence: "The file will contain a new key, which you must register with the ledger",
    };
    Ok(file.open(|| file.is_in_inventory())?.party().into())
}

async fn create_party_file(source: &KeySource, target: &Path) -> anyhow::Result<Party> {
    let key = source.open()?;
    let party = party_of_founding_key(key.public_key()).context(P256_FOUNDING_KEY_ERROR)?;
    // Test that the key can sign. The ledger never checks possession of a founding key, so funds sent to an unusable
    // key would be lost.
    key.sign_message(pkcs11::TEST_MESSAGE).await?;
    if !PartyFile::load(target).is_ok_and(|existing| existing.party == party) {
        ensure!(!target.exists(), "{} exists and will not be overwritten: choose another file", target.display());
        let mut file = PartyFile::new(party);
        file.add_key(source, source.is_in_hsm().then(|| key.public_key()));
        file.save(target)?;
    }
    eprintln!("{} is the party file of {}, and lists the key {source}", target.display(), party.address());
    Ok(party)
}

const fn party_of_founding_key(key: PublicKey) -> Option<Party> {
    if let PublicKey::Ed25519(bytes) = key { Some(Party::from_bytes(bytes)) } else { None }
}
