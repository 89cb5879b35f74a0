//! The generated messages, clients and servers that release 0.2 added or extended.

mod agent {
    use std::collections::BTreeMap;
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::agent::*;

    messages! {
        SubscribeRequest { data_key: Bytes, mesh_id: u64, revision: i64, config_revision: u64,
            digests: BTreeMap<String, u64> }
        SubscribeResponse { entries: Vec<Entry>, deleted: Vec<String>, position: Option<Position> }
        Entry [Eq, Hash] { key: String, value: Bytes, mod_revision: i64 }
        Position [Copy, Eq, Hash] { mesh_id: u64, revision: i64, config_revision: u64,
            staged_version: u64 }
    }

    service! {
        feed_client::FeedClient, feed_server::{Feed, FeedServer};
        subscribe(SubscribeRequest) -> [SubscribeResponse] as SubscribeStream;
    }
}

mod backup {
    use std::hash::Hash;

    use control_api::backup::*;

    messages! {
        ExportRequest [Copy, Eq, Hash] {}
        ExportResponse [Eq, Hash] { data_keys: String }
    }

    service! {
        keys_client::KeysClient, keys_server::{Keys, KeysServer};
        export(ExportRequest) -> ExportResponse;
    }
}

mod certificate {
    use std::hash::Hash;

    use control_api::certificate::*;

    messages! {
        ListRequest [Copy, Eq, Hash] {}
        ListResponse { certificates: Vec<Certificate> }
        Certificate [Eq, Hash] { host: String, issuer: String, state: i32 => State | set_state,
            listeners: Vec<String>, serial: String, not_after: u64, next_attempt: u64,
            failures: u32, last_error: String }
        RenewRequest [Eq, Hash] { host: String }
        RenewResponse { certificates: Vec<Certificate> }
        InternalRootRequest [Copy, Eq, Hash] {}
        InternalRootResponse [Eq, Hash] { certificate: String, not_after: u64 }
    }

    enumerations! {
        State { Unspecified = 0, Pending = 1, Valid = 2, Renewing = 3, Failing = 4, Expired = 5,
            Unused = 6 }
    }

    service! {
        certificates_client::CertificatesClient, certificates_server::{Certificates,
            CertificatesServer};
        list(ListRequest) -> ListResponse;
        renew(RenewRequest) -> RenewResponse;
        internal_root(InternalRootRequest) -> InternalRootResponse;
        rotate_internal_root(InternalRootRequest) -> InternalRootResponse;
    }
}

mod change {
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::change::*;

    messages! {
        ChangeOptions [Eq, Hash] { message: String, claimed_author: String, dry_run: bool,
            expected_config_revision: Option<u64> => u64 }
        ApplyRequest { documents: Vec<control_api::v1::Document>,
            deletes: Vec<control_api::v1::ResourceRef>, options: Option<ChangeOptions>,
            staging: i32 => Staging | set_staging, confirm_within_ms: u64, owner: String,
            prune: bool, take_over: bool, prune_namespace: String }
        RollbackRequest [Eq, Hash] { version: Option<u64> => u64, options: Option<ChangeOptions> }
        ChangeResponse { result: Option<control_api::v1::ApplyResponse>, staged: bool,
            ended_rollout: u64, restored_version: u64 }
        Version { number: u64, time_ms: u64, author: String, author_verified: bool, message: String,
            origin: i32 => Origin | set_origin, restored_version: u64, reason: String,
            resources: Vec<control_api::v1::Change>, resource_count: u32 }
        HistoryRequest [Copy, Eq, Hash] { limit: u32 }
        HistoryResponse { versions: Vec<Version>, total: u32, config_revision: u64 }
        ShowRequest [Copy, Eq, Hash] { version: Option<u64> => u64, full: bool }
        ShowResponse { version: Option<Version>, changes: Vec<control_api::v1::Change>,
            resources: Vec<Bytes> }
        DiffRequest [Copy, Eq, Hash] { from: u64, to: Option<u64> => u64 }
        DiffResponse { changes: Vec<control_api::v1::Change>, to: u64 }
        StatusRequest [Copy, Eq, Hash] { version: u64, limit: u32 }
        StatusResponse { rollouts: Vec<Rollout>, config_revision: u64 }
        Stage [Eq, Hash] { name: String, nodes: Vec<String>, state: i32 => StageState | set_state,
            detail: String }
        Rollout { version: u64, state: i32 => RolloutState | set_state, author: String,
            message: String, started_ms: u64, finished_ms: u64, stages: Vec<Stage>, reason: String,
            waiting_nodes: Vec<String>, confirm_remaining_ms: u64, undone_by: u64 }
        SteerRequest [Eq, Hash] { action: i32 => SteerAction | set_action, version: u64,
            claimed_author: String }
        SteerResponse { rollout: Option<Rollout> }
    }

