//! The `Admin` gRPC service. Changes that only the leader can make are forwarded to the leader at most once.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use proto::convert::{self, Member};
use proto::wire;
use proto::wire::admin_server::Admin;
use proto::{ConversionFault, Problem, ProblemKind};
use seams::Address;
use sequencer::RaftRole;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::api::admin::{CLUSTER_CHANGE_TIMEOUT, MemberChange, MemberChangeResult};
use crate::api::governance::Submitter;
use crate::api::{Api, ENVELOPE_METADATA_KEY, MemberAdminClient};

/// Marks a request that a node has forwarded, so that it is not forwarded again.
const FORWARDED_METADATA_KEY: &str = "seriatim-forwarded";
/// The timeout for a membership change that is forwarded to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(25);
const _: () = assert!(
    FORWARD_TIMEOUT.as_millis() > CLUSTER_CHANGE_TIMEOUT.as_millis(),
    "the leader's own timeout comes first"
);
/// How long a forwarded membership change waits for this node's status to show that it leads.
const LEADER_STATUS_DELAY_MAX: Duration = Duration::from_millis(500);

type AdminReply = Result<Response<wire::AdminResponse>, Status>;
type ForwardedCall = BoxFuture<'static, AdminReply>;

/// The gRPC service behind `seriatim admin`.
#[derive(Debug, Clone)]
pub(super) struct AdminService {
    api: Api,
}

impl AdminService {
    pub(super) const fn new(api: Api) -> Self {
        Self { api }
    }

    /// Makes the change on this node, or forwards it to the leader.
    async fn apply_on_leader<T: Send + 'static>(
        &self,
        request: Request<T>,
        change: MemberChange,
        forward: impl FnOnce(MemberAdminClient, Request<T>) -> ForwardedCall + Send,
    ) -> AdminReply {
        self.check_target_node(&request)?;
        let is_forwarded = request.metadata().contains_key(FORWARDED_METADATA_KEY);
        // Allow a second forward if the request removes this node, because a leader steps down first and its successor
        // performs the removal.
        let removes_this_node = matches!(change, MemberChange::Remove(node) if node == self.api.info().node);
        if is_forwarded && !removes_this_node {
            self.wait_for_own_leadership().await;
        }
        match self.api.change_members(&change).await? {
            MemberChangeResult::Applied(message) => success_reply(message),
            MemberChangeResult::Redirect(leader) if is_forwarded && !removes_this_node => {
                let message = format!("leadership has moved to node {}", leader.id);
                Err(Problem::new(ProblemKind::NoLeader, message).into())
            }
            MemberChangeResult::Redirect(leader) => {
                let client = self.api.member_admin_client(leader.id).await?;
                let mut request = Request::new(request.into_inner());
                request.metadata_mut().insert(FORWARDED_METADATA_KEY, MetadataValue::from_static("1"));
                let response = timeout(FORWARD_TIMEOUT, forward(client, request)).await;
                response.unwrap_or_else(|elapsed| Err(Problem::new(ProblemKind::Timeout, elapsed.to_string()).into()))
            }
        }
    }

    /// Waits briefly until this node's status shows that it leads. The node that forwarded a request can learn of this
    /// node's election before this node's own status does.
    async fn wait_for_own_leadership(&self) {
        let Ok(replica) = self.api.replica() else { return };
        let mut status = replica.sequencer().watch_status();
        // After a timeout, the caller reports the leader that the status names.
        drop(timeout(LEADER_STATUS_DELAY_MAX, status.wait_for(|status| status.role == RaftRole::Leader)).await);
    }

    /// Refuses a request that a peer intended for a different node. Requests from operators do not specify a target
    /// node, and are not checked.
    fn check_target_node<T>(&self, request: &Request<T>) -> Result<(), Problem> {
        let Some(sealed) = request.metadata().get_bin(ENVELOPE_METADATA_KEY) else { return Ok(()) };
        let check_result = self.api.replica()?.peers().admit_envelope(sealed.to_bytes().unwrap_or_default());
        check_result.map_err(|reason| Problem::new(ProblemKind::Unreachable, reason))
    }
}

