//! The etcd users that identities of the mesh run as.

use bytes::Bytes;
use store_mvcc::{Access, Auth, AuthOp, Caller, Command, KeyRange, Permission, TokenKey};
use store_server::{LeaderDeadline, Limits, StoreServer};
use tonic::Status;

/// The user, and its role, of servers and admins.
pub(crate) const ROOT: &str = "root";
/// The user, and its role, of viewers.
pub(crate) const VIEWER: &str = "skein-viewer";

/// Creates the users that are missing, and enables authentication. Idempotent.
pub(crate) async fn set_up(server: &StoreServer, limits: &Limits) -> Result<(), Status> {
    let deadline = || LeaderDeadline::internal(limits);
    let image = server.linearizable_image(deadline()).await?;
    let (writer, caller) = (server.writer(), Caller::certified(ROOT));
    for op in missing_steps(image.auth()) {
        writer
            .submit(&caller, Command::Auth(op), deadline())
            .await?;
    }
    Ok(())
}

/// The steps of [`set_up`] that `auth` still lacks.
pub(super) fn missing_steps(auth: &Auth) -> Vec<AuthOp> {
    let mut steps = Vec::new();
    let viewer_role = auth.role(VIEWER);
    if viewer_role.is_none() {
        let name = VIEWER.to_owned();
        steps.push(AuthOp::AddRole { name });
    }
    // An operator may narrow what viewers read.
    if viewer_role.is_none_or(|role| role.permissions().is_empty()) {
        let every_key = Bytes::from_static(b"\0");
        let permission = Permission {
            access: Access::Read,
            range: KeyRange::from_etcd(every_key.clone(), every_key),
        };
        let role = VIEWER.to_owned();
        steps.push(AuthOp::GrantPermission { role, permission });
    }
    for name in [ROOT, VIEWER] {
        let existing = auth.user(name);
        if existing.is_none() {
            let name = name.to_owned();
            steps.push(AuthOp::AddUser { name, hash: None });
        }
        if existing.is_none_or(|user| !user.roles.contains(name)) {
            let (user, role) = (name.to_owned(), name.to_owned());
            steps.push(AuthOp::GrantRole { user, role });
        }
    }
    if !auth.is_enabled() {
        let key = TokenKey(rand::random());
        steps.push(AuthOp::Enable { key });
    }
    steps
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal, PutOp};

    use super::*;

    #[test]
    fn resumes_after_any_step_and_leaves_viewers_read_only() {
        let mut machine = Machine::new();
        while let Some(op) = missing_steps(machine.image().auth()).into_iter().next() {
            let outcome = machine.apply(&Proposal::internal(Command::Auth(op)));
            outcome.result.unwrap();
        }
        let (image, viewer) = (machine.image(), Caller::certified(VIEWER));
        let put = Command::Put(PutOp::new("a", "b"));
        assert!(image.check_command(&Caller::certified(ROOT), &put).is_ok());
        assert!(image.check_command(&viewer, &put).is_err());
        let keys = KeyRange::prefix("/");
        assert!(image.auth().check_read(&viewer, &keys).is_ok());
        assert!(image.auth().check_read(&Caller::Anonymous, &keys).is_err());
    }
}
