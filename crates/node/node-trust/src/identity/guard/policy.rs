//! Which callers may use which operations of the client port, by the store's table of methods.

use mesh_identity::Role;
use store_server::{Callers, MethodFlag, MethodPolicy, Operation};

/// How a caller presents itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Principal {
    /// No credentials.
    Anonymous,
    /// An etcd token, which the store has yet to verify.
    Token,
    /// A certificate of `--client-trusted-ca-file`.
    FileCertificate,
    /// An identity of the mesh.
    Mesh(Role),
}

/// The services that handle a permitted call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// The store's services, which check the permissions of an etcd user.
    Store,
    /// The services that know no etcd users, some of which work without a store.
    Direct,
    /// Like `Direct`, for a query that is limited to the views without config.
    StatusViews,
}

/// Why a call is denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Denial {
    NoCredentials,
    /// An etcd user called what only identities of the mesh may.
    NeedsIdentity,
    Role(Role),
    AuthRequired,
}

/// The route of an operation that needs no credentials.
pub(super) fn open_route(operation: Operation<'_>) -> Option<Route> {
    match operation.policy() {
        Some(method) => (method.callers == Callers::Anyone).then(|| route_of(method)),
        None => (operation == Operation::PublicPage).then_some(Route::Store),
    }
}

/// Whether the operation reports only what every node gossips.
pub(super) fn is_status(operation: Operation<'_>) -> bool {
    (operation.policy()).is_some_and(|method| method.has(MethodFlag::Gossiped))
}

/// Decides about an operation that needs credentials.
pub(super) fn route(principal: Principal, operation: Operation<'_>) -> Result<Route, Denial> {
    let Some(method) = operation.policy() else {
        // The store serves its pages without checking tokens.
        return match principal {
            Principal::Anonymous | Principal::Token => Err(Denial::NoCredentials),
            Principal::Mesh(role @ (Role::Agent | Role::Xds)) => Err(Denial::Role(role)),
            Principal::Mesh(_) | Principal::FileCertificate => Ok(Route::Store),
        };
    };
    match principal {
        Principal::Anonymous => Err(Denial::NoCredentials),
        _ if method.callers == Callers::Nobody => Err(Denial::AuthRequired),
        Principal::Mesh(role) if includes(method.callers, role) => Ok(route_of(method)),
        Principal::Mesh(Role::Monitor) if method.has(MethodFlag::StatusViews) => {
            Ok(Route::StatusViews)
        }
        Principal::Mesh(role) => Err(Denial::Role(role)),
        _ if method.has(MethodFlag::Identity) => Err(Denial::NeedsIdentity),
        Principal::Token | Principal::FileCertificate => Ok(Route::Store),
    }
}

fn includes(callers: Callers, role: Role) -> bool {
    use Role::{Admin, Agent, Monitor, Server, Viewer};
    match callers {
        Callers::Anyone => true,
        Callers::Members => matches!(role, Server | Admin | Viewer | Monitor | Agent),
        Callers::Monitors => matches!(role, Server | Admin | Viewer | Monitor),
        Callers::Viewers => matches!(role, Server | Admin | Viewer),
        Callers::Admins => matches!(role, Server | Admin),
        Callers::Nodes => matches!(role, Server | Agent),
        Callers::Agents => role == Agent,
        Callers::Nobody => false,
    }
}

