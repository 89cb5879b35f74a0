//! Pins the digests that a fixed log produces.
//!
//! Members with different builds apply the same entries. If one build behaves differently, the
//! states diverge and the corruption check fails. A change that alters these digests must therefore
//! be gated on the cluster version. If only the digest format changed, record the new digests here
//! along with the new `FORMAT`.

use model::{CONFIG_PREFIX, ConfigRevision, Version};
use store_mvcc::{
    Access, AuthOp, Caller, Command, Compare, CompareResult, CompareTarget, DeleteOp, GrantOp,
    KeepAliveOp, KeyRange, Machine, Op, PasswordHash, Permission, Proposal, PutOp, SetVersionOp,
    TickOp, TokenKey, TxnOp,
};

use super::digest::Digest;
use crate::state_machine::State;

#[test]
fn a_fixed_log_produces_the_same_state_in_every_build() {
    let mut machine = Machine::new();
    let phases = [leases, transactions, compares, config, permissions, history];
    // One digest per phase, so that the first mismatch shows where to look.
    let digests = phases.map(|phase| {
        phase(&mut machine);
        let state = State {
            image: machine.image(),
            ..State::empty()
        };
        Digest::of(&state, || Ok(())).unwrap().to_string()
    });
    assert_eq!(
        digests,
        [
            "7b8a48bd of 547522 bytes",
            "493a90af of 547643 bytes",
            "c0ee5124 of 549330 bytes",
            "764e4075 of 549420 bytes",
            "c08569f6 of 549569 bytes",
            "af492158 of 4196 bytes"
        ]
    );
}

/// Applies a proposal, and checks whether it succeeds.
fn apply(machine: &mut Machine, succeeds: bool, proposal: Proposal) {
    let result = machine.apply(&proposal).result;
    assert_eq!(
        result.is_ok(),
        succeeds,
        "{:?}: {result:?}",
        proposal.command
    );
}

fn accepted(machine: &mut Machine, command: Command) {
    apply(machine, true, Proposal::internal(command));
}

fn rejected(machine: &mut Machine, command: Command) {
    apply(machine, false, Proposal::internal(command));
}

fn put(key: impl Into<Vec<u8>>) -> PutOp {
    PutOp::new(key.into(), "v")
}

fn delete(key: &'static str, end: &'static str) -> DeleteOp {
    DeleteOp::new(KeyRange::from_etcd(key.into(), end.into()))
}

fn txn(success: Vec<Op>, failure: Vec<Op>) -> TxnOp {
    TxnOp {
        success,
        failure,
        ..TxnOp::default()
    }
}

fn grant(id: i64, ttl: i64, age_ms: u64) -> Command {
    Command::Grant(GrantOp { id, ttl, age_ms })
}

fn tick(machine: &mut Machine, advance_ms: u64) {
    let from_ms = machine.image().meta().lease_clock_ms;
    let term = 0;
    let tick = TickOp {
        from_ms,
        advance_ms,
        term,
    };
    accepted(machine, Command::Tick(tick));
}

/// How far the clock advances, and how many leases and keys expire in one tick.
fn leases(machine: &mut Machine) {
    tick(machine, 5_000);
    for (lease, keys) in [(1, 0..9_999), (2, 9_999..10_000), (3, 10_000..10_001)] {
        accepted(machine, grant(lease, 1, 0));
        for key in keys {
            let put = put(format!("leased/{key}"));
            accepted(machine, Command::Put(PutOp { lease, ..put }));
        }
    }
    tick(machine, 1_000);
    (4..=1_004).for_each(|lease| accepted(machine, grant(lease, 1, 0)));
    tick(machine, 1_000);
    rejected(machine, grant(1_004, 1, 0));
    accepted(machine, grant(2_000, 60, 5_000));
    accepted(machine, grant(2_001, -1, 500));
    let (ids, age_ms) = (vec![1_003, 2_000, 7], 700);
    accepted(machine, Command::KeepAlive(KeepAliveOp { ids, age_ms }));
    accepted(machine, Command::Revoke { lease: 2_000 });
    rejected(machine, Command::Revoke { lease: 2_000 });
}

/// Which transactions are rejected for duplicate keys, and what the others write.
fn transactions(machine: &mut Machine) {
    let put = |key: &'static str| Op::Put(put(key));
    let delete = |key, end| Op::Delete(delete(key, end));
    let nested = |success, failure| Op::Txn(Box::new(txn(success, failure)));
    for (ops, succeeds) in [
        (vec![put("a"), put("a")], false),
        (vec![put("a"), delete("b", "c")], true),
        (vec![put("b"), delete("b", "c")], false),
        (vec![delete("a", "\0"), delete("b", "c")], true),
        (vec![delete("a", "\0"), put("c")], false),
        (vec![nested(vec![put("a")], vec![put("a")])], true),
        (vec![nested(vec![], vec![put("a")]), put("a")], false),
        (vec![nested(vec![put("c")], vec![]), delete("c", "")], false),
        (
            vec![put("c"), nested(vec![put("d"), delete("a", "")], vec![])],
            true,
        ),
    ] {
        let txn = Command::Txn(txn(ops, vec![put("never")]));
        apply(machine, succeeds, Proposal::internal(txn));
    }
    let kept = PutOp {
        ignore_value: true,
        ..PutOp::new("c", "")
    };
    accepted(machine, Command::Put(kept.clone()));
    let key = "missing".into();
    rejected(machine, Command::Put(PutOp { key, ..kept }));
}

