//! The final report of `verify ledger`, which lists the verified facts and the unverified assumptions.

use client::AddressBook;
use client::trust::{Continuity, Trust, TrustUpdate};
use client::{AuditOptions, AuditReport, ProverRemoval, UnprovedVerdict, quoted_text};
use json::proofs::to_batch_range_views;
use ledger::SignedHead;
use ledger::batch::BatchRecord;
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::governance::{SignedChange, plain_changes};
use ledger::setting::Setting;
use seams::saturating;
use serde_json::{Value, json};

use super::archived::ArchiveFindings;
use crate::cli::backups::{archived_restore_json, describe_offline_head, format_archived_restore};
use crate::cli::text::format_count;
use crate::cli::trust::{format_trust_update, trust_update_json};
use crate::cli::verify::supply::AssetSupply;
use crate::cli::verify::trust::TrustContext;

/// The result of a completed audit.
#[derive(Debug)]
pub(super) struct AuditSummary {
    trust_context: TrustContext,
    trust_update: Option<TrustUpdate>,
    options: AuditOptions,
    /// The batch of the checkpoint from which the replay started, or 0 if there was no checkpoint.
    start_batch: u64,
    pub(super) report: AuditReport,
    supplies: Vec<AssetSupply>,
    coverage_findings: CoverageFindings,
}

/// Information from the nodes and the archive about how completely the history is archived and proved.
#[derive(Debug)]
pub(super) struct CoverageFindings {
    pub(super) archive: Option<ArchiveFindings>,
    pub(super) coverage: ProofCoverage,
    /// The signed head at which the audit ends, if it used no node.
    pub(super) offline_head: Option<SignedHead>,
}

/// Returns the batches that the given configuration changes acknowledge as unproved.
pub(super) fn gaps_acknowledged_by(changes: &[BatchRecord]) -> BatchSet {
    let gap = |change| {
        let Setting::AcknowledgeGap { first_batch, last_batch } = Setting::of(&change)? else { return None };
        Some(first_batch..=last_batch)
    };
    changes.iter().filter_map(|record| record.change.as_ref()).flat_map(plain_changes).filter_map(gap).collect()
}

impl AuditSummary {
    pub(super) fn new(
        mut trusted: TrustContext,
        update: Option<TrustUpdate>,
        options: AuditOptions,
        start_batch: u64,
        report: AuditReport,
        supplies: Vec<AssetSupply>,
        findings: CoverageFindings,
    ) -> Self {
        trusted.assume_honest_nodes(&options.nodes);
        match &update {
            None if trusted.has_file() => {}
            None => trusted.assume_no_fork(),
            Some(update) if update.continuity == Continuity::Pruned => {
                trusted.add_assumption(format!(
                    "that the ledger extends the previously recorded batch {}, which has been pruned",
                    update.previous.batch
                ));
            }
            Some(_) => {}
        }
        if start_batch > 0 {
            trusted.add_assumption(match report.audit.attested_batches {
                0 => format!(
                    "that the checkpoint is the state after batch {start_batch} (earlier batches were not replayed)"
                ),
                _ => format!(
                    "that the checkpoint is the state after batch {start_batch} (earlier batches were not \
                     replayed, and attestations cover only the parts of the checkpoint that later batches use)"
                ),
            });
        }
        if report.replay.governed_settings().is_none() {
            trusted.add_assumption(
                "that every configuration change was authorised (the ledger has no governors to sign changes)",
            );
        } else if !trusted.has_file() {
            trusted.add_assumption(
                "that the governors found in the history are genuine (checking them requires a trust file)",
            );
        }
        if supplies.iter().any(AssetSupply::has_unverified_decimals) {
            trusted.add_assumption(
                "that the node reported the assets' decimals correctly (too few trusted nodes signed them)",
            );
        }
        for verdict in report.superseded.iter().filter(|it| it.removal == Some(ProverRemoval::ReportedByNodes)) {
            trusted.add_assumption(format!(
                "that prover {} was removed after the audited range, as the nodes report (checking this requires a trust \
                 file or a longer range)",
                verdict.prover
            ));
        }
        if let Some(batch) = findings.archive.as_ref().and_then(|archive| archive.resumed_after_batch) {
            trusted.add_assumption(format!("that the progress file is your own audit up to batch {batch}"));
        }
        Self {
            trust_context: trusted,
            trust_update: update,
            options,
            start_batch,
            report,
            supplies,
            coverage_findings: findings,
        }
    }

