//! The generated messages, clients and servers of release 0.1.
//!
//! `v1::Role` is the one enumeration that is not matched exhaustively, because 0.2 added to it.

mod v1 {
    use std::collections::BTreeMap;
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::v1::*;

    messages! {
        RotateDataKeyRequest [Copy, Eq, Hash] {}
        RotateDataKeyResponse [Eq, Hash] { key_id: String }
        ResourceRef [Eq, Hash] { kind: String, namespace: String, name: String }
        Document [Eq, Hash] { source: String, json: Bytes }
        ApplyRequest { documents: Vec<Document>, deletes: Vec<ResourceRef>, dry_run: bool }
        ApplyResponse { config_revision: u64, revision: i64, changes: Vec<Change> }
        Change [Eq, Hash] { resource: Option<ResourceRef>, action: i32 => Action | set_action,
            before: Bytes, after: Bytes }
        StatusRequest [Copy, Eq, Hash] {}
        StatusResponse { mesh_id: u64, leader: String, has_quorum: bool, config_revision: u64,
            nodes: Vec<NodeStatus>, answered_by: String, cluster_version: String, downgrade: bool,
            live_bytes: u64, history_bytes: u64, quota_bytes: u64 }
        Addresses [Eq, Hash] { client: String, peer: String, gossip: String, admin: String }
        ListenerStatus [Eq, Hash] { name: String, bind: String,
            state: i32 => ListenerState | set_state, fault: String }
        Refusal [Eq, Hash] { resource: String, fault: String }
        Warning [Eq, Hash] { about: String, fault: String }
        NodeStatus { name: String, id: u64, role: i32 => Role | set_role,
            state: i32 => ConfigState | set_state, config_revision: u64, version: String,
            zone: String, labels: BTreeMap<String, String>, addresses: Option<Addresses>,
            listeners: Vec<ListenerStatus>, refused: Vec<Refusal>, store_fault: String, since: u64,
            load_percent: u32, warnings: Vec<Warning> }
        PeersRequest [Copy, Eq, Hash] {}
        PeersResponse { peers: Vec<Peer>, answered_by: String }
        Peer { name: String, id: u64, mesh_id: u64, liveness: i32 => Liveness | set_liveness,
            since: u64, foreign: bool, addresses: Option<Addresses>, version: String, zone: String,
            labels: BTreeMap<String, String>, roles: Vec<String>, config_revision: u64,
            load_percent: u32 }
        Header [Eq, Hash] { name: String, value: String }
        ExplainRequest { url: String, host: String, headers: Vec<Header>, method: String }
        ExplainResponse [Eq, Hash] { json: Bytes, answered_by: String }
        GraphRequest [Copy, Eq, Hash] {}
        GraphResponse [Eq, Hash] { json: Bytes, answered_by: String }
    }

    enumerations! {
        Action { Unspecified = 0, Created = 1, Changed = 2, Unchanged = 3, Deleted = 4 }
        Role { None = 0, Leader = 1, Follower = 2, Learner = 3, Candidate = 4; _ }
        ConfigState { Unspecified = 0, Synced = 1, Stale = 2, Refused = 3, Down = 4 }
        ListenerState { Unspecified = 0, Listening = 1, Draining = 2, Failed = 3 }
        Liveness { Unspecified = 0, Alive = 1, Down = 2, Left = 3 }
    }

    service! {
        config_client::ConfigClient, config_server::{Config, ConfigServer};
        apply(ApplyRequest) -> ApplyResponse;
        rotate_data_key(RotateDataKeyRequest) -> RotateDataKeyResponse;
    }

    service! {
        mesh_client::MeshClient, mesh_server::{Mesh, MeshServer};
        status(StatusRequest) -> StatusResponse;
        peers(PeersRequest) -> PeersResponse;
        explain(ExplainRequest) -> ExplainResponse;
        graph(GraphRequest) -> GraphResponse;
    }
}

mod authpb {
    use std::hash::Hash;

    use bytes::Bytes;
    use store_api::authpb::*;

