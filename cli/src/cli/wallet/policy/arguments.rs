//! The command line of `wallet rotate` and `wallet policy`.

use std::time::Duration;

use clap::{Args, Subcommand};

use crate::cli::parsers;

#[derive(Debug, Args)]
#[command(after_help = "\
Creates a key and a party file next to --key, then replaces the old key on the ledger. The party
keeps its id and holdings, and you keep using the same --key. If the command is interrupted, run it
again. See docs/applications/keys.md.")]
pub(in crate::cli::wallet) struct RotateArguments {
    /// The new key: a PKCS#11 URI, or a key file, which is created if it is missing [default: NAME.VERSION.key]
    #[arg(long, value_name = "KEY")]
    pub(super) new_key: Option<String>,
    /// The key to replace, if this wallet has several: a public key, a key file or a PKCS#11 URI
    #[arg(long, value_name = "KEY")]
    pub(super) old_key: Option<String>,
    /// Also withdraw from this party's open proposals, which can otherwise still settle
    #[arg(long)]
    pub(super) withdraw: bool,
}

#[derive(Debug, Subcommand)]
pub(in crate::cli::wallet) enum PolicyCommand {
    #[command(flatten)]
    Read(PolicyQuery),
    #[command(flatten)]
    Change(PolicyEdit),
    /// List the policy changes in the party file that were lost in a restore of the ledger. With --yes, submit them
    /// again
    Reapply(ReapplyArguments),
}

#[derive(Debug, clap::Args)]
pub(in crate::cli::wallet) struct ReapplyArguments {
    /// Remove this lost change and all later ones from the party file, for example because an attacker made them
    #[arg(long, value_name = "NUMBER")]
    pub(super) discard_from: Option<std::num::NonZeroUsize>,
}

#[derive(Debug, Subcommand)]
pub(in crate::cli::wallet) enum PolicyQuery {
    /// Print a party's signing policy and any pending recovery
    Show {
        /// The party [default: this party]
        party: Option<String>,
        /// Also list every change, with the keys that signed it
        #[arg(long)]
        history: bool,
    },
    /// Exit with code 3 if a recovery is pending, 4 if the policy is not the one that the party file records, or 1 if
    /// the check fails. Prints nothing otherwise, which suits cron
    Check {
        /// The parties to check. No key is needed [default: this party]
        #[arg(value_name = "PARTY")]
        parties: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(in crate::cli::wallet) enum PolicyEdit {
    /// Change this party's keys or thresholds. The admin keys and every new key must sign
    #[command(after_help = KEYS_HELP, arg_required_else_help = true)]
    Set(Box<RoleOptions>),
    /// Start to replace lost keys. Pass the recovery keys with --sign-with
    ///
    /// Without role options, a party's only key is replaced by a new one. The new key and the party file are written
    /// next to --key, which need not exist. After the recovery delay, run `policy complete`.
    #[command(after_help = KEYS_HELP)]
    Recover {
        /// The party [default: this party]
        party: Option<String>,
        #[command(flatten)]
        roles: Box<RoleOptions>,
    },
    /// Cancel a pending recovery. The admin keys must sign
    Veto,
    /// Activate the keys of a pending recovery after its delay. No signature is needed
    Complete {
        /// The party [default: this party]
        party: Option<String>,
        /// Wait for the delay to elapse, and keep the ledger's time advancing if the ledger is idle
        #[arg(long)]
        wait: bool,
    },
    /// Create or extend the party file for --key, so that its key and those of --sign-with act for an existing party.
    /// Also records the current policy as the one that `check` expects
    Attach {
        /// The party [default: this party]
        party: Option<String>,
    },
}

impl PolicyEdit {
    /// Returns the subcommand's party argument, if one was given.
    pub(in crate::cli::wallet) fn party(&self) -> Option<&str> {
        match self {
            Self::Recover { party, .. } | Self::Complete { party, .. } | Self::Attach { party } => party.as_deref(),
            Self::Set(_) | Self::Veto => None,
        }
    }
}

const KEYS_HELP: &str = "\
A KEY is a key file (`seriatim key --policy FILE` creates one), a PKCS#11 URI, or a public key whose
holder signs elsewhere (see --prepare). Repeat an option for each key. The keys that you specify
replace all keys of that role, and roles that you omit stay unchanged.
See docs/applications/keys.md.";

#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(in crate::cli::wallet) struct RoleOptions {
    /// A key that signs transactions
    #[arg(long, value_name = "KEY")]
    pub(super) spend: Vec<String>,
    /// How many spend keys must sign. Required with several keys
    #[arg(long, value_name = "N")]
    pub(super) spend_threshold: Option<u8>,
    /// A key that changes the policy and vetoes a recovery
    #[arg(long, value_name = "KEY")]
    pub(super) admin: Vec<String>,
    /// How many admin keys must sign. Required with several keys
    #[arg(long, value_name = "N")]
    pub(super) admin_threshold: Option<u8>,
    /// A key that can replace the policy after a delay
    #[arg(long, value_name = "KEY")]
    pub(super) recovery: Vec<String>,
    /// How many recovery keys must sign. Required with several keys
    #[arg(long, value_name = "N")]
    pub(super) recovery_threshold: Option<u8>,
    /// How long the admin keys have to veto a recovery, such as 7days [default: unchanged, or 72h]
    #[arg(long, value_name = "TIME", value_parser = parse_recovery_delay)]
    pub(super) recovery_delay: Option<Duration>,
    /// Remove all recovery keys
    #[arg(long, conflicts_with_all = ["recovery", "recovery_threshold", "recovery_delay"])]
    pub(super) no_recovery: bool,
    /// A key that can only read this party's data on a private ledger
    #[arg(long, value_name = "KEY")]
    pub(super) reader: Vec<String>,
    /// Remove all read-only keys
    #[arg(long, conflicts_with = "reader")]
    pub(super) no_readers: bool,
}

/// Parses a recovery delay. A unit is required, because `72` would otherwise mean seconds.
fn parse_recovery_delay(text: &str) -> Result<Duration, String> {
    if text.trim().parse::<u64>().is_ok() {
        Err("add a unit, as in 72h".to_owned())
    } else {
        parsers::parse_expiry(text)
    }
}
