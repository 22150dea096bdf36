//! The third phase of a settlement day, in which Alice rotates her keys while her desks have held, cancelled, queued
//! and in-flight settlements.
//!
//! The phase checks that a held or cancelled payment never reaches the ledger, and that every other payment settles
//! exactly once. It uses a new cluster, because the second phase may leave its cluster pruning the on-ledger records of
//! holds within seconds.

use std::time::Duration;

use client::party_file::{KeySource, PartyFile};
use client::{ChangeOutcome, Client, Consistency, KeySigner, sign_policy_change};
use desk_engine::{QueuedAction, QueuedChange, QueuedRequest};
use ledger::policy::{Policy, Quorum};
use ledger::protocol::Protocol;
use tokio::time::{sleep, timeout};

use super::shared_keys::{SharedKeyDesks, SubmissionRoute};
use super::stops::{PaymentStopKind, with_reference_prefix};
use super::users::{ADMINISTRATOR_TOKEN, RETRY_PAUSE};
use crate::check::Property;
use crate::sim::cluster::ClusterOptions;
use crate::sim::desks::hosts::{DeskHost, key_from_source};
use crate::sim::desks::orders::Trader;
use crate::sim::desks::run::{RECOVERY_TIMEOUT, draw_cluster_options};
use crate::sim::desks::venue::SettlementVenue;
use crate::sim::options::SimulationOptions;
use crate::sim::privacy;
use crate::sim::world::{Simulation, TraceEvent};

pub(super) async fn run(world: &Simulation, options: &SimulationOptions, zone: &'static str) {
    let cluster = ClusterOptions { protocol: Protocol::NEWEST, keep_history_ms: None, ..draw_cluster_options(world) };
    let venue = SettlementVenue::open(world, cluster).await;
    if options.is_private {
        privacy::make_private(
            venue.with_current_incarnation(|incarnation| incarnation.cluster.clone()),
            Duration::ZERO,
        )
        .await;
    }
    let (shared_key_desks, tasks) = (SharedKeyDesks::new(world, &venue, zone), seams::TaskGroup::new());
    let polls = shared_key_desks.desks.clone().map(|desk| tokio::spawn(desk.refresh_keys_periodically()));
    let scenarios = async {
        let (client, mut file) =
            (tasks.scope(async { shared_key_desks.wallet.client() }).await, PartyFile::new(Trader::Alice.party()));
        shared_key_desks.desks[0].start().await;
        file.keys.push(KeySource::File(Trader::Alice.name().into()));
        file.marker_secret = Some(client.derive_stop_marker_secret(&Trader::Alice.key()).await.ok()?);
        for _ in (0..2).take_while(|_| world.first_violation_at().is_none()) {
            Box::pin(shared_key_desks.rotate_under_load(&client, &mut file, options.injects_faults)).await?;
        }
        Some(())
    };
    let result = timeout(RECOVERY_TIMEOUT * 2, Box::pin(scenarios)).await;
    shared_key_desks.check(Property::Recovery, result == Ok(Some(())), || {
        format!("a scene with a rotation does not end: {result:?}")
    });
    polls.iter().for_each(tokio::task::JoinHandle::abort);
    tasks.abort_all();
    shared_key_desks.desks.iter().for_each(|desk| _ = desk.crash());
    venue.with_current_incarnation(|incarnation| incarnation.cluster.shut_down());
    sleep(Duration::from_millis(1)).await;
}

