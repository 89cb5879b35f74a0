//! Imports of one machine's data into another. The source is the model: after the cut-over, every
//! read and watch of the target either agrees with it or is refused as compacted.

#![cfg(test)]

use bytes::Bytes;
use model::ConfigRevision;
use proptest::prelude::*;
use store_mvcc::{
    Access, AuthOp, Command, CommandError, DeleteOp, GrantOp, Image, ImageBuilder, Import,
    ImportError, ImportOp, ImportStep, ImportedChanges, ImportedLease, ImportedRole, ImportedUser,
    KeepAliveOp, KeyRange, KeyValue, Machine, Op, PasswordHash, Permission, Proposal, PutOp,
    RangeOp, SetVersionOp, SharedKeyValue, TickOp, TxnOp,
};

const SESSION: u64 = 7;
const CONFIG_KEY: &str = "/skein/config/default/Cluster/web";

fn run(machine: &mut Machine, command: Command) -> Result<(), CommandError> {
    let before = machine.image();
    let outcome = machine.apply(&Proposal {
        config_guard: Some(before.config_revision()),
        ..Proposal::internal(command)
    });
    if outcome.result.is_err() {
        assert_eq!(machine.image(), before, "an error changes nothing");
    }
    outcome.result.map(drop)
}

fn step_as(machine: &mut Machine, session: u64, step: ImportStep) -> Result<(), CommandError> {
    run(machine, Command::Import(ImportOp { session, step }))
}

/// Applies a step twice, as after a lost response, and checks that the result can be stored.
fn step(machine: &mut Machine, step: ImportStep) {
    step_as(machine, SESSION, step.clone()).unwrap();
    let once = machine.image();
    step_as(machine, SESSION, step).unwrap();
    assert_eq!(machine.image(), once);
    assert_eq!(rebuilt(&once), once);
}

/// Rebuilds an image as the backend does, from key-values that are stored under their ids.
fn rebuilt(image: &Image) -> Image {
    let builder = |image: &Image| {
        let mut kvs: Vec<_> = image.key_values().cloned().collect();
        kvs.sort_by_key(|kv| kv.id());
        assert!(kvs.is_sorted_by(|left, right| left.id() < right.id()));
        let mut builder = ImageBuilder::new(image.meta());
        kvs.into_iter().for_each(|kv| builder.push(kv).unwrap());
        (image.leases()).for_each(|lease| builder.push_lease(*lease).unwrap());
        builder.set_auth(image.auth().clone());
        builder
    };
    let import = |it: &Import| Import::rebuild(it.meta(), builder(it.copy())).unwrap();
    let rebuilt = builder(image).finish().unwrap();
    rebuilt.with_import(image.import().map(import))
}

/// A store with `writes` revisions of its own.
fn target(writes: usize) -> Machine {
    let mut machine = Machine::new();
    let (version, downgrade) = (model::Version { major: 0, minor: 2 }, false);
    let set_version = Command::SetClusterVersion(SetVersionOp { version, downgrade });
    run(&mut machine, set_version).unwrap();
    for n in 0..writes {
        let put = PutOp::new(format!("{CONFIG_KEY}{}", n % 3), n.to_string());
        run(&mut machine, Command::Put(put)).unwrap();
    }
    machine
}

fn begin(base_revision: i64) -> ImportStep {
    ImportStep::Begin {
        source_id: 1,
        base_revision,
    }
}

fn created(key: &'static str, revision: i64) -> KeyValue {
    KeyValue {
        key: key.into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        ..KeyValue::default()
    }
}

fn changes(after: i64, events: Vec<KeyValue>, through: i64) -> ImportStep {
    ImportStep::Changes(ImportedChanges {
        after,
        events,
        through,
    })
}

fn lease(id: i64, ttl: i64, remaining: i64) -> ImportStep {
    ImportStep::Leases {
        leases: vec![ImportedLease { id, ttl, remaining }],
        removed: Vec::new(),
    }
}

fn grant(id: i64) -> Command {
    let (ttl, age_ms) = (1, 0);
    Command::Grant(GrantOp { id, ttl, age_ms })
}

fn tick(machine: &mut Machine) -> Result<(), CommandError> {
    let tick = TickOp {
        from_ms: machine.image().meta().lease_clock_ms,
        advance_ms: 1_000,
        term: 0,
    };
    run(machine, Command::Tick(tick))
}