/// The route of a permitted call whose caller is not an etcd user.
fn route_of(method: MethodPolicy) -> Route {
    if method.has(MethodFlag::Direct) || method.has(MethodFlag::Identity) {
        Route::Direct
    } else {
        Route::Store
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The initials of the principals that may use `path`: none, token, file certificate, server,
    /// admin, viewer, monitor and agent (`g`).
    fn allowed(path: &str) -> String {
        let operation = Operation::at(path);
        let principals = [
            ('n', Principal::Anonymous),
            ('t', Principal::Token),
            ('f', Principal::FileCertificate),
            ('s', Principal::Mesh(Role::Server)),
            ('a', Principal::Mesh(Role::Admin)),
            ('v', Principal::Mesh(Role::Viewer)),
            ('m', Principal::Mesh(Role::Monitor)),
            ('g', Principal::Mesh(Role::Agent)),
        ];
        let passes = |it| open_route(operation).is_some() || route(it, operation).is_ok();
        let passing = principals.into_iter().filter(|(_, it)| passes(*it));
        passing.map(|(initial, _)| initial).collect()
    }

    #[test]
    fn an_xds_client_reaches_nothing() {
        for path in [
            "/metrics",
            "/etcdserverpb.KV/Range",
            "/skein.v1.Mesh/Status",
        ] {
            let result = route(Principal::Mesh(Role::Xds), Operation::at(path));
            assert_eq!(result, Err(Denial::Role(Role::Xds)), "{path}");
        }
    }

    #[test]
    fn each_principal_reaches_only_its_operations() {
        for (path, expected) in [
            ("/readyz", "ntfsavmg"),
            ("/grpc.health.v1.Health/Check", "ntfsavmg"),
            ("/v3/auth/authenticate", "ntfsavmg"),
            ("/skein.identity.v1.Enrollment/Renew", "ntfsavmg"),
            ("/metrics", "fsavm"),
            ("/etcdserverpb.KV/Range", "tfsav"),
            ("/v3/kv/put", "tfsa"),
            ("/keyspb.Keys/History", "tfsav"),
            ("/keyspb.Keys/Commit", "tfsa"),
            ("/keyspb.KeyChanges/PlanRestore", "tfsav"),
            ("/keyspb.KeyChanges/Commit", "tfsa"),
            ("/keyspb.Previews/Check", "tfsav"),
            ("/keyspb.Previews/Describe", "tfsav"),
            ("/etcdserverpb.Lease/LeaseKeepAlive", "tfsa"),
            ("/etcdserverpb.Maintenance/Snapshot", "tfsa"),
            ("/v3beta/auth/disable", ""),
            ("/skein.v1.Mesh/Status", "tfsavmg"),
            ("/skein.v1.Mesh/Explain", "tfsav"),
            ("/skein.report.v1.Views/Query", "tfsavm"),
            ("/skein.report.v1.Holders/Restart", "tfsa"),
            ("/skein.change.v1.Changes/Diff", "tfsav"),
            ("/skein.change.v1.Changes/Rollback", "tfsa"),
            ("/skein.change.v1.Proposals/Submit", "tfsav"),
            ("/skein.change.v1.Namespaces/Diff", "tfsav"),
            ("/skein.change.v1.Namespaces/Rollback", "tfsa"),
            ("/skein.change.v1.Namespaces/Contend", "tfsa"),
            ("/skein.identity.v1.Identity/Watch", "sg"),
            ("/skein.identity.v1.Identity/CreateToken", "sa"),
            ("/skein.identity.v1.Identity/ListIdentities", "savm"),
            ("/skein.change.v1.Rollouts/Status", "tfsavm"),
            ("/skein.change.v1.Rollouts/Steer", "tfsa"),
            ("/skein.agent.v1.Feed/Subscribe", "g"),
            ("/skein.agent.v1.SelectiveFeed/Follow", "g"),
            ("/skein.report.v1.Reporting/Attach", "g"),
            ("/skein.service.v1.Issuance/Issue", "sg"),
            ("/skein.service.v1.Instances/Register", "sg"),
            ("/skein.service.v1.Restarts/Coordinate", "sg"),
            ("/skein.service.v1.OidcSessions/Execute", "sg"),
            ("/skein.forward.v1.Forwarding/Open", "savm"),
            ("/version", "ntfsavmg"),
            ("/v3/watch", "tfsav"),
            ("/v3/kv/txn", "tfsav"),
            ("/v3/lease/timetolive", "tfsav"),
            ("/v3/election/leader", "tfsav"),
            ("/v3/cluster/member/list", "tfsavm"),
            ("/skein.identity.v1.Identity/RemoveIdentity", "savmg"),
            ("/skein.identity.v1.Fleet/UpdateAddresses", "g"),
            ("/skein.identity.v1.Fleet/RotateAnchor", "sa"),
            ("/skein.backup.v1.Recovery/SetKey", "tfsa"),
            ("/some.new.Service/Method", "tfsa"),
        ] {
            assert_eq!(allowed(path), expected, "{path}");
        }
    }

    /// The letter of the recorded methods for this call.
    fn decision(principal: Principal, operation: Operation<'_>) -> char {
        match open_route(operation).map_or_else(|| route(principal, operation), Ok) {
            Ok(Route::Store) => 'S',
            Ok(Route::Direct) => 'D',
            Ok(Route::StatusViews) => 'V',
            Err(Denial::NoCredentials) => 'c',
            Err(Denial::NeedsIdentity) => 'i',
            Err(Denial::Role(_)) => 'r',
            Err(Denial::AuthRequired) => 'a',
        }
    }

    #[test]
    fn methods_are_treated_as_recorded() {
        let recorded = include_str!("../../../../../store/store-server/tests/methods.txt");
        for line in recorded.lines().filter(|it| it.starts_with(['/', '*'])) {
            let row: Vec<_> = line.split_whitespace().collect();
            let operation = Operation::at(row[0]);
            let principals = [
                Principal::Anonymous,
                Principal::Token,
                Principal::FileCertificate,
                Principal::Mesh(Role::Server),
                Principal::Mesh(Role::Admin),
                Principal::Mesh(Role::Viewer),
                Principal::Mesh(Role::Monitor),
                Principal::Mesh(Role::Agent),
                Principal::Mesh(Role::Xds),
            ];
            let decisions = principals.map(|principal| decision(principal, operation));
            assert_eq!(String::from_iter(decisions), row[4], "{line}");
            assert_eq!(is_status(operation), row[5] == "served", "{line}");
        }
    }
}
