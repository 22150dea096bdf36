//! Loads the trusted keys for `verify` commands from a trust file or from flags, and collects the unverified
//! assumptions that these commands print.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use checker::Attestation;
use clap::Args;
use client::trust::{Acceptance, HeadComparison, Trust, TrustFile, TrustUpdate, TrustedProvers};
use client::{AuditEnd, AuditOptions, Client, TrustedNodes, quoted_text};
use ledger::{ClusterId, Head, Party, SignedHead};
use serde_json::Value;

use crate::cli::backups::ArchiveSource;
use crate::cli::trust::{check_ledger_name, with_waiting_notice};

/// The environment variable that names the trust file. Keys given as flags override the variable, so it is read here
/// and not by the argument parser.
const TRUST_FILE_VARIABLE: &str = "SERIATIM_TRUST";

/// The `--trust` option, which specifies the trust file for a `verify` command.
#[derive(Debug, Args)]
pub(super) struct TrustFileArgument {
    /// Trust file created by `seriatim trust init`, which lists the trusted public keys [env: SERIATIM_TRUST]
    #[arg(long, value_name = "FILE")]
    trust: Option<PathBuf>,
}

impl TrustFileArgument {
    /// Opens the trust file. Returns `None` if keys were given as flags or no trust file was specified.
    pub(super) fn open(&self, has_key_flags: bool) -> anyhow::Result<Option<TrustFile>> {
        if has_key_flags {
            ensure!(self.trust.is_none(), "pass either --trust or keys, not both");
            return Ok(None);
        }
        let from_environment = std::env::var_os(TRUST_FILE_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from);
        Ok(self.trust.clone().or(from_environment).map(TrustFile::open).transpose()?)
    }
}

/// Options that specify the trusted nodes and provers.
#[derive(Debug, Args)]
pub(super) struct TrustArguments {
    #[command(flatten)]
    file: TrustFileArgument,
    /// Without a trust file: the ledger's name
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Without a trust file: key of a node that you trust; repeat for several
    #[arg(long = "node-key", value_name = "KEY", value_delimiter = ',', requires = "cluster")]
    node_keys: Vec<Party>,
    /// Number of nodes that must have signed the head. With a trust file, at least a majority is always required
    /// [default: a majority]
    #[arg(long, value_name = "COUNT")]
    require: Option<usize>,
    /// Number of nodes that must have signed the head. The same as --require
    #[arg(long, value_name = "COUNT", conflicts_with = "require")]
    require_nodes: Option<usize>,
    /// Without a trust file: key of a prover that you trust; repeat for several. If omitted, attestations are not
    /// checked
    #[arg(long = "prover-key", value_name = "KEY", value_delimiter = ',', requires = "node_keys")]
    prover_keys: Vec<Party>,
    /// Number of provers that must have proved each batch. A trust file's own threshold cannot be lowered [default: 1,
    /// or the trust file's threshold]
    #[arg(long, value_name = "COUNT")]
    require_provers: Option<usize>,
}

/// The keys that a verification trusts, and the unverified assumptions that it has made so far.
#[derive(Debug)]
pub(super) struct TrustContext {
    source: TrustSource,
    /// The trust file's content as updated from an archive. It is not saved, because the ledger may have moved on.
    archive_trust: Option<Box<Trust>>,
    /// The number of node signatures required on the command line. It can raise the trust source's threshold, but
    /// cannot lower it.
    required_node_signature_count: usize,
    required_prover_count: usize,
    assumptions: TrustAssumptions,
}

#[derive(Debug)]
enum TrustSource {
    File(Box<TrustFile>),
    Flags { name: String, nodes: TrustedNodes, provers: TrustedProvers },
}

impl TrustArguments {
    /// Fails if prover flags were given. Commands that do not check attestations call this, so that the flags are not
    /// silently ignored.
    pub(super) fn refuse_prover_flags(&self, reason: &str) -> anyhow::Result<()> {
        ensure!(self.prover_keys.is_empty() && self.require_provers.is_none(), "{reason}");
        Ok(())
    }

