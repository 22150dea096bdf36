//! The options of `seriatim init`, and how they create or change a deployment.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use clap::Args;

use super::deployment::{Deployment, FORMAT_VERSION, Platform};
use crate::cli::governor_key::GovernorKeys;

/// How long after `init` the nodes may form their cluster. Afterwards, nodes with empty disks cannot create a second
/// ledger.
const CLUSTER_FORMATION_TIME_LIMIT: Duration = Duration::from_secs(48 * 3_600);

#[derive(Debug, Default, Args)]
pub(super) struct DeploymentOptions {
    /// Where the cluster runs. Required for a new deployment
    #[arg(long, value_enum, ignore_case = true)]
    platform: Option<Platform>,
    /// Number of nodes, 3 or 5 [default: the number of --hosts, or 3]
    #[arg(long, value_name = "COUNT")]
    nodes: Option<u8>,
    /// For the package: the nodes' host names
    #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Start of the ledger's name, to which a random suffix is added [default: venue]
    #[arg(long, alias = "cluster", value_name = "NAME")]
    name: Option<String>,
    /// Public keys of at least three governors, each printed by `seriatim key --governor FILE` on the governor's own
    /// machine
    #[arg(long, value_name = "KEY,…", value_delimiter = ',')]
    governors: Vec<GovernorKeys>,
    /// Number of governors that must sign each change [default: 2]
    #[arg(long, value_name = "COUNT", conflicts_with = "no_governors")]
    required: Option<u16>,
    /// Backup repository: s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. For a trial, `volume` (Compose and
    /// Helm) or a directory on the first host (package)
    #[arg(long, value_name = "LOCATION")]
    backups: Option<String>,
    /// File with the object storage's settings as NAME=VALUE lines, such as AWS_ACCESS_KEY_ID [default: use the
    /// identity of the host or pod]
    #[arg(long, value_name = "FILE", conflicts_with = "no_backups")]
    pub(super) backup_env: Option<PathBuf>,
    /// File like --backup-env, with read-only credentials for the provers [default: they use those of --backup-env]
    #[arg(long, value_name = "FILE", conflicts_with = "no_backups")]
    pub(super) archive_env: Option<PathBuf>,
    /// How long the nodes retain history, or `everything` [default: 12h]
    #[arg(long, value_name = "TIME")]
    keep_history: Option<String>,
    /// How long the repository keeps every batch and attestation: `forever`, or a period. Pruning waits for this
    /// archive [default for a new deployment: forever]
    #[arg(long, value_name = "TIME", conflicts_with = "no_backups")]
    keep_log: Option<String>,
    /// The repository whose log is copied into a new --backups location, or `none` [default: the previous location]
    #[arg(long, value_name = "LOCATION", conflicts_with = "no_backups")]
    continue_from: Option<String>,
    /// Add a second prover to a deployment that has only one. A new deployment has two
    #[arg(long, conflicts_with = "no_prover")]
    second_prover: bool,
    /// Make the ledger private, so that a party can read only the data that involves it. This cannot be undone
    #[arg(long)]
    private: bool,
    /// Admit only callers with a certificate of the deployment's CA, and give every process a revocation list
    #[arg(long, conflicts_with = "no_tls")]
    require_client_certificate: bool,
    /// Another host name or IPv4 address for the nodes' TLS certificates, such as a load balancer's; repeat for several
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    extra_name: Vec<String>,
    /// For Compose and Helm: the container image
    #[arg(long, value_name = "REPOSITORY:TAG")]
    image: Option<String>,
    /// For Helm: the Kubernetes namespace [default: seriatim]
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// After a membership change or a restore: the ids of all nodes, in the order of their containers, pods or hosts
    #[arg(long, value_name = "ID,…", value_delimiter = ',', conflicts_with = "nodes")]
    node_ids: Vec<u64>,
    /// Do not use TLS. Anybody who can reach a node can then administer the cluster
    #[arg(long, help_heading = OPT_OUT_HELP_HEADING)]
    no_tls: bool,
    /// Do not appoint governors. One stolen key can then move anybody's funds
    #[arg(long, conflicts_with = "governors", help_heading = OPT_OUT_HELP_HEADING)]
    no_governors: bool,
    /// Require only one validator certificate. One stolen key can then move anybody's funds
    #[arg(long, help_heading = OPT_OUT_HELP_HEADING)]
    no_second_certificate: bool,
    /// For the package: do not run a prover
    #[arg(long, help_heading = OPT_OUT_HELP_HEADING)]
    no_prover: bool,
    /// Do not take continuous backups
    #[arg(long, conflicts_with = "backups", help_heading = OPT_OUT_HELP_HEADING)]
    no_backups: bool,
}

