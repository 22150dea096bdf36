//! Bearer tokens and their rights. Only hashes of the secrets are stored, except in the administrator's token file.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use client::AddressBook;
use desk_engine::{DeskFault, HoldPrivilege, Visibility, report_storage_failure};
use ledger::{AssetType, Leg, Party, Quantity};
use proto::problem::codes::NAME_TAKEN;
use proto::{Problem, ProblemKind};
use rest::HttpFailure;
use seams::sync::Mutex;
use seams::{Entropy, OsEntropy};
use serde::{Deserialize, Serialize};
use service::lost_state::StateInventory;
use tokio::sync::watch;
use utoipa::ToSchema;

/// The name of the built-in administrator's token, whose secret is stored in its own file.
const ADMIN_TOKEN_NAME: &str = "admin";
/// The maximum length of a token name, in bytes.
const NAME_BYTES_MAX: usize = 63;
/// The minimum length of a token secret that a caller supplies, in characters.
const SECRET_CHARACTERS_MIN: usize = 32;

/// A permission granted to a token. No right implies another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Right)]
pub(crate) enum TokenRight {
    See,
    Settle,
    Administer,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AccessToken {
    pub(crate) name: String,
    pub(crate) rights: BTreeSet<TokenRight>,
    /// The parties that the token may act for, or `None` for all parties.
    pub(crate) permitted_parties: Option<BTreeSet<Party>>,
    /// Whether the token is party-scoped, so that it sees only the activity of `permitted_parties`.
    pub(crate) is_party_scoped: bool,
    /// The maximum quantity of each asset that one instruction may deliver. Unlisted assets are forbidden, and `None`
    /// means no limits.
    pub(crate) delivery_limits_by_asset: Option<BTreeMap<AssetType, Quantity>>,
}

impl AccessToken {
    pub(crate) fn require_right(&self, right: TokenRight) -> Result<(), Problem> {
        let right_name = format!("{right:?}").to_lowercase();
        self.require_permission(self.rights.contains(&right), || format!("does not have the right `{right_name}`"))
    }

    pub(crate) fn check_may_act_for(&self, party: &Party) -> Result<(), Problem> {
        let is_permitted = self.permitted_parties.as_ref().is_none_or(|parties| parties.contains(party));
        self.require_permission(is_permitted, || "may not act for this party".to_owned())
    }

    pub(crate) fn visibility(&self) -> Visibility {
        if self.is_party_scoped {
            Visibility::scoped_to(self.permitted_parties.clone().unwrap_or_default())
        } else {
            Visibility::ALL
        }
    }

    /// Fails if the token may not see the party's balances.
    pub(crate) fn check_may_see(&self, party: &Party) -> Result<(), Problem> {
        self.require_permission(self.visibility().includes_party(party), || "sees only its own parties".to_owned())
    }

    /// Fails if the party's total payments in `legs` exceed the token's limits.
    pub(crate) fn check_may_deliver(&self, party: &Party, legs: &[Leg]) -> Result<(), Problem> {
        let Some(limits) = &self.delivery_limits_by_asset else { return Ok(()) };
        let mut remaining = limits.clone();
        for Leg { asset, quantity, .. } in legs.iter().filter(|leg| leg.payer == *party) {
            let rest = remaining
                .get(asset)
                .and_then(|remaining| remaining.checked_sub(*quantity))
                .filter(|rest| !rest.is_negative());
            let reason = if limits.contains_key(asset) { "that much" } else { "any" };
            self.require_permission(rest.is_some(), || {
                format!("may not deliver {reason} {}: see its limits", asset.symbol)
            })?;
            remaining.extend(rest.map(|rest| (*asset, rest)));
        }
        Ok(())
    }

    pub(crate) fn hold_privilege(&self) -> HoldPrivilege {
        match &self.permitted_parties {
            _ if self.rights.contains(&TokenRight::Administer) => HoldPrivilege::Administrator,
            None => HoldPrivilege::Desk,
            Some(_) => HoldPrivilege::Party,
        }
    }