    messages! {
        UserAddOptions [Copy, Eq, Hash] { no_password: bool }
        Permission [Eq, Hash] { perm_type: i32 => permission::Type | set_perm_type, key: Bytes,
            range_end: Bytes }
    }

    enumerations! {
        permission::Type { Read = 0, Write = 1, Readwrite = 2 }
    }
}

mod etcdserverpb {
    use std::hash::Hash;

    use bytes::Bytes;
    use store_api::etcdserverpb::*;

    messages! {
        ResponseHeader [Copy, Eq, Hash] { cluster_id: u64, member_id: u64, revision: i64,
            raft_term: u64 }
        RangeRequest [Eq, Hash] { key: Bytes, range_end: Bytes, limit: i64, revision: i64,
            sort_order: i32 => range_request::SortOrder | set_sort_order,
            sort_target: i32 => range_request::SortTarget | set_sort_target, serializable: bool,
            keys_only: bool, count_only: bool, min_mod_revision: i64, max_mod_revision: i64,
            min_create_revision: i64, max_create_revision: i64 }
        RangeResponse { header: Option<ResponseHeader>, kvs: Vec<store_api::mvccpb::KeyValue>,
            more: bool, count: i64 }
        RangeStreamResponse { range_response: Option<RangeResponse> }
        PutRequest [Eq, Hash] { key: Bytes, value: Bytes, lease: i64, prev_kv: bool,
            ignore_value: bool, ignore_lease: bool }
        PutResponse [Eq, Hash] { header: Option<ResponseHeader>,
            prev_kv: Option<store_api::mvccpb::KeyValue> }
        DeleteRangeRequest [Eq, Hash] { key: Bytes, range_end: Bytes, prev_kv: bool }
        DeleteRangeResponse { header: Option<ResponseHeader>, deleted: i64,
            prev_kvs: Vec<store_api::mvccpb::KeyValue> }
        RequestOp { request: Option<request_op::Request> }
        ResponseOp { response: Option<response_op::Response> }
        Compare [Eq, Hash] { result: i32 => compare::CompareResult | set_result,
            target: i32 => compare::CompareTarget | set_target, key: Bytes, range_end: Bytes,
            target_union: Option<compare::TargetUnion> }
        TxnRequest { compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp> }
        TxnResponse { header: Option<ResponseHeader>, succeeded: bool, responses: Vec<ResponseOp> }
        CompactionRequest [Copy, Eq, Hash] { revision: i64, physical: bool }
        CompactionResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        WatchRequest [Eq, Hash] { request_union: Option<watch_request::RequestUnion> }
        WatchCreateRequest [Eq, Hash] { key: Bytes, range_end: Bytes, start_revision: i64,
            progress_notify: bool, filters: Vec<i32>, prev_kv: bool, watch_id: i64, fragment: bool }
        WatchCancelRequest [Copy, Eq, Hash] { watch_id: i64 }
        WatchProgressRequest [Copy, Eq, Hash] {}
        WatchResponse { header: Option<ResponseHeader>, watch_id: i64, created: bool,
            canceled: bool, compact_revision: i64, cancel_reason: String, fragment: bool,
            events: Vec<store_api::mvccpb::Event> }
        LeaseGrantRequest [Copy, Eq, Hash] { ttl: i64, id: i64 }
        LeaseGrantResponse [Eq, Hash] { header: Option<ResponseHeader>, id: i64, ttl: i64,
            error: String }
        LeaseRevokeRequest [Copy, Eq, Hash] { id: i64 }
        LeaseRevokeResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        LeaseCheckpoint [Copy, Eq, Hash] { id: i64, remaining_ttl: i64 }
        LeaseCheckpointRequest { checkpoints: Vec<LeaseCheckpoint> }
        LeaseCheckpointResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        LeaseKeepAliveRequest [Copy, Eq, Hash] { id: i64 }
        LeaseKeepAliveResponse [Copy, Eq, Hash] { header: Option<ResponseHeader>, id: i64,
            ttl: i64 }
        LeaseTimeToLiveRequest [Copy, Eq, Hash] { id: i64, keys: bool }
        LeaseTimeToLiveResponse [Eq, Hash] { header: Option<ResponseHeader>, id: i64, ttl: i64,
            granted_ttl: i64, keys: Vec<Bytes> }
        LeaseLeasesRequest [Copy, Eq, Hash] {}
        LeaseStatus [Copy, Eq, Hash] { id: i64 }
        LeaseLeasesResponse { header: Option<ResponseHeader>, leases: Vec<LeaseStatus> }
        Member [Eq, Hash] { id: u64, name: String, peer_ur_ls: Vec<String>,
            client_ur_ls: Vec<String>, is_learner: bool }
        MemberAddRequest [Eq, Hash] { peer_ur_ls: Vec<String>, is_learner: bool }
        MemberAddResponse { header: Option<ResponseHeader>, member: Option<Member>,
            members: Vec<Member> }
        MemberRemoveRequest [Copy, Eq, Hash] { id: u64 }
        MemberRemoveResponse { header: Option<ResponseHeader>, members: Vec<Member> }
        MemberUpdateRequest [Eq, Hash] { id: u64, peer_ur_ls: Vec<String> }
        MemberUpdateResponse { header: Option<ResponseHeader>, members: Vec<Member> }
        MemberListRequest [Copy, Eq, Hash] { linearizable: bool }
        MemberListResponse { header: Option<ResponseHeader>, members: Vec<Member> }
        MemberPromoteRequest [Copy, Eq, Hash] { id: u64 }
        MemberPromoteResponse { header: Option<ResponseHeader>, members: Vec<Member> }
        DefragmentRequest [Copy, Eq, Hash] {}
        DefragmentResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        MoveLeaderRequest [Copy, Eq, Hash] { target_id: u64 }
        MoveLeaderResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AlarmRequest [Copy, Eq, Hash] { action: i32 => alarm_request::AlarmAction | set_action,
            member_id: u64, alarm: i32 => AlarmType | set_alarm }
        AlarmMember [Copy, Eq, Hash] { member_id: u64, alarm: i32 => AlarmType | set_alarm }
        AlarmResponse { header: Option<ResponseHeader>, alarms: Vec<AlarmMember> }
        DowngradeRequest [Eq, Hash] {
            action: i32 => downgrade_request::DowngradeAction | set_action, version: String }
        DowngradeResponse [Eq, Hash] { header: Option<ResponseHeader>, version: String }
        StatusRequest [Copy, Eq, Hash] {}
        StatusResponse [Eq, Hash] { header: Option<ResponseHeader>, version: String, db_size: i64,
            leader: u64, raft_index: u64, raft_term: u64, raft_applied_index: u64,
            errors: Vec<String>, db_size_in_use: i64, is_learner: bool, storage_version: String,
            db_size_quota: i64, downgrade_info: Option<DowngradeInfo> }
        DowngradeInfo [Eq, Hash] { enabled: bool, target_version: String }
        HashRequest [Copy, Eq, Hash] {}
        HashResponse [Copy, Eq, Hash] { header: Option<ResponseHeader>, hash: u32 }
        HashKvRequest [Copy, Eq, Hash] { revision: i64 }
        HashKvResponse [Copy, Eq, Hash] { header: Option<ResponseHeader>, hash: u32,
            compact_revision: i64, hash_revision: i64 }
        SnapshotRequest [Copy, Eq, Hash] {}
        SnapshotResponse [Eq, Hash] { header: Option<ResponseHeader>, remaining_bytes: u64,
            blob: Bytes, version: String }
        AuthEnableRequest [Copy, Eq, Hash] {}
        AuthEnableResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthDisableRequest [Copy, Eq, Hash] {}
        AuthDisableResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthStatusRequest [Copy, Eq, Hash] {}
        AuthStatusResponse [Copy, Eq, Hash] { header: Option<ResponseHeader>, enabled: bool,
            auth_revision: u64 }
        AuthenticateRequest [Eq, Hash] { name: String, password: String }
        AuthenticateResponse [Eq, Hash] { header: Option<ResponseHeader>, token: String }
        AuthUserAddRequest [Eq, Hash] { name: String, password: String,
            options: Option<store_api::authpb::UserAddOptions>, hashed_password: String }
        AuthUserAddResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthUserGetRequest [Eq, Hash] { name: String }
        AuthUserGetResponse [Eq, Hash] { header: Option<ResponseHeader>, roles: Vec<String> }
        AuthUserListRequest [Copy, Eq, Hash] {}
        AuthUserListResponse [Eq, Hash] { header: Option<ResponseHeader>, users: Vec<String> }
        AuthUserDeleteRequest [Eq, Hash] { name: String }
        AuthUserDeleteResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthUserChangePasswordRequest [Eq, Hash] { name: String, password: String,
            hashed_password: String }
        AuthUserChangePasswordResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthUserGrantRoleRequest [Eq, Hash] { user: String, role: String }
        AuthUserGrantRoleResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthUserRevokeRoleRequest [Eq, Hash] { name: String, role: String }
        AuthUserRevokeRoleResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthRoleAddRequest [Eq, Hash] { name: String }
        AuthRoleAddResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthRoleGetRequest [Eq, Hash] { role: String }
        AuthRoleGetResponse { header: Option<ResponseHeader>,
            perm: Vec<store_api::authpb::Permission> }
        AuthRoleListRequest [Copy, Eq, Hash] {}
        AuthRoleListResponse [Eq, Hash] { header: Option<ResponseHeader>, roles: Vec<String> }
        AuthRoleDeleteRequest [Eq, Hash] { role: String }
        AuthRoleDeleteResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthRoleGrantPermissionRequest [Eq, Hash] { name: String,
            perm: Option<store_api::authpb::Permission> }
        AuthRoleGrantPermissionResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
        AuthRoleRevokePermissionRequest [Eq, Hash] { role: String, key: Bytes, range_end: Bytes }
        AuthRoleRevokePermissionResponse [Copy, Eq, Hash] { header: Option<ResponseHeader> }
    }