    pub(super) fn load(&self) -> anyhow::Result<TrustContext> {
        let (mut assumptions, require) = (TrustAssumptions::default(), self.require.or(self.require_nodes));
        let source = match self.file.open(!self.node_keys.is_empty())? {
            Some(file) => {
                check_ledger_name(file.trust(), self.cluster.as_deref())?;
                assumptions.assume_genuine_trust_file(&file);
                TrustSource::File(Box::new(file))
            }
            None => {
                let name = self.cluster.clone().filter(|_| !self.node_keys.is_empty()).context(
                    "no trusted keys were specified: pass --trust FILE (created by `seriatim trust init`), or \
                     --cluster and --node-key",
                )?;
                ensure!(
                    self.require_provers.unwrap_or(0) == 0 || !self.prover_keys.is_empty(),
                    "--require-provers needs --prover-key"
                );
                let keys: Vec<Party> = BTreeSet::from_iter(self.node_keys.iter().copied()).into_iter().collect();
                let threshold = require.unwrap_or(keys.len() / 2 + 1).max(1);
                let provers = self.require_provers.unwrap_or(1).max(1) * usize::from(!self.prover_keys.is_empty());
                assumptions.add("that the keys on the command line belong to the ledger and are not retired");
                TrustSource::Flags {
                    nodes: TrustedNodes { cluster: ClusterId::of_name(&name), keys, required: threshold },
                    provers: TrustedProvers::new(self.prover_keys.iter().copied(), provers),
                    name,
                }
            }
        };
        let (nodes_required, provers_required) = (require.unwrap_or(0), self.require_provers.unwrap_or(0));
        Ok(TrustContext {
            source,
            archive_trust: None,
            required_node_signature_count: nodes_required,
            required_prover_count: provers_required,
            assumptions,
        })
    }
}

impl TrustContext {
    /// The ledger's name.
    pub(super) fn ledger_name(&self) -> &str {
        match &self.source {
            TrustSource::File(file) => file.trust().name(),
            TrustSource::Flags { name, .. } => name,
        }
    }

    pub(super) fn cluster(&self) -> ClusterId {
        ClusterId::of_name(self.ledger_name())
    }

    pub(super) const fn has_file(&self) -> bool {
        matches!(self.source, TrustSource::File(_))
    }

    pub(super) fn file(&self) -> Option<&TrustFile> {
        if let TrustSource::File(file) = &self.source { Some(file) } else { None }
    }

    /// The trusted keys and heads, if a trust file was given.
    pub(super) fn trust(&self) -> Option<&Trust> {
        self.archive_trust.as_deref().or(self.file().map(TrustFile::trust))
    }

    pub(super) fn is_trusted_prover(&self, key: &Party) -> bool {
        match &self.source {
            TrustSource::File(_) => self.trust().is_some_and(|trust| trust.keys().provers.keys.contains(key)),
            TrustSource::Flags { provers, .. } => provers.keys.contains(key),
        }
    }

    /// Follows the archive's signed head and key changes, and returns the newest signed head that the archive's log
    /// reaches.
    pub(super) async fn update_from_archive(
        &mut self,
        source: &ArchiveSource,
    ) -> anyhow::Result<(Option<TrustUpdate>, SignedHead)> {
        let signed = match (source.archive.signed_head().await?, self.file()) {
            (Some(signed), _) => signed,
            // Without an intact head in the archive, the audit can still reach the trust file's.
            (None, Some(file)) => file.trust().newest().clone(),
            (None, None) => source.signed_head(1).await?,
        };
        self.assumptions.add(format!(
            "that no restore has undone batch {} (checking this requires a running node)",
            signed.head.batch
        ));
        let Some(known) = self.file().map(TrustFile::trust) else { return Ok((None, signed)) };
        let changes = source.archive.signed_changes().await?;
        let (trust, update) = known.updated_from_archive(&*source.archive, &signed, changes).await.map_err(|fault| {
            anyhow!(
                "{fault}\nNo node was used, so the trust file can follow only the governors' changes that the archive has \
                 stored. It must not be newer than a restore that has replaced this archive (docs/runbooks/archive.md)"
            )
        })?;
        if trust.fingerprint() != known.fingerprint() {
            self.assume_intended_changes(&trust);
        }
        for newer in trust.uncompared().iter().filter(|it| it.head != signed.head) {
            self.assumptions
                .add(format!("that the trust file's head of batch {} belongs to this ledger", newer.head.batch));
        }
        let (newest, is_archived) =
            (trust.newest().clone(), source.contents().await?.batches.contains(trust.newest().head.batch));
        self.archive_trust = Some(Box::new(trust));
        if is_archived {
            return Ok((update, newest));
        }
        let (known, archived) = (newest.head.batch, signed.head.batch);
        eprintln!(
            "warning: the trust file has seen batch {known}, but the archive's newest signed head is of batch {archived}"
        );
        self.assumptions.add(format!(
            "that batch {known} of the trust file continues this history (the archive does not have it)"
        ));
        Ok((update, signed))
    }

