//! Fetches and installs a state in place of a deferred offer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ledger::Hash;
use seams::Address;
use sequencer::{Applied, NodeId, StateOffer};
use state::{ChunkEntry, ChunkList, StateFault, StateImport, StatePart, part_hash};
use tokio::time::{Instant, sleep};

use super::messages::{VouchAnswer, VouchRequest, Voucher};
use super::witnesses::Witnesses;
use super::{VOUCHERS_MIN, Vouching, lock};

/// The pause between two attempts doubles from this,
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(50);
/// up to this.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long an attempt waits for members that are hashing, before it looks for members again.
const HASHING_WAIT: Duration = Duration::from_secs(5);
/// A member whose [`Gap`] lasts this long is not waited for. It may need a state itself, or the gap a commit that needs this node.
const GAP_WAIT: Duration = Duration::from_secs(3);
/// Time between two log lines about a wait or a transfer.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// How often each source is asked for a chunk before all that was fetched is given up.
const CHUNK_ROUNDS: usize = 10;
/// Longer than any chunk: 2 MiB, and one more batch.
const CHUNK_BYTES_MAX: u64 = 1 << 30;

/// The hash of each part that is taken, and the nodes that have it.
type FetchPlan = BTreeMap<StatePart, (Hash, Vec<NodeId>)>;

/// The answers about one copy.
#[derive(Debug, Default)]
struct VoucherPoll {
    /// Those of trusted nodes, each with another key.
    trusted: BTreeMap<NodeId, Voucher>,
    /// The leader's, trusted or not.
    leader: Option<Voucher>,
    hashing: BTreeSet<NodeId>,
    absent: BTreeSet<NodeId>,
    behind: BTreeSet<NodeId>,
}

/// What the attempts at one state have learned.
#[derive(Debug, Default)]
struct FetchProgress {
    /// Rises above copies that too few members have.
    index_min: u64,
    /// The members that had passed the last copy without making it.
    passed: BTreeSet<NodeId>,
    gaps: BTreeMap<NodeId, Gap>,
}

/// A member and the leader have applied different entries, so they cannot vouch for the same state.
#[derive(Debug)]
struct Gap {
    /// The entry that only one of them has reached.
    index: u64,
    /// Whether that is the member. It may know of commits of an earlier leader, which this one learns only by a commit of its own.
    is_ahead: bool,
    since: Instant,
}

impl FetchProgress {
    /// The members have not vouched for the copy with this index.
    fn note_poll(&mut self, poll: &VoucherPoll, leader: NodeId, index: u64, is_common: bool) {
        if is_common && poll.hashing.is_empty() {
            self.passed = poll.absent.iter().copied().filter(|node| *node != leader).collect();
            if !self.passed.is_empty() {
                self.index_min = index.saturating_add(1);
            }
        }
        for node in &poll.behind {
            self.gaps.entry(*node).or_insert(Gap { index, is_ahead: false, since: Instant::now() });
        }
    }

    /// The leader cannot make a newer copy, so the older one is tried again.
    fn note_standstill(&mut self) {
        let index = std::mem::take(&mut self.index_min);
        for node in std::mem::take(&mut self.passed) {
            self.gaps.entry(node).or_insert(Gap { index, is_ahead: true, since: Instant::now() });
        }
    }
}

impl Vouching {
    /// Never returns.
    pub(super) async fn fetch_when_offered(self: Arc<Self>) {
        let mut offers = self.deferred.subscribe();
        while offers.changed().await.is_ok() {
            let (mut pause, mut report_due) = (PAUSE_MIN, Instant::now() + PAUSE_MAX);
            let mut progress = FetchProgress::default();
            while let Some(offer) = self.needed_offer() {
                let Err(obstacle) = self.attempt(&offer, &mut progress).await else { break };
                if Instant::now() >= report_due {
                    report_due = Instant::now() + REPORT_INTERVAL;
                    tracing::warn!("this node waits for a state that it can trust: {obstacle}");
                }
                *lock(&self.obstacle) = Some(obstacle);
                sleep(pause).await;
                pause = PAUSE_MAX.min(pause * 2);
            }
            *lock(&self.obstacle) = None;
        }
    }

