//! Tests of auth changes against etcd's behavior, and of permission checks.

use std::cell::Cell;

use super::*;
use crate::{
    Command, CommandError, Compare, CompareResult, CompareTarget, DeleteOp, GrantOp, Image,
    KeepAliveOp, Machine, Op, Proposal, PutOp, RangeOp, SetVersionOp, TickOp, TxnOp,
};

fn change(machine: &mut Machine, op: AuthOp) -> Result<(), AuthError> {
    let before = machine.image();
    let outcome = machine.apply(&Proposal::internal(Command::Auth(op)));
    assert_eq!(outcome.revision, before.revision(), "no key changed");
    match outcome.result {
        Ok(_) => Ok(()),
        Err(CommandError::Auth(error)) => {
            assert_eq!(machine.image(), before);
            Err(error)
        }
        Err(other) => panic!("{other:?}"),
    }
}

fn add_user(name: &str) -> AuthOp {
    AuthOp::AddUser {
        name: name.to_owned(),
        hash: Some(PasswordHash(format!("hash of {name}"))),
    }
}

fn add_role(name: &str) -> AuthOp {
    AuthOp::AddRole {
        name: name.to_owned(),
    }
}

fn grant(user: &str, role: &str) -> AuthOp {
    AuthOp::GrantRole {
        user: user.to_owned(),
        role: role.to_owned(),
    }
}

fn revoke(user: &str, role: &str) -> AuthOp {
    AuthOp::RevokeRole {
        user: user.to_owned(),
        role: role.to_owned(),
    }
}

fn allow(role: &str, access: Access, range: KeyRange) -> AuthOp {
    AuthOp::GrantPermission {
        role: role.to_owned(),
        permission: Permission { access, range },
    }
}

const ENABLE: AuthOp = AuthOp::Enable {
    key: TokenKey([1; 32]),
};

/// Auth is enabled, with `root` and a user `u` that can read `r/`, write `w/`, and do both on `b/`.
fn machine() -> Machine {
    let mut machine = Machine::new();
    for op in [
        add_user("root"),
        grant("root", "root"),
        add_user("u"),
        add_role("some"),
        add_role("more"),
        grant("u", "some"),
        grant("u", "more"),
        allow("some", Access::Read, KeyRange::prefix("r/")),
        allow("some", Access::Write, KeyRange::prefix("w/")),
        allow("more", Access::ReadWrite, KeyRange::prefix("b/")),
        ENABLE,
    ] {
        change(&mut machine, op).unwrap();
    }
    machine
}

fn user(machine: &Machine, name: &str) -> Caller {
    Caller::User {
        name: name.to_owned(),
        revision: machine.image().auth().revision(),
    }
}

fn key(key: &'static str) -> KeyRange {
    KeyRange::key(key)
}

fn put(key: &'static str, prev_kv: bool) -> PutOp {
    PutOp {
        prev_kv,
        ..PutOp::new(key, "v")
    }
}

fn delete(range: KeyRange, prev_kv: bool) -> DeleteOp {
    DeleteOp { range, prev_kv }
}

fn txn(ops: Vec<Op>) -> TxnOp {
    TxnOp {
        failure: ops,
        ..TxnOp::default()
    }
}

fn compare(range: KeyRange) -> TxnOp {
    let (result, target) = (CompareResult::Equal, CompareTarget::Version(0));
    TxnOp {
        compares: vec![Compare {
            range,
            result,
            target,
        }],
        ..TxnOp::default()
    }
}