    fn assume_intended_changes(&mut self, trust: &Trust) {
        self.assumptions.add(format!(
            "that the governors intended the signed changes that led to the fingerprint {}",
            trust.fingerprint()
        ));
    }

    /// Updates the trust file, if there is one.
    pub(super) async fn update_trust_file(&mut self, client: &Client) -> anyhow::Result<Option<TrustUpdate>> {
        let TrustSource::File(file) = &mut self.source else { return Ok(None) };
        let previous_fingerprint = file.trust().fingerprint();
        let update = with_waiting_notice(file.update(client, Acceptance::default())).await?;
        if !file.is_saved() {
            eprintln!("The trust file is read-only, so the newest head was not saved");
        }
        if let Some(trust) = Some(file.trust().clone()).filter(|trust| trust.fingerprint() != previous_fingerprint) {
            self.assume_intended_changes(&trust);
        }
        Ok(Some(update))
    }

    /// Returns the trusted keys and thresholds for an audit that starts at `first_batch`.
    pub(super) async fn audit_options(&self, end: AuditEnd<'_>, first_batch: u64) -> anyhow::Result<AuditOptions> {
        let mut options = match &self.source {
            TrustSource::File(file) => {
                let trust = self.archive_trust.as_deref().unwrap_or(file.trust());
                match end {
                    AuditEnd::Nodes(client) => trust.audit_options(client, first_batch).await?,
                    AuditEnd::Head(signed) => AuditOptions {
                        nodes: trust.nodes_for(signed)?,
                        provers: trust.all_provers(),
                        required: 0,
                        first_batch,
                        last_batch: None,
                    },
                }
            }
            TrustSource::Flags { nodes, provers, .. } => AuditOptions {
                nodes: nodes.clone(),
                provers: provers.keys.clone(),
                required: provers.required,
                first_batch,
                last_batch: None,
            },
        };
        options.nodes.required = options.nodes.required.max(self.required_node_signature_count);
        options.required = options.required.max(self.required_prover_count);
        Ok(options)
    }

    /// Records the assumption that these nodes did not collude to sign a false head.
    pub(super) fn assume_honest_nodes(&mut self, nodes: &TrustedNodes) {
        self.assumptions.assume_honest_nodes(nodes);
    }

    /// Records the assumption that the ledger has not forked or been rolled back, which cannot be checked without a
    /// trust file.
    pub(super) fn assume_no_fork(&mut self) {
        self.assumptions
            .add("that the ledger has not forked or been rolled back (checking this requires a trust file)");
    }

    /// Returns the nodes that are trusted to sign this head. The caller checks that enough of them have signed.
    pub(super) fn trusted_nodes_for(&mut self, signed: &SignedHead) -> anyhow::Result<TrustedNodes> {
        let mut nodes = match &self.source {
            TrustSource::Flags { nodes, .. } => nodes.clone(),
            TrustSource::File(file) => {
                let nodes = file.trust().nodes_for(signed)?;
                let (current, epoch) = (&file.trust().keys().nodes.keys, signed.head.epoch);
                if !nodes.keys.iter().eq(current) {
                    self.assumptions.add(format!(
                        "that the head was signed in epoch {epoch}, as it claims (the node keys have changed \
                         since, and anyone with the old keys could still sign it)"
                    ));
                }
                if epoch > file.trust().newest().head.epoch {
                    self.assumptions.add(
                        "that the trusted keys are still current (the ledger's settings have changed since the \
                         trust file was updated)",
                    );
                }
                nodes
            }
        };
        nodes.required = nodes.required.max(self.required_node_signature_count);
        self.assumptions.assume_honest_nodes(&nodes);
        Ok(nodes)
    }

    /// Returns the nodes that the trust file currently trusts, or `None` without a trust file.
    pub(super) fn trust_file_nodes(&self) -> Option<TrustedNodes> {
        let TrustSource::File(file) = &self.source else { return None };
        let nodes = client::verdict::KeySource::present_nodes(&**file)?;
        Some(TrustedNodes { required: nodes.required.max(self.required_node_signature_count), ..nodes })
    }

