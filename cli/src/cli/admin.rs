//! `seriatim admin`: shows the state of a cluster and changes it.

mod backup;
mod governors;
mod log_level;
mod reapply;
mod scrub;
mod status;
mod watch;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use ::node::backup::BackupFault;
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use client::{Key, KeyFault};
use ledger::Party;
use ledger::governance::Quorum;
use proto::problem::Retry;
use proto::{Problem, ProblemKind, wire};
use seams::saturating;
use serde_json::json;
use service::settings::MemberList;
use tokio::time::{Instant, sleep};

use super::backups;
use super::endpoints::{AdminConnection, Endpoints, EndpointsWithLedgerName, command_error};
use super::governor_key::{GovernorKey, GovernorKeys};
use super::text::CommandOutput;
use governors::{PrepareOptions, SettingsEdit};
use status::{fetch_status_output, list_members};

pub(super) use governors::{
    AppointmentStatus, appoint_first_governors, count_available_validators, membership_commands,
};
pub(super) use status::status_json;

/// Inspect and administer a cluster.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim admin status --endpoint a:7400
  # adds a fourth voting node
  seriatim admin join 4 d:7400
  # moves leadership to node 2 and removes node 1
  seriatim admin transfer-leader 2 && seriatim admin remove 1
  # backs up the ledger from node b
  seriatim backup create /backups/monday --endpoint b:7400
  seriatim admin add-validator 67dc93… && seriatim admin require-certificates 2

On a ledger with governors (docs/runbooks/governors.md):
  # writes the change into a file
  seriatim admin add-validator 67dc93… --prepare change.txt
  # each governor signs it offline
  seriatim admin sign change.txt --key-file governor.key
  # anyone can submit it
  seriatim admin submit change.txt

You can send commands to any node, which forwards them to the leader if necessary. Add or remove one
node at a time. Never reuse a node id, even if the node has lost its disk.")]
pub(crate) struct AdminArguments {
    #[command(flatten)]
    endpoints: EndpointsWithLedgerName,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: AdminCommand,
}