    /// The error says what is in the way, and what to do.
    async fn attempt(&self, offer: &StateOffer, progress: &mut FetchProgress) -> Result<(), String> {
        let (mut witnesses, leader) = (self.find_witnesses(offer).await, offer.leader());
        witnesses.stuck = self.stuck_members(&witnesses, leader, progress).await;
        let is_common = witnesses.able_to_vouch() >= VOUCHERS_MIN;
        let request = match is_common {
            true => VouchRequest::CommonCopy { index_min: offer.index.max(progress.index_min) },
            false => VouchRequest::OwnCopy,
        };
        let Some(at) = witnesses.reached.get(&leader) else {
            return Err(format!(
                "the leader, node {leader}, does not answer with a ledger that has governors. Check --members, and --governed or \
                 --accept-state if this node has one"
            ));
        };
        let answer = self.ask(leader, at, request).await;
        let Some(VouchAnswer::Copy { index }) = answer else {
            if answer.is_some() {
                progress.note_standstill();
            }
            return Err(format!(
                "the leader, node {leader}, has not copied its state. If that lasts, transfer leadership"
            ));
        };
        let deadline = Instant::now() + HASHING_WAIT;
        let mut pause = PAUSE_MIN;
        let (poll, plan) = loop {
            let poll = self.poll(&witnesses, leader, index).await;
            let plan = poll.vouched().or_else(|| poll.accepted(leader, self.dependencies.accepted_state?));
            if plan.is_some() || poll.hashing.is_empty() || Instant::now() >= deadline {
                break (poll, plan);
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        };
        let Some(plan) = plan else {
            progress.note_poll(&poll, leader, index, is_common);
            return Err(poll.obstacle(&witnesses, leader, index));
        };
        let import = self.download(&witnesses, index, &plan).await?;
        self.install(offer, index, import).await?;
        let vouchers = plan.get(&StatePart::Ledger).map(|(_, nodes)| nodes);
        tracing::info!(index, ?vouchers, "installed a state that was vouched for");
        Ok(())
    }

    /// The members whose gap has lasted for [`GAP_WAIT`]. Forgets the gaps that have closed.
    async fn stuck_members(
        &self,
        witnesses: &Witnesses,
        leader: NodeId,
        progress: &mut FetchProgress,
    ) -> BTreeSet<NodeId> {
        for (node, gap) in std::mem::take(&mut progress.gaps) {
            let lagging = if gap.is_ahead { leader } else { node };
            if let Some(at) = witnesses.reached.get(&lagging)
                && let Some(VouchAnswer::Behind) =
                    self.ask(lagging, at, VouchRequest::Voucher { index: gap.index }).await
            {
                progress.gaps.insert(node, gap);
            }
        }
        progress.gaps.iter().filter(|(_, gap)| gap.since.elapsed() >= GAP_WAIT).map(|(node, _)| *node).collect()
    }

    async fn poll(&self, witnesses: &Witnesses, leader: NodeId, index: u64) -> VoucherPoll {
        let asked =
            witnesses.reached.iter().filter(|(node, _)| **node == leader || witnesses.trusted.contains_key(node));
        let ask =
            async |(node, at): (&NodeId, &Address)| (*node, self.ask(*node, at, VouchRequest::Voucher { index }).await);
        let mut poll = VoucherPoll::default();
        let mut calls = Vec::new();
        for member in asked {
            calls.push(ask(member));
        }
        let cluster = self.dependencies.state.identity().cluster;
        for (node, answer) in join_all(calls).await {
            match answer {
                Some(VouchAnswer::Voucher(voucher)) if voucher.holds((cluster, node, index)) => {
                    poll.add(node, voucher, witnesses, leader);
                }
                Some(VouchAnswer::Hashing) => drop(poll.hashing.insert(node)),
                Some(VouchAnswer::Behind) => drop(poll.behind.insert(node)),
                Some(VouchAnswer::Absent) => drop(poll.absent.insert(node)),
                Some(_) | None => {}
            }
        }
        poll
    }

    async fn download(&self, witnesses: &Witnesses, index: u64, plan: &FetchPlan) -> Result<StateImport, String> {
        let mut import =
            self.with_state(state::LedgerState::begin_import).await.map_err(|fault| self.not_stored(&fault))?;
        let mut report_due = Instant::now() + Duration::from_secs(2);
        for part in StatePart::ALL {
            let Some((hash, nodes)) = plan.get(&part) else {
                tracing::warn!(
                    ?part,
                    "the members differ in an index, as after older programs: it is rebuilt from the history"
                );
                continue;
            };
            let mut sources: Vec<_> =
                nodes.iter().filter_map(|node| Some((*node, witnesses.reached.get(node)?.clone()))).collect();
            let withheld =
                || format!("nodes {nodes:?} do not send the state of log entry {index} that they have vouched for");
            let chunks = self.chunk_list(&sources, index, part, *hash).await.ok_or_else(withheld)?;
            for (number, entry) in (0..).zip(&chunks) {
                let chunk = self.chunk(&mut sources, (index, part, number), entry).await.ok_or_else(withheld)?;
                import = self
                    .with_state(move |_| import.add(part, &chunk).map(|()| import))
                    .await
                    .map_err(|fault| self.not_stored(&fault))?;
                if Instant::now() >= report_due {
                    report_due = Instant::now() + REPORT_INTERVAL;
                    tracing::info!(?part, "fetching the state: {number} of {} chunks", chunks.len());
                    *lock(&self.obstacle) =
                        Some(format!("it is fetching one, and has {number} of {} chunks", chunks.len()));
                }
            }
        }
        Ok(import)
    }

    async fn chunk_list(
        &self,
        sources: &[(NodeId, Address)],
        index: u64,
        part: StatePart,
        hash: Hash,
    ) -> Option<ChunkList> {
        for _ in 0..CHUNK_ROUNDS {
            for (node, at) in sources {
                if let Some(VouchAnswer::Chunks(chunks)) =
                    self.ask(*node, at, VouchRequest::Chunks { index, part }).await
                    && part_hash(part, &chunks) == hash
                {
                    return Some(chunks);
                }
            }
            sleep(PAUSE_MAX).await;
        }
        None
    }

    /// A source that fails becomes the last one.
    async fn chunk(
        &self,
        sources: &mut [(NodeId, Address)],
        name: (u64, StatePart, u64),
        entry: &ChunkEntry,
    ) -> Option<Vec<u8>> {
        let (index, part, number) = name;
        let length = |bytes: &[u8]| u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        for _ in 0..CHUNK_ROUNDS {
            for _ in 0..sources.len() {
                let ((node, at), mut chunk) = (sources.first()?, Vec::new());
                while length(&chunk) < entry.length.min(CHUNK_BYTES_MAX) {
                    match self.ask(*node, at, VouchRequest::Chunk { index, part, number, offset: length(&chunk) }).await
                    {
                        Some(VouchAnswer::Piece(piece)) if !piece.is_empty() => chunk.extend(piece),
                        Some(_) | None => break,
                    }
                }
                let (found, chunk) = self.with_state(move |_| (ChunkEntry::of(&chunk), chunk)).await;
                if found == *entry {
                    return Some(chunk);
                }
                sources.rotate_left(1);
            }
            sleep(PAUSE_MAX).await;
        }
        None
    }

    async fn install(&self, offer: &StateOffer, index: u64, import: StateImport) -> Result<(), String> {
        let completed =
            self.with_state(move |state| state.complete_import(&import).map(|position| (position, import))).await;
        let (position, import) = completed.map_err(|fault| self.not_stored(&fault))?;
        let position = Applied::decode(&position).filter(|position| position.last.index == index);
        let position = position.ok_or_else(|| format!("the state that was sent is not that of log entry {index}"))?;
        let offer = self.needed_offer().unwrap_or_else(|| offer.clone());
        let installed = self.dependencies.sequencer.install(&offer, &position, Box::new(import)).await;
        installed.map_err(|why| format!("the state of log entry {index} is not installed: {why}"))
    }

    /// Stops the node if its own disk is at fault, and not what it was sent.
    fn not_stored(&self, fault: &StateFault) -> String {
        if matches!(fault, StateFault::Storage(_)) {
            self.fatal.send_replace(Some(fault.to_string()));
        }
        fault.to_string()
    }
}

impl VoucherPoll {
    fn add(&mut self, node: NodeId, voucher: Voucher, witnesses: &Witnesses, leader: NodeId) {
        let is_trusted = witnesses.trusted.get(&node).is_some_and(|key| key.is_none_or(|key| key == voucher.key));
        if node == leader {
            self.leader = Some(voucher.clone());
        }
        if is_trusted && self.trusted.values().all(|other| other.key != voucher.key) {
            self.trusted.insert(node, voucher);
        }
    }

