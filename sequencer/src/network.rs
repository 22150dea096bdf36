//! Sends and serves openraft's messages over a [`Transport`].
//!
//! Each follower receives entries in one ordered stream, with many messages in flight. Heartbeats, votes and leadership
//! transfers are unary calls, so that entries do not delay them. This module never retries: openraft decides what to
//! resend, and backs off if a node is unreachable.

mod peer;
mod pipeline;
mod probe;
pub(crate) mod serve;
mod waiters;

use std::sync::Arc;

use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::network::RaftNetworkFactory;
use seams::{Address, CallError, Transport};

pub(crate) use self::peer::PeerConnection;
use self::peer::{AppendTimeout, Reachability};
pub(crate) use self::serve::{MALFORMED_REQUEST, METHOD_NOT_SERVED, NODE_STOPPED, refusal_error};
pub(crate) use self::waiters::CommitWaiters;
use crate::NodeId;
use crate::config::{RaftNode, TypeConfig};
use crate::contact::FollowerContact;
use crate::elections::ElectionBackoff;
use crate::options::SequencerOptions;
use crate::state_machine::StateMachine;
use crate::transfers::SnapshotTransfers;

/// Creates the connections to other nodes.
pub(crate) struct PeerFactory {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) options: Arc<SequencerOptions>,
    pub(crate) state_machine: StateMachine,
    pub(crate) snapshot_transfers: SnapshotTransfers,
    pub(crate) commit_waiters: Arc<CommitWaiters>,
    pub(crate) follower_contact: Arc<FollowerContact>,
    pub(crate) election_backoff: Arc<ElectionBackoff>,
}

impl PeerFactory {
    fn create_connection(&self, id: NodeId, address: &Address, pipelined: bool) -> PeerConnection {
        PeerConnection {
            id,
            transport: Arc::clone(&self.transport),
            options: Arc::clone(&self.options),
            state_machine: self.state_machine.clone(),
            snapshot_transfers: self.snapshot_transfers.clone(),
            address: address.clone(),
            commit_waiters: Arc::clone(&self.commit_waiters),
            is_pipelined: pipelined,
            reachability: Reachability::default(),
            log_probe_count: 0,
            follower_contact: Arc::clone(&self.follower_contact),
            election_backoff: Arc::clone(&self.election_backoff),
            append_timeout: AppendTimeout::new(self.options.append_timeout),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: NodeId, member: &RaftNode) -> PeerConnection {
        self.create_connection(target, &member.address, true)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, member: &RaftNode) -> PeerConnection {
        self.create_connection(target, &member.address, false)
    }
}

/// Converts a call error to the openraft error that selects the right retry behaviour. openraft backs off if a node is
/// unreachable or refuses the call (while starting or stopping), and retries a lost message immediately.
fn rpc_error(error: &CallError) -> RPCError<TypeConfig> {
    match error {
        CallError::Unreachable(_) | CallError::Refused { .. } => RPCError::Unreachable(Unreachable::new(error)),
        CallError::Lost(_) | CallError::Timeout => RPCError::Network(NetworkError::new(error)),
    }
}

fn decode_error(error: &crate::encoding::DecodeError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}