#[derive(Debug, Subcommand)]
enum AdminCommand {
    /// Show the state of all members, validators and provers
    #[command(after_help = status::STATUS_LEGEND)]
    Status {
        /// Show a live view until Ctrl-C. With --json, print one line every second
        #[arg(long, short)]
        watch: bool,
    },
    /// List the members, with their addresses and keys
    Members,
    /// Initialise a new cluster. Run this once, against one of the initial members
    #[command(visible_alias = "initialize")]
    Init {
        /// All initial members, including the node that receives this command
        #[arg(value_name = "1=HOST:PORT,2=HOST:PORT,…")]
        members: MemberList,
    },
    /// Add a node as a learner, which replicates the ledger but does not vote
    AddLearner {
        /// Id of the new node, which must never have been used in this ledger
        #[arg(value_name = "ID")]
        node: u64,
        /// Address at which the other nodes reach the new node
        #[arg(value_name = "HOST:PORT")]
        address: String,
        /// With --prepare: the node's public key, needed if this machine cannot reach the node
        #[arg(long, value_name = "KEY", requires = "prepare")]
        node_key: Option<Party>,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Promote a learner that has caught up to a voter
    Promote(MemberArguments),
    /// Add a node as a learner, wait until it has caught up, and promote it. Safe to retry, even after a leader change
    Join {
        /// Id of the new node, which must never have been used in this ledger
        #[arg(value_name = "ID")]
        node: u64,
        /// Address at which the other nodes reach the new node
        #[arg(value_name = "HOST:PORT")]
        address: String,
        /// How long to wait for the node to catch up
        #[arg(
            long,
            visible_alias = "timeout",
            value_name = "TIME",
            value_parser = super::parsers::parse_duration,
            default_value = "10min"
        )]
        patience: Duration,
        /// With --prepare: the node's public key, needed if this machine cannot reach the node
        #[arg(long, value_name = "KEY", requires = "prepare")]
        node_key: Option<Party>,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Remove a node. If the node is the leader, it transfers leadership first
    Remove(MemberArguments),
    /// Transfer leadership to a node
    ///
    /// If the nodes have --preferred-leaders, leadership returns to the first healthy node of that list after a few
    /// seconds.
    TransferLeader(NodeIdArgument),
    /// Take a snapshot on the node that receives this command
    Snapshot,
    Scrub(scrub::ScrubArguments),
    /// Clear a mistaken removal record from a stopped node, so that it can start again. Works offline
    ///
    /// The command fails if the node's own ledger confirms the removal, or if its disk was rejected as a rolled-back or
    /// cloned disk. The other members still reject a node that they have actually removed.
    UndoRemoval {
        /// The node's data directory
        #[arg(long, env = "SERIATIM_DATA_DIR", value_name = "DIRECTORY")]
        data_dir: PathBuf,
    },
    Backup(backup::BackupArguments),
    Reapply(reapply::ReapplyArguments),
    /// Let a restored cluster accept transactions again. Safe to repeat
    ///
    /// Run `admin reapply` first, or keys that were revoked after the restore point become usable again. The cluster
    /// CANNOT BE CLOSED AGAIN. Parties with known lost policy changes stay blocked until those changes have committed.
    Resume {
        /// Also unblock this party with its current keys, without waiting for the policy changes that the restore lost;
        /// repeat for several
        #[arg(long, value_name = "PARTY")]
        unblock: Vec<Party>,
    },
    LogLevel(log_level::LogLevelArguments),
    /// Register validators, so that the ledger accepts their certificates
    AddValidator(KeyRegistrationArguments),
    /// Remove validators, so that the ledger no longer accepts their certificates
    RemoveValidator(KeyRegistrationArguments),
    /// Set how many validators must certify each bundle
    RequireCertificates {
        /// Required number of certificates, from 1 to the number of validators
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        count: u16,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Register provers, so that the ledger accepts their attestations
    AddProver(KeyRegistrationArguments),
    /// Remove provers, so that the ledger no longer accepts their attestations, and clear their alarms
    RemoveProver(KeyRegistrationArguments),
    /// Set how many provers must prove a batch from the same evidence before it counts as attested
    RequireProvers {
        /// Required number of provers, from 1 to the number of registered provers
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        count: u16,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Activate the next protocol version, once every member runs a binary that supports it
    ///
    /// This cannot be undone. Binaries that do not support the new version can no longer run in the cluster, so the
    /// command is refused while any member still runs one.
    RaiseProtocol {
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Set the retention period of history. Older history is pruned from every node
    ///
    /// History consists of batches, outcomes, receipts, and the record of which transaction spent each output. Unspent
    /// outputs are never pruned. To prevent duplicates, a transaction cannot be valid for longer than the retention
    /// period.
    KeepHistory {
        /// A duration such as 36h or 30days, or `everything` to disable pruning
        #[arg(value_name = "TIME", value_parser = parse_retention)]
        time: Retention,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Allow or deny pruning of batches that the required provers have not attested
    ///
    /// By default, nodes retain such batches beyond the retention period, so disk usage grows during a prover outage.
    /// Pruned batches CAN NEVER BE PROVED, unless the archive has them.
    /// See docs/runbooks/pruning.md.
    PruneUnattested {
        /// Whether pruning may delete unattested batches
        policy: PruningPolicy,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Allow or deny pruning of batches that the archive has not stored
    ///
    /// The archive is the repository of `seriatim backup run --keep-log`. By default, pruning does not wait for it,
    /// but `seriatim init` sets `deny`. Disk usage then grows during a backup outage. With `allow`, such an outage can
    /// LOSE BATCHES PERMANENTLY. See docs/runbooks/archive.md.
    PruneUnarchived {
        /// Whether pruning may delete unarchived batches
        policy: PruningPolicy,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Let attestation and pruning continue past batches that can no longer be proved
    ///
    /// This cannot be undone. Status and audits list the batches as unproved. See docs/runbooks/proof-gaps.md.
    AcknowledgeGap {
        /// The gap as `seriatim admin status` shows it, such as 38 or 38-41
        #[arg(value_name = "FIRST-LAST", value_parser = parse_batch_range)]
        batches: wire::BatchRange,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Set how long settlement references are retained for duplicate detection. The default is indefinitely
    ///
    /// A retained reference cannot settle again, even if its history has been pruned. After the retention period, an
    /// instruction with the same reference CAN BE PAID AGAIN. The same applies to settled terms. The period cannot be
    /// shorter than the retention period of history.
    KeepReferences {
        /// A duration such as 400days or 10years, or `everything` to disable pruning
        #[arg(value_name = "TIME", value_parser = parse_retention)]
        time: Retention,
        /// Confirm a shorter retention period. Pruned references cannot be recovered
        #[arg(long)]
        allow_repeats: bool,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Make the ledger private, so that a party can read only the data that involves it
    ///
    /// Nodes, operators, provers and auditors can still read everything. Requires TLS. This CANNOT BE UNDONE, and
    /// clients from releases without privacy support lose read access. See docs/concepts/privacy.md.
    MakePrivate {
        /// Confirm the change. Required if the ledger already has transactions
        #[arg(long)]
        confirm: bool,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Prepare a change that appoints the first governors or replaces the whole set
    ///
    /// Governors are offline keys. Once appointed, they must sign every restore and every change to the voters,
    /// validators, provers, thresholds, retention periods, protocol version or governors. This cannot be undone.
    #[command(mut_arg("prepare", make_required))]
    AppointGovernors {
        /// Public keys, each printed by `seriatim key --governor FILE`
        #[arg(value_name = "KEY", required_unless_present = "key_file", value_delimiter = ',')]
        keys: Vec<GovernorKeys>,
        /// Private key file from which to derive a public key; repeat for several
        #[arg(long, value_name = "FILE")]
        key_file: Vec<PathBuf>,
        /// Number of governors that must sign each change
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
        required: u16,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Prepare a change that replaces one governor's key
    #[command(mut_arg("prepare", make_required))]
    ReplaceGovernor {
        /// Public key to remove
        #[arg(value_name = "OLD-KEY")]
        old: GovernorKey,
        /// Public key to add, printed by `seriatim key --governor FILE`
        #[arg(value_name = "NEW-KEY")]
        new: GovernorKey,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Prepare a change that replaces a node. The new node must already be running
    #[command(mut_arg("prepare", make_required))]
    ReplaceNode {
        /// Id of the node to remove
        #[arg(value_name = "OLD")]
        old: u64,
        /// Id of the new node, which must never have been used in this ledger
        #[arg(value_name = "NEW")]
        node: u64,
        /// Address of the new node
        #[arg(value_name = "HOST:PORT")]
        address: String,
        /// With --prepare: the node's public key, needed if this machine cannot reach the node
        #[arg(long, value_name = "KEY", requires = "prepare")]
        node_key: Option<Party>,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Prepare a change that approves a restore and replaces the lost nodes with the restored node
    #[command(mut_arg("prepare", make_required))]
    ApproveRestore {
        /// Also admit these new nodes, which must be running. Required if the ledger needs their validator certificates
        #[arg(long, value_name = "ID=HOST:PORT,…")]
        join: Option<MemberList>,
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Prepare an empty change that invalidates all other prepared changes, signed or not
    #[command(mut_arg("prepare", make_required))]
    VoidChanges {
        #[command(flatten)]
        preparation: PrepareOptions,
    },
    /// Verify a change file, and show its effects and signatures. Works offline
    ShowChange {
        /// The change file, written by --prepare
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Review a change file and sign it as a governor. Works offline
    Sign(governors::SignArguments),
    /// Submit a change that enough governors have signed. Safe to retry
    ///
    /// Only the change that appoints the first governors requires an operator's TLS certificate.
    Submit(governors::SubmitArguments),
}

fn make_required(argument: clap::Arg) -> clap::Arg {
    argument.required(true)
}

/// The pause before a failed admin request is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PruningPolicy {
    /// Allow pruning of unattested or unarchived batches, with immediate effect
    Allow,
    /// Retain unattested or unarchived batches beyond the retention period
    Deny,
}

fn parse_batch_range(text: &str) -> Result<wire::BatchRange, &'static str> {
    let (first, last) = text.split_once(['-', '–']).unwrap_or((text, text));
    match (first.trim().parse(), last.trim().parse()) {
        (Ok(first), Ok(last)) if (1..=last).contains(&first) => Ok(wire::BatchRange { first, last }),
        _ => Err("expected a batch number or an ascending range, such as 38 or 38-41"),
    }
}

/// A retention period. `None` means indefinite retention.
#[derive(Debug, Clone, Copy)]
struct Retention(Option<Duration>);

impl Retention {
    fn millis(self) -> Option<u64> {
        self.0.map(saturating::millis)
    }
}

fn parse_retention(text: &str) -> Result<Retention, String> {
    if text == "everything" {
        return Ok(Retention(None));
    }
    // Require a unit, because a bare number might be meant as days, and pruned history cannot be recovered.
    let time = humantime::parse_duration(text.trim())
        .map_err(|fault| fault.to_string())
        .and_then(super::parsers::check_duration_limit);
    time.map(|time| Retention(Some(time)))
        .map_err(|reason| format!("{reason}: expected a duration such as 36h or 30days, or `everything`"))
}

#[derive(Debug, Args)]
struct NodeIdArgument {
    /// Node id
    #[arg(value_name = "ID")]
    node: u64,
}

#[derive(Debug, Args)]
struct MemberArguments {
    /// Node id
    #[arg(value_name = "ID")]
    node: u64,
    #[command(flatten)]
    preparation: PrepareOptions,
}

#[derive(Debug, Args)]
struct PublicKeyArguments {
    /// Public keys, in hexadecimal
    #[arg(value_name = "KEY", required_unless_present = "key_file", value_delimiter = ',')]
    keys: Vec<Party>,
    /// Private key file from which to derive a public key; repeat for several
    #[arg(long, value_name = "FILE")]
    key_file: Vec<PathBuf>,
}

impl PublicKeyArguments {
    fn parties(&self) -> Result<Vec<Party>, Problem> {
        let key_file_error = |fault: KeyFault| Problem::bad_request("key_file", fault.to_string());
        let public_key_from_file = |file: &PathBuf| Key::load(file).map(|key| key.party()).map_err(key_file_error);
        self.keys.iter().copied().map(Ok).chain(self.key_file.iter().map(public_key_from_file)).collect()
    }
}

#[derive(Debug, Args)]
struct KeyRegistrationArguments {
    #[command(flatten)]
    list: PublicKeyArguments,
    /// How long to retry while the cluster has no leader or cannot be reached
    #[arg(
        long,
        visible_alias = "timeout",
        value_name = "TIME",
        value_parser = super::parsers::parse_duration,
        default_value = "0s"
    )]
    patience: Duration,
    #[command(flatten)]
    preparation: PrepareOptions,
}

impl KeyRegistrationArguments {
    fn encoded_keys(&self) -> Result<Vec<Bytes>, Problem> {
        Ok(self.list.parties()?.iter().map(|party| Bytes::copy_from_slice(party.as_bytes())).collect())
    }
}

impl AdminCommand {
    /// Returns the command's `--prepare` options and the settings edit that governors would have to sign. Returns
    /// `None` if the command changes no setting that governors control.
    fn settings_edit(&self) -> Result<Option<(&PrepareOptions, SettingsEdit)>, Problem> {
        use SettingsEdit as Edit;
        let admit = |node: &u64, address: &String, key: &Option<Party>, replaces| Edit::AdmitNode {
            node: *node,
            address: Some(address.clone()),
            key: *key,
            replaced_node: replaces,
        };
        Ok(Some(match self {
            Self::AddLearner { node, address, node_key, preparation }
            | Self::Join { node, address, node_key, preparation, .. } => {
                (preparation, admit(node, address, node_key, None))
            }
            Self::ReplaceNode { old, node, address, node_key, preparation } => {
                (preparation, admit(node, address, node_key, Some(*old)))
            }
            Self::Promote(MemberArguments { node, preparation }) => {
                (preparation, Edit::AdmitNode { node: *node, address: None, key: None, replaced_node: None })
            }
            Self::Remove(MemberArguments { node, preparation }) => (preparation, Edit::RemoveNode(*node)),
            Self::AddValidator(keys) => (&keys.preparation, Edit::AddValidators(keys.list.parties()?)),
            Self::RemoveValidator(keys) => (&keys.preparation, Edit::RemoveValidators(keys.list.parties()?)),
            Self::RequireCertificates { count, preparation } => (preparation, Edit::RequireCertificates(*count)),
            Self::AddProver(keys) => (&keys.preparation, Edit::AddProvers(keys.list.parties()?)),
            Self::RemoveProver(keys) => (&keys.preparation, Edit::RemoveProvers(keys.list.parties()?)),
            Self::RequireProvers { count, preparation } => (preparation, Edit::RequireProvers(*count)),
            Self::RaiseProtocol { preparation } => (preparation, Edit::RaiseProtocol),
            Self::KeepHistory { time, preparation } => (preparation, Edit::SetHistoryRetention(time.millis())),
            Self::KeepReferences { time, allow_repeats, preparation } => (
                preparation,
                Edit::SetReferenceRetention { retention_ms: time.millis(), allow_repeats: *allow_repeats },
            ),
            Self::PruneUnattested { policy, preparation } => {
                (preparation, Edit::PruneUnattested(*policy == PruningPolicy::Allow))
            }
            Self::PruneUnarchived { policy, preparation } => {
                (preparation, Edit::PruneUnarchived(*policy == PruningPolicy::Allow))
            }
            Self::AcknowledgeGap { batches, preparation } => {
                (preparation, Edit::AcknowledgeGap(batches.first..=batches.last))
            }
            Self::MakePrivate { preparation, .. } => (preparation, Edit::MakePrivate),
            Self::AppointGovernors { keys, key_file, required, preparation } => {
                let keys =
                    keys.iter().flat_map(|list| &list.0).map(GovernorKey::public_key_with_possession_warning).collect();
                let keys = PublicKeyArguments { keys, key_file: key_file.clone() }.parties()?;
                let governors = Quorum::new(*required, keys.iter().copied());
                if governors.keys.len() < keys.len() {
                    return Err(Problem::bad_request(
                        "keys",
                        "the same key is listed twice, but every governor needs a different key",
                    ));
                }
                (preparation, Edit::AppointGovernors(governors))
            }
            Self::ReplaceGovernor { old, new, preparation } => (
                preparation,
                Edit::ReplaceGovernor { old_key: old.party, new_key: new.public_key_with_possession_warning() },
            ),
            Self::ApproveRestore { join, preparation } => {
                (preparation, Edit::ApproveRestore(join.clone().unwrap_or_default()))
            }
            Self::VoidChanges { preparation } => (preparation, Edit::InvalidatePreparedChanges),
            Self::Status { .. }
            | Self::Members
            | Self::Init { .. }
            | Self::TransferLeader(_)
            | Self::Snapshot
            | Self::Scrub(_)
            | Self::UndoRemoval { .. }
            | Self::Backup(_)
            | Self::Reapply(_)
            | Self::Resume { .. }
            | Self::LogLevel(_)
            | Self::ShowChange { .. }
            | Self::Sign(_)
            | Self::Submit(_) => return Ok(None),
        }))
    }
}

impl AdminArguments {
    /// Whether the command handles termination signals itself, in order to clean up before exiting.
    pub(super) const fn handles_signals(&self) -> bool {
        matches!(self.command, AdminCommand::Backup(_))
    }
}

pub(crate) async fn run(arguments: AdminArguments) -> anyhow::Result<ExitCode> {
    let AdminArguments { endpoints, json: as_json, command } = arguments;
    if matches!(command, AdminCommand::Status { watch: true }) {
        return Box::pin(watch::run(&endpoints.into(), as_json)).await;
    }
    let explains_terms = matches!(command, AdminCommand::Status { .. }) && !as_json && std::io::stdout().is_terminal();
    let result = if let AdminCommand::Scrub(arguments) = &command {
        Box::pin(scrub::run(&endpoints.into(), arguments)).await.map_err(failure_with_remedy)
    } else if let AdminCommand::Reapply(arguments) = &command {
        Box::pin(reapply::run(&endpoints.into(), arguments)).await
    } else {
        execute(&endpoints.into(), command).await.map(|output| (output, ExitCode::SUCCESS))
    };
    let (output, exit_code) = match result {
        Ok(result) => result,
        Err(AdminFailure::Problem(problem)) => return Err(command_error(&problem, as_json)),
        Err(AdminFailure::ProblemWithRemedy(problem)) => {
            if as_json {
                println!("{}", json::problem(&problem));
            }
            // The request's field is the command's argument.
            anyhow::bail!("{}", client::visible_text(&problem.message.replacen("keep_ms: ", "the period ", 1)));
        }
        Err(AdminFailure::Backup(fault)) => return Err(backups::backup_error(fault, as_json)),
    };
    if as_json {
        println!("{:#}", output.json);
    } else {
        println!("{}", output.text);
    }
    if explains_terms {
        eprintln!("\n`seriatim status --help` explains these terms, and --watch shows a live view.");
    }
    Ok(exit_code)
}

/// The error of a failed `admin` command.
enum AdminFailure {
    Problem(Problem),
    /// An error whose message includes a remedy, so the error catalogue's generic advice is omitted.
    ProblemWithRemedy(Problem),
    Backup(BackupFault),
}

/// Suppresses the error catalogue's generic advice for refusals and bad requests, whose messages already include a
/// remedy.
fn failure_with_remedy(problem: Problem) -> AdminFailure {
    if [ProblemKind::MembershipUnsafe, ProblemKind::BadRequest].contains(&problem.kind) {
        AdminFailure::ProblemWithRemedy(problem)
    } else {
        AdminFailure::Problem(problem)
    }
}

impl From<Problem> for AdminFailure {
    fn from(problem: Problem) -> Self {
        // Omit the error catalogue's generic advice if the message already states a remedy. These errors reuse the code
        // `MembershipUnsafe`, whose advice about membership changes would be misleading.
        let has_own_remedy =
            ["--prepare", "needs TLS", "waits for provers"].iter().any(|remedy| problem.message.contains(remedy));
        let is_about_period = problem.violations.iter().any(|violation| violation.field == "keep_ms");
        if is_about_period || (problem.kind == ProblemKind::MembershipUnsafe && has_own_remedy) {
            Self::ProblemWithRemedy(problem)
        } else {
            Self::Problem(problem)
        }
    }
}

async fn execute(endpoints: &Endpoints, command: AdminCommand) -> Result<CommandOutput, AdminFailure> {
    if let Some((PrepareOptions { prepare: Some(file), allow_stop }, edit)) = command.settings_edit()? {
        return Box::pin(governors::prepare_change_file(endpoints, file, *allow_stop, edit))
            .await
            .map_err(failure_with_remedy);
    }
    let response = match command {
        AdminCommand::AppointGovernors { .. }
        | AdminCommand::ReplaceGovernor { .. }
        | AdminCommand::ReplaceNode { .. }
        | AdminCommand::ApproveRestore { .. }
        | AdminCommand::VoidChanges { .. } => unreachable!("these require --prepare"),
        AdminCommand::Scrub(_) | AdminCommand::Reapply(_) => unreachable!("`run` handles commands with exit codes"),
        AdminCommand::UndoRemoval { data_dir } => return undo_removal(&data_dir).map_err(failure_with_remedy),
        AdminCommand::ShowChange { file } => return governors::show(&file).map_err(failure_with_remedy),
        AdminCommand::Sign(arguments) => return governors::sign(&arguments).map_err(failure_with_remedy),
        AdminCommand::Submit(arguments) => {
            return Box::pin(governors::submit(endpoints, &arguments)).await.map_err(failure_with_remedy);
        }
        AdminCommand::Status { .. } => return Ok(fetch_status_output(endpoints).await?),
        AdminCommand::Members => return Ok(list_members(endpoints).await?),
        AdminCommand::LogLevel(arguments) => return Ok(log_level::run(endpoints, arguments).await?),
        AdminCommand::Backup(arguments) => {
            return backup::take_backup(endpoints, &arguments).await.map_err(AdminFailure::Backup);
        }
        AdminCommand::Init { members } => {
            let member = |(node, address): (u64, &seams::Address)| wire::Member {
                node,
                address: address.as_str().to_owned(),
                ..wire::Member::default()
            };
            let request = wire::InitializeRequest { members: members.iter().map(member).collect() };
            let send = |mut admin: AdminConnection| {
                let request = request.clone();
                async move { admin.initialize(request).await }
            };
            endpoints.request(send).await
        }
        AdminCommand::AddLearner { node, address, .. } => add_learner(endpoints, node, &address).await,
        AdminCommand::Promote(MemberArguments { node, .. }) => promote(endpoints, node).await,
        AdminCommand::Join { node, address, patience, .. } => {
            // Retry only while there is no leader. Other errors, such as a wrong address, are reported immediately.
            let is_electing = |problem: &Problem| problem.kind == ProblemKind::NoLeader;
            let add_learner_response =
                with_retries(patience, is_electing, async || add_learner(endpoints, node, &address).await).await?;
            eprintln!("{}", add_learner_response.message);
            with_retries(patience, is_promotion_retryable, async || promote(endpoints, node).await).await
        }
        AdminCommand::Remove(MemberArguments { node, .. }) => {
            endpoints
                .request(|mut admin: AdminConnection| async move { admin.remove(wire::NodeRequest { node }).await })
                .await
        }
        AdminCommand::TransferLeader(NodeIdArgument { node }) => {
            let send =
                |mut admin: AdminConnection| async move { admin.transfer_leader(wire::NodeRequest { node }).await };
            endpoints.request(send).await
        }
        AdminCommand::Resume { unblock } => {
            let send = |mut admin: AdminConnection| {
                let unblock = unblock.iter().map(|party| Bytes::copy_from_slice(party.as_bytes())).collect();
                async move { admin.resume(wire::ResumeRequest { unblock }).await }
            };
            Ok(endpoints.request(send).await.map_err(failure_with_remedy)?)
        }
        AdminCommand::Snapshot => {
            endpoints
                .request(|mut admin: AdminConnection| async move { admin.snapshot(wire::GetStatusRequest {}).await })
                .await
        }
        AdminCommand::AddValidator(keys) => {
            let request = wire::ConfigureValidatorsRequest { add: keys.encoded_keys()?, ..Default::default() };
            with_retries(keys.patience, is_retryable, async || configure_validators(endpoints, request.clone()).await)
                .await
        }
        AdminCommand::RemoveValidator(keys) => {
            let request = wire::ConfigureValidatorsRequest { remove: keys.encoded_keys()?, ..Default::default() };
            with_retries(keys.patience, is_retryable, async || configure_validators(endpoints, request.clone()).await)
                .await
        }
        AdminCommand::RequireCertificates { count, .. } => {
            governors::check_required_certificates(endpoints, count).await.map_err(failure_with_remedy)?;
            let required = u32::from(count);
            configure_validators(endpoints, wire::ConfigureValidatorsRequest { required, ..Default::default() }).await
        }
        AdminCommand::AddProver(keys) => {
            let request = wire::ConfigureProversRequest { add: keys.encoded_keys()?, ..Default::default() };
            with_retries(keys.patience, is_retryable, async || configure_provers(endpoints, request.clone()).await)
                .await
        }
        AdminCommand::RemoveProver(keys) => {
            let request = wire::ConfigureProversRequest { remove: keys.encoded_keys()?, ..Default::default() };
            with_retries(keys.patience, is_retryable, async || configure_provers(endpoints, request.clone()).await)
                .await
        }
        AdminCommand::RequireProvers { count, .. } => {
            let required = u32::from(count);
            configure_provers(endpoints, wire::ConfigureProversRequest { required, ..Default::default() }).await
        }
        AdminCommand::RaiseProtocol { .. } => {
            let request = wire::RaiseProtocolRequest {};
            endpoints.request(|mut admin: AdminConnection| async move { admin.raise_protocol(request).await }).await
        }
        AdminCommand::KeepHistory { time, .. } => {
            let keep_ms = time.millis();
            let send = |mut admin: AdminConnection| async move {
                admin.keep_history(wire::KeepHistoryRequest { keep_ms }).await
            };
            endpoints.request(send).await
        }
        AdminCommand::PruneUnattested { policy, .. } => {
            let request = wire::PruneUnattestedRequest { is_allowed: policy == PruningPolicy::Allow };
            endpoints.request(|mut admin: AdminConnection| async move { admin.prune_unattested(request).await }).await
        }
        AdminCommand::PruneUnarchived { policy, .. } => {
            let request = wire::PruneUnarchivedRequest { is_allowed: policy == PruningPolicy::Allow };
            endpoints.request(|mut admin: AdminConnection| async move { admin.prune_unarchived(request).await }).await
        }
        AdminCommand::AcknowledgeGap { batches, .. } => {
            endpoints.request(|mut admin: AdminConnection| async move { admin.acknowledge_gap(batches).await }).await
        }
        AdminCommand::MakePrivate { confirm, .. } => {
            let request = wire::MakePrivateRequest { is_confirmed: confirm };
            endpoints.request(|mut admin: AdminConnection| async move { admin.make_private(request).await }).await
        }
        AdminCommand::KeepReferences { time, allow_repeats, .. } => {
            let request = wire::KeepReferencesRequest { keep_ms: time.millis(), allow_repeats };
            endpoints.request(|mut admin: AdminConnection| async move { admin.keep_references(request).await }).await
        }
    };
    let message = response?.message;
    Ok(CommandOutput { json: json!({ "done": message }), text: message })
}

fn undo_removal(data_dir: &Path) -> Result<CommandOutput, Problem> {
    let (node, was_removed) = ::node::peers::undo_node_removal(data_dir)
        .map_err(|fault| Problem::new(ProblemKind::MembershipUnsafe, format!("{fault:#}")))?;
    let text = match was_removed {
        true => format!("node {node} no longer considers itself removed. Start it again"),
        false => format!("node {node} has not recorded a removal, so there is nothing to undo"),
    };
    Ok(CommandOutput { json: json!({ "done": text, "node": node, "changed": was_removed }), text })
}

async fn add_learner(endpoints: &Endpoints, node: u64, address: &str) -> Result<wire::AdminResponse, Problem> {
    let member = Some(wire::Member { node, address: address.to_owned(), ..wire::Member::default() });
    let request = wire::MemberRequest { member };
    let send = |mut admin: AdminConnection| {
        let request = request.clone();
        async move { admin.add_learner(request).await }
    };
    endpoints.request(send).await
}

async fn promote(endpoints: &Endpoints, node: u64) -> Result<wire::AdminResponse, Problem> {
    endpoints.request(|mut admin: AdminConnection| async move { admin.promote(wire::NodeRequest { node }).await }).await
}

/// Retries transient problems until the timeout. Prints the reason for waiting whenever it changes.
async fn with_retries(
    timeout: Duration,
    is_transient: impl Fn(&Problem) -> bool,
    attempt: impl AsyncFn() -> Result<wire::AdminResponse, Problem>,
) -> Result<wire::AdminResponse, Problem> {
    let deadline = Instant::now() + timeout;
    let mut last_reason = String::new();
    loop {
        let problem = match attempt().await {
            Err(problem) if is_transient(&problem) && Instant::now() < deadline => problem,
            result => return result,
        };
        let reason = client::visible_text(problem.message.trim_start_matches("refused: ")).to_string();
        if reason != last_reason {
            eprintln!("waiting: {reason}");
            last_reason = reason;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Whether a failed promotion is worth retrying, because the node is lagging or the leader is changing. Retrying is
/// safe, because promoting a voter has no effect.
fn is_promotion_retryable(problem: &Problem) -> bool {
    problem.kind == ProblemKind::MembershipUnsafe || is_retryable(problem)
}

fn is_retryable(problem: &Problem) -> bool {
    problem.retry() != Retry::Never
}

pub(super) async fn configure_validators(
    endpoints: &Endpoints,
    request: wire::ConfigureValidatorsRequest,
) -> Result<wire::AdminResponse, Problem> {
    let send = |mut admin: AdminConnection| {
        let request = request.clone();
        async move { admin.configure_validators(request).await }
    };
    endpoints.request(send).await
}

pub(super) async fn configure_provers(
    endpoints: &Endpoints,
    request: wire::ConfigureProversRequest,
) -> Result<wire::AdminResponse, Problem> {
    let send = |mut admin: AdminConnection| {
        let request = request.clone();
        async move { admin.configure_provers(request).await }
    };
    endpoints.request(send).await
}
