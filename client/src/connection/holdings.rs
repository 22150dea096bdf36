//! Reads all of a party's holdings. Anyone can send outputs and assets to a party, so their number is unbounded.
//!
//! A node serves each page from its newest state, so a transaction that commits between two pages could be counted
//! twice or missed. To correct this, the client applies all updates that committed between the first page and the last
//! page.

mod inputs;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use ledger::view::LiveOutput;
use ledger::{AssetDescription, AssetType, Head, OutputId, Party, Sequence};
use proto::convert::{Consistency, Update};
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tokio::time::{Instant, sleep, timeout};

use crate::connection::client::{Client, Watch};

pub(crate) use inputs::skip_overflowing;
pub use inputs::{MergePlan, quantity_of, select_inputs};

/// The number of outputs requested per page of holdings. This is the maximum that a node returns, about 200 KiB.
pub const OUTPUTS_PER_PAGE: u32 = 1_000;
/// The maximum number of concurrent lookups while listing a party's holdings. This is about a quarter of the concurrent
/// calls that a node allows on one connection.
pub const CONCURRENT_LOOKUPS_MAX: usize = 250;
/// The maximum number of assets for which each lookup uses its own linearizable read. Above this number, the lookups
/// share one linearizable read, which adds a round trip but reduces load on the leader.
const LINEARIZABLE_LOOKUPS_MAX: usize = 16;

/// Accumulates an owner's unspent outputs, for callers that do not need to keep all of them in memory.
pub trait OutputAccumulator: Default + Send {
    /// Adds one page of unspent outputs. Each output appears on at most one page.
    fn add_page(&mut self, outputs: Vec<LiveOutput>);

    /// Records that an output was created or spent during the read. A page may already reflect the change.
    fn set_unspent(&mut self, output: &LiveOutput, is_unspent: bool);
}

/// Returns a consistent snapshot of the owner's unspent outputs, and the head at which it was taken. The snapshot
/// reflects every transaction that committed before the call.
///
/// # Errors
/// If no node responds in time.
#[compiled_once]
pub async fn snapshot(client: &Client, owner: &Party) -> Result<(Vec<LiveOutput>, Head), Problem> {
    let (OutputList { page_outputs: mut listed, changes_by_id: changed }, head) =
        accumulate_unspent_outputs(client, owner).await?;
    listed.retain(|output| !changed.contains_key(&output.id));
    listed.extend(changed.into_values().flatten());
    Ok((listed, head))
}

/// Reads a consistent snapshot of the owner's unspent outputs like [`snapshot`], but passes the outputs to an
/// accumulator instead of collecting them.
///
/// # Errors
/// If no node responds in time.
pub async fn accumulate_unspent_outputs<A: OutputAccumulator>(
    client: &Client,
    owner: &Party,
) -> Result<(A, Head), Problem> {
    let deadline = client.new_call_deadline();
    loop {
        let mut outputs = A::default();
        let (first, last) =
            read_pages(client, owner, Consistency::Linearizable, &mut |page| outputs.add_page(page)).await?;
        let mut apply = |update: &Update| {
            let created_outputs = update.created.iter().map(|output| (output, true));
            let spent = update.consumed.iter().map(|consumed| (&consumed.output, false));
            // Select the owner's outputs, because an update also reports the allocations of counterparties.
            for (output, is_unspent) in
                created_outputs.chain(spent).filter(|(output, _)| output.contract.holder() == *owner)
            {
                outputs.set_unspent(output, is_unspent);
            }
        };
        match catch_up(client, &[*owner], first, last.size, &mut apply).await {
            Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable && Instant::now() < deadline => {
                sleep(client.budgeted_backoff(1, &pruned)).await;
            }
            head => return Ok((outputs, head?)),
        }
    }
}

