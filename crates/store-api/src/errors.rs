//! etcd's errors, with exactly etcd's messages and gRPC codes. Clients compare the messages.
//!
//! These are the only texts by which Skein decides. Its own errors carry a [`model::reason::Reason`].

use tonic::Status;

/// Whether `message` is exactly that of the error `known`.
pub fn is(message: &str, known: fn() -> Status) -> bool {
    message == known().message()
}

/// Whether `message` is that of the error `known`, to which a remedy may have been added.
pub fn starts_with(message: &str, known: fn() -> Status) -> bool {
    message.starts_with(known().message())
}

/// Whether `message` is that of the error `known`, which may follow some context.
pub fn ends_with(message: &str, known: fn() -> Status) -> bool {
    message.ends_with(known().message())
}

/// The rest of `message`, if it starts like all of etcd's errors.
pub fn cause(message: &str) -> Option<&str> {
    message.strip_prefix("etcdserver: ")
}

macro_rules! etcd_errors {
    ($($(#[$doc:meta])* $name:ident = $code:ident $text:literal;)*) => {
        $(
            $(#[$doc])*
            pub fn $name() -> Status {
                Status::new(tonic::Code::$code, $text)
            }
        )*

        #[cfg(test)]
        const ALL: &[(&str, fn() -> Status)] = &[$((stringify!($name), $name as fn() -> Status)),*];
    };
}

etcd_errors! {
    /// A request without a key.
    empty_key = InvalidArgument "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` on a key that does not exist.
    key_not_found = InvalidArgument "etcdserver: key not found";
    /// A value together with `ignore_value`.
    value_provided = InvalidArgument "etcdserver: value is provided";
    /// A lease together with `ignore_lease`.
    lease_provided = InvalidArgument "etcdserver: lease is provided";
    /// More operations in a txn than allowed.
    too_many_ops = InvalidArgument "etcdserver: too many operations in txn request";
    /// A txn that changes one key twice.
    duplicate_key = InvalidArgument "etcdserver: duplicate key given in txn request";
    /// An unknown sort order or target.
    invalid_sort_option = InvalidArgument "etcdserver: invalid sort option";
    /// An invalid client API version header.
    invalid_client_api_version = InvalidArgument "etcdserver: invalid client api version";
    /// The revision has been compacted.
    compacted = OutOfRange "etcdserver: mvcc: required revision has been compacted";
    /// The revision does not exist yet.
    future_revision = OutOfRange "etcdserver: mvcc: required revision is a future revision";
    /// The storage quota is exhausted.
    no_space = ResourceExhausted "etcdserver: mvcc: database space exceeded";

    /// An unknown lease.
    lease_not_found = NotFound "etcdserver: requested lease not found";
    /// The lease id is already in use.
    lease_exists = FailedPrecondition "etcdserver: lease already exists";
    /// The TTL exceeds the maximum.
    lease_ttl_too_large = OutOfRange "etcdserver: too large lease TTL";

    /// The watch was cancelled.
    watch_canceled = Cancelled "etcdserver: watch canceled";

    /// The member id is already in use.
    member_exists = FailedPrecondition "etcdserver: member ID already exist";
    /// The peer address is already in use.
    peer_url_exists = FailedPrecondition "etcdserver: Peer URLs already exists";
    /// A membership change that would lose the quorum.
    member_not_enough_started = FailedPrecondition
        "etcdserver: re-configuration failed due to not enough started members";
    /// An invalid member URL.
    member_bad_urls = InvalidArgument "etcdserver: given member URLs are invalid";
    /// An unknown member.
    member_not_found = NotFound "etcdserver: member not found";
    /// The member to promote is already a voter.
    member_not_learner = FailedPrecondition "etcdserver: can only promote a learner member";
    /// The learner to promote has not caught up.
    learner_not_ready = FailedPrecondition
        "etcdserver: can only promote a learner member which is in sync with leader";
    /// The limit of learners is reached.
    too_many_learners = FailedPrecondition "etcdserver: too many learner members in cluster";

    /// The request exceeds the size limit.
    request_too_large = InvalidArgument "etcdserver: request is too large";
    /// The server is overloaded; nothing was proposed.
    too_many_requests = ResourceExhausted "etcdserver: too many requests";

    /// Authentication needs the user root.
    root_user_not_exist = FailedPrecondition "etcdserver: root user does not exist";
    /// Authentication needs root to have the role root.
    root_role_not_exist = FailedPrecondition "etcdserver: root user does not have root role";
    /// The user name is already in use.
    user_already_exists = FailedPrecondition "etcdserver: user name already exists";
    /// An empty user name, or a call without credentials.
    user_empty = InvalidArgument "etcdserver: user name is empty";
    /// An unknown user.
    user_not_found = FailedPrecondition "etcdserver: user name not found";
    /// The role name is already in use.
    role_already_exists = FailedPrecondition "etcdserver: role name already exists";
    /// An unknown role.
    role_not_found = FailedPrecondition "etcdserver: role name not found";
    /// A role without a name.
    role_empty = InvalidArgument "etcdserver: role name is empty";
    /// Wrong name or password.
    auth_failed = InvalidArgument
        "etcdserver: authentication failed, invalid user ID or password";
    /// A grant without a permission.
    permission_not_given = InvalidArgument "etcdserver: permission not given";
    /// The caller lacks the permission.
    permission_denied = PermissionDenied "etcdserver: permission denied";
    /// The user does not have the role.
    role_not_granted = FailedPrecondition "etcdserver: role is not granted to the user";
    /// The role does not have the permission.
    permission_not_granted = FailedPrecondition
        "etcdserver: permission is not granted to the role";
    /// Authentication is disabled.
    auth_not_enabled = FailedPrecondition "etcdserver: authentication is not enabled";
    /// A token that is unknown or expired.
    invalid_auth_token = Unauthenticated "etcdserver: invalid auth token";
    /// The change would remove root's access.
    invalid_auth_management = InvalidArgument "etcdserver: invalid auth management";
    /// A token from before the last change of users and roles.
    auth_old_revision = InvalidArgument "etcdserver: revision of auth store is old";

    /// There is no leader.
    no_leader = Unavailable "etcdserver: no leader";
    /// Only the leader can do this.
    not_leader = FailedPrecondition "etcdserver: not leader";
    /// The leader changed while the request was in flight.
    leader_changed = Unavailable "etcdserver: leader changed";
    /// The members' versions do not allow this yet.
    not_capable = FailedPrecondition "etcdserver: not capable";
    /// The server is stopping.
    stopped = Unavailable "etcdserver: server stopped";
    /// The request timed out.
    timeout = Unavailable "etcdserver: request timed out";
    /// The request timed out during a leader change.
    timeout_due_to_leader_fail = Unavailable
        "etcdserver: request timed out, possibly due to previous leader failure";
    /// The request timed out after a connection was lost.
    timeout_due_to_connection_lost = Unavailable
        "etcdserver: request timed out, possibly due to connection lost";
    /// This member lags too far behind to read.
    timeout_wait_applied_index = Unavailable
        "etcdserver: request timed out, waiting for the applied index took too long";
    /// Too many members are down.
    unhealthy = Unavailable "etcdserver: unhealthy cluster";
    /// The members' data differs.
    corrupt = DataLoss "etcdserver: corrupt cluster";
    /// Learners do not serve this.
    not_supported_for_learner = FailedPrecondition "etcdserver: rpc not supported for learner";
    /// Leadership cannot be transferred to that member.
    bad_leader_transferee = FailedPrecondition "etcdserver: bad leader transferee";

    /// The downgrade target is not a valid version.
    wrong_downgrade_version_format = InvalidArgument
        "etcdserver: wrong downgrade target version format";
    /// A downgrade target that is not allowed.
    invalid_downgrade_target_version = InvalidArgument
        "etcdserver: invalid downgrade target version";
    /// The cluster version is not known yet.
    cluster_version_unavailable = FailedPrecondition
        "etcdserver: cluster version not found during downgrade";
    /// A downgrade is in progress.
    downgrade_in_process = FailedPrecondition
        "etcdserver: cluster has a downgrade job in progress";
    /// There is no downgrade to cancel.
    no_inflight_downgrade = FailedPrecondition "etcdserver: no inflight downgrade job";

    /// The client cancelled the request.
    request_canceled = Cancelled "etcdserver: request canceled";
    /// The client's deadline passed.
    deadline_exceeded = DeadlineExceeded "etcdserver: context deadline exceeded";
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_message_has_etcds_prefix_and_is_unique() {
        let mut seen = HashSet::new();
        for (name, error) in ALL {
            let status = error();
            assert!(status.message().starts_with("etcdserver: "), "{name}");
            assert!(
                seen.insert(status.message().to_owned()),
                "{name}: text used twice"
            );
            assert_ne!(status.code(), tonic::Code::Ok, "{name}");
        }
    }
}