    enumerations! {
        range_request::SortOrder { None = 0, Ascend = 1, Descend = 2 }
        range_request::SortTarget { Key = 0, Version = 1, Create = 2, Mod = 3, Value = 4 }
        compare::CompareResult { Equal = 0, Greater = 1, Less = 2, NotEqual = 3 }
        compare::CompareTarget { Version = 0, Create = 1, Mod = 2, Value = 3, Lease = 4 }
        watch_create_request::FilterType { Noput = 0, Nodelete = 1 }
        alarm_request::AlarmAction { Get = 0, Activate = 1, Deactivate = 2 }
        downgrade_request::DowngradeAction { Validate = 0, Enable = 1, Cancel = 2 }
        AlarmType { None = 0, Nospace = 1, Corrupt = 2 }
    }

    oneofs! {
        request_op::Request { RequestRange(RangeRequest), RequestPut(PutRequest),
            RequestDeleteRange(DeleteRangeRequest), RequestTxn(TxnRequest) }
        response_op::Response { ResponseRange(RangeResponse), ResponsePut(PutResponse),
            ResponseDeleteRange(DeleteRangeResponse), ResponseTxn(TxnResponse) }
        compare::TargetUnion { Version(i64), CreateRevision(i64), ModRevision(i64), Value(Bytes),
            Lease(i64) }
        watch_request::RequestUnion { CreateRequest(WatchCreateRequest),
            CancelRequest(WatchCancelRequest), ProgressRequest(WatchProgressRequest) }
    }