    /// The parts for which enough members vouch, if only indexes are missing, and nobody may still vouch for those.
    fn vouched(&self) -> Option<FetchPlan> {
        let agreed = |part: StatePart| {
            let mut nodes: BTreeMap<Hash, Vec<NodeId>> = BTreeMap::new();
            for (node, voucher) in &self.trusted {
                voucher.hashes.get(&part).into_iter().for_each(|hash| nodes.entry(*hash).or_default().push(*node));
            }
            let most = nodes.into_iter().max_by_key(|(_, nodes)| nodes.len());
            Some((part, most.filter(|(_, nodes)| nodes.len() >= VOUCHERS_MIN)?))
        };
        let plan: FetchPlan = StatePart::ALL.into_iter().filter_map(agreed).collect();
        let is_settled = |part: &StatePart| plan.contains_key(part) || (part.is_index() && self.hashing.is_empty());
        StatePart::ALL.iter().all(is_settled).then_some(plan)
    }

    /// All parts of the leader's state, if its ledger is the one that the operator has named.
    fn accepted(&self, leader: NodeId, accepted: Hash) -> Option<FetchPlan> {
        let hashes = &self.leader.as_ref()?.hashes;
        let plan = StatePart::ALL.into_iter().map(|part| Some((part, (*hashes.get(&part)?, vec![leader]))));
        plan.collect::<Option<_>>().filter(|_| hashes.get(&StatePart::Ledger) == Some(&accepted))
    }

