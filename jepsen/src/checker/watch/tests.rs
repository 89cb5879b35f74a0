//! A good history, and one change to it for every guarantee.

use super::*;

fn put(revision: i64, key: &str, value: &str, create_revision: i64, version: i64) -> Event {
    Event {
        revision,
        key: key.into(),
        value: Some(value.into()),
        create_revision,
        version,
        previous: None,
    }
}

fn after(previous: Option<&str>, event: Event) -> Event {
    Event {
        previous: Some(previous.map(Into::into)),
        ..event
    }
}

fn deleted(revision: i64, key: &str) -> Event {
    Event {
        value: None,
        ..put(revision, key, "", 0, 0)
    }
}

fn batch(events: Vec<Event>) -> Batch {
    let revision = events.last().expect("an event").revision;
    Batch { revision, events }
}

fn progress(revision: i64) -> Batch {
    Batch {
        revision,
        events: Vec::new(),
    }
}

/// a is made at 2; a and b change together at 3; b is deleted at 4 and made anew at 6; at 5
/// something else happened.
fn events() -> Vec<Event> {
    vec![
        after(None, put(2, "a", "1", 2, 1)),
        after(Some("1"), put(3, "a", "2", 2, 2)),
        after(None, put(3, "b", "2", 3, 1)),
        after(Some("2"), deleted(4, "b")),
        after(None, put(6, "b", "3", 6, 1)),
    ]
}

fn session(start_revision: i64, batches: Vec<Batch>) -> Session {
    Session {
        start_revision,
        batches,
        compacted: None,
    }
}

fn watcher(name: &str, sessions: Vec<Session>) -> Watcher {
    let filter = Filter {
        put: true,
        delete: true,
    };
    Watcher {
        name: name.into(),
        filter,
        sessions,
    }
}

fn complete_watcher() -> Watcher {
    let [a, b, c, d, e] = events().try_into().expect("five events");
    let batches = vec![
        batch(vec![a]),
        batch(vec![b, c, d]),
        progress(5),
        batch(vec![e]),
    ];
    watcher("whole", vec![session(1, batches)])
}

fn writes() -> Vec<AcknowledgedWrite> {
    let change = |key: &str, value: Option<&str>| (key.into(), value.map(Into::into));
    vec![
        AcknowledgedWrite {
            revision: 2,
            changes: vec![change("a", Some("1"))],
        },
        AcknowledgedWrite {
            revision: 3,
            changes: vec![change("a", Some("2")), change("b", Some("2"))],
        },
        AcknowledgedWrite {
            revision: 4,
            changes: vec![change("b", None)],
        },
        AcknowledgedWrite {
            revision: 5,
            changes: vec![],
        },
    ]
}

/// What is said when another observer stands beside the good one.
fn summary(sessions: Vec<Session>) -> String {
    let watchers = [complete_watcher(), watcher("other", sessions)];
    check(&watchers, &writes())
        .expect_err("a violation")
        .summary
}

#[test]
fn good_observers_pass() {
    let all = events();
    let mut puts = watcher(
        "puts",
        vec![session(2, vec![batch(vec![all[0].clone()]), progress(4)])],
    );
    puts.filter.delete = false;
    puts.sessions[0]
        .batches
        .insert(1, batch(all[1..3].to_vec()));
    let mut resumed = watcher(
        "resumed",
        vec![
            session(4, vec![batch(all[3..].to_vec())]),
            session(3, vec![]),
        ],
    );
    resumed.sessions[1].compacted = Some(4);
    let from_now = watcher("from now", vec![session(0, vec![batch(all[4..].to_vec())])]);
    let watchers = [complete_watcher(), puts, resumed, from_now];
    assert_eq!(check(&watchers, &writes()), Ok(()));
}

#[test]
fn each_guarantee_that_a_session_breaks_by_itself_is_named() {
    let all = events();
    let item = |index: usize| batch(vec![all[index].clone()]);
    let bad = [
        ("ordered", vec![item(3), item(0)]),
        ("unique", vec![item(0), item(0)]),
        ("atomic", vec![item(0), item(1), item(2)]),
        ("bookmarkable", vec![progress(2), item(0)]),
        ("bookmarkable", vec![progress(3), progress(2)]),
    ];
    for (guarantee, batches) in bad {
        let what = summary(vec![session(1, batches)]);
        assert!(what.starts_with(guarantee), "{guarantee}: {what}");
    }
    assert!(summary(vec![session(3, vec![item(0)])]).starts_with("resumable"));
    let compacted = Session {
        compacted: Some(3),
        ..session(3, vec![])
    };
    assert!(summary(vec![compacted]).starts_with("resumable"));
    let mut filtered = complete_watcher();
    filtered.filter.delete = false;
    let what = check(&[filtered], &[]).expect_err("a violation").summary;
    assert!(what.starts_with("filter"), "{what}");
}

#[test]
fn what_others_saw_must_come_too() {
    let all = events();
    let gap = vec![batch(vec![all[0].clone()]), batch(vec![all[3].clone()])];
    assert!(summary(vec![session(1, gap)]).starts_with("reliable"));
    assert!(summary(vec![session(3, vec![progress(3)])]).starts_with("reliable"));
    let torn = vec![batch(vec![all[1].clone()]), batch(vec![all[3].clone()])];
    assert!(summary(vec![session(3, torn)]).starts_with("atomic"));
    // Nobody saw the acknowledged write at revision 5.
    let mut writes = writes();
    writes[3].changes.push((b"c".to_vec(), None));
    let what = check(&[complete_watcher()], &writes)
        .expect_err("a violation")
        .summary;
    assert!(what.starts_with("reliable"), "{what}");
}

#[test]
fn all_must_agree() {
    let other = vec![batch(vec![put(2, "a", "9", 2, 1)])];
    assert!(summary(vec![session(2, other)]).contains("disagree"));
    let more = vec![batch(vec![events()[0].clone(), put(2, "z", "1", 2, 1)])];
    assert!(summary(vec![session(2, more)]).contains("disagree"));
    let twice = [writes(), writes()].concat();
    assert!(check(&[], &twice).is_err());
}

#[test]
fn the_past_of_a_key_is_told_rightly() {
    type Change = fn(&mut Event);
    let changes: [(&str, usize, Change); 6] = [
        ("prev_kv", 0, |event| {
            event.previous = Some(Some(b"2".to_vec()))
        }),
        ("prev_kv", 3, |event| {
            event.previous = Some(Some(b"9".to_vec()))
        }),
        ("is-create", 1, |event| event.create_revision = 3),
        ("is-create", 4, |event| {
            (event.create_revision, event.version) = (3, 2)
        }),
        ("is-create", 1, |event| event.create_revision = 1),
        ("is-create", 1, |event| event.version = 3),
    ];
    for (guarantee, index, change) in changes {
        let mut events = events();
        change(&mut events[index]);
        let what = summary(vec![session(1, vec![batch(events)])]);
        assert!(what.starts_with(guarantee), "{guarantee}: {what}");
    }
}

#[test]
fn the_past_is_not_judged_across_revisions_that_nobody_heard_of() {
    let late = put(9, "a", "7", 2, 5);
    let watchers = [
        complete_watcher(),
        watcher("late", vec![session(9, vec![batch(vec![late])])]),
    ];
    assert_eq!(check(&watchers, &writes()), Ok(()));
}