/// What clients see of the key-values outside `/skein/`.
fn outside<'a>(kvs: impl IntoIterator<Item = &'a SharedKeyValue>) -> Vec<KeyValue> {
    let kvs = kvs
        .into_iter()
        .filter(|kv| !kv.key().starts_with(b"/skein/"));
    let without_sub = |kv: &SharedKeyValue| KeyValue {
        sub: 0,
        ..kv.unpack()
    };
    kvs.map(without_sub).collect()
}

fn read_at(image: &Image, revision: i64) -> Option<Vec<KeyValue>> {
    let op = RangeOp {
        revision,
        ..RangeOp::new(KeyRange::all())
    };
    Some(outside(&image.range(&op).ok()?.kvs))
}

fn watch_from(image: &Image, revision: i64) -> Option<Vec<KeyValue>> {
    let changes = image.changes_since(revision).ok()?;
    Some(outside(changes.flat_map(|it| &it.events).map(|it| &it.kv)))
}

/// A write of several keys on both sides of `/skein/`, or of one that is not imported.
fn source_write() -> impl Strategy<Value = Command> {
    let keys = proptest::sample::subsequence(vec!["/a", "/b", "/skein/x", "y", "z"], 1..4);
    (keys, any::<u8>()).prop_map(|(keys, bits)| {
        let op = |(index, key): (usize, &'static str)| match (bits >> (2 * index)) & 3 {
            0 => Op::Delete(DeleteOp::new(KeyRange::key(key))),
            _ => Op::Put(PutOp::new(key, vec![bits])),
        };
        Command::Txn(TxnOp {
            success: keys.into_iter().enumerate().map(op).collect(),
            ..TxnOp::default()
        })
    })
}

/// Imports `source` in steps of `batch` keys or events, which splits revisions.
fn copy(target: &mut Machine, source: &Image, base: i64, batch: usize, compacts: bool) {
    step(target, begin(base));
    for kvs in read_at(source, base).unwrap().chunks(batch) {
        step(target, ImportStep::Keys(kvs.to_vec()));
    }
    let events = watch_from(source, base + 1).unwrap();
    let mut after = base;
    for (index, some) in events.chunks(batch).enumerate() {
        let next = events.get((index + 1) * batch);
        let through = next.map_or_else(|| source.revision(), |next| next.mod_revision - 1);
        step(target, changes(after, some.to_vec(), through));
        after = through;
        if compacts && index == 2 && through > base + 1 {
            run(target, Command::Compact { revision: through }).unwrap();
        }
    }
    let revision = source.revision();
    step(target, changes(after, Vec::new(), revision));
    step(target, ImportStep::Finish { revision });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn reads_and_watches_agree_with_the_source_or_are_compacted(
        writes in proptest::collection::vec(source_write(), 0..25),
        base in any::<proptest::sample::Index>(),
        own_writes in 0..30_usize,
        batch in 1..6_usize,
        compacts: bool,
    ) {
        let mut source = Machine::new();
        writes.into_iter().for_each(|write| run(&mut source, write).unwrap());
        let source = source.image();
        let last = source.revision();
        let base = 1 + i64::try_from(base.index(usize::try_from(last).unwrap())).unwrap();
        let mut machine = target(own_writes);
        let before = machine.image();
        copy(&mut machine, &source, base, batch, compacts);
        let after = machine.image();

        prop_assert_eq!(after.revision(), last.max(before.revision() + 1) + 1);
        prop_assert_eq!(read_at(&after, 0), read_at(&source, 0));
        prop_assert!(watch_from(&after, before.revision() + 1).is_none());
        let oldest = (base + 1).max(before.revision() + 2);
        for revision in 1..=after.revision() {
            let (events, keys) = (watch_from(&after, revision), read_at(&after, revision));
            prop_assert_eq!(events.is_some(), keys.is_some());
            prop_assert!(events.is_some() || revision < oldest || compacts);
            if events.is_some() {
                prop_assert_eq!(events, watch_from(&source, revision));
                prop_assert_eq!(keys, read_at(&source, revision.min(last)));
            }
        }
        prop_assert_eq!(after.config_revision(), before.config_revision());
        for kv in before.live(&KeyRange::all()) {
            let kept = after.get(kv.key()).unwrap().unpack();
            prop_assert_eq!(KeyValue { sub: kv.sub, ..kept }, kv.unpack());
        }

        run(&mut machine, Command::Delete(DeleteOp::new(KeyRange::all()))).unwrap();
        let revision = machine.image().revision();
        run(&mut machine, Command::Compact { revision }).unwrap();
        prop_assert_eq!(rebuilt(&machine.image()), machine.image());
    }
}

