//! The guard and the list of failures agree with a rendering of the whole prefix.

use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use store_mvcc::{
    Auth, Caller, Command, DeleteOp, GrantOp, Image, KeyRange, Machine, Op, Permission, Proposal,
    PutOp, Role, TokenKey, TxnOp, User,
};

use super::failures::FailedReads;
use super::guard::{DocumentGuard, Hidden};
use super::{Defect, Document, size_of_key};
use crate::limits::KEY_DOCUMENT_BYTES_MAX;

const SHOP: Bytes = Bytes::from_static(b"shop/");
const LEASE: i64 = 0xa;

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    Command::Put(PutOp::new(key, value))
}

fn apply(machine: &mut Machine, command: Command) {
    let proposal = Proposal {
        config_guard: Some(machine.image().config_revision()),
        ..Proposal::internal(command)
    };
    machine.apply(&proposal).result.unwrap();
}

/// A store in which a Service reads `shop/`. Here, the value of a Service is its prefix.
fn shop() -> (Machine, DocumentGuard) {
    let mut machine = Machine::new();
    apply(
        &mut machine,
        put("/skein/config/default/Service/shop", SHOP),
    );
    let guard = DocumentGuard::new(Box::new(|_, value| String::from_utf8(value.into()).ok()));
    (machine, guard)
}

fn defect(image: &Image) -> Option<Defect> {
    let range = KeyRange::prefix(SHOP);
    if image.live(&range).map(size_of_key).sum::<usize>() > KEY_DOCUMENT_BYTES_MAX {
        return Some(Defect::TooLarge);
    }
    let document = Document::new(image, &SHOP, None);
    document.render(image.live(&range)).err()
}

fn random_command(rng: &mut SmallRng, large: &Bytes) -> Command {
    let mut ops = Vec::new();
    for _ in 0..rng.random_range(1..4) {
        let mut key = b"shop/".to_vec();
        let deep = "d/".repeat(31);
        let parts: [&[u8]; 8] = [
            b"a",
            b"a/",
            b"b",
            b"b/",
            b"/",
            b"-",
            b"\xff",
            deep.as_bytes(),
        ];
        for _ in 0..rng.random_range(0..4) {
            key.extend(parts[rng.random_range(0..parts.len())]);
        }
        let value = match rng.random_range(0..12) {
            0 => Bytes::from_static(b"\xff"),
            1 | 2 => {
                // Such a key counts towards the size, but is not rendered, which would take long.
                key.push(0xff);
                large.clone()
            }
            3..6 => Bytes::new(),
            _ => "1".into(),
        };
        let lease = if rng.random_ratio(1, 6) { LEASE } else { 0 };
        ops.push(match rng.random_range(0..4) {
            0 => Op::Delete(DeleteOp::new(KeyRange::key(key))),
            _ => Op::Put(PutOp {
                lease,
                ..PutOp::new(key, value)
            }),
        });
    }
    Command::Txn(TxnOp {
        success: ops,
        ..TxnOp::default()
    })
}

#[test]
fn a_write_is_refused_exactly_if_it_breaks_a_readable_document() {
    let (mut refused, mut too_large, mut passed_while_broken) = (0, 0, 0);
    for seed in 0..150 {
        // Copying large values takes long, so few seeds have them.
        let large = Bytes::from(vec![b'1'; if seed < 3 { 6 << 20 } else { 2 }]);
        let (mut rng, (mut machine, guard)) = (SmallRng::seed_from_u64(seed), shop());
        let (id, ttl, age_ms) = (LEASE, 60, 0);
        apply(&mut machine, Command::Grant(GrantOp { id, ttl, age_ms }));
        for _ in 0..60 {
            let (command, before) = (random_command(&mut rng, &large), machine.image());
            if command.validate(usize::MAX).is_err() {
                continue;
            }
            let mut trial = Machine::from_image(before.clone());
            apply(&mut trial, command.clone());
            let (was, is) = (defect(&before), defect(&trial.image()));
            let checked = guard.check(&before, &Caller::Internal, &command, Hidden::Protect);
            let breaks = was.is_none() && is.is_some();
            assert_eq!(checked.is_err(), breaks, "seed {seed}: {is:?}");
            refused += usize::from(breaks);
            too_large += usize::from(breaks && is == Some(Defect::TooLarge));
            passed_while_broken += usize::from(was.is_some());
            if !breaks || rng.random_ratio(1, 50) {
                machine = trial;
            }
            if rng.random_ratio(1, 20) {
                let revision = machine.image().revision();
                machine.apply(&Proposal::internal(Command::Compact { revision }));
            }
        }
    }
    assert!(refused > 500 && too_large > 0 && passed_while_broken > 500);
}

