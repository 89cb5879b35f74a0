//! What each gRPC method requires of its caller. The default is an authenticated user.

use model::CONFIG_PREFIX;
use store_mvcc::{Auth, AuthError, Caller, KeyRange};

/// What a method requires of its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Requirement {
    /// Nothing.
    Open,
    /// An authenticated user. The service authorizes each message itself.
    PerMessage,
    /// Like `PerMessage`, but the token may have expired. Some clients never log in again for a
    /// stream, and would lose their locks when all members restart and forget the token's last use.
    KeepAlive,
    /// An authenticated user.
    User,
    /// The role root, according to this node's image.
    Root,
    /// The role root, according to a linearizable image, because no later check follows.
    RootLinearizable,
    /// Permission to read all config.
    ReadConfig,
}

/// Path prefixes of the methods that authorize each message themselves.
const AUTHORIZED_PER_MESSAGE: [&str; 12] = [
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/keyspb.KeyChanges/Commit",
    "/keyspb.Keys/Commit",
    "/keyspb.Previews/Check",
    "/skein.change.v1.Changes/Apply",
    "/skein.change.v1.Proposals/Submit",
    "/skein.v1.Config/Apply",
    "/v3electionpb.Election/",
    "/v3lockpb.Lock/",
];

pub(super) fn requirement_for(path: &str) -> Requirement {
    match path {
        _ if AUTHORIZED_PER_MESSAGE
            .iter()
            .any(|prefix| path.starts_with(prefix)) =>
        {
            Requirement::PerMessage
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => Requirement::KeepAlive,
        "/etcdserverpb.Auth/Authenticate"
        | "/grpc.health.v1.Health/Check"
        | "/grpc.health.v1.Health/Watch" => Requirement::Open,
        "/etcdserverpb.Auth/AuthStatus" => Requirement::User,
        // These services make further checks themselves.
        "/etcdserverpb.Auth/UserGet"
        | "/etcdserverpb.Auth/RoleGet"
        | "/etcdserverpb.Cluster/MemberList"
        | "/etcdserverpb.Maintenance/Alarm"
        | "/etcdserverpb.Maintenance/Status" => Requirement::User,
        "/etcdserverpb.Maintenance/Defragment"
        | "/etcdserverpb.Maintenance/Hash"
        | "/etcdserverpb.Maintenance/HashKV"
        | "/etcdserverpb.Maintenance/Snapshot" => Requirement::Root,
        "/skein.v1.Config/RotateDataKey" | "/skein.backup.v1.Recovery/SetKey" => {
            Requirement::RootLinearizable
        }
        _ if path.starts_with("/importpb.Import/") => Requirement::RootLinearizable,
        "/skein.v1.Mesh/Explain" | "/skein.v1.Mesh/Graph" => Requirement::ReadConfig,
        // These services check the keys of each version.
        _ if path.starts_with("/skein.change.v1.") => Requirement::User,
        // These check the namespaces that a call concerns.
        _ if path.starts_with("/skein.report.v1.") => Requirement::User,
        // `List` returns only the hosts of the namespaces that its caller may read.
        "/skein.certificate.v1.Certificates/List"
        | "/skein.certificate.v1.Certificates/InternalRoot" => Requirement::User,
        _ if path.starts_with("/skein.certificate.v1.") => Requirement::RootLinearizable,
        // Apply also checks changes of users, but only after the password has been hashed.
        _ if path.starts_with("/etcdserverpb.Auth/") => Requirement::Root,
        _ if path.starts_with("/etcdserverpb.Cluster/")
            || path.starts_with("/etcdserverpb.Maintenance/") =>
        {
            Requirement::RootLinearizable
        }
        _ => Requirement::User,
    }
}

impl Requirement {
    pub(super) fn check(self, auth: &Auth, caller: &Caller) -> Result<(), AuthError> {
        match self {
            Self::Open => Ok(()),
            Self::PerMessage | Self::KeepAlive | Self::User => auth.check_user(caller),
            Self::Root | Self::RootLinearizable => auth.check_root(caller),
            Self::ReadConfig => auth.check_read(caller, &KeyRange::prefix(CONFIG_PREFIX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlisted_methods_require_a_user() {
        assert_eq!(
            requirement_for("/etcdserverpb.KV/Range"),
            Requirement::PerMessage
        );
        assert_eq!(
            requirement_for("/some.new.Service/Method"),
            Requirement::User
        );
        assert_eq!(
            requirement_for("/etcdserverpb.Auth/SomethingNew"),
            Requirement::Root
        );
        assert_eq!(
            requirement_for("/etcdserverpb.Maintenance/SomethingNew"),
            Requirement::RootLinearizable
        );
        assert_eq!(
            requirement_for("/etcdserverpb.Auth/AuthStatus"),
            Requirement::User
        );
        assert_eq!(
            requirement_for("/grpc.health.v1.Health/Other"),
            Requirement::User
        );
    }
}