const OPT_OUT_HELP_HEADING: &str = "Decline a protection";

impl DeploymentOptions {
    /// Applies these options to the `existing` deployment, or to a new one. Settings that the options do not specify
    /// are left unchanged.
    pub(super) fn apply(&self, existing: Option<Deployment>, now: SystemTime) -> anyhow::Result<Deployment> {
        let mut deployment = match existing {
            Some(existing) => self.check_immutable_options(existing)?,
            None => self.new_deployment()?,
        };
        self.apply_node_options(&mut deployment)?;
        if self.no_governors || !self.governors.is_empty() {
            deployment.governors = self.governors.iter().flat_map(|list| &list.0).map(ToString::to_string).collect();
        }
        self.apply_backup_options(&mut deployment);
        deployment.governors_required = self.required.unwrap_or(deployment.governors_required);
        deployment.certificates_required =
            if self.no_second_certificate { 1 } else { deployment.certificates_required };
        deployment.prover &= !self.no_prover;
        deployment.prover |= self.second_prover;
        deployment.second_prover |= self.second_prover;
        deployment.private |= self.private;
        deployment.require_client_certificate |= self.require_client_certificate;
        deployment.keep_history = self.keep_history.as_deref().map_or(deployment.keep_history, to_trimmed_string);
        deployment.namespace = self.namespace.as_deref().map_or(deployment.namespace, to_trimmed_string);
        deployment.image = self.image.as_deref().map(to_trimmed_string).or(deployment.image);
        for name in normalise_host_names(&self.extra_name) {
            if !deployment.extra_names.contains(&name) {
                deployment.extra_names.push(name);
            }
        }
        // Renew the deadline for forming the cluster only if it is missing or expired, so that redeploying the settings
        // does not restart the nodes.
        let formation_deadline = deployment
            .initialize_until
            .as_deref()
            .and_then(|formation_deadline| humantime::parse_rfc3339(formation_deadline).ok());
        if !deployment.is_formed && formation_deadline.is_none_or(|formation_deadline| formation_deadline <= now) {
            deployment.initialize_until =
                Some(humantime::format_rfc3339_seconds(now + CLUSTER_FORMATION_TIME_LIMIT).to_string());
        }
        deployment.validate()?;
        Ok(deployment)
    }