    service! {
        kv_client::KvClient, kv_server::{Kv, KvServer};
        range(RangeRequest) -> RangeResponse;
        range_stream(RangeRequest) -> [RangeStreamResponse] as RangeStreamStream;
        put(PutRequest) -> PutResponse;
        delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
        txn(TxnRequest) -> TxnResponse;
        compact(CompactionRequest) -> CompactionResponse;
    }

    service! {
        watch_client::WatchClient, watch_server::{Watch, WatchServer};
        watch([WatchRequest]) -> [WatchResponse] as WatchStream;
    }

    service! {
        lease_client::LeaseClient, lease_server::{Lease, LeaseServer};
        lease_grant(LeaseGrantRequest) -> LeaseGrantResponse;
        lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse;
        lease_keep_alive([LeaseKeepAliveRequest]) -> [LeaseKeepAliveResponse] as
            LeaseKeepAliveStream;
        lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
        lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse;
    }

    service! {
        cluster_client::ClusterClient, cluster_server::{Cluster, ClusterServer};
        member_add(MemberAddRequest) -> MemberAddResponse;
        member_remove(MemberRemoveRequest) -> MemberRemoveResponse;
        member_update(MemberUpdateRequest) -> MemberUpdateResponse;
        member_list(MemberListRequest) -> MemberListResponse;
        member_promote(MemberPromoteRequest) -> MemberPromoteResponse;
    }