    enumerations! {
        Staging { Unspecified = 0, Staged = 1, AllNow = 2 }
        Origin { Unspecified = 0, Staged = 1, AllNow = 2, Rollback = 3, Revert = 4 }
        RolloutState { Unspecified = 0, Running = 1, Paused = 2, AwaitingConfirmation = 3,
            Completed = 4, Reverted = 5, Aborted = 6 }
        StageState { Unspecified = 0, Running = 1, Passed = 2, Promoted = 3, Failed = 4,
            Stopped = 5 }
        SteerAction { Unspecified = 0, Promote = 1, PromoteAll = 2, Pause = 3, Resume = 4,
            Abort = 5, Confirm = 6 }
    }

    service! {
        changes_client::ChangesClient, changes_server::{Changes, ChangesServer};
        apply(ApplyRequest) -> ChangeResponse;
        rollback(RollbackRequest) -> ChangeResponse;
        history(HistoryRequest) -> HistoryResponse;
        show(ShowRequest) -> ShowResponse;
        diff(DiffRequest) -> DiffResponse;
    }

    service! {
        rollouts_client::RolloutsClient, rollouts_server::{Rollouts, RolloutsServer};
        status(StatusRequest) -> StatusResponse;
        steer(SteerRequest) -> SteerResponse;
    }
}

mod identity {
    use std::collections::BTreeMap;
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::identity::*;

    messages! {
        TokenProof [Eq, Hash] { id: String, secret: Bytes }
        Addresses [Eq, Hash] { client: String, peer: String, gossip: String }
        CheckRequest [Eq, Hash] { token: Option<TokenProof>, name: String, peer_address: String }
        CheckResponse { role: i32 => Role | set_role, labels: BTreeMap<String, String>,
            server_time: u64, peer_error: String, server: Option<Addresses> }
        JoinRequest [Eq, Hash] { token: Option<TokenProof>, public_key: Bytes, signature: Bytes,
            name: String, hosts: Vec<String>, addresses: Option<Addresses>, node_id: u64 }
        JoinResponse { identity: Option<IdentityInfo>, certificate: String, trust: Bytes,
            gossip_keys: Option<GossipKeys>, server_time: u64 }
        RenewRequest [Eq, Hash] { identity_id: String, signature: Bytes }
        RenewResponse [Eq, Hash] { certificate: String, trust: Bytes, server_time: u64 }
        GossipKeys [Eq, Hash] { version: u64, primary: Bytes, secondary: Bytes, hash_secret: Bytes }
        WatchRequest [Copy, Eq, Hash] { node_id: u64 }
        WatchResponse [Eq, Hash] { trust: Bytes, gossip_keys: Option<GossipKeys> }
        TokenInfo { id: String, role: i32 => Role | set_role, labels: BTreeMap<String, String>,
            created_at: u64, expires_at: u64, uses: u32, used: u32,
            state: i32 => TokenState | set_state }
        CreateTokenRequest { role: i32 => Role | set_role, ttl_seconds: u64, uses: u32,
            labels: BTreeMap<String, String> }
        CreateTokenResponse { token: String, info: Option<TokenInfo> }
        ListTokensRequest [Copy, Eq, Hash] {}
        ListTokensResponse { tokens: Vec<TokenInfo> }
        RevokeTokenRequest [Eq, Hash] { id: String }
        RevokeTokenResponse { info: Option<TokenInfo> }
        IdentityInfo { id: String, role: i32 => Role | set_role, name: String,
            labels: BTreeMap<String, String>, node_id: u64, addresses: Option<Addresses>,
            created_at: u64, token_id: String }
        CreateXdsIdentityRequest { name: String, labels: BTreeMap<String, String>,
            public_key: Bytes, ttl_seconds: u64 }
        CreateXdsIdentityResponse { identity: Option<IdentityInfo>, certificate: String,
            trust: Bytes }
        ListIdentitiesRequest [Copy, Eq, Hash] {}
        ListIdentitiesResponse { identities: Vec<IdentityInfo> }
        RemoveIdentityRequest [Eq, Hash] { id: String }
        RemoveIdentityResponse { identity: Option<IdentityInfo> }
        RotationStatus [Copy, Eq, Hash] { generation: u64, stage: i32 => RotationStage | set_stage,
            since: u64, pending: bool, oldest_generation: u64 }
        RootInfo [Eq, Hash] { fingerprint: String, certificate: String, expires_at: u64,
            active: bool }
        CaStatusRequest [Copy, Eq, Hash] {}
        CaStatusResponse { trust_domain: String, certificate_ttl_seconds: u64, roots: Vec<RootInfo>,
            ca: Option<RotationStatus>, gossip: Option<RotationStatus>, adopting: bool }
        RotateCaRequest [Copy, Eq, Hash] { now: bool }
        RotateCaResponse [Copy, Eq, Hash] { generation: u64 }
        RotateGossipKeyRequest [Copy, Eq, Hash] {}
        RotateGossipKeyResponse [Copy, Eq, Hash] { generation: u64 }
        AdoptRequest [Eq, Hash] { trust_domain: String, certificate_ttl_seconds: u64, finish: bool }
        AdoptResponse [Eq, Hash] { trust_domain: String, enrolling: Vec<String>,
            awaiting_restart: Vec<String>, restarted: Vec<String>, finished: bool }
    }

