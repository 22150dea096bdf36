//! `seriatim backup find`: looks a transaction up in the archive, and writes its receipt or proof.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use ::backup::{ArchiveReader, ArchivedTransaction, SearchKey};
use anyhow::{Context, bail, ensure};
use clap::Args;
use client::archive::LogArchive;
use client::verdict::ProofFile;
use client::{Client, ReferenceForms, TransactionProof, visible_text};
use json::receipts::ReceiptView;
use ledger::description::{SignedDescription, assets_of};
use ledger::policy::{Authorization, SignedPolicyStatement};
use ledger::transaction::ReceivedTransaction;
use ledger::{Hash, Party, RecordedOutcome, SignedHead, TransactionId};
use serde_json::{Value, json};

use super::remote::wait_for_majority_signed_head;
use super::{ArchiveSource, RepositoryArguments, describe_offline_head, format_log_time};
use crate::cli::endpoints::Endpoints;
use crate::cli::output::ensure_not_key_file;

/// Find a transaction in the archive, even if the nodes have pruned it, and write its receipt or proof
///
/// The files contain the cluster's current signed head, so they verify with a current trust file. If no node responds,
/// they contain the archive's newest signed head instead, and no asset descriptions.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim backup find /backups/venue --reference INV-1 --proof proof.json
  seriatim verify proof proof.json --trust trust.toml
  seriatim backup find /backups/venue TRANSACTION-ID --receipt receipt.json

See docs/runbooks/archive.md.")]
pub(in crate::cli) struct FindArguments {
    #[command(flatten)]
    pub(super) repository_arguments: RepositoryArguments,
    /// The transaction's id
    #[arg(required_unless_present = "reference", conflicts_with_all = ["reference", "of"])]
    id: Option<TransactionId>,
    /// Find the settlement with this reference
    #[arg(long)]
    reference: Option<ReferenceForms>,
    /// The party that assigned the reference. Needed only if several parties have used the same reference
    #[arg(long, value_name = "PARTY")]
    of: Option<Party>,
    /// Write the receipt to this file, for `seriatim verify receipt`. With --reference, the receipt is for the
    /// settlement's last transaction
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,
    /// Write the proof, which includes the provers' attestations, to this file, for `seriatim verify proof`
    #[arg(long, value_name = "FILE")]
    proof: Option<PathBuf>,
    /// Use only the archive, and contact no node
    #[arg(long)]
    offline: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// The transactions that `seriatim backup find` found in the archive, in log order.
struct SearchResult {
    /// The id of the settlement that the transactions belong to, if there is exactly one.
    settlement_id: Option<Hash>,
    transactions: Vec<ArchivedTransaction>,
}

impl FindArguments {
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        self.receipt.iter().chain(&self.proof).try_for_each(|file| ensure_not_key_file(file))?;
        ensure!(self.proof.is_none() || self.proof != self.receipt, "--proof and --receipt need different files");
        let RepositoryArguments { repository, key_file, .. } = &self.repository_arguments;
        let mut source = ArchiveSource::open(repository, key_file.as_deref()).await?;
        let (archive, mut offline_head) = (std::sync::Arc::clone(&source.archive), None);
        eprintln!("Searching the archive");
        let found = self.search(&archive).await?;
        let Some(last) = found.transactions.last() else {
            bail!(
                "the archive has no such transaction. Its log holds {}. Check the id or the reference, and ask the cluster \
                 for a recent transaction (`seriatim wallet receipt` or `seriatim wallet proof`). A rejected \
                 transaction is found only by its id",
                archive.contents().await?.batches
            );
        };
        if self.receipt.is_some() || self.proof.is_some() {
            let (signed, nodes) = self.signed_head(&mut source, last).await?;
            let mut proofs = Vec::new();
            for transaction in &found.transactions {
                proofs.push(archive.prove(transaction, &signed, nodes.as_ref()).await?);
            }
            self.write_receipt_and_proof(found.settlement_id, proofs, nodes.as_ref()).await?;
            offline_head = nodes.is_none().then_some(signed);
        }
        self.print(&found.transactions, offline_head.as_ref());
        Ok(())
    }

