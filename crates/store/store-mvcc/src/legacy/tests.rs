//! Tests of the version at which each rule begins, and of the rules that no other test covers.

use model::KEY_POLICY_PREFIX;

use super::*;
use crate::{
    Access, AuthOp, Caller, Command, DeleteOp, Expectation, ImportOp, ImportStep, KeyRange, KeysOp,
    Machine, Op, Permission, Proposal, PutOp, SetVersionOp, TokenKey, TxnOp,
};

fn version(minor: u16) -> Version {
    Version { major: 0, minor }
}

/// Returns whether the proposal succeeds.
fn apply(machine: &mut Machine, proposal: Proposal) -> bool {
    let config_guard = Some(machine.meta().config_revision);
    let guarded = Proposal {
        config_guard,
        ..proposal
    };
    machine.apply(&guarded).result.is_ok()
}

fn commit(machine: &mut Machine, command: Command) {
    assert!(apply(machine, Proposal::internal(command)));
}

fn set_version(machine: &mut Machine, minor: u16, downgrade: bool) {
    let version = version(minor);
    let op = SetVersionOp { version, downgrade };
    commit(machine, Command::SetClusterVersion(op));
}

fn policy_key() -> String {
    format!("{KEY_POLICY_PREFIX}all")
}

fn put_policy() -> Command {
    Command::Put(PutOp::new(policy_key(), r#"{"prefix":"a/","history":{}}"#))
}

/// A store at version 0.`minor` that has a policy with a history for `a/`.
fn machine_at(minor: u16) -> Machine {
    let mut machine = Machine::new();
    set_version(&mut machine, minor, false);
    commit(&mut machine, put_policy());
    machine
}

/// Writes `a/key` with a message, and expects it to have this `mod_revision`.
fn checked_write(mod_revision: i64) -> Proposal {
    let expectation = Expectation {
        mod_revisions: vec![mod_revision],
        unchanged: None,
        message: Some("why".into()),
    };
    let txn = TxnOp {
        success: vec![Op::Put(PutOp::new("a/key", "value"))],
        ..TxnOp::default()
    };
    Proposal {
        keys: Some(Box::new(KeysOp::Expect(expectation))),
        ..Proposal::new(Command::Txn(txn))
    }
}

#[test]
fn each_rule_begins_with_the_release_that_introduced_it() {
    let first = |is_on: fn(Rules) -> bool| (1..9).find(|minor| is_on(Rules::at(version(*minor))));
    assert_eq!(first(|rules| rules.allows_imports), Some(2));
    assert_eq!(first(|rules| rules.sets_first_passwords), Some(3));
    assert_eq!(first(|rules| rules.limits_txn_reads), Some(4));
    assert_eq!(first(|rules| rules.protects_policies), Some(5));
    assert_eq!(first(|rules| rules.keeps_key_history), Some(5));
    assert_eq!(first(|rules| rules.skips_revisions), Some(5));
    assert_eq!(first(|rules| rules.keeps_messages), Some(6));
    assert_eq!(first(|rules| rules.evicts), Some(6));
}

#[test]
fn no_import_begins_at_0_1() {
    let step = ImportStep::Begin {
        source_id: 1,
        base_revision: 9,
    };
    let begin = Proposal::internal(Command::Import(ImportOp { session: 1, step }));
    assert!(!apply(&mut machine_at(1), begin.clone()));
    assert!(apply(&mut machine_at(2), begin));
}

#[test]
fn a_writer_of_the_config_may_change_a_policy_before_0_5() {
    let (name, role) = (|| "ann".to_owned(), || "writer".to_owned());
    let root = || "root".to_owned();
    let permission = Permission {
        access: Access::Write,
        range: KeyRange::all(),
    };
    let setup = [
        AuthOp::AddUser {
            name: root(),
            hash: None,
        },
        AuthOp::GrantRole {
            user: root(),
            role: root(),
        },
        AuthOp::AddUser {
            name: name(),
            hash: None,
        },
        AuthOp::AddRole { name: role() },
        AuthOp::GrantPermission {
            role: role(),
            permission,
        },
        AuthOp::GrantRole {
            user: name(),
            role: role(),
        },
        AuthOp::Enable {
            key: TokenKey([1; 32]),
        },
    ];
    for (minor, is_allowed) in [(4, true), (5, false)] {
        let mut machine = machine_at(minor);
        for op in setup.clone() {
            commit(&mut machine, Command::Auth(op));
        }
        let delete = Command::Delete(DeleteOp::new(KeyRange::key(policy_key())));
        for command in [put_policy(), delete] {
            let proposal = Proposal {
                caller: Caller::certified("ann"),
                ..Proposal::new(command)
            };
            assert_eq!(apply(&mut machine, proposal), is_allowed);
        }
    }
}

#[test]
fn there_is_no_key_history_and_no_expectation_before_0_5() {
    let versions = |machine: &Machine| machine.image().key_history().versions().count();
    let mut old = machine_at(4);
    assert!(apply(&mut old, checked_write(99)));
    assert_eq!(versions(&old), 0);

    let mut new = machine_at(5);
    assert!(!apply(&mut new, checked_write(99)));
    assert!(apply(&mut new, checked_write(0)));
    assert_ne!(versions(&new), 0);
    set_version(&mut new, 4, true);
    assert_eq!(versions(&new), 0);
}

#[test]
fn there_are_no_messages_before_0_6() {
    let has_message = |machine: &Machine| {
        let image = machine.image();
        let mut versions = image.key_history().versions();
        versions.any(|(_, version)| version.message.is_some())
    };
    let [mut old, mut new] = [5, 6].map(machine_at);
    assert!(apply(&mut old, checked_write(0)) && apply(&mut new, checked_write(0)));
    assert!(!has_message(&old) && has_message(&new));
    set_version(&mut new, 5, true);
    assert!(!has_message(&new));
}