/// Every kind of command that names keys, and whether `u` may run it.
fn by_key() -> Vec<(Command, bool)> {
    let range = |range| Op::Range(RangeOp::new(range));
    let deep = |op: Op| {
        let inner = Op::Txn(Box::new(txn(vec![op])));
        Command::Txn(txn(vec![Op::Txn(Box::new(TxnOp {
            success: vec![inner],
            ..TxnOp::default()
        }))]))
    };
    let ops = [
        (Op::Put(put("w/1", false)), true),
        (Op::Put(put("w/1", true)), false),
        (Op::Put(put("b/1", true)), true),
        (Op::Put(put("r/1", false)), false),
        (Op::Put(put("x", false)), false),
        (Op::Delete(delete(KeyRange::prefix("w/"), false)), true),
        (Op::Delete(delete(KeyRange::prefix("w/"), true)), false),
        (Op::Delete(delete(KeyRange::prefix("b/"), true)), true),
        (Op::Delete(delete(KeyRange::prefix("w"), false)), false),
        (Op::Delete(delete(KeyRange::all(), false)), false),
        (range(KeyRange::prefix("r/")), true),
        (range(key("r/1")), true),
        (range(KeyRange::prefix("w/")), false),
        (range(KeyRange::from_etcd("r/".into(), "\0".into())), false),
        (range(KeyRange::from_etcd("r/".into(), "a".into())), true),
        (range(KeyRange::from_etcd("x".into(), "a".into())), false),
    ];
    let mut all = Vec::new();
    for (op, allowed) in ops {
        match &op {
            Op::Put(put) => all.push((Command::Put(put.clone()), allowed)),
            Op::Delete(delete) => all.push((Command::Delete(delete.clone()), allowed)),
            Op::Range(_) | Op::Txn(_) => {}
        }
        all.push((Command::Txn(txn(vec![op.clone()])), allowed));
        all.push((deep(op), allowed));
    }
    for (range, allowed) in [(key("r/1"), true), (key("w/1"), false)] {
        all.push((Command::Txn(compare(range.clone())), allowed));
        all.push((deep(Op::Txn(Box::new(compare(range)))), allowed));
    }
    all
}

#[test]
fn errors_and_revisions_match_etcd() {
    use AuthError::*;
    let mut machine = Machine::new();
    let delete_role = |name: &str| AuthOp::DeleteRole {
        name: name.to_owned(),
    };
    let delete_user = |name: &str| AuthOp::DeleteUser {
        name: name.to_owned(),
    };
    let passwd = |name: &str| AuthOp::ChangePassword {
        name: name.to_owned(),
        hash: PasswordHash("new".to_owned()),
    };
    let disallow = |role: &str, range| AuthOp::RevokePermission {
        role: role.to_owned(),
        range,
    };
    let inverted = KeyRange::from_etcd("b".into(), "a".into());
    let (read, write) = (Access::Read, Access::Write);
    // Each operation, its result, and the auth revision after it.
    for (op, result, revision) in [
        (ENABLE, Err(RootUserMissing), 1),
        (AuthOp::Disable, Ok(()), 1),
        (add_user(""), Err(UserEmpty), 1),
        (add_user("root"), Ok(()), 2),
        (add_user("root"), Err(UserExists), 2),
        (ENABLE, Err(RootRoleMissing), 2),
        (grant("root", "root"), Ok(()), 3),
        (grant("root", "root"), Ok(()), 3),
        (grant("nobody", "root"), Err(UserNotFound), 3),
        (grant("root", "r"), Err(RoleNotFound), 3),
        (add_role(""), Err(RoleEmpty), 3),
        (add_role("r"), Ok(()), 4),
        (add_role("r"), Err(RoleExists), 4),
        (grant("root", "r"), Ok(()), 5),
        (allow("no", read, key("a")), Err(RoleNotFound), 5),
        (allow("r", read, inverted), Err(InvalidManagement), 5),
        (allow("r", read, key("")), Err(InvalidManagement), 5),
        (allow("r", read, key("a")), Ok(()), 6),
        (allow("r", write, key("a")), Ok(()), 7),
        (disallow("no", key("a")), Err(RoleNotFound), 7),
        (
            disallow("r", KeyRange::prefix("a")),
            Err(PermissionNotGranted),
            7,
        ),
        (disallow("r", key("a")), Ok(()), 8),
        (revoke("root", "x"), Err(RoleNotGranted), 8),
        (revoke("no", "x"), Err(UserNotFound), 8),
        (passwd("no"), Err(UserNotFound), 8),
        (passwd("root"), Ok(()), 9),
        (ENABLE, Ok(()), 9),
        (ENABLE, Ok(()), 9),
        (delete_user("root"), Err(InvalidManagement), 9),
        (revoke("root", "root"), Err(InvalidManagement), 9),
        (delete_role("root"), Err(InvalidManagement), 9),
        (revoke("root", "r"), Ok(()), 10),
        (delete_role("r"), Ok(()), 11),
        (delete_role("r"), Err(RoleNotFound), 11),
        (delete_user("no"), Err(UserNotFound), 11),
        (AuthOp::Disable, Ok(()), 12),
        (delete_user("root"), Ok(()), 13),
    ] {
        assert_eq!(change(&mut machine, op.clone()), result, "{op:?}");
        assert_eq!(machine.image().auth().revision(), revision, "{op:?}");
    }
    let empty = machine.image();
    assert_eq!(empty.auth().resident_bytes(), 0, "everything was removed");
}