    /// Returns the provers that are trusted for `attestations`, which accompany `head`.
    pub(super) fn trusted_provers_for(&mut self, head: &Head, attestations: &[&Attestation]) -> TrustedProvers {
        let mut provers = match &self.source {
            TrustSource::Flags { provers, .. } => provers.clone(),
            TrustSource::File(file) => file.trust().provers_for(head, attestations),
        };
        provers.required = provers.required.max(self.required_prover_count);
        if let Some(current) = self.file().map(|file| file.trust().keys().provers.clone()) {
            if provers.required < usize::from(current.required) {
                self.assumptions.add(format!(
                    "that the head dates from epoch {}, as it claims (fewer provers were required then)",
                    head.epoch
                ));
            }
            if attestations.iter().any(|it| provers.keys.contains(&it.prover) && !current.keys.contains(&it.prover)) {
                self.assumptions.add(
                    "that a retired prover signed before its retirement (anyone with the retired key could still \
                     sign)",
                );
            }
        }
        if provers.required > 0 {
            self.assumptions.add(format!(
                "that {} reached the correct verdict (this command replayed no batches)",
                format_at_least_one_of(provers.required, "prover")
            ));
        }
        provers
    }

    /// Compares a head, whose signatures are already verified, with the heads in the trust file. Fails on a fork.
    pub(super) fn check_head(&mut self, signed: &SignedHead) -> anyhow::Result<()> {
        let TrustSource::File(file) = &mut self.source else {
            self.assume_no_fork();
            return Ok(());
        };
        if file.observe(signed)? == HeadComparison::SameLog {
            return Ok(());
        }
        let (batch, newest) = (signed.head.batch, file.trust().newest().head.batch);
        let advice = match file.is_saved() {
            true => format!(
                "The head was saved in the trust file: run `seriatim trust update --trust {}` to check it",
                seams::shell::quote_path(file.path())
            ),
            false => "The trust file is read-only, so the head was not saved".to_owned(),
        };
        self.assumptions.add(format!(
            "that batch {batch} belongs to the same history as batch {newest}, the newest in the trust file \
             (they cannot be compared offline). {advice}"
        ));
        if file.trust().may_be_lost(&signed.head) {
            self.assumptions.add(format!("that batch {batch} survived the later rollback of the ledger"));
        }
        Ok(())
    }

    /// Records an unverified assumption, worded as a clause that begins with "that".
    pub(super) fn add_assumption(&mut self, clause: impl Into<String>) {
        self.assumptions.add(clause);
    }

    /// Prints the unverified assumptions.
    pub(super) fn print_assumptions(&self) {
        self.assumptions.print();
    }

    /// Returns the unverified assumptions as a JSON array, for the output field `taken_on_trust`.
    pub(super) fn assumptions_json(&self) -> Value {
        self.assumptions.to_json()
    }
}

/// The assumptions that a verification relied on without checking them.
#[derive(Debug, Default)]
pub(super) struct TrustAssumptions(Vec<String>);

impl TrustAssumptions {
    pub(super) fn add(&mut self, clause: impl Into<String>) {
        let clause = clause.into();
        if !self.0.contains(&clause) {
            self.0.push(clause);
        }
    }

    pub(super) fn assume_genuine_trust_file(&mut self, file: &TrustFile) {
        let (path, trust) = (file.path().display().to_string(), file.trust());
        self.add(format!(
            "that the trust file {} lists the genuine keys of ledger {}: its fingerprint is {}",
            client::visible_text(&path),
            quoted_text(trust.name()),
            trust.fingerprint()
        ));
    }

    fn assume_honest_nodes(&mut self, nodes: &TrustedNodes) {
        self.add(match (nodes.required, nodes.keys.len()) {
            (1, 1) => "that the only node does not sign a false history".to_owned(),
            (1, node_count) => format!("that none of the {node_count} nodes signs a false history"),
            (required, node_count) => {
                format!("that no {required} of the {node_count} nodes collude to sign a false history")
            }
        });
    }

    pub(super) fn print(&self) {
        println!("taken on trust:");
        self.0.iter().for_each(|clause| println!("  {clause}"));
    }

    pub(super) fn to_json(&self) -> Value {
        self.0.iter().map(String::as_str).collect()
    }
}

fn format_at_least_one_of(count: usize, noun: &str) -> String {
    if count == 1 { format!("the {noun}") } else { format!("at least one of {count} {noun}s") }
}