#[test]
fn the_store_is_closed_during_an_import_and_unchanged_after_an_abort() {
    let mut machine = target(2);
    run(&mut machine, grant(1)).unwrap();
    let before = machine.image();
    step(&mut machine, begin(9));
    step(&mut machine, ImportStep::Keys(vec![created("a", 4)]));
    let downgrade = SetVersionOp {
        version: model::Version::FIRST,
        downgrade: true,
    };
    for command in [
        Command::Put(PutOp::new("b", "")),
        Command::Put(PutOp::new(CONFIG_KEY, "")),
        Command::Revoke { lease: 1 },
        Command::Auth(AuthOp::AddRole { name: "r".into() }),
        Command::SetClusterVersion(downgrade),
        grant(2),
    ] {
        assert_eq!(run(&mut machine, command), Err(CommandError::Importing));
    }
    assert_eq!(tick(&mut machine), Err(CommandError::Importing));
    let compact = Proposal::new(Command::Compact { revision: 2 });
    assert_eq!(machine.apply(&compact).result, Err(CommandError::Importing));
    let (ids, age_ms) = (vec![1], 0);
    run(
        &mut machine,
        Command::KeepAlive(KeepAliveOp { ids, age_ms }),
    )
    .unwrap();

    let image = machine.image();
    assert!(image.resident_bytes() > before.resident_bytes());
    for (prefix, is_readable) in [("a", false), ("/", false), ("", false), ("/skein/", true)] {
        let range = RangeOp::new(KeyRange::prefix(prefix));
        assert_eq!(image.range(&range).is_ok(), is_readable, "{prefix}");
        let txn = TxnOp {
            failure: vec![Op::Range(range)],
            ..TxnOp::default()
        };
        assert_eq!(image.read_txn(&txn).is_ok(), is_readable, "{prefix}");
    }
    step_as(&mut machine, 0, ImportStep::Abort).unwrap();
    assert_eq!(machine.image(), before);
}

#[test]
fn only_the_newest_session_continues_and_only_an_empty_store_begins() {
    let ended = Err(ImportError::SessionEnded.into());
    let resume = |source_id| ImportStep::Resume { source_id };
    assert!(step_as(&mut Machine::new(), 1, begin(9)).is_err(), "0.1");
    let mut machine = target(1);
    assert_eq!(step_as(&mut machine, 1, resume(1)), ended);
    step_as(&mut machine, 1, begin(5)).unwrap();
    step_as(&mut machine, 1, ImportStep::Keys(vec![created("old", 2)])).unwrap();
    step_as(&mut machine, 2, begin(9)).unwrap();
    step_as(&mut machine, 2, ImportStep::Keys(vec![created("a\n", 2)])).unwrap();
    let other = step_as(&mut machine, SESSION, resume(2));
    assert_eq!(other, Err(ImportError::OtherSource.into()));
    step(&mut machine, resume(1));
    let finish = || ImportStep::Finish { revision: 9 };
    assert_eq!(step_as(&mut machine, 2, finish()), ended);
    step(&mut machine, finish());
    assert_eq!(step_as(&mut machine, 2, finish()), ended);
    assert_eq!(read_at(&machine.image(), 0).unwrap(), [created("a\n", 2)]);
    let refused = step_as(&mut machine, 3, begin(9));
    assert_eq!(refused, Err(ImportError::NotEmpty("a\\n".into()).into()));

    let delete = DeleteOp::new(KeyRange::prefix("a"));
    run(&mut machine, Command::Delete(delete)).unwrap();
    step_as(&mut machine, 3, begin(9)).unwrap();
    step_as(&mut machine, 3, finish()).unwrap();
    let image = machine.image();
    assert_eq!(image.finished_import().unwrap().session, 3);
    assert_eq!(image.config_revision(), ConfigRevision(1));
    assert_eq!(rebuilt(&image), image);
}

