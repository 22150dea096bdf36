//! Reads events from the archive. They have the same order, changes and cursors as the events from a node.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use ledger::batch::BatchRecord;
use ledger::books::derive_change_events;
use ledger::{AssetType, Body, Contract, Intent, Limits, Note, OutputId, Party, TransactionId};
use proto::convert::{BatchChanges, Consistency};
use proto::{Problem, ProblemKind};

use super::event_details::{Bodies, add_details, add_proposal_details};
use super::events::{assets_in, build_page};
use super::feed::trim_to_range;
use super::{Asset, Cursor, Error, ErrorKind, Event, Ledger};
use crate::connection::archive::{ArchiveContents, LogArchive};
use crate::connection::continuity::has_log_prefix;

/// The number of concurrent searches for proposals that precede the first batch read.
const CONCURRENT_SEARCHES_MAX: usize = 8;

/// A reader of the events in an archive.
#[derive(Debug)]
pub struct ArchivedEvents<'a> {
    archive: &'a dyn LogArchive,
    /// The nodes, which supply the decimals of assets. Without them, the decimals are known only if the reader starts
    /// at the first batch.
    nodes: Option<&'a Ledger>,
    /// The parties to follow. If empty, all parties are followed.
    parties: BTreeSet<Party>,
    cursor: Option<Cursor>,
    is_cursor_checked: bool,
    described_assets: Option<BTreeMap<AssetType, Asset>>,
    /// The transactions read so far that have unspent allocations, with those allocations.
    open_proposals: BTreeMap<TransactionId, (Body, BTreeSet<OutputId>)>,
}

impl<'a> ArchivedEvents<'a> {
    /// Creates a reader that starts after a cursor, or at the first batch.
    #[must_use]
    pub fn new(
        archive: &'a dyn LogArchive,
        nodes: Option<&'a Ledger>,
        parties: BTreeSet<Party>,
        after: Option<Cursor>,
    ) -> Self {
        let described_assets = after.as_ref().is_none_or(|cursor| cursor.batch() == 0).then(BTreeMap::new);
        let open_proposals = BTreeMap::new();
        Self { archive, nodes, parties, cursor: after, is_cursor_checked: false, described_assets, open_proposals }
    }

    /// Returns the cursor after all events returned so far.
    #[must_use]
    pub fn cursor(&self) -> Option<Cursor> {
        self.cursor.clone()
    }

    /// Checks that the archive's history leads to that of the nodes, if there are any. Returns false if the nodes have
    /// pruned too much to tell.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the archive belongs to another ledger.
    pub async fn check_ledger(&self, contents: &ArchiveContents) -> Result<bool, Error> {
        let foreign =
            || Error::invalid_argument("the archive belongs to another ledger than the nodes: check --archive");
        let Some((nodes, last)) = self.nodes.zip(contents.batches.last()) else { return Ok(true) };
        let records = self.archive.read_batches_from(last).await?;
        let Some(BatchRecord { head, .. }) = records.iter().find(|it| it.head.batch == last) else { return Ok(false) };
        // No transaction remains of a foreign archive once it is restricted to the nodes' history.
        if head.size.get() == 0 && contents.restores.last().is_some_and(|it| it.last_surviving_batch >= last) {
            return Err(foreign());
        }
        let check = || async {
            let newest = nodes.client().position(Consistency::Linearizable).await?;
            let is_same_name = newest.cluster == head.cluster;
            Ok(if is_same_name {
                has_log_prefix(nodes.client(), &newest, head.size, &head.log_root).await?
            } else {
                Some(false)
            })
        };
        match nodes.read_with_retries(nodes.0.timeout, check).await? {
            Some(false) => Err(foreign()),
            is_prefix => Ok(is_prefix.is_some()),
        }
    }

    /// Returns the last batch before the cursor that has survived the ledger's restores.
    #[must_use]
    pub fn last_surviving_batch(&self, contents: &ArchiveContents) -> u64 {
        let position = self.cursor.as_ref().map_or(0, Cursor::batch);
        let restored = contents.restores.iter().map(|restore| restore.last_surviving_batch);
        restored.chain(contents.batches.last()).filter(|batch| *batch < position).max().unwrap_or_default()
    }

    /// Returns the events of the next few batches, or `None` at the end of `contents`.
    ///
    /// # Errors
    /// [`ErrorKind::Pruned`] if the archive lacks the next batch but has later ones, and [`ErrorKind::Restored`] if the
    /// cursor belongs to another history.
    pub async fn next_page(&mut self, contents: &ArchiveContents) -> Result<Option<Vec<Event>>, Error> {
        let last = contents.batches.last().unwrap_or(0);
        let position = self.cursor.as_ref().map_or(0, Cursor::batch);
        let first = if self.is_cursor_checked || position == 0 { position + 1 } else { position };
        if position > last {
            let message = format!("the cursor is at batch {position}, but the archive ends at batch {last}");
            return Err(Error::from_problem_kind(ErrorKind::Unavailable, ProblemKind::PositionUnavailable, message));
        } else if first > last {
            return Ok(None);
        }
        let mut records = self.archive.read_batches_from(first).await?;
        records.retain(|record| record.head.batch <= last);
        let Some(oldest) = records.first().filter(|record| record.head.batch == first) else {
            let message = format!("the archive lacks batch {first}: `seriatim backup list` shows which batches it has");
            return Err(Error::from_problem_kind(ErrorKind::Pruned, ProblemKind::PositionUnavailable, message));
        };
        if first == position && !self.cursor.as_ref().is_some_and(|cursor| cursor.is_in_batch_of(&oldest.head)) {
            return Err(Error::ledger_restored("the archive does not contain the cursor's position"));
        }
        let batches = self.read_changes(&records).await?;
        let assets = match self.nodes {
            Some(nodes) => nodes.read_with_retries(nodes.0.timeout, || nodes.find_assets(assets_in(&batches))).await?,
            None => assets_in(&batches).into_iter().map(|id| (id, self.described_asset(id))).collect(),
        };
        let incarnation = contents.incarnation.as_slice().try_into().ok();
        let incarnation = self.nodes.map_or(incarnation, |nodes| nodes.client().ledger_in_use()?.incarnation());
        let page = build_page(&batches, &assets, |head| Cursor::after_batch(head, incarnation));
        (self.cursor, self.is_cursor_checked) = (page.back().map(|(cursor, _)| cursor.clone()), true);
        Ok(Some(page.into_iter().filter_map(|(_, event)| event).collect()))
    }