fn success_reply(message: String) -> AdminReply {
    Ok(Response::new(wire::AdminResponse { message }))
}

fn invalid_field_status(fault: ConversionFault) -> Status {
    Problem::from(fault).into()
}

/// Parses the node id and address of a new member.
fn parse_member(wire: Option<&wire::Member>) -> Result<(u64, Address), Status> {
    let member = wire.ok_or_else(|| Problem::bad_request("member", "missing"))?;
    let member = Member::try_from(member).map_err(invalid_field_status)?;
    if member.node == 0 || member.address.is_empty() {
        return Err(Problem::bad_request("member", "needs a node id above 0 and an address (host:port)").into());
    }
    Ok((member.node, Address::new(member.address)))
}

#[tonic::async_trait]
impl Admin for AdminService {
    type BackupStream = BoxStream<'static, Result<wire::BackupPart, Status>>;

    async fn get_status(&self, request: Request<wire::GetStatusRequest>) -> Result<Response<wire::NodeStatus>, Status> {
        self.check_target_node(&request)?;
        Ok(Response::new(self.api.node_status().await?))
    }

    async fn get_cluster_status(
        &self,
        _request: Request<wire::GetStatusRequest>,
    ) -> Result<Response<wire::ClusterStatus>, Status> {
        Ok(Response::new(self.api.cluster_status().await?))
    }

    async fn report_backup(&self, request: Request<wire::BackupReport>) -> AdminReply {
        self.api.record_backup_report(request.into_inner())?;
        success_reply("the report is recorded".to_owned())
    }

    async fn initialize(&self, request: Request<wire::InitializeRequest>) -> AdminReply {
        let members = request.into_inner().members;
        let listed = members.iter().map(|listed| parse_member(Some(listed))).collect::<Result<BTreeMap<_, _>, _>>()?;
        if listed.len() != members.len() {
            return Err(Problem::bad_request("members", "a node id is listed twice").into());
        }
        success_reply(self.api.initialize(listed).await?)
    }

    async fn add_learner(&self, request: Request<wire::MemberRequest>) -> AdminReply {
        let (node, address) = parse_member(request.get_ref().member.as_ref())?;
        let forward = |mut client: MemberAdminClient, request| -> ForwardedCall {
            Box::pin(async move { client.add_learner(request).await })
        };
        self.apply_on_leader(request, MemberChange::AddLearner { node, address }, forward).await
    }

    async fn promote(&self, request: Request<wire::NodeRequest>) -> AdminReply {
        let change = MemberChange::Promote(request.get_ref().node);
        let forward = |mut client: MemberAdminClient, request| -> ForwardedCall {
            Box::pin(async move { client.promote(request).await })
        };
        self.apply_on_leader(request, change, forward).await
    }

    async fn remove(&self, request: Request<wire::NodeRequest>) -> AdminReply {
        let change = MemberChange::Remove(request.get_ref().node);
        let forward = |mut client: MemberAdminClient, request| -> ForwardedCall {
            Box::pin(async move { client.remove(request).await })
        };
        self.apply_on_leader(request, change, forward).await
    }

    async fn transfer_leader(&self, request: Request<wire::NodeRequest>) -> AdminReply {
        let change = MemberChange::TransferLeader(request.get_ref().node);
        let forward = |mut client: MemberAdminClient, request| -> ForwardedCall {
            Box::pin(async move { client.transfer_leader(request).await })
        };
        self.apply_on_leader(request, change, forward).await
    }

    async fn snapshot(&self, _request: Request<wire::GetStatusRequest>) -> AdminReply {
        success_reply(self.api.trigger_snapshot().await?)
    }

    async fn scrub(&self, request: Request<wire::ScrubRequest>) -> Result<Response<wire::ScrubResponse>, Status> {
        Ok(Response::new(self.api.scrub(request.into_inner()).await?))
    }

