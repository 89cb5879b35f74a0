//! Which callers may use which operations of the client port. Whatever is not listed is denied to
//! monitors, viewers and agents, so a new method is safe by default.

use mesh_identity::Role;
use store_server::Operation;

const ENROLLMENT: &str = "skein.identity.v1.Enrollment";
const IDENTITY: &str = "skein.identity.v1.Identity";
const FLEET: &str = "skein.identity.v1.Fleet";
const AGENT_PACKAGE: &str = "skein.agent.v1.";
const SERVICE_PACKAGE: &str = "skein.service.v1.";
const REPORTING: &str = "skein.report.v1.Reporting";
const MESH: &str = "skein.v1.Mesh";
const VIEWS: &str = "skein.report.v1.Views";
const FORWARDING: &str = "skein.forward.v1.Forwarding";
const AUTH: &str = "etcdserverpb.Auth";

type Methods = &'static [(&'static str, &'static [&'static str])];

/// The methods that a monitor may call. It runs as the viewers' user, so **none of them may return
/// a key or config**. `Alarm` can also write, which the store denies to that user. `RemoveIdentity`
/// lets a caller remove only itself.
const MONITOR_METHODS: Methods = &[
    ("etcdserverpb.Cluster", &["MemberList"]),
    ("etcdserverpb.Maintenance", &["Status", "Alarm"]),
    (MESH, &["Status", "Peers"]),
    ("skein.change.v1.Rollouts", &["Status"]),
    (IDENTITY, &["ListIdentities", "CaStatus", "RemoveIdentity"]),
    (
        "skein.certificate.v1.Certificates",
        &["List", "InternalRoot"],
    ),
    ("skein.backup.v1.Recovery", &["GetKey"]),
];

/// The further methods of a viewer. The store denies it a `Txn` that writes. `Apply` and `Submit`
/// accept only its dry runs.
const VIEWER_METHODS: Methods = &[
    ("etcdserverpb.KV", &["Range", "RangeStream", "Txn"]),
    ("etcdserverpb.Watch", &["Watch"]),
    ("etcdserverpb.Lease", &["LeaseTimeToLive", "LeaseLeases"]),
    ("v3electionpb.Election", &["Leader", "Observe"]),
    (
        "keyspb.Keys",
        &["History", "PlanRestore", "Search", "Usage"],
    ),
    ("keyspb.Previews", &["Check", "Describe"]),
    ("keyspb.KeyChanges", &["History", "PlanRestore"]),
    (MESH, &["Explain", "Graph"]),
    (VIEWS, &["Query"]),
    (
        "skein.change.v1.Changes",
        &["History", "Show", "Diff", "Apply"],
    ),
    ("skein.change.v1.Proposals", &["Submit"]),
    (
        "skein.change.v1.Namespaces",
        &["History", "Show", "Diff", "Active"],
    ),
];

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
    match operation {
        Operation::PublicPage => Some(Route::Store),
        Operation::MetricsPage => None,
        Operation::Method { service, name } => match (service, name) {
            ("grpc.health.v1.Health", "Check" | "Watch") | (AUTH, "Authenticate") => {
                Some(Route::Store)
            }
            (ENROLLMENT, _) => Some(Route::Direct),
            _ => None,
        },
    }
}

/// Whether the operation reports only what every node gossips.
pub(super) fn is_status(operation: Operation<'_>) -> bool {
    matches!(
        operation,
        Operation::Method {
            service: MESH,
            name: "Status" | "Peers"
        }
    )
}

/// Decides about an operation that needs credentials.
pub(super) fn route(principal: Principal, operation: Operation<'_>) -> Result<Route, Denial> {
    let Operation::Method { service, name } = operation else {
        // The store serves its pages without checking tokens.
        return match principal {
            Principal::Anonymous | Principal::Token => Err(Denial::NoCredentials),
            Principal::Mesh(role @ (Role::Agent | Role::Xds)) => Err(Denial::Role(role)),
            Principal::Mesh(_) | Principal::FileCertificate => Ok(Route::Store),
        };
    };
    let is_for_agents = service.starts_with(AGENT_PACKAGE)
        || service == REPORTING
        || (service, name) == (FLEET, "UpdateAddresses");
    let is_for_nodes =
        (service, name) == (IDENTITY, "Watch") || service.starts_with(SERVICE_PACKAGE);
    let needs_identity =
        is_for_agents || is_for_nodes || [IDENTITY, FLEET, FORWARDING].contains(&service);
    let role = match principal {
        Principal::Anonymous => return Err(Denial::NoCredentials),
        _ if (service, name) == (AUTH, "AuthDisable") => return Err(Denial::AuthRequired),
        Principal::Mesh(role) => role,
        _ if needs_identity => return Err(Denial::NeedsIdentity),
        Principal::Token | Principal::FileCertificate => return Ok(Route::Store),
    };
    let route = match needs_identity || service == MESH || service == VIEWS {
        true => Route::Direct,
        false => Route::Store,
    };
    let is_listed = |(listed, names): &(&str, &[&str])| *listed == service && names.contains(&name);
    match role {
        Role::Server if !is_for_agents => Ok(route),
        Role::Admin if !is_for_agents && !is_for_nodes => Ok(route),
        Role::Viewer | Role::Monitor if MONITOR_METHODS.iter().any(is_listed) => Ok(route),
        // The service applies the Authorizations.
        Role::Viewer | Role::Monitor if service == FORWARDING => Ok(route),
        Role::Monitor if (service, name) == (VIEWS, "Query") => Ok(Route::StatusViews),
        Role::Viewer if VIEWER_METHODS.iter().any(is_listed) => Ok(route),
        Role::Agent if is_for_agents || is_for_nodes => Ok(route),
        Role::Agent if is_status(operation) => Ok(route),
        Role::Agent if (service, name) == (IDENTITY, "RemoveIdentity") => Ok(route),
        _ => Err(Denial::Role(role)),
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