/// Returns the description (name and decimals) of each asset, omitting assets that have no description. Includes every
/// description committed before the call, and takes at most five sequential round trips for 1,000 assets. Nodes before
/// protocol 5 store no descriptions.
///
/// # Errors
/// If no node responds in time.
#[compiled_once]
pub async fn descriptions(
    client: &Client,
    assets: BTreeSet<AssetType>,
) -> Result<BTreeMap<AssetType, AssetDescription>, Problem> {
    let consistency = match assets.len() {
        ..=LINEARIZABLE_LOOKUPS_MAX => Consistency::Linearizable,
        _ => Consistency::AtLeast(client.position(Consistency::Linearizable).await?.size),
    };
    let look_up = |asset: AssetType| async move { client.description(&asset, consistency).await };
    let mut lookups = stream::iter(assets).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS_MAX);
    let mut descriptions_by_asset = BTreeMap::new();
    while let Some(result) = lookups.next().await {
        match result {
            Err(problem) if problem.kind == ProblemKind::Unsupported => {}
            found => descriptions_by_asset.extend(found?.map(|description| (description.asset, description))),
        }
    }
    Ok(descriptions_by_asset)
}

/// Reads all pages of an owner's outputs. Returns the ledger heads at which the first and last pages were read.
pub(crate) async fn read_pages(
    client: &Client,
    owner: &Party,
    mut consistency: Consistency,
    add_page: &mut (dyn FnMut(Vec<LiveOutput>) + Send),
) -> Result<(Head, Head), Problem> {
    let (mut first_head, mut after) = (None, None);
    loop {
        let page = client.holdings(owner, after.as_ref(), OUTPUTS_PER_PAGE, consistency).await?;
        if matches!(consistency, Consistency::AtLeast(size) if page.head.size < size) {
            return Err(Problem::new(ProblemKind::DoubtfulAnswer, "a page is older than requested"));
        }
        let first_head = *first_head.get_or_insert(page.head);
        add_page(page.outputs);
        if page.next.is_none() {
            return Ok((first_head, page.head));
        }
        (after, consistency) = (page.next, Consistency::AtLeast(page.head.size));
    }
}

/// Applies the parties' updates after `head` until the log has `size` transactions, and returns the head reached.
/// Resumes a broken stream, unless it has made no progress within the client's deadline.
pub(crate) async fn catch_up(
    client: &Client,
    parties: &[Party],
    mut head: Head,
    size: Sequence,
    apply: &mut (dyn FnMut(&Update) + Send),
) -> Result<Head, Problem> {
    let (mut deadline, mut failures) = (client.new_call_deadline(), 0);
    while head.size < size {
        let watch = Watch { from_batch: head.batch.saturating_add(1), parties: parties.to_vec(), with_records: false };
        let (endpoint, mut updates) = Box::pin(client.stream_updates_with_endpoint(&watch)).await?;
        let problem = loop {
            let update = match timeout(client.node_response_timeout(), updates.next()).await {
                Ok(Some(Ok(update))) => update,
                Ok(Some(Err(problem))) => break problem,
                Ok(None) | Err(_) => break Problem::new(ProblemKind::StaleRead, "the node is not sending updates"),
            };
            if update.head.batch > head.batch {
                apply(&update);
                (head, deadline, failures) = (update.head, client.new_call_deadline(), 0);
            }
            if head.size >= size {
                return Ok(head);
            }
        };
        failures += 1;
        let pause = client.budgeted_backoff(failures, &problem);
        if problem.retry() == Retry::Never || Instant::now() + pause >= deadline {
            return Err(problem);
        }
        client.fail_over_from(endpoint);
        sleep(pause).await;
    }
    Ok(head)
}

#[derive(Default)]
struct OutputList {
    page_outputs: Vec<LiveOutput>,
    /// The outputs that were created (`Some`) or spent (`None`) during the read.
    changes_by_id: BTreeMap<OutputId, Option<LiveOutput>>,
}

impl OutputAccumulator for OutputList {
    fn add_page(&mut self, outputs: Vec<LiveOutput>) {
        self.page_outputs.extend(outputs);
    }

    fn set_unspent(&mut self, output: &LiveOutput, is_unspent: bool) {
        self.changes_by_id.insert(output.id, is_unspent.then_some(*output));
    }
}