    enumerations! {
        Role { Unspecified = 0, Server = 1, Agent = 2, Admin = 3, Viewer = 4, Xds = 5 }
        TokenState { Unspecified = 0, Active = 1, Used = 2, Expired = 3, Revoked = 4 }
        RotationStage { Unspecified = 0, Stable = 1, Introducing = 2, Retiring = 3 }
    }

    service! {
        enrollment_client::EnrollmentClient, enrollment_server::{Enrollment, EnrollmentServer};
        check(CheckRequest) -> CheckResponse;
        join(JoinRequest) -> JoinResponse;
        renew(RenewRequest) -> RenewResponse;
    }

    service! {
        identity_client::IdentityClient, identity_server::{Identity, IdentityServer};
        watch(WatchRequest) -> [WatchResponse] as WatchStream;
        create_token(CreateTokenRequest) -> CreateTokenResponse;
        list_tokens(ListTokensRequest) -> ListTokensResponse;
        revoke_token(RevokeTokenRequest) -> RevokeTokenResponse;
        create_xds_identity(CreateXdsIdentityRequest) -> CreateXdsIdentityResponse;
        list_identities(ListIdentitiesRequest) -> ListIdentitiesResponse;
        remove_identity(RemoveIdentityRequest) -> RemoveIdentityResponse;
        ca_status(CaStatusRequest) -> CaStatusResponse;
        rotate_ca(RotateCaRequest) -> RotateCaResponse;
        rotate_gossip_key(RotateGossipKeyRequest) -> RotateGossipKeyResponse;
    }

    service! {
        adoption_client::AdoptionClient, adoption_server::{Adoption, AdoptionServer};
        adopt(AdoptRequest) -> AdoptResponse;
    }
}

mod report {
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::report::*;

    messages! {
        GetRequest [Eq, Hash] { parts: Bytes }
        GetResponse [Eq, Hash] { report: Bytes, node: String }
        QueryRequest { view: String, parameters: Vec<Parameter> }
        Parameter [Eq, Hash] { name: String, value: String }
        QueryResponse [Eq, Hash] { json: Bytes }
        ReportCall [Eq, Hash] { id: u64, parts: Bytes }
        ReportReply [Eq, Hash] { id: u64, report: Bytes, error: String }
    }

    service! {
        reports_client::ReportsClient, reports_server::{Reports, ReportsServer};
        get(GetRequest) -> GetResponse;
    }

    service! {
        reporting_client::ReportingClient, reporting_server::{Reporting, ReportingServer};
        attach([ReportReply]) -> [ReportCall] as AttachStream;
    }

