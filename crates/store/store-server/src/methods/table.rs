//! One row for each gRPC method: its path, its [callers](super::Callers), the store's
//! requirement, and its [flags](super::MethodFlag).

use super::Callers::{Admins, Agents, Anyone, Members, Monitors, Nobody, Nodes, Viewers};
use super::MethodFlag::{
    Direct, Gossiped, Identity, Keys, LongLived, NotDeparting, Routine, ServiceWrite, Services,
    StatusViews, WhileCorrupt,
};
use super::MethodPolicy;
use super::requirement::Requirement::{
    KeepAlive, Open, PerMessage, ReadConfig, Root, RootLinearizable, User,
};

/// Every call looks its row up, and a `match` compiles to a few comparisons of constants.
macro_rules! methods {
    ($($path:literal => $callers:ident, $requirement:ident, [$($flag:ident),*];)*) => {
        pub(super) fn declared(path: &str) -> Option<MethodPolicy> {
            match path {
                $($path => Some(const {
                    MethodPolicy::new($callers, $requirement, &[$($flag),*])
                }),)*
                _ => None,
            }
        }

        #[cfg(test)]
        pub(super) const PATHS: &[&str] = &[$($path),*];
    };
}

methods! {
    "/etcdserverpb.KV/Range"       => Viewers, PerMessage, [Routine, Keys, Services];
    "/etcdserverpb.KV/RangeStream" => Viewers, PerMessage, [Routine, Keys, Services];
    "/etcdserverpb.KV/Put"         => Admins,  PerMessage, [Keys, ServiceWrite];
    "/etcdserverpb.KV/DeleteRange" => Admins,  PerMessage, [Keys, ServiceWrite];
    // The store denies a viewer a transaction that writes.
    "/etcdserverpb.KV/Txn"         => Viewers, PerMessage, [Keys, ServiceWrite];
    "/etcdserverpb.KV/Compact"     => Admins,  PerMessage, [Keys];

    "/etcdserverpb.Watch/Watch" => Viewers, PerMessage, [Routine, Services, LongLived];

    "/etcdserverpb.Lease/LeaseGrant"      => Admins,  PerMessage, [ServiceWrite];
    "/etcdserverpb.Lease/LeaseRevoke"     => Admins,  PerMessage, [ServiceWrite];
    "/etcdserverpb.Lease/LeaseKeepAlive"  => Admins,  KeepAlive,  [Routine, Services, LongLived];
    "/etcdserverpb.Lease/LeaseTimeToLive" => Viewers, User,       [Routine, Services];
    "/etcdserverpb.Lease/LeaseLeases"     => Viewers, User,       [Routine];

    "/etcdserverpb.Cluster/MemberAdd"     => Admins,   RootLinearizable, [];
    "/etcdserverpb.Cluster/MemberRemove"  => Admins,   RootLinearizable, [];
    "/etcdserverpb.Cluster/MemberUpdate"  => Admins,   RootLinearizable, [];
    "/etcdserverpb.Cluster/MemberList"    => Monitors, User,             [Routine];
    "/etcdserverpb.Cluster/MemberPromote" => Admins,   RootLinearizable, [];

    // `Alarm` can also write, which the store denies to a monitor or a viewer.
    "/etcdserverpb.Maintenance/Alarm"      => Monitors, User,             [WhileCorrupt];
    "/etcdserverpb.Maintenance/Status"     => Monitors, User,             [Routine, WhileCorrupt];
    "/etcdserverpb.Maintenance/Defragment" => Admins,   Root,             [];
    "/etcdserverpb.Maintenance/Hash"       => Admins,   Root,             [Routine];
    "/etcdserverpb.Maintenance/HashKV"     => Admins,   Root,             [Routine];
    "/etcdserverpb.Maintenance/Snapshot"   => Admins,   Root,             [];
    "/etcdserverpb.Maintenance/MoveLeader" => Admins,   RootLinearizable, [];
    "/etcdserverpb.Maintenance/Downgrade"  => Admins,   RootLinearizable, [];

    // Apply also checks changes of users, but only after the password has been hashed.
    "/etcdserverpb.Auth/AuthEnable"           => Admins, Root, [];
    "/etcdserverpb.Auth/AuthDisable"          => Nobody, Root, [];
    "/etcdserverpb.Auth/AuthStatus"           => Admins, User, [Routine];
    "/etcdserverpb.Auth/Authenticate"         => Anyone, Open, [];
    "/etcdserverpb.Auth/UserAdd"              => Admins, Root, [];
    "/etcdserverpb.Auth/UserGet"              => Admins, User, [Routine];
    "/etcdserverpb.Auth/UserList"             => Admins, Root, [Routine];
    "/etcdserverpb.Auth/UserDelete"           => Admins, Root, [];
    "/etcdserverpb.Auth/UserChangePassword"   => Admins, Root, [];
    "/etcdserverpb.Auth/UserGrantRole"        => Admins, Root, [];
    "/etcdserverpb.Auth/UserRevokeRole"       => Admins, Root, [];
    "/etcdserverpb.Auth/RoleAdd"              => Admins, Root, [];
    "/etcdserverpb.Auth/RoleGet"              => Admins, User, [Routine];
    "/etcdserverpb.Auth/RoleList"             => Admins, Root, [Routine];
    "/etcdserverpb.Auth/RoleDelete"           => Admins, Root, [];
    "/etcdserverpb.Auth/RoleGrantPermission"  => Admins, Root, [];
    "/etcdserverpb.Auth/RoleRevokePermission" => Admins, Root, [];

    "/importpb.Import/Status"     => Admins, RootLinearizable, [Routine];
    "/importpb.Import/Write"      => Admins, RootLinearizable, [];
    "/importpb.Import/ReadKeys"   => Admins, RootLinearizable, [Routine];
    "/importpb.Import/ReadLeases" => Admins, RootLinearizable, [Routine];

    "/keyspb.Keys/History"     => Viewers, User,       [Routine, Keys, Services];
    "/keyspb.Keys/PlanRestore" => Viewers, User,       [Routine, Keys, Services];
    "/keyspb.Keys/Commit"      => Admins,  PerMessage, [Keys, ServiceWrite];
    "/keyspb.Keys/Erase"       => Admins,  User,       [Keys];
    "/keyspb.Keys/Search"      => Viewers, User,       [Routine, Keys];
    "/keyspb.Keys/Usage"       => Viewers, User,       [Routine, Keys];

    "/keyspb.Previews/Check"    => Viewers, PerMessage, [Routine, Keys, Services];
    "/keyspb.Previews/Describe" => Viewers, User,       [Routine, Keys, Services];

    "/keyspb.KeyChanges/History"     => Viewers, User,       [Routine, Keys, Services];
    "/keyspb.KeyChanges/PlanRestore" => Viewers, User,       [Routine, Keys, Services];
    "/keyspb.KeyChanges/Commit"      => Admins,  PerMessage, [Keys, ServiceWrite];

    // `Raft`, `Forward` and `TokenUses` are on the peer port, which admits only servers.
    "/skeinpb.Raft/AppendEntries"   => Admins, User, [];
    "/skeinpb.Raft/StreamAppend"    => Admins, User, [];
    "/skeinpb.Raft/Vote"            => Admins, User, [];
    "/skeinpb.Raft/PreVote"         => Admins, User, [];
    "/skeinpb.Raft/InstallSnapshot" => Admins, User, [];
    "/skeinpb.Raft/TransferLeader"  => Admins, User, [];
    "/skeinpb.Raft/DigestState"     => Admins, User, [];
    "/skeinpb.Raft/JudgeState"      => Admins, User, [];
    "/skeinpb.Raft/FetchState"      => Admins, User, [];

    "/skeinpb.Forward/ProposeMany"   => Admins, User, [];
    "/skeinpb.Forward/ReadIndex"     => Admins, User, [];
    "/skeinpb.Forward/Join"          => Admins, User, [NotDeparting];
    "/skeinpb.Forward/ChangeMembers" => Admins, User, [];
    "/skeinpb.Forward/Introduce"     => Admins, User, [];
    "/skeinpb.Forward/ShareKeys"     => Admins, User, [NotDeparting];
    "/skein.auth.v1.TokenUses/List"  => Admins, User, [];

    "/v3electionpb.Election/Campaign" => Admins,  PerMessage, [Services, LongLived];
    "/v3electionpb.Election/Proclaim" => Admins,  PerMessage, [ServiceWrite];
    "/v3electionpb.Election/Leader"   => Viewers, PerMessage, [Routine, Services];
    "/v3electionpb.Election/Observe"  => Viewers, PerMessage, [Routine, Services, LongLived];
    "/v3electionpb.Election/Resign"   => Admins,  PerMessage, [ServiceWrite];

    "/v3lockpb.Lock/Lock"   => Admins, PerMessage, [Services, LongLived];
    "/v3lockpb.Lock/Unlock" => Admins, PerMessage, [ServiceWrite];

    "/skein.agent.v1.Feed/Subscribe" => Agents, User, [Identity, Routine];

    "/skein.agent.v1.SelectiveFeed/Follow" => Agents, User, [Identity, Routine];

    "/skein.agent.v1.Relay/Exchange" => Agents, User, [Identity, Routine];

    "/skein.backup.v1.Keys/Export" => Admins, User, [];

    "/skein.backup.v1.Recovery/GetKey" => Monitors, User,             [Routine];
    "/skein.backup.v1.Recovery/SetKey" => Admins,   RootLinearizable, [];

    // `List` returns only the hosts of the namespaces that its caller may read.
    "/skein.certificate.v1.Certificates/List"               => Monitors, User,             [Routine];
    "/skein.certificate.v1.Certificates/Renew"              => Admins,   RootLinearizable, [];
    "/skein.certificate.v1.Certificates/InternalRoot"       => Monitors, User,             [Routine];
    "/skein.certificate.v1.Certificates/RotateInternalRoot" => Admins,   RootLinearizable, [];

    // These check the keys of each version. A viewer may `Apply` and `Submit` only dry runs.
    "/skein.change.v1.Changes/Apply"    => Viewers, PerMessage, [];
    "/skein.change.v1.Changes/Rollback" => Admins,  User,       [];
    "/skein.change.v1.Changes/History"  => Viewers, User,       [Routine];
    "/skein.change.v1.Changes/Show"     => Viewers, User,       [Routine];
    "/skein.change.v1.Changes/Diff"     => Viewers, User,       [Routine];

    "/skein.change.v1.Rollouts/Status" => Monitors, User, [Routine];
    "/skein.change.v1.Rollouts/Steer"  => Admins,   User, [];

    "/skein.change.v1.Proposals/Submit" => Viewers, PerMessage, [];

    "/skein.change.v1.Namespaces/Rollback" => Admins,  User, [];
    "/skein.change.v1.Namespaces/History"  => Viewers, User, [Routine];
    "/skein.change.v1.Namespaces/Show"     => Viewers, User, [Routine];
    "/skein.change.v1.Namespaces/Diff"     => Viewers, User, [Routine];
    "/skein.change.v1.Namespaces/Active"   => Viewers, User, [Routine];
    "/skein.change.v1.Namespaces/Contend"  => Admins,  User, [Routine];

    "/skein.v1.Config/Apply"         => Admins, PerMessage,       [];
    "/skein.v1.Config/RotateDataKey" => Admins, RootLinearizable, [];

    "/skein.v1.Mesh/Status"  => Members, User,       [Direct, Routine, WhileCorrupt, Gossiped];
    "/skein.v1.Mesh/Peers"   => Members, User,       [Direct, Routine, WhileCorrupt, Gossiped];
    "/skein.v1.Mesh/Explain" => Viewers, ReadConfig, [Direct, Routine, WhileCorrupt];
    "/skein.v1.Mesh/Graph"   => Viewers, ReadConfig, [Direct, Routine, WhileCorrupt];

    // The service applies the Authorizations.
    "/skein.forward.v1.Forwarding/Check" => Monitors, User, [Identity];
    "/skein.forward.v1.Forwarding/Open"  => Monitors, User, [Identity];

    "/skein.identity.v1.Enrollment/Check" => Anyone, User, [Direct, Routine];
    "/skein.identity.v1.Enrollment/Join"  => Anyone, User, [Direct];
    "/skein.identity.v1.Enrollment/Renew" => Anyone, User, [Direct, Routine];

    "/skein.identity.v1.Identity/Watch"             => Nodes,    User, [Identity, Routine];
    "/skein.identity.v1.Identity/CreateToken"       => Admins,   User, [Identity];
    "/skein.identity.v1.Identity/ListTokens"        => Admins,   User, [Identity, Routine];
    "/skein.identity.v1.Identity/RevokeToken"       => Admins,   User, [Identity];
    "/skein.identity.v1.Identity/CreateXdsIdentity" => Admins,   User, [Identity];
    "/skein.identity.v1.Identity/ListIdentities"    => Monitors, User, [Identity, Routine];
    // Viewers, monitors and agents may remove only themselves.
    "/skein.identity.v1.Identity/RemoveIdentity"    => Members,  User, [Identity];
    "/skein.identity.v1.Identity/CaStatus"          => Monitors, User, [Identity, Routine];
    "/skein.identity.v1.Identity/RotateCa"          => Admins,   User, [Identity];
    "/skein.identity.v1.Identity/RotateGossipKey"   => Admins,   User, [Identity];

    "/skein.identity.v1.Adoption/Adopt" => Admins, User, [];

    "/skein.identity.v1.Fleet/CreateToken"     => Admins, User, [Identity];
    "/skein.identity.v1.Fleet/RotateAnchor"    => Admins, User, [Identity];
    "/skein.identity.v1.Fleet/UpdateAddresses" => Agents, User, [Identity];

    // These check the namespaces that a call concerns.
    "/skein.report.v1.Reports/Get" => Admins, User, [];

    "/skein.report.v1.Reporting/Attach" => Agents, User, [Identity, Routine];

    "/skein.report.v1.Views/Query" => Viewers, User, [Direct, Routine, StatusViews];

    "/skein.report.v1.Holders/Restart" => Admins, User, [];

    "/skein.service.v1.Issuance/Issue" => Nodes, User, [Identity, Routine];

    "/skein.service.v1.Instances/Register" => Nodes, User, [Identity, Routine];

    "/skein.service.v1.Restarts/Coordinate" => Nodes, User, [Identity, Routine];

    "/skein.service.v1.OidcSessions/Execute" => Nodes, User, [Identity, Routine];

    // A node may call `Check` for any Service, to select a server.
    "/grpc.health.v1.Health/Check" => Anyone, Open, [Routine, WhileCorrupt];
    "/grpc.health.v1.Health/Watch" => Anyone, Open, [Routine, WhileCorrupt, Services];

    // This is only an envelope. The call inside it has its own row.
    "/skein.service.v1.Keys/Relay" => Nodes, User, [Identity];
}