    fn require_permission(&self, is_permitted: bool, reason: impl FnOnce() -> String) -> Result<(), Problem> {
        if is_permitted {
            Ok(())
        } else {
            Err(Problem::new(ProblemKind::Forbidden, format!("token {} {}", self.name, reason())))
        }
    }
}

/// A token as stored in `tokens.json`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredToken {
    name: String,
    blake3: String,
    rights: BTreeSet<TokenRight>,
    parties: Option<Vec<String>>,
    /// Whether the token is party-scoped. The field is written only if true, which makes older releases refuse the file
    /// instead of giving the token full visibility.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    confined: bool,
    /// The delivery limit for each asset, in minor units.
    limits: Option<BTreeMap<String, i128>>,
}

/// The file in the data directory with all tokens except the administrator's.
pub(crate) const TOKENS_FILE: &str = "tokens.json";

/// Access tokens, keyed by the hash of their secret.
type TokenTable = BTreeMap<String, Arc<AccessToken>>;

#[derive(Debug)]
pub(crate) struct TokenStore {
    /// The path of the token file. Its lock serialises changes to the table.
    file: Mutex<PathBuf>,
    tokens_by_secret_hash: watch::Sender<TokenTable>,
}

impl TokenStore {
    pub(crate) fn open(file: PathBuf, admin_token_file: &Path) -> Result<Self, DeskFault> {
        let mut table = read_tokens(&file).map_err(|fault| DeskFault::file(&file, fault))?;
        let secret =
            load_or_create_admin_secret(admin_token_file).map_err(|fault| DeskFault::file(admin_token_file, fault))?;
        let rights = [TokenRight::See, TokenRight::Settle, TokenRight::Administer].into();
        let token = AccessToken {
            name: ADMIN_TOKEN_NAME.to_owned(),
            rights,
            permitted_parties: None,
            is_party_scoped: false,
            delivery_limits_by_asset: None,
        };
        table.insert(hash_secret(&secret), Arc::new(token));
        Ok(Self { file: Mutex::new(file), tokens_by_secret_hash: watch::Sender::new(table) })
    }

    pub(crate) fn find_by_secret(&self, secret: &str) -> Option<Arc<AccessToken>> {
        self.find_by_hash(&hash_secret(secret))
    }

    pub(crate) fn find_by_hash(&self, hash: &str) -> Option<Arc<AccessToken>> {
        self.tokens_by_secret_hash.borrow().get(hash).cloned()
    }

    /// Refuses a token that was revoked after its request began.
    pub(crate) fn check_not_revoked(&self, token: &Arc<AccessToken>) -> Result<(), Problem> {
        let is_valid = self.tokens_by_secret_hash.borrow().values().any(|existing| Arc::ptr_eq(existing, token));
        if is_valid { Ok(()) } else { Err(Problem::new(ProblemKind::Unauthenticated, "the token has been revoked")) }
    }

    pub(crate) fn all(&self) -> Vec<Arc<AccessToken>> {
        let mut tokens: Vec<_> = self.tokens_by_secret_hash.borrow().values().cloned().collect();
        tokens.sort_by(|one, other| one.name.cmp(&other.name));
        tokens
    }

    /// Adds a token and saves the token file. Blocks on disk I/O.
    pub(crate) fn add(&self, token: AccessToken, secret: &str) -> Result<(), HttpFailure> {
        validate_secret(secret).map_err(|reason| Problem::bad_request("secret", reason))?;
        self.update_table(|table| {
            if table.get(&hash_secret(secret)).is_some_and(|existing| **existing == token) {
                return Ok(());
            }
            if table.contains_key(&hash_secret(secret)) || table.values().any(|existing| existing.name == token.name) {
                return Err(HttpFailure::from_code(
                    NAME_TAKEN,
                    "a token with this name or secret already exists: revoke it first",
                ));
            }
            table.insert(hash_secret(secret), Arc::new(token));
            Ok(())
        })
    }

    /// Revokes a token and saves the token file. Blocks on disk I/O.
    pub(crate) fn revoke(&self, name: &str) -> Result<(), HttpFailure> {
        if name == ADMIN_TOKEN_NAME {
            return Err(
                Problem::bad_request("name", "to replace this token, delete its file and restart the desk").into()
            );
        }
        self.update_table(|table| {
            let before = table.len();
            table.retain(|_, token| token.name != name);
            if table.len() == before { Err(Problem::not_found("token", name).into()) } else { Ok(()) }
        })
    }

