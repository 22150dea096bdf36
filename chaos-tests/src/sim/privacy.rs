//! Privacy checks for private ledgers. An outsider with its own key requests other parties' data, and transactions are
//! checked for what they reveal to counterparties.
//!
//! The outsider is party to no transaction, so no response to it may contain the id of a transaction that was sequenced
//! while the ledger was private. Every record, output and event contains such an id.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{LedgerApi, Problem};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use ledger::batch::BatchRecord;
use ledger::identifier::canonical_bytes;
use ledger::setting::Setting;
use ledger::signature::SigningKey;
use ledger::{Limits, LogTime, Party, SettlementEvent, UnsignedPass};
use prost::Message;
use proto::wire;
use seams::sync::Mutex;
use seams::{Address, Clock};
use tokio::time::{Instant, sleep, timeout};

use crate::check::Property;
use crate::rng::SeededRng;
use crate::sim::access::SimNodeApi;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::observations::Observations;
use crate::sim::world::Simulation;

/// The timeout for a single call to a node.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
const STREAM_READ_DURATION: Duration = Duration::from_secs(3);
/// The time limit for making a ledger private, including retries.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const CREDENTIAL_VALIDITY_MS: u64 = 60_000;

/// Waits for `pause`, and then asks the current leader to make the ledger private, retrying until it succeeds or times
/// out.
pub(super) async fn make_private(cluster: SimCluster, pause: Duration) {
    sleep(pause).await;
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    while !cluster.replicas().iter().any(|(_, replica)| replica.state().is_private()) && Instant::now() < deadline {
        if let Some((group, replica)) = cluster.leaders().first().and_then(|leader| cluster.replica(*leader)) {
            let attempt_deadline = Instant::now() + CALL_TIMEOUT;
            drop(
                group
                    .spawn(async move { replica.configure(Setting::MakePrivate.change(), attempt_deadline).await })
                    .await,
            );
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the batches starting with the batch that made the ledger private.
fn private_batches(observations: &Observations) -> Vec<Arc<BatchRecord>> {
    let batches = (1..=observations.newest_batch()).filter_map(|number| observations.batch(number));
    batches.skip_while(|batch| batch.change != Some(Setting::MakePrivate.change())).collect()
}

/// Checks that no private transaction reveals a settlement to a party that is not involved in it.
pub(super) fn check_counterparties(world: &Simulation, observations: &Observations) {
    for batch in private_batches(observations) {
        for (record, received) in batch.records.iter().zip(batch.transactions(&Limits::V1).unwrap_or_default()) {
            let events = record.events(&received).into_iter().filter(|event| !event.legs.is_empty());
            let parties: BTreeSet<BTreeSet<Party>> = events.map(|event| event.parties().collect()).collect();
            world.count_checks(Property::Privacy, 1);
            if parties.len() > 1 {
                let message = format!("transaction {} has settlements with different counterparties", record.sequence);
                world.record_violation(Property::Privacy, message);
            }
        }
    }
}

/// Checks that private settlements do not reveal the balances of `parties`. A settlement that one of them signs alone
/// must not spend a position larger than the amount paid.
pub(super) fn check_balances_hidden(world: &Simulation, observations: &Observations, parties: &[Party]) {
    for batch in private_batches(observations) {
        for (record, received) in batch.records.iter().zip(batch.transactions(&Limits::V1).unwrap_or_default()) {
            let (transaction, events) = (received.transaction(), record.events(&received));
            let ledger::Intent::Movements(movements) = &transaction.body.intent else { continue };
            for input in movements.inputs.iter().filter(|_| !events.is_empty() && transaction.body.signers.len() == 1) {
                let ledger::Contract::Position(position) = &input.contract else { continue };
                let legs = events
                    .iter()
                    .flat_map(|event| &event.legs)
                    .filter(|leg| (leg.payer, leg.asset) == (position.owner, position.asset));
                if parties.contains(&position.owner)
                    && position.quantity.minor_units() > legs.map(|leg| leg.quantity.minor_units()).sum()
                {
                    world.record_violation(
                        Property::Privacy,
                        format!("transaction {} shows that a party holds more than it pays", record.sequence),
                    );
                }
            }
        }
    }
}

/// A client that tries to read other parties' data. It knows every identifier, as if it had guessed them, but has only
/// its own key.
#[derive(Debug, Clone)]
pub(super) struct Outsider {
    world: Simulation,
    network: SimNetwork,
    cluster: SimCluster,
    observations: Observations,
    rng: Arc<SeededRng>,
    key: SigningKey,
    responses: Arc<Mutex<Vec<NamedResponse>>>,
}

/// The name of an RPC method, and one encoded response message.
type NamedResponse = (&'static str, Vec<u8>);
type CallFuture<T> = BoxFuture<'static, Result<T, Problem>>;

impl Outsider {
    pub(super) fn new(
        world: &Simulation,
        network: &SimNetwork,
        cluster: &SimCluster,
        observations: &Observations,
    ) -> Self {
        Self {
            world: world.clone(),
            network: network.clone(),
            cluster: cluster.clone(),
            observations: observations.clone(),
            rng: Arc::new(world.fork()),
            key: SigningKey::from_seed(world.key_seed()),
            responses: Arc::default(),
        }
    }

    /// Sends random queries until the virtual time `until`.
    pub(super) async fn run(self, until: Duration) {
        while self.world.now() < until {
            sleep(Duration::from_millis(self.rng.between(20..=200))).await;
            self.query_random_event();
        }
        sleep(STREAM_READ_DURATION).await;
    }

    fn query_random_event(&self) -> Option<()> {
        let newest = self.observations.newest_batch();
        let batch = self.observations.batch(self.rng.between(newest.saturating_sub(10)..=newest))?;
        let events: Vec<SettlementEvent> = batch.update(&Limits::V1).ok()?.events;
        let event = self.rng.pick(&events)?;
        let (victim, reference) = match event.references.first() {
            Some((party, reference)) => (*party, reference.to_string()),
            None => (event.parties().next()?, "none".to_owned()),
        };
        let bytes = |id: &[u8; 32]| Bytes::copy_from_slice(id);
        let (transaction, party) = (bytes(event.transaction.as_bytes()), bytes(victim.as_bytes()));
        let terms = event.terms.map(|terms| bytes(terms.as_bytes())).unwrap_or_default();
        let (credentials, from_batch) = (self.draw_credentials(victim)?, batch.head.batch);
        let parties = if self.rng.chance(700) { Vec::new() } else { vec![party.clone()] };
        let node = *self.rng.pick(&self.cluster.nodes())?;
        let node =
            SimNodeApi::new(&self.network, &self.cluster, &Address::new("outsider:1"), node).without_certificate();
        let by_reference = wire::FindReferenceRequest {
            party: party.clone(),
            reference,
            passes: credentials.clone(),
            ..Default::default()
        };
        match self.rng.between(0..=10) {
            0 => {
                let request = wire::GetTransactionRequest {
                    transaction,
                    consistency: None,
                    with_body: true,
                    passes: credentials,
                };
                self.record_response("GetTransaction", node.get_transaction(request));
            }
            1 => self.record_response(
                "GetReceipt",
                node.get_receipt(wire::GetReceiptRequest { transaction, passes: credentials }),
            ),
            2 => {
                let request = wire::ListHoldingsRequest { owner: party, passes: credentials, ..Default::default() };
                self.record_response("ListHoldings", node.list_holdings(request));
            }
            3 => {
                let request = wire::ListProposalsRequest { party, passes: credentials, ..Default::default() };
                self.record_response("ListProposals", node.list_proposals(request));
            }
            4 => {
                let request = wire::ListProposalsRequest { terms, passes: credentials, ..Default::default() };
                self.record_response("ListProposals by terms", node.list_proposals(request));
            }
            5 => self.record_response("FindReference", node.find_reference(by_reference)),
            6 => self.record_response("GetReference", node.get_reference(by_reference)),
            7 => self.record_response(
                "GetReference by terms",
                node.get_reference(wire::FindReferenceRequest { terms, ..by_reference }),
            ),
            8 => {
                let request = wire::WatchUpdatesRequest {
                    from_batch,
                    parties,
                    with_records: true,
                    with_progress: true,
                    passes: credentials,
                };
                self.record_stream("WatchUpdates", node.watch_updates(request));
            }
            9 => {
                let request =
                    wire::WatchEventsRequest { from_batch, parties, with_unattributed: true, passes: credentials };
                self.record_stream("WatchEvents", node.watch_events(request));
            }
            _ => self.record_stream("WatchEvidence", node.watch_evidence(wire::WatchEvidenceRequest { from_batch })),
        }
        Some(())
    }

    /// Draws the read credentials for a request: none, the outsider's own, or its own plus one that it has forged for
    /// `victim`.
    fn draw_credentials(&self, victim: Party) -> Option<Vec<Bytes>> {
        let registry = self.cluster.replicas().first()?.1.state().disk_registry()?;
        let valid_until =
            LogTime::from_unix_millis(NodeClock::exact(&self.world).unix_millis() + CREDENTIAL_VALIDITY_MS);
        let credential = |party| {
            let unsigned = UnsignedPass::new(
                self.cluster.identity().cluster,
                *registry.incarnation.as_bytes(),
                party,
                valid_until,
            );
            Bytes::from(canonical_bytes(&unsigned.sign(&self.key)))
        };
        Some(match self.rng.between(0..=4) {
            0 => Vec::new(),
            1 => vec![credential(self.key.party()), credential(victim)],
            _ => vec![credential(self.key.party())],
        })
    }

    fn record_response<T: Message + 'static>(&self, name: &'static str, call: CallFuture<T>) {
        let responses = Arc::clone(&self.responses);
        drop(tokio::spawn(timeout(CALL_TIMEOUT, async move {
            if let Ok(response) = call.await {
                responses.lock().push((name, response.encode_to_vec()));
            }
        })));
    }

    fn record_stream<T: Message + 'static>(
        &self,
        name: &'static str,
        call: CallFuture<BoxStream<'static, Result<T, Problem>>>,
    ) {
        let responses = Arc::clone(&self.responses);
        drop(tokio::spawn(timeout(STREAM_READ_DURATION, async move {
            let Ok(mut messages) = call.await else { return };
            while let Some(Ok(message)) = messages.next().await {
                responses.lock().push((name, message.encode_to_vec()));
            }
        })));
    }

    /// Checks that no recorded response contains the id of a private transaction.
    pub(super) fn check(&self) {
        let batches = private_batches(&self.observations);
        let records = batches.iter().flat_map(|batch| &batch.records);
        let private: BTreeSet<&[u8]> = records.map(|record| record.transaction.as_bytes().as_slice()).collect();
        let responses = self.responses.lock();
        self.world.count_checks(Property::Privacy, if private.is_empty() { 0 } else { responses.len() });
        let leaking = responses.iter().filter(|(_, response)| response.windows(32).any(|id| private.contains(id)));
        for name in leaking.map(|(name, _)| name).collect::<BTreeSet<_>>() {
            self.world.record_violation(Property::Privacy, format!("{name} shows an outsider a private transaction"));
        }
    }
}