    async fn search(&self, archive: &ArchiveReader) -> anyhow::Result<SearchResult> {
        if let Some(id) = self.id {
            let transactions = archive.find_transactions(&SearchKey::Transaction(id)).await?;
            let subjects: BTreeSet<_> =
                transactions.iter().flat_map(|found| &found.events).map(ProofFile::settlement_id_of).collect();
            if self.proof.is_some() && subjects.is_empty() && !transactions.is_empty() {
                eprintln!(
                    "warning: the transaction has no reference or terms, so its proof shows only that it committed and was attested. \
                     To show who paid what, use --receipt"
                );
            }
            return Ok(SearchResult {
                settlement_id: subjects.first().copied().filter(|_| subjects.len() == 1),
                transactions,
            });
        }
        let (mut settlements, mut uses) = (BTreeMap::new(), Vec::new());
        for reference in self.reference.iter().flat_map(ReferenceForms::all) {
            for found in archive.find_transactions(&SearchKey::Reference(reference.clone())).await? {
                for event in &found.events {
                    let mut given = event.references.iter().filter(|(_, given)| given == reference);
                    let Some((party, _)) = given.find(|(party, _)| self.of.is_none_or(|of| of == *party)) else {
                        continue;
                    };
                    uses.push(format!("\n  {} in transaction {}", party.address(), event.transaction));
                    // Distinguish payments by transaction id, because a reference can be reused after it is pruned.
                    let payment = event.terms.is_none().then_some(event.transaction);
                    settlements.insert((ProofFile::settlement_id_of(event), payment), (event.terms, found.clone()));
                }
            }
        }
        ensure!(
            settlements.len() <= 1,
            "several settlements have this reference. Choose one with --of PARTY, or by its transaction id:{}",
            uses.concat()
        );
        let Some(((subject, _), (terms, found))) = settlements.pop_first() else {
            return Ok(SearchResult { settlement_id: None, transactions: Vec::new() });
        };
        let transactions = match terms {
            Some(terms) => archive.find_transactions(&SearchKey::Terms(terms)).await?,
            None => vec![found],
        };
        Ok(SearchResult { settlement_id: Some(subject), transactions })
    }

    /// Returns a signed head that includes the transaction. Also returns a client if the head came from the cluster
    /// rather than from the archive.
    async fn signed_head(
        &self,
        source: &mut ArchiveSource,
        last: &ArchivedTransaction,
    ) -> anyhow::Result<(SignedHead, Option<Client>)> {
        let (batch, cluster) = (last.head_after_batch.batch, last.head_after_batch.cluster);
        source.connect(self.offline, async { Ok(self.endpoints.client_builder()?.ledger(cluster).connect()?) }).await?;
        if let Some(client) = source.nodes() {
            ensure!(
                source.contents().await?.batches.contains(batch),
                "batch {batch} of this repository is not part of the cluster's history. Either --endpoint names another \
                 ledger, or a restore has DISCARDED the transaction. To prove what the old cluster acknowledged, add \
                 --offline, and verify the file with the old nodes' keys (--node-key)"
            );
            if let Some(signed) = wait_for_majority_signed_head(client, batch).await? {
                return Ok((signed, Some(client.clone())));
            }
            eprintln!("warning: using the archive's signed head, because too few nodes signed the cluster's");
        }
        Ok((source.signed_head(batch).await?, None))
    }