    service! {
        maintenance_client::MaintenanceClient, maintenance_server::{Maintenance, MaintenanceServer};
        alarm(AlarmRequest) -> AlarmResponse;
        status(StatusRequest) -> StatusResponse;
        defragment(DefragmentRequest) -> DefragmentResponse;
        hash(HashRequest) -> HashResponse;
        hash_kv(HashKvRequest) -> HashKvResponse;
        snapshot(SnapshotRequest) -> [SnapshotResponse] as SnapshotStream;
        move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
        downgrade(DowngradeRequest) -> DowngradeResponse;
    }

    service! {
        auth_client::AuthClient, auth_server::{Auth, AuthServer};
        auth_enable(AuthEnableRequest) -> AuthEnableResponse;
        auth_disable(AuthDisableRequest) -> AuthDisableResponse;
        auth_status(AuthStatusRequest) -> AuthStatusResponse;
        authenticate(AuthenticateRequest) -> AuthenticateResponse;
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
}

mod mvccpb {
    use std::hash::Hash;

    use bytes::Bytes;
    use store_api::mvccpb::*;

    messages! {
        KeyValue [Eq, Hash] { key: Bytes, create_revision: i64, mod_revision: i64, version: i64,
            value: Bytes, lease: i64 }
        Event [Eq, Hash] { r#type: i32 => event::EventType | set_type, kv: Option<KeyValue>,
            prev_kv: Option<KeyValue> }
    }

    enumerations! {
        event::EventType { Put = 0, Delete = 1 }
    }
}

mod skeinpb {
    use std::hash::Hash;

    use bytes::Bytes;
    use store_api::skeinpb::*;