/// The methods that this release does not know, by service or package. A caller of a later release
/// must get as far as `UNIMPLEMENTED`, so that it can fall back to an older method.
#[rustfmt::skip]
pub(super) const UNDECLARED: &[(&str, MethodPolicy)] = &[
    ("etcdserverpb.KV",              MethodPolicy::new(Admins, PerMessage, &[Keys])),
    ("etcdserverpb.Watch",           MethodPolicy::new(Admins, PerMessage, &[])),
    ("etcdserverpb.Cluster",         MethodPolicy::new(Admins, RootLinearizable, &[])),
    ("etcdserverpb.Maintenance",     MethodPolicy::new(Admins, RootLinearizable, &[])),
    ("etcdserverpb.Auth",            MethodPolicy::new(Admins, Root, &[])),
    ("importpb.Import",              MethodPolicy::new(Admins, RootLinearizable, &[])),
    ("keyspb.*",                     MethodPolicy::new(Admins, User, &[Keys])),
    ("v3electionpb.Election",        MethodPolicy::new(Admins, PerMessage, &[])),
    ("v3lockpb.Lock",                MethodPolicy::new(Admins, PerMessage, &[])),
    ("grpc.health.v1.Health",        MethodPolicy::new(Admins, User, &[WhileCorrupt])),
    ("skein.agent.v1.*",             MethodPolicy::new(Agents, User, &[Identity])),
    ("skein.certificate.v1.*",       MethodPolicy::new(Admins, RootLinearizable, &[])),
    ("skein.v1.Mesh",                MethodPolicy::new(Admins, User, &[Direct, WhileCorrupt])),
    ("skein.forward.v1.Forwarding",  MethodPolicy::new(Monitors, User, &[Identity])),
    ("skein.identity.v1.Enrollment", MethodPolicy::new(Anyone, User, &[Direct])),
    ("skein.identity.v1.Identity",   MethodPolicy::new(Admins, User, &[Identity])),
    ("skein.identity.v1.Fleet",      MethodPolicy::new(Admins, User, &[Identity])),
    ("skein.report.v1.Reporting",    MethodPolicy::new(Agents, User, &[Identity])),
    ("skein.report.v1.Views",        MethodPolicy::new(Admins, User, &[Direct])),
    ("skein.service.v1.*",           MethodPolicy::new(Nodes, User, &[Identity])),
];

/// The policy of any other path: audited, and denied to viewers, monitors, agents and Services.
pub(super) const DEFAULT: MethodPolicy = MethodPolicy::new(Admins, User, &[]);