    /// Validates and applies manual edits of `deployment.toml` as if they had been given as command-line options.
    pub(super) fn apply_edits(applied: &Deployment, edited: Deployment) -> anyhow::Result<Deployment> {
        let is_formed = applied.is_formed;
        for (field, differs) in [
            ("ledger", edited.ledger != applied.ledger),
            ("platform", edited.platform != applied.platform),
            ("tls", edited.tls != applied.tls),
            ("formed", is_formed && !edited.is_formed),
            ("founders", is_formed && edited.founders != applied.founders),
            (
                "initialize-until",
                is_formed && edited.initialize_until.is_some() && edited.initialize_until != applied.initialize_until,
            ),
        ] {
            ensure!(
                !differs,
                "`{field}` cannot change for the ledger {}: undo that edit, or specify a new directory for a new ledger",
                applied.ledger
            );
        }
        ensure!(
            edited.keep_log.is_some() || applied.keep_log.is_none() || edited.backups.is_none(),
            "`keep-log` cannot be removed, because the repository remembers it: set it to \"forever\" or a period"
        );
        let mut options = Self {
            nodes: u8::try_from(edited.node_ids.len()).ok(),
            no_backups: edited.backups.is_none(),
            backups: edited.backups.clone(),
            continue_from: (edited.continue_from != applied.continue_from)
                .then(|| edited.continue_from.clone().unwrap_or("none".to_owned())),
            ..Self::default()
        };
        let mut deployment =
            Deployment { node_ids: applied.node_ids.clone(), backups: applied.backups.clone(), ..edited.clone() };
        // Work out which option the edited node ids correspond to: `--nodes` if changing the node count produces those
        // ids, and otherwise `--node-ids`.
        let mut resized_deployment = deployment.clone();
        let is_resized = options.apply_node_options(&mut resized_deployment).is_ok();
        if !is_resized || resized_deployment.node_ids != edited.node_ids {
            options.node_ids = edited.node_ids;
        }
        options.apply_node_options(&mut deployment)?;
        options.apply_backup_options(&mut deployment);
        Ok(deployment)
    }

    /// Reconstructs the deployment that release 0.4.0 created from these options. `--name` must be the ledger's full
    /// name.
    pub(super) fn reconstruct_legacy_deployment(&self, now: SystemTime) -> anyhow::Result<Deployment> {
        let ledger = self.name.as_deref().map(to_trimmed_string).context("--name is missing")?;
        self.apply(Some(Deployment { ledger, second_prover: false, keep_log: None, ..self.new_deployment()? }), now)
    }

    fn apply_backup_options(&self, deployment: &mut Deployment) {
        deployment.keep_log = self.keep_log.as_deref().map(to_trimmed_string).or(deployment.keep_log.take());
        let location = self.backups.as_deref().map(to_trimmed_string);
        let normalise_location =
            |location: &Option<String>| location.as_ref().map(|it| it.trim_end_matches('/').to_owned());
        let keeps_source = self.continue_from.is_some()
            && normalise_location(&self.continue_from.as_deref().map(to_trimmed_string))
                == normalise_location(&deployment.continue_from);
        if (self.no_backups || location.is_some())
            && normalise_location(&location) != normalise_location(&deployment.backups)
        {
            let previous = std::mem::replace(&mut deployment.backups, location).or(deployment.continue_from.take());
            // Copy the previous repository's log only if `init --finish` has completed. Before that, nothing is pruned,
            // so the nodes still have the whole log.
            let is_needed = deployment.is_formed
                && deployment.keep_log.is_some()
                && normalise_location(&previous) != normalise_location(&deployment.backups);
            deployment.continue_from = previous.filter(|_| is_needed);
            deployment.has_previous_key &= keeps_source;
        }
        if let Some(previous) = self.continue_from.as_deref().map(to_trimmed_string) {
            deployment.continue_from = Some(previous).filter(|previous| previous != "none");
        }
    }

    fn new_deployment(&self) -> anyhow::Result<Deployment> {
        let platform = self.platform.context("a new deployment needs --platform compose, helm or package")?;
        ensure!(
            self.no_governors || !self.governors.is_empty(),
            "specify --governors KEY,KEY,KEY. Each governor runs `seriatim key --governor FILE` on their own machine, and sends \
             you the public key. To accept that one stolen key can move anybody's funds, pass --no-governors"
        );
        ensure!(
            self.no_backups || self.backups.is_some(),
            "specify where to store backups, as in --backups s3://BUCKET/PATH. To run without backups, pass --no-backups"
        );
        ensure!(
            self.node_ids.is_empty(),
            "--node-ids changes an existing deployment: omit it, or correct the directory"
        );
        let suffix = seams::next_u64(&seams::OsEntropy) >> 16;
        Ok(Deployment {
            format: FORMAT_VERSION,
            ledger: format!("{}-{suffix:012x}", self.name.as_deref().map_or("venue", str::trim)),
            platform,
            node_ids: vec![1, 2, 3],
            founders: 3,
            retired_node_ids: BTreeSet::new(),
            hosts: Vec::new(),
            extra_names: Vec::new(),
            namespace: "seriatim".to_owned(),
            image: None,
            tls: !self.no_tls,
            governors: Vec::new(),
            governors_required: 2,
            certificates_required: 2,
            prover: true,
            second_prover: true,
            backups: None,
            keep_log: Some("forever".to_owned()),
            continue_from: None,
            has_previous_key: false,
            private: false,
            require_client_certificate: false,
            keep_history: "12h".to_owned(),
            initialize_until: None,
            is_formed: false,
            endpoints: Vec::new(),
            accept: Vec::new(),
        })
    }