    messages! {
        LogId [Copy, Eq, Hash] { term: u64, node_id: u64, index: u64 }
        Vote [Copy, Eq, Hash] { term: u64, node_id: u64, committed: bool }
        Entry { log_id: Option<LogId>, payload: Option<entry::Payload> }
        Blank [Copy, Eq, Hash] {}
        Batch { proposals: Vec<Proposal>, needs: Option<Version>, checkpoint: bool }
        Version [Copy, Eq, Hash] { major: u32, minor: u32 }
        SetClusterVersion [Copy, Eq, Hash] { version: Option<Version>, downgrade: bool }
        Proposal { caller: Option<Caller>, config_guard: Option<u64> => u64,
            command: Option<proposal::Command> }
        LeaseGrant [Copy, Eq, Hash] { id: i64, ttl: i64, age_ms: u64 }
        LeaseRevoke [Copy, Eq, Hash] { id: i64 }
        LeaseKeepAlive [Eq, Hash] { ids: Vec<i64>, age_ms: u64 }
        LeaseTick [Copy, Eq, Hash] { from_ms: u64, advance_ms: u64, term: u64 }
        Caller [Eq, Hash] { user: String, auth_revision: u64, own: bool }
        AuthChange [Eq, Hash] { change: Option<auth_change::Change> }
        AuthDisable [Copy, Eq, Hash] {}
        UserHash [Eq, Hash] { user: String, hash: Option<String> => &str }
        UserRole [Eq, Hash] { user: String, role: String }
        RolePermission [Eq, Hash] { role: String,
            permission: Option<store_api::authpb::Permission> }
        Membership { voters: Vec<VoterSet>, members: Vec<Member> }
        VoterSet [Eq, Hash] { node_ids: Vec<u64> }
        Member [Eq, Hash] { node_id: u64, name: String, peer_addr: String, client_addr: String,
            mesh_id: u64 }
        SnapshotMeta { last_log_id: Option<LogId>, membership_log_id: Option<LogId>,
            membership: Option<Membership>, snapshot_id: String }
        AppliedState { raft: Option<SnapshotMeta>, image: Option<ImageMeta> }
        ImageMeta [Copy, Eq, Hash] { revision: i64, compact_revision: i64, config_revision: u64,
            cluster_version: Option<Version>, downgrade: bool, lease_clock_ms: u64 }
        SnapshotRecord { kind: Option<snapshot_record::Kind> }
        AuthState { token_key: Bytes, revision: u64, users: Vec<AuthUser>, roles: Vec<AuthRole> }
        AuthUser [Eq, Hash] { name: String, hash: Option<String> => &str, roles: Vec<String>,
            tokens_from: u64 }
        AuthRole { name: String, permissions: Vec<store_api::authpb::Permission> }
        LeasePage [Eq, Hash] { ids: Vec<i64>, ttls: Vec<i64>, expires_at_ms: Vec<u64>,
            ended: Vec<i64> }
        Row [Eq, Hash] { kv: Option<store_api::mvccpb::KeyValue>, sub: u32 }
        ArchiveMeta [Eq, Hash] { written_by: String, taken_ms: u64, mesh_id: u64, node_id: u64,
            needs: Option<Version> }
        SnapshotChunk { part: Option<snapshot_chunk::Part> }
        SnapshotHead { vote: Option<Vote>, meta: Option<SnapshotMeta> }
        SnapshotEnd [Copy, Eq, Hash] { crc32: u32, length: u64 }
        InstallSnapshotReply [Copy, Eq, Hash] { vote: Option<Vote> }
        StateDigest [Copy, Eq, Hash] { index: u64, form: u32, crc32: u32, length: u64 }
        DigestStateRequest [Copy, Eq, Hash] { index: u64 }
        DigestStateReply [Copy, Eq, Hash] { digest: Option<StateDigest> }
        JudgeStateRequest [Eq, Hash] { verdict: Option<judge_state_request::Verdict> }
        JudgeStateReply [Copy, Eq, Hash] {}
        FetchStateRequest [Copy, Eq, Hash] {}
        AppendEntriesRequest { vote: Option<Vote>, prev_log_id: Option<LogId>,
            leader_commit: Option<LogId>, entries: Vec<Entry> }
        AppendEntriesReply [Copy, Eq, Hash] { result: Option<append_entries_reply::Result> }
        Stored [Copy, Eq, Hash] { last_log_id: Option<LogId> }
        Conflict [Copy, Eq, Hash] { prev_log_id: Option<LogId> }
        VoteRequest [Copy, Eq, Hash] { vote: Option<Vote>, last_log_id: Option<LogId>,
            leadership_transfer: bool }
        VoteReply [Copy, Eq, Hash] { vote: Option<Vote>, last_log_id: Option<LogId>,
            vote_granted: bool }
        TransferLeaderRequest [Copy, Eq, Hash] { from_leader: Option<Vote>, to_node_id: u64,
            last_log_id: Option<LogId> }
        TransferLeaderReply [Copy, Eq, Hash] { result: Option<transfer_leader_reply::Result> }
        Accepted [Copy, Eq, Hash] {}
        VoteChanged [Copy, Eq, Hash] { expected: Option<Vote>, actual: Option<Vote> }
        LogBehind [Copy, Eq, Hash] { expected: Option<LogId>, actual: Option<LogId> }
        ProposeManyRequest { proposals: Vec<NumberedProposal> }
        NumberedProposal { number: u64, proposal: Option<Proposal> }
        ProposeManyReply { replies: Vec<NumberedReply> }
        NumberedReply { number: u64, reply: Option<ProposeReply> }
        ProposeReply { revision: i64, config_revision: u64, term: u64,
            result: Option<propose_reply::Result> }
        AuthChanged [Copy, Eq, Hash] {}
        ClusterVersionSet [Copy, Eq, Hash] {}
        LeasesKeptAlive [Eq, Hash] { ttls: Vec<i64> }
        Failure [Eq, Hash] { code: u32, message: String,
            proposed: i32 => failure::Proposed | set_proposed, leader_id: u64,
            leader_peer_addr: String }
        ReadIndexRequest [Copy, Eq, Hash] {}
        ReadIndexReply [Eq, Hash] { result: Option<read_index_reply::Result> }
        JoinRequest [Eq, Hash] { node_id: u64, name: String, peer_addr: String, client_addr: String,
            mesh_id: u64, returning: bool, version: Option<Version> }
        JoinReply { result: Option<join_reply::Result> }
        Removed [Eq, Hash] { message: String }
        Joined { mesh_id: u64, members: Vec<Member> }
        ChangeMembersRequest [Eq, Hash] { change: Option<change_members_request::Change> }
        ChangeMembersReply { result: Option<change_members_reply::Result> }
        ChangedMembers { added: Option<store_api::etcdserverpb::Member>,
            members: Vec<store_api::etcdserverpb::Member> }
        IntroduceRequest [Copy, Eq, Hash] {}
        IntroduceReply [Eq, Hash] { node: Option<Member>, promised: bool, version: Option<Version> }
        DataKeys [Eq, Hash] { sealed: Bytes }
    }