    fn obstacle(&self, witnesses: &Witnesses, leader: NodeId, index: u64) -> String {
        let (vouchers, trusted) = (Vec::from_iter(self.trusted.keys()), Vec::from_iter(witnesses.trusted.keys()));
        if vouchers.len() >= VOUCHERS_MIN && self.is_contradictory() {
            return format!(
                "nodes {vouchers:?} vouch for different states after log entry {index}. One of them is faulty, or its key is \
                 stolen: start another member, which shows who is right"
            );
        }
        let offered = self.leader.as_ref().and_then(|voucher| voucher.hashes.get(&StatePart::Ledger));
        let remedy = match Vec::from_iter(&witnesses.stuck) {
            stuck if stuck.is_empty() => "Start another one, or add it to --members".to_owned(),
            stuck => format!(
                "Nodes {stuck:?} are at another log entry than the leader: wait if `seriatim admin status` shows them catching up, or \
                 start another member"
            ),
        };
        match offered {
            _ if !self.hashing.is_empty() => format!("nodes {:?} are hashing theirs", Vec::from_iter(&self.hashing)),
            Some(hash) if witnesses.able_to_vouch() < VOUCHERS_MIN => format!(
                "two members have to vouch for it, and of those that it trusts, {trusted:?}, only {vouchers:?} answer. {remedy}. \
                 If there is none: node {leader} offers the state {hash}. Check that against the \
                 governors' approval or a backup, and start this node with --accept-state. It is the state of that node's last \
                 snapshot: `seriatim admin snapshot` there renews it"
            ),
            Some(_) | None => {
                format!("of nodes {trusted:?}, only {vouchers:?} have vouched for log entry {index} so far")
            }
        }
    }

    fn is_contradictory(&self) -> bool {
        Self { trusted: self.trusted.clone(), ..Self::default() }.vouched().is_none()
    }
}