    fn check_immutable_options(&self, existing: Deployment) -> anyhow::Result<Deployment> {
        let prefix = existing.ledger.rsplit_once('-').map(|(prefix, _)| prefix);
        for (option, differs) in [
            ("--platform", self.platform.is_some_and(|platform| platform != existing.platform)),
            (
                "--name",
                self.name.as_deref().is_some_and(|name| Some(name.trim()) != prefix && name.trim() != existing.ledger),
            ),
            ("--no-tls", self.no_tls && existing.tls),
        ] {
            ensure!(
                !differs,
                "the directory holds the ledger {}, for which {option} cannot change: omit the option, or specify a new \
                 directory for a new ledger",
                existing.ledger
            );
        }
        Ok(existing)
    }

    fn apply_node_options(&self, deployment: &mut Deployment) -> anyhow::Result<()> {
        let hosts = normalise_host_names(&self.hosts);
        let count = self.nodes.map(usize::from).or((!hosts.is_empty()).then_some(hosts.len()));
        let before = deployment.node_ids.len();
        let used_ids = deployment.used_node_ids();
        if !self.node_ids.is_empty() && self.node_ids != deployment.node_ids {
            let new_ids =
                self.node_ids.iter().enumerate().filter(|(slot, id)| deployment.node_ids.get(*slot) != Some(id));
            for (_, id) in new_ids {
                ensure!(
                    !used_ids.contains(id),
                    "node ids must never be reused or moved, and {id} has been used: keep each id in its position, or \
                     replace it with a new one.{}",
                    if deployment.retired_node_ids.contains(id) {
                        " If that node never started, remove its id from `retired-node-ids` in deployment.toml"
                    } else {
                        " Only the last two nodes can be removed"
                    }
                );
            }
            deployment.set_node_ids(self.node_ids.clone());
            deployment.hosts.truncate(self.node_ids.len());
            (deployment.is_formed, deployment.initialize_until) = (true, None);
        } else if let Some(count) = count {
            // A repeated command line from before the cluster grew must not remove nodes.
            ensure!(
                count >= before || !deployment.is_formed,
                "the cluster has {before} nodes. To shrink it, remove the last nodes with `seriatim admin remove`, and \
                 list the remaining ids with --node-ids (docs/runbooks/members.md)"
            );
            let highest = used_ids.last().copied().unwrap_or(0);
            deployment.node_ids.extend((highest + 1..).take(count.saturating_sub(before)));
            deployment.node_ids.truncate(count);
        }
        if !hosts.is_empty() {
            deployment.hosts = hosts;
        }
        if !deployment.is_formed {
            deployment.founders = deployment.node_ids.len();
        }
        Ok(())
    }
}

fn to_trimmed_string(text: &str) -> String {
    text.trim().to_owned()
}

/// Trims and lower-cases a list of host names, and drops empty entries.
fn normalise_host_names(raw_names: &[String]) -> Vec<String> {
    raw_names.iter().map(|name| name.trim().to_ascii_lowercase()).filter(|name| !name.is_empty()).collect()
}