    enumerations! {
        failure::Proposed { Unknown = 0, No = 1, Refused = 2 }
    }

    oneofs! {
        entry::Payload { Blank(Blank), Batch(Bytes), Membership(Membership) }
        proposal::Command { Put(store_api::etcdserverpb::PutRequest),
            DeleteRange(store_api::etcdserverpb::DeleteRangeRequest),
            Txn(store_api::etcdserverpb::TxnRequest),
            Compaction(store_api::etcdserverpb::CompactionRequest),
            SetClusterVersion(SetClusterVersion), LeaseGrant(LeaseGrant), LeaseRevoke(LeaseRevoke),
            LeaseKeepAlive(LeaseKeepAlive), LeaseTick(LeaseTick), Auth(AuthChange) }
        auth_change::Change { Enable(Bytes), Disable(AuthDisable), AddUser(UserHash),
            DeleteUser(String), ChangePassword(UserHash), GrantRole(UserRole), RevokeRole(UserRole),
            AddRole(String), DeleteRole(String), GrantPermission(RolePermission),
            RevokePermission(RolePermission) }
        snapshot_record::Kind { Image(ImageMeta), Row(Row), Leases(LeasePage), Auth(AuthState) }
        snapshot_chunk::Part { Head(SnapshotHead), Data(Bytes), End(SnapshotEnd) }
        judge_state_request::Verdict { Agreed(StateDigest), Undecided(String) }
        append_entries_reply::Result { Success(Stored), Partial(Stored), Conflict(Conflict),
            HigherVote(Vote) }
        transfer_leader_reply::Result { Accepted(Accepted), VoteChanged(VoteChanged),
            LogBehind(LogBehind) }
        propose_reply::Result { Put(store_api::etcdserverpb::PutResponse),
            DeleteRange(store_api::etcdserverpb::DeleteRangeResponse),
            Txn(store_api::etcdserverpb::TxnResponse),
            Compaction(store_api::etcdserverpb::CompactionResponse),
            SetClusterVersion(ClusterVersionSet), Failure(Failure),
            LeaseGrant(store_api::etcdserverpb::LeaseGrantResponse),
            LeaseRevoke(store_api::etcdserverpb::LeaseRevokeResponse),
            LeaseKeepAlive(LeasesKeptAlive), Auth(AuthChanged) }
        read_index_reply::Result { Index(u64), Failure(Failure) }
        join_reply::Result { Joined(Joined), Failure(Failure), Removed(Removed) }
        change_members_request::Change { Add(store_api::etcdserverpb::MemberAddRequest),
            Remove(store_api::etcdserverpb::MemberRemoveRequest),
            Update(store_api::etcdserverpb::MemberUpdateRequest),
            Promote(store_api::etcdserverpb::MemberPromoteRequest) }
        change_members_reply::Result { Changed(ChangedMembers), Failure(Failure) }
    }