    /// Returns the batches that were acknowledged as unproved, according to either the replayed history or the nodes.
    fn acknowledged_gaps(&self) -> BatchSet {
        gaps_acknowledged_by(&self.report.configuration_changes)
            .intersection(&self.report.unattested_batches)
            .union(&self.coverage_findings.coverage.acknowledged_gaps)
    }

    /// Returns the last batches of an offline audit, if they lack attestations. That is normal, because an attestation
    /// reaches the archive only with a later batch. An audit with nodes would end before these batches.
    fn unattested_tail(&self) -> BatchSet {
        let is_open_ended = self.coverage_findings.offline_head.is_some() && self.options.last_batch.is_none();
        let is_tail = |it: &std::ops::RangeInclusive<u64>| {
            *it.start() > self.options.first_batch && *it.end() == self.last_batch()
        };
        self.report.unattested_batches.ranges().filter(|range| is_open_ended && is_tail(range)).collect()
    }

    /// Returns a text line and a JSON value for each restore of the ledger. Restores recorded in the archive come
    /// first, followed by any others that governors approved.
    fn describe_ledger_restores(&self) -> Vec<(String, Value)> {
        let archived_restores = self.coverage_findings.archive.as_ref().map_or(&[][..], |archive| &archive.restores);
        let approved_restore_batches = self
            .report
            .configuration_changes
            .iter()
            .filter_map(|it| Some(SignedChange::of(it.change.as_ref()?)?.change.restored?.head.batch));
        let unarchived_restores = approved_restore_batches
            .filter(|batch| archived_restores.iter().all(|restore| restore.last_surviving_batch != *batch))
            .map(|batch| {
                let line = format!(
                    "restored: to batch {batch}; only the previous repository shows which batches were discarded"
                );
                (line, json!({ "restored_batch": batch, "discarded": null }))
            });
        archived_restores
            .iter()
            .map(|restore| (format_archived_restore(restore), archived_restore_json(restore)))
            .chain(unarchived_restores)
            .collect()
    }

    fn print_coverage(&self) {
        if let Some(archive) = &self.coverage_findings.archive {
            println!(
                "archive: {} batches came from the archive, and {} from the nodes",
                archive.archived_batch_count,
                self.report.audit.batches - archive.archived_batch_count
            );
        }
        if let Some(signed) = &self.coverage_findings.offline_head {
            println!("offline: {}", describe_offline_head(signed));
        }
        if !self.options.provers.is_empty() && !self.unattested_tail().is_empty() {
            println!("replayed, but without attestations in the archive: {}", self.unattested_tail());
        }
        self.describe_ledger_restores().iter().for_each(|(line, _)| println!("{line}"));
        for (kind, gaps) in
            [("open gap", &self.coverage_findings.coverage.proof_gaps), ("acknowledged", &self.acknowledged_gaps())]
        {
            if !gaps.is_empty() {
                println!("UNPROVED: {gaps} ({kind})");
            }
        }
    }

    fn trust(&self) -> Option<&Trust> {
        self.trust_context.trust()
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let audit = &self.report.audit;
        let mut problems = audit.problems.clone();
        let needs_provers = !self.options.provers.is_empty() || self.options.required > 0;
        // Report an unattested batch as a problem unless a replayed configuration change acknowledges it as unproved. A
        // node's own claim of an acknowledgement is not trusted.
        let missing =
            self.report.unattested_batches.difference(&gaps_acknowledged_by(&self.report.configuration_changes));
        let missing = missing.difference(&self.unattested_tail());
        if needs_provers && !missing.is_empty() {
            // Add advice only if the audit found no other problem, because suggesting `--from` could lead the auditor
            // to skip a disputed batch.
            let advice =
                " (if earlier provers attested them, list every key with --prover-key, or start later with --from)";
            let advice = if self.coverage_findings.coverage.proof_gaps.is_empty() {
                advice
            } else {
                " (see docs/runbooks/proof-gaps.md)"
            };
            let advice = if problems.is_empty() { advice } else { "" };
            problems.push(format!(
                "{} batches are not attested by the trusted provers{advice}: {missing}",
                missing.count()
            ));
        }
        if !audit.signed {
            problems.push("the replayed history is not covered by a signed head".to_owned());
        }
        problems
    }

