//! `store-client`, and the handwritten parts of `store-api` and `control-api`, in release 0.1.

use std::error::Error;
use std::fmt::{Debug, Display};
use std::time::Duration;

use bytes::Bytes;
use control_api::v1::config_client::ConfigClient;
use control_api::v1::mesh_client::MeshClient;
use control_api::{MESSAGE_BYTES_MAX, REFUSAL_PREFIX, v1};
use store_api::etcdserverpb as pb;
use store_api::mvccpb::Event;
use store_api::verdict::{CONFIG_REFUSED, PROPOSED_KEY, Proposed, never_processed};
use store_client::{
    CallChannel, Client, ClientError, ClientOptions, Credentials, SnapshotStream, Tried,
    WatchBatch, WatchError, Watcher, prefix_end,
};
use tls::{ClientStream, Dialer, was_refused};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

implements!(Client, ClientOptions, CallChannel, Dialer: Clone + Debug + Send + Sync);
implements!(ClientOptions: Default);
implements!(Credentials, Tried, ClientError, WatchError, Proposed: Clone + Debug + Eq + Send + Sync);
implements!(ClientError, WatchError: Error);
implements!(Tried: Display);
implements!(Proposed: Copy);
implements!(WatchBatch: Clone + Debug + PartialEq);
implements!(Watcher, SnapshotStream: Debug + Send);
implements!(ClientStream: AsyncRead + AsyncWrite + Send + Unpin);

const TEXTS: [&str; 3] = [CONFIG_REFUSED, PROPOSED_KEY, REFUSAL_PREFIX];
const DESCRIPTORS: &[u8] = store_api::DESCRIPTORS;

pub(crate) fn connect(
    endpoint: &str,
    dialer: Dialer,
    user: Option<(String, String)>,
) -> Result<Client, ClientError> {
    let options = ClientOptions {
        deadline: Duration::from_secs(30),
        connect_timeout: Duration::from_secs(10),
        tls: Some(dialer).filter(Dialer::is_tls),
        credentials: user.map(|(user, password)| Credentials { user, password }),
    };
    Client::new([endpoint], options)
}

async fn dial(uri: Uri) -> (Channel, std::io::Result<ClientStream>) {
    let channel = Endpoint::from(uri.clone()).connect_with_connector_lazy(Dialer::plain());
    (channel, Dialer::plain().dial(uri).await)
}

macro_rules! calls {
    ($($method:ident($request:ident) -> $response:ident;)+) => {$(
        fn $method(
            client: &Client,
            request: pb::$request,
        ) -> impl Future<Output = Result<pb::$response, ClientError>> + Send {
            client.$method(request)
        }
    )+};
}

calls! {
    range(RangeRequest) -> RangeResponse;
    put(PutRequest) -> PutResponse;
    delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
    txn(TxnRequest) -> TxnResponse;
    compact(CompactionRequest) -> CompactionResponse;
    member_list(MemberListRequest) -> MemberListResponse;
    member_remove(MemberRemoveRequest) -> MemberRemoveResponse;
    member_promote(MemberPromoteRequest) -> MemberPromoteResponse;
    move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
    downgrade(DowngradeRequest) -> DowngradeResponse;
    lease_grant(LeaseGrantRequest) -> LeaseGrantResponse;
    lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
    auth_enable(AuthEnableRequest) -> AuthEnableResponse;
    auth_disable(AuthDisableRequest) -> AuthDisableResponse;
    auth_status(AuthStatusRequest) -> AuthStatusResponse;
    user_add(AuthUserAddRequest) -> AuthUserAddResponse;
    user_get(AuthUserGetRequest) -> AuthUserGetResponse;
    user_list(AuthUserListRequest) -> AuthUserListResponse;
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
    role_get(AuthRoleGetRequest) -> AuthRoleGetResponse;
    role_list(AuthRoleListRequest) -> AuthRoleListResponse;
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}