    service! {
        raft_client::RaftClient, raft_server::{Raft, RaftServer};
        append_entries(AppendEntriesRequest) -> AppendEntriesReply;
        stream_append([AppendEntriesRequest]) -> [AppendEntriesReply] as StreamAppendStream;
        vote(VoteRequest) -> VoteReply;
        pre_vote(VoteRequest) -> VoteReply;
        install_snapshot([SnapshotChunk]) -> InstallSnapshotReply;
        transfer_leader(TransferLeaderRequest) -> TransferLeaderReply;
        digest_state(DigestStateRequest) -> DigestStateReply;
        judge_state(JudgeStateRequest) -> JudgeStateReply;
        fetch_state(FetchStateRequest) -> [SnapshotChunk] as FetchStateStream;
    }

    service! {
        forward_client::ForwardClient, forward_server::{Forward, ForwardServer};
        propose_many([ProposeManyRequest]) -> [ProposeManyReply] as ProposeManyStream;
        read_index(ReadIndexRequest) -> ReadIndexReply;
        join(JoinRequest) -> JoinReply;
        change_members(ChangeMembersRequest) -> ChangeMembersReply;
        introduce(IntroduceRequest) -> IntroduceReply;
        share_keys(DataKeys) -> DataKeys;
    }
}

mod v3electionpb {
    use std::hash::Hash;

    use bytes::Bytes;
    use store_api::v3electionpb::*;

    messages! {
        CampaignRequest [Eq, Hash] { name: Bytes, lease: i64, value: Bytes }
        CampaignResponse [Eq, Hash] { header: Option<store_api::etcdserverpb::ResponseHeader>,
            leader: Option<LeaderKey> }
        LeaderKey [Eq, Hash] { name: Bytes, key: Bytes, rev: i64, lease: i64 }
        LeaderRequest [Eq, Hash] { name: Bytes }
        LeaderResponse [Eq, Hash] { header: Option<store_api::etcdserverpb::ResponseHeader>,
            kv: Option<store_api::mvccpb::KeyValue> }
        ResignRequest [Eq, Hash] { leader: Option<LeaderKey> }
        ResignResponse [Copy, Eq, Hash] { header: Option<store_api::etcdserverpb::ResponseHeader> }
        ProclaimRequest [Eq, Hash] { leader: Option<LeaderKey>, value: Bytes }
        ProclaimResponse [Copy, Eq, Hash] {
            header: Option<store_api::etcdserverpb::ResponseHeader> }
    }

    service! {
        election_client::ElectionClient, election_server::{Election, ElectionServer};
        campaign(CampaignRequest) -> CampaignResponse;
        proclaim(ProclaimRequest) -> ProclaimResponse;
        leader(LeaderRequest) -> LeaderResponse;
        observe(LeaderRequest) -> [LeaderResponse] as ObserveStream;
        resign(ResignRequest) -> ResignResponse;
    }
}

mod v3lockpb {
    use std::hash::Hash;

    use bytes::Bytes;
    use store_api::v3lockpb::*;

    messages! {
        LockRequest [Eq, Hash] { name: Bytes, lease: i64 }
        LockResponse [Eq, Hash] { header: Option<store_api::etcdserverpb::ResponseHeader>,
            key: Bytes }
        UnlockRequest [Eq, Hash] { key: Bytes }
        UnlockResponse [Copy, Eq, Hash] { header: Option<store_api::etcdserverpb::ResponseHeader> }
    }

    service! {
        lock_client::LockClient, lock_server::{Lock, LockServer};
        lock(LockRequest) -> LockResponse;
        unlock(UnlockRequest) -> UnlockResponse;
    }
}