    /// Returns the audit's warnings. They cover faulty nodes that the audit bypassed, and refuted or inconclusive
    /// prover verdicts that do not fail this audit.
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let update_warnings = self.trust_update.iter().flat_map(|update| update.warnings.iter().cloned());
        let unresolved_verdicts = self.report.unresolved.iter().map(ToString::to_string);
        update_warnings.chain(self.report.lies.iter().map(ToString::to_string)).chain(unresolved_verdicts)
    }

    /// Returns the fraction of transactions whose real-time order was checked against a head that the client signed,
    /// rounded down to four decimal places.
    fn real_time_order_check_coverage(&self) -> f64 {
        let scaled = u128::from(self.report.client_ordered_transactions) * 10_000;
        let points = scaled.checked_div(self.report.audit.transactions.into()).unwrap_or(0);
        f64::from(saturating::to_u32(points)) / 10_000.0
    }

    const fn last_batch(&self) -> u64 {
        self.report.replay.frontier().batch
    }

    /// Whether the governors at the end of the replay match the governors in the trust file.
    fn has_trusted_governors(&self) -> bool {
        let replay = &self.report.replay;
        let pair = self.trust().zip(replay.governed_settings());
        pair.is_some_and(|(trust, settings)| settings.governors == trust.keys().governors)
    }

    pub(super) fn to_json(&self) -> Value {
        let (report, audit, problems) = (&self.report, &self.report.audit, self.problems());
        json!({
            "valid": problems.is_empty(),
            "ledger": self.trust_context.ledger_name(),
            "begins_behind": self.start_batch,
            "last_batch": self.last_batch(),
            "head": report.head.as_ref().map(|signed| json::head(&signed.head)),
            "batches": audit.batches,
            "transactions": audit.transactions,
            "signatures": report.signatures,
            "client_ordered_transactions": report.client_ordered_transactions,
            "client_ordered_share": self.real_time_order_check_coverage(),
            "signed": audit.signed,
            "attestations": audit.attestations,
            "attested_batches": audit.attested_batches,
            "attested_batches_with_signatures": report.batches_attested_with_signatures,
            "attested_transactions": audit.attested_transactions,
            "missing_batches": audit.missing_batches,
            "gaps": to_batch_range_views(&self.coverage_findings.coverage.proof_gaps),
            "acknowledged_gaps": to_batch_range_views(&self.acknowledged_gaps()),
            "archived_batches": self.coverage_findings.archive.as_ref().map(|archive| archive.archived_batch_count),
            "offline_head": self.coverage_findings.offline_head.as_ref().map(|signed| json::head(&signed.head)),
            "resumed_after": self.coverage_findings.archive.as_ref().and_then(|archive| archive.resumed_after_batch),
            "restores": self.describe_ledger_restores().into_iter().map(|(_, view)| view).collect::<Value>(),
            "refuted": audit.refuted,
            "inconclusive": audit.inconclusive,
            "superseded": report.superseded.iter().map(unproved_verdict_json).collect::<Value>(),
            "unresolved": report.unresolved.iter().map(unproved_verdict_json).collect::<Value>(),
            "governed": report.replay.governed_settings().is_some(),
            "governors_trusted": self.has_trusted_governors(),
            "supply": problems.is_empty().then(|| self.supplies.iter().map(AssetSupply::to_json).collect::<Value>()),
            "trust_update": self.trust_update.as_ref().map(trust_update_json),
            "warnings": self.warnings().collect::<Value>(),
            "problems": problems,
            "taken_on_trust": self.trust_context.assumptions_json(),
        })
    }

    pub(super) fn print(&self) {
        let (name, last) = (quoted_text(self.trust_context.ledger_name()), self.last_batch());
        let is_verified = self.problems().is_empty();
        println!("{}: ledger {name} up to batch {last}", if is_verified { "verified" } else { "NOT VERIFIED" });
        if let Some((update, trust)) = self.trust_update.as_ref().zip(self.trust()) {
            format_trust_update(update, trust).iter().for_each(|line| println!("{line}"));
        }
        self.print_replay();
        self.print_attestations();
        self.print_coverage();
        self.report.superseded.iter().for_each(|verdict| println!("superseded: {verdict}"));
        self.print_governors();
        if is_verified {
            println!("supply after batch {last}:{}", if self.supplies.is_empty() { " no asset" } else { "" });
            // Names only accompany the addresses, so a missing or unreadable address book does not matter.
            let path = std::env::var_os("SERIATIM_ADDRESS_BOOK").unwrap_or(AddressBook::FILE.into());
            let book = AddressBook::load(path.as_ref()).unwrap_or_default();
            self.supplies.iter().for_each(|supply| println!("  {}", supply.to_text(&book)));
        }
        self.trust_context.print_assumptions();
    }

    fn print_replay(&self) {
        let (audit, nodes, last) = (&self.report.audit, &self.options.nodes, self.last_batch());
        if self.start_batch > 0 {
            println!("started: after batch {}, from a checkpoint", self.start_batch);
        }
        println!(
            "replayed: {} in {}, with {}; every outcome and signature is valid",
            format_count(audit.transactions, "transaction"),
            format_count(audit.batches, "batch"),
            format_count(self.report.signatures, "signature")
        );
        println!(
            "order: real-time order was checked against the nodes' stamps, and for {} of {} ({:.2} %) against a \
             head that the client signed",
            self.report.client_ordered_transactions,
            format_count(audit.transactions, "transaction"),
            self.real_time_order_check_coverage() * 100.0
        );
        let Some(signed) = &self.report.head else { return };
        println!(
            "signed: at least {} of {} signed a head that covers the replayed history",
            nodes.required,
            format_count(nodes.keys.len(), "node")
        );
        if signed.head.batch > last {
            println!("not replayed: batches {} to {} of that head", last + 1, signed.head.batch);
        }
    }

    fn print_attestations(&self) {
        let (audit, options) = (&self.report.audit, &self.options);
        if options.provers.is_empty() {
            return println!(
                "not checked: attestations, because no prover is trusted. The replay does not depend on them"
            );
        }
        let provers_text = match self.trust() {
            Some(_) if options.required == 0 => "the required number of trusted provers".to_owned(),
            Some(_) | None => {
                format!("at least {} of {}", options.required, format_count(options.provers.len(), "prover"))
            }
        };
        println!(
            "attested: {} with {}, by {provers_text}",
            format_count(audit.attested_batches, "batch"),
            format_count(audit.attested_transactions, "transaction")
        );
        let batches_without_signatures =
            audit.attested_batches.saturating_sub(self.report.batches_attested_with_signatures);
        if batches_without_signatures > 0 {
            println!(
                "  for {batches_without_signatures} of them the provers did not verify signatures; this replay did"
            );
        }
    }

    fn print_governors(&self) {
        let Some(settings) = self.report.replay.governed_settings() else { return };
        let trust_status = match self.trust() {
            Some(_) if self.has_trusted_governors() => "they match the trust file",
            Some(trust) if !trust.has_present_keys_in(self.report.replay.frontier().epoch) => {
                "the trust file lists newer governors"
            }
            Some(_) => "THEY ARE NOT THOSE OF THE TRUST FILE",
            None => "they were not checked against a trust file",
        };
        let (required, governor_count) = (settings.governors.required, settings.governors.keys.len());
        println!(
            "governed: governors signed every replayed change since their appointment. At the last batch, \
             {required} of {governor_count} must sign, and {trust_status}"
        );
    }
}

fn unproved_verdict_json(unproved: &UnprovedVerdict) -> Value {
    let removed_in = if let Some(ProverRemoval::Replayed(batch)) = unproved.removal { Some(batch) } else { None };
    json!({
        "attestation": unproved.attestation,
        "prover": unproved.prover.to_string(),
        "first_batch": unproved.first_batch,
        "last_batch": unproved.last_batch,
        "verdict": json::verdict_name(&unproved.verdict),
        "reason": unproved.verdict.to_string(),
        "replayed": unproved.is_replayed,
        "proved_by_others": unproved.is_proved_by_others,
        "different_evidence": unproved.has_different_evidence,
        "removed": unproved.removal.is_some(),
        "removed_in_batch": removed_in,
    })
}