    fn update_table(&self, change: impl FnOnce(&mut TokenTable) -> Result<(), HttpFailure>) -> Result<(), HttpFailure> {
        let file = self.file.lock();
        let mut table = self.tokens_by_secret_hash.borrow().clone();
        change(&mut table)?;
        write_tokens(&file, &table).map_err(|fault| report_storage_failure("token file", fault))?;
        self.tokens_by_secret_hash.send_replace(table);
        let (inventory, entry) = StateInventory::for_path(&file);
        crate::inventory::add_to_inventory(&inventory, &entry);
        Ok(())
    }
}

/// Validates a token name and converts it to lower case. The rules are stricter than for party names, because token
/// names appear in URL paths and logs.
pub(crate) fn parse_token_name(text: &str) -> Result<String, Problem> {
    let name = text.trim().to_ascii_lowercase();
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'));
    let rule = format!("must have 1 to {NAME_BYTES_MAX} letters, digits, '.', '-' or '_', and begin with a letter");
    is_valid.then_some(name).ok_or_else(|| Problem::bad_request("name", rule))
}

pub(crate) fn new_secret() -> String {
    let mut random = [0; 32];
    OsEntropy.fill(&mut random);
    format!("seriatim_{}", hex::encode(random))
}

fn validate_secret(secret: &str) -> Result<(), String> {
    if secret.len() >= SECRET_CHARACTERS_MIN && secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    Err(format!("a token must have at least {SECRET_CHARACTERS_MIN} ASCII characters, and no spaces"))
}

pub(crate) fn hash_secret(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_string()
}

fn load_or_create_admin_secret(path: &Path) -> io::Result<String> {
    if !path.try_exists()? {
        seams::files::replace_with_mode(path, format!("{}\n", new_secret()).as_bytes(), 0o600)?;
    }
    if fs::metadata(path)?.permissions().mode() & 0o007 != 0 {
        return Err(io::Error::other("other users have access to this token: run chmod 600 on it"));
    }
    let secret = seams::files::read_text(path)?.trim().to_owned();
    validate_secret(&secret).map_err(io::Error::other)?;
    Ok(secret)
}

fn read_tokens(file: &Path) -> Result<TokenTable, Box<dyn std::error::Error>> {
    let stored_tokens: Vec<StoredToken> =
        if file.try_exists()? { serde_json::from_str(&seams::files::read_text(file)?)? } else { Vec::new() };
    let (mut table, keys) = (TokenTable::new(), AddressBook::default());
    for StoredToken { name, blake3, rights, parties, confined: is_scoped, limits } in stored_tokens {
        let parties = parties.map(|parties| parties.iter().map(|party| keys.party(party)).collect()).transpose()?;
        let limit = |(asset, units): (String, i128)| keys.asset(&asset).map(|asset| (asset, Quantity::new(units)));
        let limits = limits.map(|limits| limits.into_iter().map(limit).collect()).transpose()?;
        table.insert(
            blake3,
            Arc::new(AccessToken {
                name,
                rights,
                permitted_parties: parties,
                is_party_scoped: is_scoped,
                delivery_limits_by_asset: limits,
            }),
        );
    }
    Ok(table)
}

fn write_tokens(file: &Path, table: &TokenTable) -> io::Result<()> {
    let limit = |(asset, quantity_max): (&AssetType, &Quantity)| (asset.to_string(), quantity_max.minor_units());
    let stored_tokens =
        table.iter().filter(|(_, token)| token.name != ADMIN_TOKEN_NAME).map(|(hash, token)| StoredToken {
            name: token.name.clone(),
            blake3: hash.clone(),
            rights: token.rights.clone(),
            parties: token.permitted_parties.as_ref().map(|parties| parties.iter().map(Party::to_string).collect()),
            confined: token.is_party_scoped,
            limits: token.delivery_limits_by_asset.as_ref().map(|limits| limits.iter().map(limit).collect()),
        });
    let content = serde_json::to_vec_pretty(&stored_tokens.collect::<Vec<_>>())?;
    match file.exists() {
        true => seams::files::edit(file, 0o600, |_| Ok(content)),
        false => seams::files::replace_with_mode(file, &content, 0o600),
    }
}