#[test]
fn steps_that_do_not_fit_the_copy_are_rejected() {
    let mut machine = target(0);
    step(&mut machine, begin(9));
    step(&mut machine, ImportStep::Keys(vec![created("a", 4)]));
    let keys = |kvs: &[KeyValue]| ImportStep::Keys(kvs.to_vec());
    let event = |kv| changes(9, vec![kv], 10);
    let written = |key, version| KeyValue {
        create_revision: 4,
        version,
        ..created(key, 10)
    };
    for (wrong, problem) in [
        (keys(&[created("c", 2), created("b", 2)]), "ascending"),
        (keys(&[created("b", 10)]), "impossible"),
        (keys(&[created("", 2)]), "empty"),
        (keys(&[created(CONFIG_KEY, 2)]), "reserved"),
        (event(created(CONFIG_KEY, 10)), "reserved"),
        (event(created("a", 10)), "gap"),
        (event(written("a", 3)), "gap"),
        (event(written("b", 2)), "gap"),
        (event(written("b", 0)), "gap"),
        (event(created("b", 12)), "out of order"),
        (changes(10, Vec::new(), 11), "the copy is at 9"),
        (changes(9, vec![created("b", 10)], i64::MAX), "out of order"),
        (lease(1, i64::MAX, 1), "TTL"),
        (ImportStep::Finish { revision: 10 }, "not at the end"),
    ] {
        let error = step_as(&mut machine, SESSION, wrong).unwrap_err();
        assert!(error.to_string().contains(problem), "{problem}: {error}");
    }
    step(&mut machine, changes(9, vec![written("a", 2)], 9));
    for wrong in [keys(&[]), ImportStep::Finish { revision: 9 }] {
        assert!(step_as(&mut machine, SESSION, wrong).is_err());
    }

    let revision = 1_000_000_000;
    step(&mut machine, changes(9, Vec::new(), revision));
    step(&mut machine, ImportStep::Finish { revision });
    assert_eq!(machine.image().compact_revision(), revision + 1);
    assert_eq!(read_at(&machine.image(), 0).unwrap(), [written("a", 2)]);
}

#[test]
fn leases_keep_their_ids_and_count_from_the_cut_over() {
    let mut machine = target(0);
    tick(&mut machine).unwrap();
    run(&mut machine, grant(1)).unwrap();
    step(&mut machine, begin(9));
    let leased = KeyValue {
        lease: 2,
        ..created("a", 4)
    };
    step(&mut machine, ImportStep::Keys(vec![leased]));
    let finish = || ImportStep::Finish { revision: 9 };
    let error = step_as(&mut machine, SESSION, finish()).unwrap_err();
    assert!(error.to_string().contains("lease 2"), "{error}");
    let taken = step_as(&mut machine, SESSION, lease(1, 5, 5));
    assert_eq!(taken, Err(ImportError::Exists("lease 1".into()).into()));
    for added in [
        lease(2, 2, 0),
        lease(3, 900, 5),
        lease(4, 900, 700),
        lease(5, 9, 9),
    ] {
        step(&mut machine, added);
    }
    let (leases, removed) = (Vec::new(), vec![5]);
    step(&mut machine, ImportStep::Leases { leases, removed });
    step(&mut machine, finish());

    let image = machine.image();
    let remaining = image.leases().map(|it| (it.id, it.remaining_ms(1_000)));
    let expected = [(1, 1_000), (2, 2_000), (3, 60_000), (4, 700_000)];
    assert_eq!(remaining.collect::<Vec<_>>(), expected);
    assert!(image.lease_keys(2).eq([&Bytes::from("a")]));
    for is_alive in [true, false] {
        tick(&mut machine).unwrap();
        assert_eq!(machine.image().get(b"a").is_some(), is_alive);
    }
}

#[test]
fn accounts_are_added_at_the_cut_over_and_replace_none() {
    let mut machine = target(0);
    let (name, hash) = ("root".to_owned(), None);
    run(&mut machine, Command::Auth(AuthOp::AddUser { name, hash })).unwrap();
    step(&mut machine, begin(9));
    let permission = Permission {
        access: Access::Read,
        range: KeyRange::prefix("a"),
    };
    let accounts = |user: &str, role: &str| ImportStep::Accounts {
        roles: vec![ImportedRole {
            name: "reader".into(),
            permissions: vec![permission.clone()],
        }],
        users: vec![ImportedUser {
            name: user.into(),
            roles: vec![role.into()],
        }],
    };
    for wrong in [accounts("root", "reader"), accounts("ann", "unknown")] {
        assert!(step_as(&mut machine, SESSION, wrong).is_err());
    }
    step(&mut machine, accounts("bob", "reader"));
    step(&mut machine, accounts("ann", "reader"));
    assert!(machine.image().auth().user("ann").is_none());
    step(&mut machine, ImportStep::Finish { revision: 9 });

    let (name, hash) = ("ann".to_owned(), PasswordHash("new".into()));
    let change = AuthOp::ChangePassword { name, hash };
    run(&mut machine, Command::Auth(change)).unwrap();
    let image = machine.image();
    let auth = image.auth();
    assert!(auth.users().map(|(name, _)| name).eq(["ann", "root"]));
    assert_eq!(
        auth.user("ann").unwrap().password_hash.as_deref(),
        Some("new")
    );
    assert_eq!(auth.role("reader").unwrap().permissions(), [permission]);
    assert!(!auth.is_enabled());
}