#[test]
fn only_the_keys_of_a_current_service_are_checked() {
    let (mut machine, guard) = shop();
    let needs_check = |machine: &Machine, key| guard.needs_check(&machine.image(), &put(key, ""));
    assert!(needs_check(&machine, "shop/a") && !needs_check(&machine, "shopping/a"));
    for (prefix, overlaps) in [("", true), ("sh", true), ("shop/a", true), ("shop0", false)] {
        assert_eq!(guard.overlaps(&machine.image(), &prefix.into()), overlaps);
    }
    let moved = put("/skein/config/default/Service/shop", "shopping/");
    apply(&mut machine, moved);
    assert!(!needs_check(&machine, "shop/a") && needs_check(&machine, "shopping/a"));
}

#[test]
fn a_refusal_names_no_key_that_the_caller_may_not_read() {
    let (mut machine, guard) = shop();
    apply(&mut machine, put("shop/db", "1"));
    apply(&mut machine, put("shop/flags/secret", "1"));
    let grant = |range| Permission {
        access: store_mvcc::Access::ReadWrite,
        range,
    };
    let ranges = [KeyRange::prefix("shop/db/"), KeyRange::key("shop/flags")];
    let mut auth = Auth::new(Some(TokenKey([0; 32])), 1);
    auth.put_role("app", Role::new(ranges.map(grant)));
    let user = User {
        roles: ["app".to_owned()].into(),
        ..User::default()
    };
    auth.put_user("ann", user);
    let (image, ann) = (machine.image().with_auth(auth), Caller::certified("ann"));
    for (key, hidden) in [("shop/db/host", "shop/db"), ("shop/flags", "secret")] {
        let check = |mode| guard.check(&image, &ann, &put(key, "1"), mode);
        assert!(
            !check(Hidden::Protect)
                .unwrap_err()
                .message()
                .contains(hidden)
        );
        check(Hidden::Skip).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_document_is_listed_while_programs_fail_to_read_it() {
    let (mut machine, failures) = (Machine::new(), FailedReads::default());
    apply(&mut machine, put("shop/db", "1"));
    apply(&mut machine, put("shop/db/host", "1"));
    let broken = machine.image();
    let read = |is_program| failures.record(&SHOP, None, &defect(&broken).unwrap(), is_program);
    for _ in 0..5 {
        assert_eq!(failures.unreadable(&broken), []);
        read(false);
    }
    let error = &failures.unreadable(&broken)[0].error;
    assert!(error.cause.contains("`shop/db`"));
    assert_eq!(error.remedy, "delete one of them");
    tokio::time::advance(Duration::from_mins(6)).await;
    assert_eq!(failures.unreadable(&broken), []);

    read(true);
    for number in 0..100 {
        failures.record(&format!("{number}/").into(), None, &Defect::TooLarge, false);
    }
    assert_eq!(failures.unreadable(&broken).len(), 1);
    let delete = Command::Delete(DeleteOp::new(KeyRange::key("shop/db/host")));
    apply(&mut machine, delete);
    assert_eq!(failures.unreadable(&machine.image()), []);
}