impl SharedKeyDesks {
    async fn rotate_under_load(&self, client: &Client, file: &mut PartyFile, has_faults: bool) -> Option<()> {
        let (stopped, queued, cash) = (self.new_payment().await, self.new_payment().await, self.new_payment().await);
        let kind = self.pick(&[PaymentStopKind::Hold, PaymentStopKind::Cancellation]);
        self.queue_and_stop(&stopped, kind).await;
        self.queue(0, &queued).await;
        self.fund(Trader::Alice, &cash.reference, 1_000).await;
        self.fund(Trader::Carol, &queued.reference, 100).await;
        let swap = QueuedRequest {
            action: QueuedAction::Swap,
            counterparty: Some("carol".to_owned()),
            receive: Some(queued.deliver.replacen("100", "1", 1)),
            ..with_reference_prefix(&cash, "S")
        };
        let are_keys_late = self.rng.chance(500);
        let crash = async {
            sleep(Duration::from_millis(self.rng.between(0..=150))).await;
            if has_faults && self.rng.chance(500) {
                self.restart(0, |_crash| {}).await;
            }
        };
        let (rotated, ..) = futures::join!(
            Box::pin(self.rotate_keys(client, file, are_keys_late)),
            Box::pin(self.send(0, SubmissionRoute::Immediate, &cash)),
            Box::pin(self.send(0, SubmissionRoute::Queued, &swap)),
            Box::pin(crash)
        );
        rotated?;
        self.fund(Trader::Alice, &queued.reference, 100).await;
        if are_keys_late {
            self.expect_unsettled(&queued, "with a retired key").await;
            self.fund(Trader::Carol, &cash.reference, 100).await;
            let other = QueuedRequest { party: "carol".to_owned(), ..with_reference_prefix(&cash, "O") };
            self.send(0, SubmissionRoute::Immediate, &other).await;
            self.expect_settled(&other.reference, "while another party's keys are missing").await;
            self.world.tally("a desk waits for rotated keys");
        }
        self.desks[0].install_party_file(Trader::Alice, file);
        self.send_until_settled(0, SubmissionRoute::Queued, &swap).await;
        self.expect_settled(&queued.reference, "after its party's new keys arrived").await;
        self.send_until_settled(0, SubmissionRoute::Immediate, &cash).await;
        self.expect_settled(&cash.reference, "across a rotation").await;

        self.start_fresh_desk(file, &with_reference_prefix(&cash, "N")).await;
        self.retry_at_both_desks(&stopped).await;
        self.expect_unsettled(&stopped, "after a rotation").await;
        if kind == PaymentStopKind::Hold {
            self.queue(1, &stopped).await;
            self.change_instruction(1, ADMINISTRATOR_TOKEN, &stopped, QueuedChange::Release).await;
            self.expect_settled(&stopped.reference, "after its release with new keys").await;
        }
        self.world.tally("a stop outlasts a rotation");
        Some(())
    }

    /// Rotates Alice's keys to a new 2-of-3 signing policy. Unless `are_keys_late` is set, the new keys are installed
    /// at the first desk before the policy changes, as the wallet would do.
    async fn rotate_keys(&self, client: &Client, file: &mut PartyFile, are_keys_late: bool) -> Option<()> {
        sleep(Duration::from_millis(self.rng.between(0..=40))).await;
        let new_keys = [(); 3].map(|()| KeySource::File(self.rng.next_u64().to_string().into()));
        let quorum = Quorum::new(2, new_keys.iter().map(|source| key_from_source(source).public_key()));
        let status = client.policy(&file.party, Consistency::Linearizable).await.ok()?;
        let mut change = status.set(Policy::new(quorum.clone(), quorum)).ok()?;
        file.keys.extend(new_keys.clone());
        for source in &file.keys {
            sign_policy_change(&mut change, &key_from_source(source)).await.ok()?;
        }
        if !are_keys_late {
            self.desks[0].install_party_file(Trader::Alice, file);
        }
        while !matches!(client.change_policy(&change).await, ChangeOutcome::Applied(_)) {
            sleep(RETRY_PAUSE).await;
        }
        self.world.record(&TraceEvent::Note(&format!("alice has rotated; her keys are late: {are_keys_late}")));
        file.keys = new_keys.into_iter().skip(1).collect();
        file.changes.push(change);
        Some(())
    }

    /// Starts the second desk on an empty disk and without the founding key. Checks that the desk settles only once it
    /// has the party's marker secret, which it needs to find holds on the ledger.
    async fn start_fresh_desk(&self, file: &PartyFile, payment: &QueuedRequest) {
        let mut initial_file = file.clone();
        initial_file.marker_secret.take_if(|_| self.rng.chance(400));
        self.desks[1].install_party_file(Trader::Alice, &initial_file);
        self.restart(1, DeskHost::lose_disk).await;
        if initial_file.marker_secret.is_none() {
            self.send(1, self.pick(&SubmissionRoute::ALL), payment).await;
            self.expect_unsettled(payment, "after a rotation, at a desk without the marker secret").await;
            self.desks[1].install_party_file(Trader::Alice, file);
        }
        self.send_until_settled(1, SubmissionRoute::Immediate, payment).await;
    }

    async fn send_until_settled(&self, desk: usize, route: SubmissionRoute, request: &QueuedRequest) {
        while self.settlement_count(&request.reference) == 0 {
            self.send(desk, route, request).await;
            sleep(RETRY_PAUSE).await;
        }
    }
}