    fn described_asset(&self, id: AssetType) -> Asset {
        self.described_assets
            .as_ref()
            .and_then(|assets| assets.get(&id).cloned())
            .unwrap_or_else(|| Asset::new(id, None))
    }

    async fn read_changes(&mut self, records: &[BatchRecord]) -> Result<Vec<BatchChanges>, Problem> {
        let (mut batches, mut bodies, mut spent_allocations) = (Vec::new(), Bodies::new(), Vec::new());
        for record in records {
            let unreadable = |fault| {
                let message = format!("batch {} of the archive is corrupt: {fault}", record.head.batch);
                Problem::new(ProblemKind::StorageFailed, message)
            };
            let mut update = record.update(&Limits::V1).map_err(unreadable)?;
            let committed = record.records.iter().zip(record.transactions(&Limits::V1).map_err(unreadable)?);
            for (outcome, transaction) in committed.filter(|(outcome, _)| outcome.outcome.is_committed()) {
                let body = transaction.into_transaction().body;
                self.record_descriptions(&body);
                if matches!(&body.intent, Intent::Movements(_)) {
                    bodies.insert(outcome.transaction, body);
                }
            }
            for output in update.created.iter().filter(|it| matches!(it.contract, Contract::Allocation(_))) {
                let Some(body) = bodies.get(&output.origin.transaction) else { continue };
                let open = self.open_proposals.entry(output.origin.transaction);
                open.or_insert_with(|| (body.clone(), BTreeSet::new())).1.insert(output.id);
            }
            let consumed: BTreeSet<OutputId> = update.consumed.iter().map(|(output, _)| output.id).collect();
            update.created.retain(|output| !consumed.contains(&output.id));
            let allocations = update.consumed.iter().filter(|(it, _)| matches!(it.contract, Contract::Allocation(_)));
            spent_allocations.extend(allocations.map(|(output, _)| (output.origin.transaction, output.id)));
            let events = derive_change_events(&record.records, &update.created, update.consumed, &update.events);
            batches.push(BatchChanges { head: record.head, events });
        }
        let batches = self.select_and_describe(batches, &bodies).await?;
        for (origin, id) in spent_allocations {
            if self.open_proposals.get_mut(&origin).is_some_and(|(_, open)| open.remove(&id) && open.is_empty()) {
                self.open_proposals.remove(&origin);
            }
        }
        Ok(batches)
    }

    fn record_descriptions(&mut self, body: &Body) {
        for note in &body.notes {
            if let (Note::Description(it), Some(assets)) = (note, &mut self.described_assets) {
                assets.entry(it.asset).or_insert_with(|| Asset::new(it.asset, Some(it.clone())));
            }
        }
    }

    /// Removes the events of other parties and those before the cursor, and adds the details to the rest.
    async fn select_and_describe(
        &self,
        mut batches: Vec<BatchChanges>,
        bodies: &Bodies,
    ) -> Result<Vec<BatchChanges>, Problem> {
        let fetch_bodies = |readers_by_id: BTreeMap<TransactionId, Party>| async move {
            let fetch = |id| async move {
                let known = bodies.get(&id).or_else(|| self.open_proposals.get(&id).map(|(body, _)| body));
                let body = if known.is_some() { known.cloned() } else { self.archive.read_transaction(id).await? };
                Ok::<_, Problem>(Some(id).zip(body))
            };
            let found = stream::iter(readers_by_id.into_keys()).map(fetch).buffered(CONCURRENT_SEARCHES_MAX);
            Ok(found.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
        };
        // A refund also concerns the counterparties, which only its proposal names.
        let events = batches.iter_mut().flat_map(|batch| &mut batch.events);
        let refunds = events.filter(|it| it.event.terms.is_some() && it.event.legs.is_empty());
        add_proposal_details(refunds.collect(), bodies, fetch_bodies).await?;
        let is_followed = |party: &Party| self.parties.is_empty() || self.parties.contains(party);
        let select = |mut batch: BatchChanges| {
            for event in &mut batch.events {
                event.add_parties(Vec::from_iter(event.event.parties()));
                *event = event.filter_parties(is_followed);
            }
            trim_to_range(batch, self.cursor.as_ref(), None)
        };
        let mut batches: Vec<_> = batches.into_iter().map(select).collect();
        add_details(&mut batches, fetch_bodies).await?;
        Ok(batches)
    }
}
