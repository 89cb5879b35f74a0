//! Rejects changes after which no client could authenticate with the role `root`.
//!
//! A user with that role counts if it has a password, or if the request came with its client
//! certificate: the store cannot know which other certificates exist. The check runs before the
//! change is proposed, never in apply, where every version must reach the same result.

use store_api::verdict::Proposed;
use store_mvcc::{Auth, AuthOp};
use tonic::Status;

/// The role that has every permission implicitly.
pub(crate) const ROOT: &str = "root";

/// Whether [`check`] can reject an operation of this kind.
pub(crate) fn is_possible(op: &AuthOp) -> bool {
    matches!(op, AuthOp::Enable { .. }) || demoted_user(op).is_some()
}

/// Checks `op`, requested with a client certificate for `common_name`. An operation that apply will
/// reject anyway passes, so that the client gets etcd's error for it.
pub(crate) fn check(auth: &Auth, op: &AuthOp, common_name: Option<&str>) -> Result<(), Status> {
    let demoted = demoted_user(op);
    if has_administrator(auth, common_name, demoted) {
        return Ok(());
    }
    let has_role = |name| {
        auth.user(name)
            .is_some_and(|user| user.roles.contains(ROOT))
    };
    match (op, demoted) {
        (AuthOp::Enable { .. }, _) if !auth.is_enabled() && has_role(ROOT) => Err(rejected(
            "enabling auth would lock everyone out: no user with the role root has a password, \
             and this request has no client certificate for such a user; run `skein user passwd \
             root`, or send the request with a certificate whose Common Name is root (the node \
             needs --client-trusted-ca-file)",
        )),
        (_, Some(name)) if auth.is_enabled() && name != ROOT && has_role(name) => Err(rejected(
            "this would lock everyone out: no other user with the role root has a password, and \
             this request has no client certificate for such a user; grant the role to a user \
             with a password first, or send the request with a certificate whose Common Name is \
             root",
        )),
        _ => Ok(()),
    }
}

/// The user that would lose the role `root`.
fn demoted_user(op: &AuthOp) -> Option<&str> {
    match op {
        AuthOp::DeleteUser { name } => Some(name),
        AuthOp::RevokeRole { user, role } if role == ROOT => Some(user),
        _ => None,
    }
}

/// Whether a user other than `except` has the role `root` and is known to be able to authenticate.
fn has_administrator(auth: &Auth, common_name: Option<&str>, except: Option<&str>) -> bool {
    auth.users().any(|(name, user)| {
        Some(name) != except
            && user.roles.contains(ROOT)
            && (user.has_password() || Some(name) == common_name)
    })
}

fn rejected(reason: &str) -> Status {
    Proposed::No.mark(Status::failed_precondition(format!("skein: {reason}")))
}