    async fn write_receipt_and_proof(
        &self,
        subject: Option<Hash>,
        proofs: Vec<TransactionProof>,
        nodes: Option<&Client>,
    ) -> anyhow::Result<()> {
        if let Some((file, last)) = self.receipt.as_ref().zip(proofs.last()) {
            let view = ReceiptView::from(&last.receipt);
            let view = match fetch_signed_statements(std::slice::from_ref(last), nodes).await? {
                Some((descriptions, policies)) => view
                    .with_transaction(&last.receipt, Some(&last.transaction))
                    .with_policies(&policies)
                    .with_asset_descriptions(&descriptions),
                None => {
                    eprintln!(
                        "warning: the receipt shows only the outcome. To include a transaction under a signing policy, name a running node with --endpoint"
                    );
                    view
                }
            };
            write_output_file("receipt", file, &format!("{:#}\n", json::to_value(view)))?;
        }
        let Some(file) = &self.proof else { return Ok(()) };
        let is_settlement = |proof: &TransactionProof| {
            let is_payment =
                ReceivedTransaction::decode(&proof.transaction).is_ok_and(|it| it.policy_change().is_none());
            is_payment && proof.receipt.record.outcome.is_committed()
        };
        ensure!(
            proofs.iter().all(is_settlement),
            "a rejected transaction or a policy change has no proof: use --receipt"
        );
        let (descriptions, policies) = fetch_signed_statements(&proofs, nodes).await?.context(
            "a signer has a signing policy, which only running nodes can certify: name one with --endpoint, or use --receipt",
        )?;
        ensure!(
            subject.is_some() || policies.is_empty(),
            "the transaction does not belong to exactly one settlement: name the settlement with --reference, or use --receipt"
        );
        let mut proof = ProofFile::collected(subject.unwrap_or(Hash::from_bytes([0; 32])), proofs, descriptions)
            .with_policies(policies);
        proof.subject = subject;
        if proof.transactions.iter().any(|it| it.attestations.is_empty()) {
            eprintln!(
                "warning: the proof is not fully attested. If the ledger has provers, see `seriatim admin status`"
            );
        }
        write_output_file("proof", file, &proof.to_json())
    }

    fn print(&self, transactions: &[ArchivedTransaction], offline_head: Option<&SignedHead>) {
        offline_head.iter().for_each(|signed| eprintln!("offline: {}", describe_offline_head(signed)));
        let mut views = Vec::<Value>::new();
        for ArchivedTransaction { head_after_batch: head, outcome, .. } in transactions {
            let (id, batch, time) = (outcome.transaction, head.batch, format_log_time(head));
            let rejection =
                if let RecordedOutcome::Rejected(reason) = &outcome.outcome { Some(reason.to_string()) } else { None };
            if !self.repository_arguments.json {
                let result = rejection
                    .as_ref()
                    .map_or("committed".to_owned(), |reason| format!("rejected ({})", visible_text(reason)));
                println!("transaction {id}: {result} in batch {batch} at {time}");
            }
            views.push(json!({
                "transaction": id.to_string(),
                "sequence": outcome.sequence.get(),
                "batch": batch,
                "time": time,
                "committed": rejection.is_none(),
                "rejection": rejection,
            }));
        }
        if self.repository_arguments.json {
            let [receipt, proof] = [&self.receipt, &self.proof].map(|file| file.as_deref().map(Path::to_string_lossy));
            let offline_head = offline_head.map(|signed| json::head(&signed.head));
            println!(
                "{:#}",
                json!({ "transactions": views, "receipt": receipt, "proof": proof, "offline_head": offline_head })
            );
        }
    }
}

/// Fetches the signed statements that a receipt for these transactions includes: asset descriptions and the parties'
/// signing policies. Returns `None` if a signing policy is needed but no node is available.
async fn fetch_signed_statements(
    proofs: &[TransactionProof],
    nodes: Option<&Client>,
) -> anyhow::Result<Option<(Vec<SignedDescription>, Vec<SignedPolicyStatement>)>> {
    let decoded_transactions: Vec<_> =
        proofs.iter().filter_map(|proof| ReceivedTransaction::decode(&proof.transaction).ok()).collect();
    let Some(nodes) = nodes else {
        let has_policy = decoded_transactions
            .iter()
            .flat_map(ReceivedTransaction::authorizations)
            .any(|it| matches!(*it, Authorization::Policy { .. }));
        return Ok((!has_policy).then(Default::default));
    };
    let assets = decoded_transactions.iter().flat_map(|it| assets_of(&it.transaction().body)).collect();
    Ok(Some((nodes.signed_descriptions(assets).await?, nodes.policy_statements(proofs).await?)))
}

fn write_output_file(kind: &str, file: &Path, content: &str) -> anyhow::Result<()> {
    std::fs::write(file, content).with_context(|| format!("writing the {kind} to {}", file.display()))?;
    eprintln!("{kind} written to {}", file.display());
    Ok(())
}
