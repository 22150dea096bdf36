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
pub(crate) use self::serve::{NOT_SERVED, STOPPED, UNREADABLE, refused};
pub(crate) use self::waiters::CommitWaiters;
use crate::NodeId;
use crate::config::{RaftNode, TypeConfig};
use crate::contact::FollowerContact;
use crate::elections::ElectionBackoff;
use crate::options::SequencerOptions;
use crate::state_machine::StateMachine;
use crate::transfers::Transfers;

/// Creates the connections to other nodes.
pub(crate) struct PeerFactory {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) options: Arc<SequencerOptions>,
    pub(crate) state_machine: StateMachine,
    pub(crate) transfers: Transfers,
    pub(crate) waiters: Arc<CommitWaiters>,
    pub(crate) contact: Arc<FollowerContact>,
    pub(crate) election_backoff: Arc<ElectionBackoff>,
}

impl PeerFactory {
    fn peer(&self, id: NodeId, address: &Address, pipelined: bool) -> PeerConnection {
        PeerConnection {
            id,
            transport: Arc::clone(&self.transport),
            options: Arc::clone(&self.options),
            state_machine: self.state_machine.clone(),
            transfers: self.transfers.clone(),
            address: address.clone(),
            waiters: Arc::clone(&self.waiters),
            pipelined,
            reachability: Reachability::default(),
            probes: 0,
            contact: Arc::clone(&self.contact),
            election_backoff: Arc::clone(&self.election_backoff),
            append_timeout: AppendTimeout::new(self.options.append_timeout),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: NodeId, member: &RaftNode) -> PeerConnection {
        self.peer(target, &member.address, true)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, member: &RaftNode) -> PeerConnection {
        self.peer(target, &member.address, false)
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

fn decode_error(error: &crate::encoding::Malformed) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}