    service! {
        views_client::ViewsClient, views_server::{Views, ViewsServer};
        query(QueryRequest) -> QueryResponse;
    }
}

mod service {
    use std::collections::BTreeMap;
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::service::*;

    messages! {
        ServiceName [Eq, Hash] { namespace: String, name: String }
        User [Eq, Hash] { uid: u32, name: String, runs_node: bool }
        IssueRequest { certificates: Vec<CertificateRequest>,
            node_labels: BTreeMap<String, String> }
        CertificateRequest [Eq, Hash] { service: Option<ServiceName>, user: Option<User>,
            public_key: Bytes }
        IssueResponse { certificates: Vec<IssuedCertificate> }
        IssuedCertificate [Eq, Hash] { certificate: String, refusal: String }
        RegisterRequest { via: String, zone: String, instances: Vec<Instance>,
            node_labels: BTreeMap<String, String> }
        Instance { service: Option<ServiceName>, address: String, user: Option<User>, weight: u32,
            labels: BTreeMap<String, String> }
        RegisterResponse { refusals: BTreeMap<u32, String> }
    }

    service! {
        issuance_client::IssuanceClient, issuance_server::{Issuance, IssuanceServer};
        issue(IssueRequest) -> IssueResponse;
    }

    service! {
        instances_client::InstancesClient, instances_server::{Instances, InstancesServer};
        register(RegisterRequest) -> RegisterResponse;
    }
}

mod v1 {
    use control_api::v1::*;

    enumerations! {
        Role { None = 0, Leader = 1, Follower = 2, Learner = 3, Candidate = 4, Agent = 5 }
    }
}

mod importpb {
    use std::hash::Hash;

    use bytes::Bytes;
    use store_api::importpb::*;

    messages! {
        Step { session: u64, action: Option<step::Action> }
        Begin [Copy, Eq, Hash] { source_id: u64, base_revision: i64 }
        Resume [Copy, Eq, Hash] { source_id: u64 }
        Keys { kvs: Vec<store_api::mvccpb::KeyValue> }
        Changes { after: i64, events: Vec<store_api::mvccpb::Event>, through: i64 }
        Leases { leases: Vec<Lease>, removed: Vec<i64> }
        Lease [Copy, Eq, Hash] { id: i64, ttl: i64, remaining: i64 }
        Accounts { roles: Vec<Role>, users: Vec<User> }
        Role { name: String, permissions: Vec<store_api::authpb::Permission> }
        User [Eq, Hash] { name: String, roles: Vec<String> }
        Finish [Copy, Eq, Hash] { revision: i64 }
        Abort [Copy, Eq, Hash] {}
        StatusRequest [Copy, Eq, Hash] {}
        ImportStatus [Eq, Hash] { progress: Option<Progress>, store_revision: i64,
            compact_revision: i64, finished_session: u64 }
        Progress [Eq, Hash] { session: u64, source_id: u64, base_revision: i64, revision: i64,
            following: bool, last_key: Bytes, keys: u64, leases: u64, bytes: u64 }
        ReadKeysRequest [Eq, Hash] { session: u64, after: Bytes }
        ReadKeysResponse { kvs: Vec<store_api::mvccpb::KeyValue>, more: bool }
        ReadLeasesRequest [Copy, Eq, Hash] { session: u64 }
    }

    oneofs! {
        step::Action { Begin(Begin), Resume(Resume), Keys(Keys), Changes(Changes), Leases(Leases),
            Accounts(Accounts), Finish(Finish), Abort(Abort) }
    }

    service! {
        import_client::ImportClient, import_server::{Import, ImportServer};
        status(StatusRequest) -> ImportStatus;
        write(Step) -> ImportStatus;
        read_keys(ReadKeysRequest) -> ReadKeysResponse;
        read_leases(ReadLeasesRequest) -> Leases;
    }
}

mod skeinpb {
    use bytes::Bytes;
    use store_api::skeinpb::*;

    messages! {
        Attachment { request: Bytes, rollback: bool, success: Option<ConfigVersion>,
            failure: Option<ConfigVersion> }
        ConfigVersion { note: Bytes, trim_through: u64,
            records: Option<store_api::etcdserverpb::TxnRequest> }
    }
}