/// Which branch each compare selects, for an existing key, a missing key and a range.
fn compares(machine: &mut Machine) {
    let written = machine.image().get(b"c").unwrap().mod_revision;
    let targets = [
        CompareTarget::Version(1),
        CompareTarget::Create(0),
        CompareTarget::Mod(written),
        CompareTarget::Value("v".into()),
        CompareTarget::Lease(0),
    ];
    let results = [
        CompareResult::Equal,
        CompareResult::NotEqual,
        CompareResult::Greater,
        CompareResult::Less,
    ];
    let ranges = [("c", ""), ("missing", ""), ("c", "e")];
    let all = ranges.iter().flat_map(|(key, end)| {
        let range = KeyRange::from_etcd((*key).into(), (*end).into());
        let cases = targets
            .iter()
            .flat_map(|target| results.map(|result| (target, result)));
        cases.map(move |(target, result)| Compare {
            range: range.clone(),
            result,
            target: target.clone(),
        })
    });
    for (index, compare) in all.enumerate() {
        let response = |text: &'static str| Op::Put(PutOp::new(format!("answer/{index}"), text));
        let txn = TxnOp {
            compares: vec![compare],
            ..txn(vec![response("yes")], vec![response("no")])
        };
        accepted(machine, Command::Txn(txn));
    }
}

/// The config guard, and cluster version changes.
fn config(machine: &mut Machine) {
    let config = || Command::Put(put(format!("{CONFIG_PREFIX}clusters/a")));
    rejected(machine, config());
    for (guard, succeeds) in [(0, true), (0, false), (1, true)] {
        let proposal = Proposal {
            config_guard: Some(ConfigRevision(guard)),
            ..Proposal::internal(config())
        };
        apply(machine, succeeds, proposal);
    }
    for (minor, downgrade, succeeds) in [
        (2, false, true),
        (1, false, false),
        (1, true, true),
        (2, false, false),
        (1, false, true),
    ] {
        let version = Version { major: 0, minor };
        let step = Command::SetClusterVersion(SetVersionOp { version, downgrade });
        apply(machine, succeeds, Proposal::internal(step));
    }
}

/// Permission checks.
fn permissions(machine: &mut Machine) {
    let hash = || PasswordHash("hash".to_owned());
    let add = |name: &str| AuthOp::AddUser {
        name: name.to_owned(),
        hash: Some(hash()),
    };
    let grant_role = |user: &str, role: &str| AuthOp::GrantRole {
        user: user.to_owned(),
        role: role.to_owned(),
    };
    let role = || "writer".to_owned();
    let permission = Permission {
        access: Access::Write,
        range: KeyRange::prefix("w/"),
    };
    let key = TokenKey([1; 32]);
    rejected(machine, Command::Auth(AuthOp::Enable { key }));
    for op in [
        add("root"),
        grant_role("root", "root"),
        add("u"),
        AuthOp::AddRole { name: role() },
        grant_role("u", "writer"),
        AuthOp::GrantPermission {
            role: role(),
            permission,
        },
        AuthOp::Enable { key },
    ] {
        accepted(machine, Command::Auth(op));
    }
    let revision = machine.image().auth().revision();
    let name = "u".to_owned();
    let caller = Caller::User { name, revision };
    let by_user = |machine: &mut Machine, command, succeeds| {
        let caller = caller.clone();
        let proposal = Proposal {
            caller,
            ..Proposal::new(command)
        };
        apply(machine, succeeds, proposal);
    };
    let leased = |key: &str, lease| Command::Put(PutOp { lease, ..put(key) });
    by_user(machine, leased("w/1", 0), true);
    by_user(machine, leased("x", 0), false);
    by_user(machine, grant(3_000, 60, 0), true);
    by_user(machine, leased("w/2", 3_000), true);
    accepted(machine, leased("x", 3_000));
    by_user(machine, leased("w/3", 3_000), false);
    by_user(machine, Command::Revoke { lease: 3_000 }, false);
    by_user(machine, Command::Compact { revision: 9 }, false);
    let (name, hash) = ("u".to_owned(), hash());
    accepted(
        machine,
        Command::Auth(AuthOp::ChangePassword { name, hash }),
    );
    by_user(machine, leased("w/1", 0), false);
    accepted(machine, Command::Auth(AuthOp::Disable));
}

/// Compaction.
fn history(machine: &mut Machine) {
    let newest = |machine: &Machine| machine.image().revision();
    for _ in 0..200 {
        accepted(machine, Command::Put(put("hot")));
    }
    accepted(machine, Command::Delete(delete("hot", "")));
    accepted(machine, Command::Delete(delete("never", "")));
    let revision = newest(machine) - 100;
    rejected(
        machine,
        Command::Compact {
            revision: newest(machine) + 1,
        },
    );
    accepted(machine, Command::Compact { revision });
    rejected(machine, Command::Compact { revision });
    accepted(machine, Command::Put(put("hot")));
}