async fn leases(client: &Client, id: i64) -> Result<(), ClientError> {
    let _: pb::LeaseLeasesResponse = client.lease_leases().await?;
    let _: Duration = client.lease_keep_alive(id).await?;
    let _: pb::LeaseRevokeResponse = client.lease_revoke(id).await?;
    Err(client.keep_lease(id).await)
}

async fn snapshot(client: &Client) -> Result<Option<pb::SnapshotResponse>, ClientError> {
    let _: pb::StatusResponse = client.status().await?;
    let mut stream: SnapshotStream = client.snapshot().await?;
    stream.next().await
}

async fn watch(client: &Client, key: Bytes) -> Result<(i64, Vec<Event>), String> {
    let mut watcher: Watcher = client.watch(pb::WatchCreateRequest {
        range_end: prefix_end(&key),
        key,
        ..Default::default()
    });
    let _: i64 = watcher.next_revision();
    match watcher.next().await {
        Ok(WatchBatch { revision, events }) => Ok((revision, events)),
        Err(WatchError::Compacted { compact_revision }) => Ok((compact_revision, Vec::new())),
        Err(WatchError::Canceled { reason }) => Err(reason),
        Err(WatchError::Unavailable(error)) => Err(texts(error).concat()),
    }
}

async fn control(client: &Client) -> Result<v1::PeersResponse, ClientError> {
    let apply = |channel: CallChannel| async move {
        let mut config = ConfigClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
        config.apply(v1::ApplyRequest::default()).await
    };
    client.write(apply).await?;
    let peers = |channel| async move { MeshClient::new(channel).peers(v1::PeersRequest {}).await };
    Ok(client.read(peers).await?.into_inner())
}

fn texts(error: ClientError) -> Vec<String> {
    match error {
        ClientError::Refused { message } | ClientError::NotFound { message } => vec![message],
        ClientError::OutcomeUnknown { endpoint, reason }
        | ClientError::BadEndpoint { endpoint, reason } => vec![endpoint, reason],
        ClientError::Unavailable { tried } => {
            let parts = |Tried { endpoint, reason }| [endpoint, reason];
            Vec::into_iter(tried).flat_map(parts).collect()
        }
        ClientError::Answered { code, message } => vec![Code::to_string(&code), message],
        ClientError::NoEndpoint => Vec::new(),
    }
}

fn may_repeat(status: &Status) -> bool {
    let _: Status = Proposed::No.mark(status.clone());
    match Proposed::of(status) {
        Some(Proposed::No) => true,
        Some(Proposed::Unknown) => false,
        None => never_processed(status) || was_refused(status.message()),
    }
}

fn filters(request: &mut pb::WatchCreateRequest) -> Vec<pb::watch_create_request::FilterType> {
    request.push_filters(Default::default());
    request.filters().collect()
}

macro_rules! errors {
    ($($name:ident)+) => {
        const ERRORS: &[fn() -> Status] = &[$(store_api::errors::$name),+];
    };
}

errors! {
    empty_key key_not_found value_provided lease_provided too_many_ops duplicate_key
    invalid_sort_option invalid_client_api_version compacted future_revision no_space
    lease_not_found lease_exists lease_ttl_too_large watch_canceled member_exists peer_url_exists
    member_not_enough_started member_bad_urls member_not_found member_not_learner learner_not_ready
    too_many_learners request_too_large too_many_requests root_user_not_exist root_role_not_exist
    user_already_exists user_empty user_not_found role_already_exists role_not_found role_empty
    auth_failed permission_not_given permission_denied role_not_granted permission_not_granted
    auth_not_enabled invalid_auth_token invalid_auth_management auth_old_revision no_leader
    not_leader leader_changed not_capable stopped timeout timeout_due_to_leader_fail
    timeout_due_to_connection_lost timeout_wait_applied_index unhealthy corrupt
    not_supported_for_learner bad_leader_transferee wrong_downgrade_version_format
    invalid_downgrade_target_version cluster_version_unavailable downgrade_in_process
    no_inflight_downgrade request_canceled deadline_exceeded
}