#[test]
fn deleting_a_role_revokes_it_from_users() {
    let mut machine = machine();
    let name = "some".to_owned();
    change(&mut machine, AuthOp::DeleteRole { name }).unwrap();
    let image = machine.image();
    let roles = &image.auth().user("u").unwrap().roles;
    assert_eq!(roles.iter().collect::<Vec<_>>(), ["more"]);
    change(&mut machine, add_role("some")).unwrap();
    let caller = user(&machine, "u");
    let read = machine.image().auth().check_read(&caller, &key("r/1"));
    assert_eq!(read, Err(AuthError::Denied));
}

#[test]
fn checks_every_key_in_every_branch() {
    let machine = machine();
    let image = machine.image();
    let (plain, root) = (user(&machine, "u"), user(&machine, "root"));
    for (command, allowed) in by_key() {
        let expected = if allowed {
            Ok(())
        } else {
            Err(AuthError::Denied)
        };
        assert_eq!(
            image.check_command(&plain, &command),
            expected,
            "{command:?}"
        );
        assert_eq!(image.check_command(&root, &command), Ok(()), "{command:?}");
        assert_eq!(image.check_command(&Caller::Internal, &command), Ok(()));
        let anonymous = image.check_command(&Caller::Anonymous, &command);
        assert_eq!(anonymous, Err(AuthError::UserEmpty), "{command:?}");
        let off = Image::default().check_command(&Caller::Anonymous, &command);
        assert_eq!(off, Ok(()), "auth is off");
    }
}

#[test]
fn commands_without_keys_need_root_or_any_user() {
    let machine = machine();
    let image = machine.image();
    let (plain, root) = (user(&machine, "u"), user(&machine, "root"));
    let version = SetVersionOp {
        version: model::Version::FIRST,
        downgrade: true,
    };
    for (command, allowed) in [
        (Command::Compact { revision: 1 }, false),
        (Command::SetClusterVersion(version), false),
        (Command::Auth(add_role("x")), false),
        (Command::Auth(AuthOp::Disable), false),
        (Command::Grant(GrantOp::default()), true),
        (Command::Revoke { lease: 99 }, true),
    ] {
        let expected = if allowed {
            Ok(())
        } else {
            Err(AuthError::Denied)
        };
        assert_eq!(
            image.check_command(&plain, &command),
            expected,
            "{command:?}"
        );
        assert_eq!(image.check_command(&root, &command), Ok(()));
        let anonymous = image.check_command(&Caller::Anonymous, &command);
        assert_eq!(anonymous, Err(AuthError::UserEmpty), "{command:?}");
    }
    // The lease clock must keep advancing, and one keep-alive command combines many callers.
    for command in [
        Command::Tick(TickOp::default()),
        Command::KeepAlive(KeepAliveOp::default()),
    ] {
        assert_eq!(image.check_command(&Caller::Anonymous, &command), Ok(()));
    }
}

