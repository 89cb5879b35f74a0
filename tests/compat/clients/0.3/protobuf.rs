//! The generated messages, clients and servers that release 0.3 added.

mod agent {
    use std::collections::BTreeMap;
    use std::hash::Hash;

    use control_api::agent::*;

    messages! {
        FollowRequest { subscribe: Option<SubscribeRequest>, used_services: Vec<String> }
        AgentUpdate { node: Option<Node>, state: String, reports: BTreeMap<String, String>,
            shares: String, interest: Option<Interest> }
        Node [Eq, Hash] { identity: String, generation: u64, incarnation: u64, cell: u64,
            has_left: bool }
        Interest [Copy, Eq, Hash] { is_source: bool, has_limits: bool }
        RelayUpdate { assignment: Option<Assignment>, liveness: Option<ServerLiveness>,
            servers: Vec<RelayedServer>, hosts: Vec<Host>, recovered: Vec<String>,
            is_complete: bool, shares: String }
        Assignment [Eq, Hash] { cell: u64, seeds: Vec<String>, revision: i64, members: Vec<u64> }
        ServerLiveness [Eq, Hash] { sender: u64, alive: Vec<u64> }
        RelayedServer [Eq, Hash] { node: Option<Node>, state: String, is_alive: bool }
        Host { name: String, is_down: bool, reports: BTreeMap<String, String> }
    }

    service! {
        selective_feed_client::SelectiveFeedClient,
            selective_feed_server::{SelectiveFeed, SelectiveFeedServer};
        follow([FollowRequest]) -> [SubscribeResponse] as FollowStream;
    }

    service! {
        relay_client::RelayClient, relay_server::{Relay, RelayServer};
        exchange([AgentUpdate]) -> [RelayUpdate] as ExchangeStream;
    }
}

mod backup {
    use std::hash::Hash;

    use control_api::backup::*;

    messages! {
        GetKeyRequest [Copy, Eq, Hash] {}
        GetKeyResponse [Eq, Hash] { public_key: String }
        SetKeyRequest [Eq, Hash] { public_key: String, replaces: String, proof: String }
        SetKeyResponse [Copy, Eq, Hash] {}
    }

    service! {
        recovery_client::RecoveryClient, recovery_server::{Recovery, RecoveryServer};
        get_key(GetKeyRequest) -> GetKeyResponse;
        set_key(SetKeyRequest) -> SetKeyResponse;
    }
}

mod change {
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::change::*;

    messages! {
        SubmitRequest { change: Option<ApplyRequest>, accept_impact: bool,
            if_revision: Option<i64> => i64 }
        SubmitResponse { change: Option<ChangeResponse>, refused: bool, impact: Bytes,
            warnings: Vec<ConfigWarning> }
        ConfigWarning [Eq, Hash] { resource: String, path: String, message: String, remedy: String }
        NamespaceRollbackRequest [Eq, Hash] { namespace: String, request: Option<RollbackRequest> }
        NamespaceHistoryRequest [Eq, Hash] { namespace: String, request: Option<HistoryRequest> }
        NamespaceShowRequest [Eq, Hash] { namespace: String, request: Option<ShowRequest> }
        NamespaceDiffRequest [Eq, Hash] { namespace: String, request: Option<DiffRequest> }
        ActiveRequest [Copy, Eq, Hash] {}
        ActiveResponse [Eq, Hash] { version: u64, staged: bool, staged_nodes: Vec<String> }
    }

    service! {
        proposals_client::ProposalsClient, proposals_server::{Proposals, ProposalsServer};
        submit(SubmitRequest) -> SubmitResponse;
    }

    service! {
        namespaces_client::NamespacesClient, namespaces_server::{Namespaces, NamespacesServer};
        rollback(NamespaceRollbackRequest) -> ChangeResponse;
        history(NamespaceHistoryRequest) -> HistoryResponse;
        show(NamespaceShowRequest) -> ShowResponse;
        diff(NamespaceDiffRequest) -> DiffResponse;
        active(ActiveRequest) -> ActiveResponse;
        contend(ActiveRequest) -> ActiveResponse;
    }
}

mod identity {
    use control_api::identity::*;

    messages! {
        CreateFleetTokenRequest { token: Option<CreateTokenRequest>, replace: bool }
    }

    service! {
        fleet_client::FleetClient, fleet_server::{Fleet, FleetServer};
        create_token(CreateFleetTokenRequest) -> CreateTokenResponse;
        rotate_anchor(RotateCaRequest) -> RotateCaResponse;
        update_addresses(Addresses) -> RenewResponse;
    }
}

mod service {
    use std::collections::BTreeMap;
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::service::*;

    messages! {
        CoordinateRequest { service: Option<ServiceName>, node_labels: BTreeMap<String, String>,
            generation: u64, sequence: u64, config_revision: u64, version: String, timeout_ms: u64,
            yields: bool, instances: Vec<RestartInstance> }
        RestartInstance [Eq, Hash] { id: String, listen: String, version: String,
            phase: i32 => restart_instance::Phase | set_phase,
            health: i32 => restart_instance::Health | set_health, was_restarted: bool }
        CoordinateResponse [Eq, Hash] { permitted: String, waiting: String, is_stopped: bool }
        OidcSessionRequest [Eq, Hash] { realm_token: Bytes,
            action: i32 => oidc_session_request::Action | set_action, id: String, revision: i64,
            value: String }
        OidcSessionResponse [Eq, Hash] { value: String, revision: i64, ended: Vec<String> }
    }

    enumerations! {
        restart_instance::Phase { Busy = 0, Current = 1, Waiting = 2, Failed = 3, Exited = 4,
            Stopped = 5, Deferred = 6 }
        restart_instance::Health { Unknown = 0, Up = 1, Down = 2 }
        oidc_session_request::Action { Unspecified = 0, Get = 1, Swap = 2, End = 3, ListEnded = 4 }
    }

    service! {
        restarts_client::RestartsClient, restarts_server::{Restarts, RestartsServer};
        coordinate(CoordinateRequest) -> CoordinateResponse;
    }

    service! {
        oidc_sessions_client::OidcSessionsClient,
            oidc_sessions_server::{OidcSessions, OidcSessionsServer};
        execute(OidcSessionRequest) -> OidcSessionResponse;
    }
}

mod skeinpb {
    use std::hash::Hash;

    use store_api::skeinpb::*;

    messages! {
        Observation { node_id: u64, term: u64, follows: bool, corrupt: bool, reached: Vec<u64>,
            unreachable: Vec<u64>, verdicts: Vec<VoterVerdict> }
        VoterVerdict [Copy, Eq, Hash] { node_id: u64,
            health: i32 => voter_verdict::Health | set_health, peer_id: u64 }
    }

    enumerations! {
        voter_verdict::Health { Unconfirmed = 0, Healthy = 1, Silent = 2, Lagging = 3, Corrupt = 4,
            CannotReach = 5, UnreachableFrom = 6 }
    }
}