    async fn configure_validators(&self, request: Request<wire::ConfigureValidatorsRequest>) -> AdminReply {
        let request = request.into_inner();
        let add = convert::parties("add", &request.add).map_err(invalid_field_status)?;
        let remove = convert::parties("remove", &request.remove).map_err(invalid_field_status)?;
        let required = u16::try_from(request.required)
            .map_err(|_too_many| Problem::bad_request("required", "is larger than any validator set"))?;
        let required = Some(required).filter(|required| *required > 0);
        success_reply(self.api.configure_validators(add, remove, required).await?)
    }

    async fn configure_provers(&self, request: Request<wire::ConfigureProversRequest>) -> AdminReply {
        let request = request.into_inner();
        let add = convert::parties("add", &request.add).map_err(invalid_field_status)?;
        let remove = convert::parties("remove", &request.remove).map_err(invalid_field_status)?;
        let required = u16::try_from(request.required)
            .map_err(|_too_many| Problem::bad_request("required", "is larger than any set of provers"))?;
        success_reply(self.api.configure_provers(add, remove, Some(required).filter(|required| *required > 0)).await?)
    }

    async fn raise_protocol(&self, _request: Request<wire::RaiseProtocolRequest>) -> AdminReply {
        success_reply(self.api.upgrade_protocol_after_formation().await?)
    }

    async fn appoint_governors(&self, request: Request<wire::SubmitChangeRequest>) -> AdminReply {
        let signed = convert::decode_canonical("change", &request.get_ref().change).map_err(invalid_field_status)?;
        success_reply(self.api.submit_signed_change(&signed, Submitter::Operator).await?)
    }

    async fn keep_history(&self, request: Request<wire::KeepHistoryRequest>) -> AdminReply {
        success_reply(self.api.set_history_retention(request.get_ref().keep_ms.map(Duration::from_millis)).await?)
    }

    async fn keep_references(&self, request: Request<wire::KeepReferencesRequest>) -> AdminReply {
        let wire::KeepReferencesRequest { keep_ms, allow_repeats } = request.into_inner();
        success_reply(self.api.set_reference_retention(keep_ms, allow_repeats).await?)
    }

    async fn prune_unattested(&self, request: Request<wire::PruneUnattestedRequest>) -> AdminReply {
        success_reply(self.api.set_prune_unattested(request.get_ref().is_allowed).await?)
    }

    async fn prune_unarchived(&self, request: Request<wire::PruneUnarchivedRequest>) -> AdminReply {
        success_reply(self.api.set_prune_unarchived(request.get_ref().is_allowed).await?)
    }

    async fn acknowledge_gap(&self, request: Request<wire::BatchRange>) -> AdminReply {
        let wire::BatchRange { first, last } = request.into_inner();
        success_reply(self.api.acknowledge_gap(first, last).await?)
    }

    async fn confirm_archive(&self, request: Request<wire::ConfirmArchiveRequest>) -> AdminReply {
        self.api.confirm_archive(request.get_ref()).await?;
        success_reply(String::new())
    }

    async fn make_private(&self, request: Request<wire::MakePrivateRequest>) -> AdminReply {
        success_reply(self.api.make_private(request.get_ref().is_confirmed).await?)
    }

    async fn reapply(&self, request: Request<wire::ReapplyRequest>) -> Result<Response<wire::ReapplyResponse>, Status> {
        let changes: Result<_, _> =
            request.get_ref().changes.iter().map(|bytes| convert::decode_canonical("changes", bytes)).collect();
        Ok(Response::new(self.api.reapply_policy_changes(changes.map_err(invalid_field_status)?).await?))
    }

    async fn resume(&self, request: Request<wire::ResumeRequest>) -> AdminReply {
        let unblock = convert::parties("unblock", &request.get_ref().unblock).map_err(invalid_field_status)?;
        success_reply(self.api.resume_after_restore(unblock).await?)
    }

    async fn backup(&self, request: Request<wire::BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        self.api.await_formation().await?;
        let parts = self.api.stream_backup(request.into_inner().known.into_iter().collect())?;
        Ok(Response::new(ReceiverStream::new(parts).map_err(Status::from).boxed()))
    }
}