#[test]
fn a_lease_requires_permissions_for_its_keys() {
    let mut machine = machine();
    let lease = 7;
    let op = GrantOp {
        id: lease,
        ttl: 60,
        age_ms: 0,
    };
    let leased = |key| PutOp {
        lease,
        ..put(key, false)
    };
    let mut by = |caller: &Caller, command| {
        let result = machine.apply(&Proposal {
            caller: caller.clone(),
            ..Proposal::new(command)
        });
        result.result.map(drop)
    };
    let (plain, root) = (
        Caller::User {
            name: "u".to_owned(),
            revision: u64::MAX,
        },
        Caller::Internal,
    );
    by(&plain, Command::Grant(op)).unwrap();
    by(&plain, Command::Put(leased("w/1"))).unwrap();
    by(&root, Command::Put(leased("r/1"))).unwrap();
    let denied = Err(CommandError::Auth(AuthError::Denied));
    assert_eq!(by(&plain, Command::Put(leased("w/2"))), denied);
    let hidden = Command::Txn(txn(vec![Op::Put(leased("w/2"))]));
    assert_eq!(by(&plain, hidden), denied);
    assert_eq!(by(&plain, Command::Revoke { lease }), denied);
    by(&root, Command::Delete(delete(key("r/1"), false))).unwrap();
    let read = machine.image().check_lease_read(&plain, lease);
    assert_eq!(read, Err(AuthError::Denied), "w/1 is write-only");
    let mut by_plain = |command| {
        machine.apply(&Proposal {
            caller: plain.clone(),
            ..Proposal::new(command)
        })
    };
    assert!(by_plain(Command::Revoke { lease }).result.is_ok());
}

thread_local! {
    static LOOKUPS: Cell<usize> = const { Cell::new(0) };
}

fn counted(role: &Role) -> &KeySet {
    LOOKUPS.set(LOOKUPS.get() + 1);
    &role.writable
}

#[test]
fn lease_keys_in_one_span_need_one_lookup() {
    let mut machine = machine();
    let (id, ttl, age_ms) = (7, 60, 0);
    let mut done = |command| machine.apply(&Proposal::internal(command)).result.unwrap();
    done(Command::Grant(GrantOp { id, ttl, age_ms }));
    for prefix in ["b", "w"] {
        for n in 0..100 {
            let put = PutOp::new(format!("{prefix}/{n}"), "");
            done(Command::Put(PutOp { lease: id, ..put }));
        }
    }
    let (image, plain) = (machine.image(), user(&machine, "u"));
    let privileges = image.auth().privileges(&plain).unwrap();
    let covered = privileges.cover_lease(counted, &image.leases, id);
    // Both roles, for each of two spans.
    assert_eq!((covered, LOOKUPS.get()), (Ok(()), 4));
}

#[test]
fn permissions_are_checked_again_at_apply() {
    let mut machine = machine();
    let caller = user(&machine, "u");
    let command = Command::Put(put("w/1", false));
    assert_eq!(machine.image().check_command(&caller, &command), Ok(()));
    let proposal = Proposal {
        caller,
        ..Proposal::new(command)
    };
    change(&mut machine, revoke("u", "some")).unwrap();
    let before = machine.image();
    let outcome = machine.apply(&proposal);
    assert_eq!(outcome.result, Err(AuthError::Denied.into()));
    assert_eq!(machine.image(), before);
    change(&mut machine, grant("u", "some")).unwrap();
    assert!(
        machine.apply(&proposal).result.is_ok(),
        "the token is still valid"
    );

    let name = "u".to_owned();
    let hash = PasswordHash("new".to_owned());
    change(&mut machine, AuthOp::ChangePassword { name, hash }).unwrap();
    let outcome = machine.apply(&proposal);
    assert_eq!(outcome.result, Err(AuthError::InvalidToken.into()));
    let caller = user(&machine, "u");
    let newer = Proposal { caller, ..proposal };
    assert!(machine.apply(&newer).result.is_ok());

    let name = "u".to_owned();
    change(&mut machine, AuthOp::DeleteUser { name }).unwrap();
    change(&mut machine, add_user("u")).unwrap();
    change(&mut machine, grant("u", "root")).unwrap();
    let outcome = machine.apply(&newer);
    assert_eq!(
        outcome.result,
        Err(AuthError::InvalidToken.into()),
        "a different user with the same name"
    );
}

