//! The route table from JSON paths to gRPC methods, as in etcd.
//!
//! The request and response types come from the protobuf descriptors.

use std::collections::HashMap;
use std::sync::Arc;

use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::codegen::http::uri::PathAndQuery;

use super::transcode::Transcoder;
use crate::methods::split_path;

/// The path prefixes: the current one, and the one of etcd 3.4 and older.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

/// Each gRPC path, and its JSON paths after the prefix. `KV.RangeStream` has none in etcd either.
const TABLE: &[(&str, &[&str])] = &[
    ("/etcdserverpb.KV/Range", &["kv/range"]),
    ("/etcdserverpb.KV/Put", &["kv/put"]),
    ("/etcdserverpb.KV/DeleteRange", &["kv/deleterange"]),
    ("/etcdserverpb.KV/Txn", &["kv/txn"]),
    ("/etcdserverpb.KV/Compact", &["kv/compaction"]),
    ("/etcdserverpb.Watch/Watch", &["watch"]),
    ("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"]),
    (
        "/etcdserverpb.Lease/LeaseRevoke",
        &["lease/revoke", "kv/lease/revoke"],
    ),
    ("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"]),
    (
        "/etcdserverpb.Lease/LeaseTimeToLive",
        &["lease/timetolive", "kv/lease/timetolive"],
    ),
    (
        "/etcdserverpb.Lease/LeaseLeases",
        &["lease/leases", "kv/lease/leases"],
    ),
    ("/etcdserverpb.Cluster/MemberAdd", &["cluster/member/add"]),
    (
        "/etcdserverpb.Cluster/MemberRemove",
        &["cluster/member/remove"],
    ),
    (
        "/etcdserverpb.Cluster/MemberUpdate",
        &["cluster/member/update"],
    ),
    ("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"]),
    (
        "/etcdserverpb.Cluster/MemberPromote",
        &["cluster/member/promote"],
    ),
    ("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"]),
    ("/etcdserverpb.Maintenance/Status", &["maintenance/status"]),
    (
        "/etcdserverpb.Maintenance/Defragment",
        &["maintenance/defragment"],
    ),
    ("/etcdserverpb.Maintenance/Hash", &["maintenance/hash"]),
    ("/etcdserverpb.Maintenance/HashKV", &["maintenance/hashkv"]),
    (
        "/etcdserverpb.Maintenance/Snapshot",
        &["maintenance/snapshot"],
    ),
    (
        "/etcdserverpb.Maintenance/MoveLeader",
        &["maintenance/transfer-leadership"],
    ),
    (
        "/etcdserverpb.Maintenance/Downgrade",
        &["maintenance/downgrade"],
    ),
    ("/etcdserverpb.Auth/AuthEnable", &["auth/enable"]),
    ("/etcdserverpb.Auth/AuthDisable", &["auth/disable"]),
    ("/etcdserverpb.Auth/AuthStatus", &["auth/status"]),
    ("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"]),
    ("/etcdserverpb.Auth/UserAdd", &["auth/user/add"]),
    ("/etcdserverpb.Auth/UserGet", &["auth/user/get"]),
    ("/etcdserverpb.Auth/UserList", &["auth/user/list"]),
    ("/etcdserverpb.Auth/UserDelete", &["auth/user/delete"]),
    (
        "/etcdserverpb.Auth/UserChangePassword",
        &["auth/user/changepw"],
    ),
    ("/etcdserverpb.Auth/UserGrantRole", &["auth/user/grant"]),
    ("/etcdserverpb.Auth/UserRevokeRole", &["auth/user/revoke"]),
    ("/etcdserverpb.Auth/RoleAdd", &["auth/role/add"]),
    ("/etcdserverpb.Auth/RoleGet", &["auth/role/get"]),
    ("/etcdserverpb.Auth/RoleList", &["auth/role/list"]),
    ("/etcdserverpb.Auth/RoleDelete", &["auth/role/delete"]),
    (
        "/etcdserverpb.Auth/RoleGrantPermission",
        &["auth/role/grant"],
    ),
    (
        "/etcdserverpb.Auth/RoleRevokePermission",
        &["auth/role/revoke"],
    ),
    ("/v3lockpb.Lock/Lock", &["lock/lock"]),
    ("/v3lockpb.Lock/Unlock", &["lock/unlock"]),
    ("/v3electionpb.Election/Campaign", &["election/campaign"]),
    ("/v3electionpb.Election/Proclaim", &["election/proclaim"]),
    ("/v3electionpb.Election/Leader", &["election/leader"]),
    ("/v3electionpb.Election/Observe", &["election/observe"]),
    ("/v3electionpb.Election/Resign", &["election/resign"]),
];

/// The gRPC path of a JSON path.
pub(super) fn method_at(path: &str) -> Option<&'static str> {
    let below = below_prefix(path)?;
    let (grpc_path, _) = TABLE.iter().find(|(_, paths)| paths.contains(&below))?;
    Some(grpc_path)
}

fn below_prefix(path: &str) -> Option<&str> {
    PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))
}

/// A gRPC method that has a JSON path.
#[derive(Debug)]
pub(super) struct Method {
    pub(super) grpc_path: PathAndQuery,
    pub(super) request: Transcoder,
    pub(super) response: Transcoder,
    pub(super) shape: Shape,
}

/// Which sides of a method stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Unary,
    ServerStreaming,
    BidiStreaming,
}

/// All methods, by path.
pub(super) struct Methods(HashMap<&'static str, Arc<Method>>);

impl Methods {
    pub(super) fn all() -> Self {
        let pool = DescriptorPool::decode(store_api::DESCRIPTORS)
            .expect("the generated descriptors are valid");
        let mut methods = HashMap::new();
        for &(grpc_path, paths) in TABLE {
            let (service, name) = split_path(grpc_path);
            let descriptor = pool
                .get_service_by_name(service)
                .and_then(|service| service.methods().find(|method| method.name() == name))
                .expect("every route names a method of the .proto files");
            let method = Arc::new(Method::new(grpc_path, &descriptor));
            methods.extend(paths.iter().map(|&path| (path, method.clone())));
        }
        Self(methods)
    }

    /// The method for `path`.
    pub(super) fn find(&self, path: &str) -> Option<&Arc<Method>> {
        self.0.get(below_prefix(path)?)
    }

    #[cfg(any(test, fuzzing))]
    pub(super) fn paths(&self) -> impl Iterator<Item = &'static str> {
        self.0.keys().copied()
    }
}

impl Method {
    fn new(grpc_path: &'static str, descriptor: &MethodDescriptor) -> Self {
        let streams = (
            descriptor.is_client_streaming(),
            descriptor.is_server_streaming(),
        );
        Self {
            grpc_path: PathAndQuery::from_static(grpc_path),
            request: Transcoder::new(descriptor.input()),
            response: Transcoder::new(descriptor.output()),
            shape: match streams {
                (false, false) => Shape::Unary,
                (false, true) => Shape::ServerStreaming,
                (true, _) => Shape::BidiStreaming,
            },
        }
    }
}