#[test]
fn users_can_view_themselves_and_root_can_view_all() {
    let machine = machine();
    let image = machine.image();
    let (plain, root) = (user(&machine, "u"), user(&machine, "root"));
    let auth = image.auth();
    assert_eq!(auth.check_see_user(&plain, "u"), Ok(()));
    assert_eq!(auth.check_see_user(&plain, "root"), Err(AuthError::Denied));
    assert_eq!(auth.check_see_role(&plain, "some"), Ok(()));
    assert_eq!(auth.check_see_role(&plain, "root"), Err(AuthError::Denied));
    assert_eq!(auth.check_see_user(&root, "u"), Ok(()));
    assert_eq!(auth.check_see_role(&root, "some"), Ok(()));
    assert_eq!(auth.check_root(&plain), Err(AuthError::Denied));
    assert_eq!(auth.check_root(&root), Ok(()));
    assert_eq!(auth.check_user(&plain), Ok(()));
    assert_eq!(
        auth.check_user(&Caller::Anonymous),
        Err(AuthError::UserEmpty)
    );
}

#[test]
fn debug_output_omits_secrets() {
    let machine = machine();
    let shown = format!("{:?}", machine.image().auth());
    assert!(
        shown.contains("some") && !shown.contains("hash of"),
        "{shown}"
    );
    let op = format!("{:?}", add_user("u"));
    assert!(!op.contains("hash of"), "{op}");
}

#[test]
fn a_reset_gives_root_a_password_and_invalidates_tokens_but_not_certificates() {
    let mut auth = Auth::new(Some(TokenKey([1; 32])), 5);
    auth.put_user("root", User::default());
    auth.put_user("ann", User::default());
    let token = |name: &str| Caller::User {
        name: name.to_owned(),
        revision: 5,
    };
    auth.reset_root_password(PasswordHash("new".to_owned()), TokenKey([2; 32]));
    assert!(auth.token_key == Some(TokenKey([2; 32])));
    let root = auth.user("root").unwrap();
    assert_eq!(root.password_hash.as_deref(), Some("new"));
    assert!(auth.is_enabled());
    assert_eq!(auth.check_root(&Caller::certified("root")), Ok(()));
    assert_eq!(
        auth.check_user(&token("root")),
        Err(AuthError::InvalidToken)
    );
    assert_eq!(auth.check_user(&token("ann")), Ok(()));
}

#[test]
fn a_first_password_is_set_only_once_every_member_would_set_it() {
    let mut machine = Machine::new();
    let name = || "root".to_owned();
    change(
        &mut machine,
        AuthOp::AddUser {
            name: name(),
            hash: None,
        },
    )
    .unwrap();
    for minor in [2, 3] {
        let (version, downgrade) = (model::Version { major: 0, minor }, false);
        let step = Command::SetClusterVersion(SetVersionOp { version, downgrade });
        machine.apply(&Proposal::internal(step)).result.unwrap();
        let (name, hash) = (name(), PasswordHash("new".to_owned()));
        change(&mut machine, AuthOp::ChangePassword { name, hash }).unwrap();
        let image = machine.image();
        assert_eq!(
            image.auth().user("root").unwrap().has_password(),
            minor == 3
        );
    }
}
