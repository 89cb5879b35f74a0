//! Tests with one valid history, and one mutation of it per guarantee.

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

/// a is created at 2; a and b change together at 3; b is deleted at 4 and recreated at 6. Revision
/// 5 changes an unwatched key.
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

/// The anomaly reported for a watcher with these sessions, next to a correct watcher.
fn summary(sessions: Vec<Session>) -> String {
    let watchers = [complete_watcher(), watcher("other", sessions)];
    check(&watchers, &writes()).expect_err("an anomaly").summary
}

#[test]
fn correct_watchers_pass() {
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
fn each_violation_within_a_session_is_named() {
    let all = events();
    let single = |index: usize| batch(vec![all[index].clone()]);
    let bad = [
        ("ordered", vec![single(3), single(0)]),
        ("unique", vec![single(0), single(0)]),
        ("atomic", vec![single(0), single(1), single(2)]),
        ("bookmarkable", vec![progress(2), single(0)]),
        ("bookmarkable", vec![progress(3), progress(2)]),
    ];
    for (guarantee, batches) in bad {
        let text = summary(vec![session(1, batches)]);
        assert!(text.starts_with(guarantee), "{guarantee}: {text}");
    }
    assert!(summary(vec![session(3, vec![single(0)])]).starts_with("resumable"));
    let compacted = Session {
        compacted: Some(3),
        ..session(3, vec![])
    };
    assert!(summary(vec![compacted]).starts_with("resumable"));
    let mut filtered = complete_watcher();
    filtered.filter.delete = false;
    let text = check(&[filtered], &[]).expect_err("an anomaly").summary;
    assert!(text.starts_with("filter"), "{text}");
}

#[test]
fn events_seen_by_other_watchers_must_be_delivered() {
    let all = events();
    let gap = vec![batch(vec![all[0].clone()]), batch(vec![all[3].clone()])];
    assert!(summary(vec![session(1, gap)]).starts_with("reliable"));
    assert!(summary(vec![session(3, vec![progress(3)])]).starts_with("reliable"));
    let torn = vec![batch(vec![all[1].clone()]), batch(vec![all[3].clone()])];
    assert!(summary(vec![session(3, torn)]).starts_with("atomic"));
    // No watcher saw the acknowledged write at revision 5.
    let mut writes = writes();
    writes[3].changes.push((b"c".to_vec(), None));
    let text = check(&[complete_watcher()], &writes)
        .expect_err("an anomaly")
        .summary;
    assert!(text.starts_with("reliable"), "{text}");
}

#[test]
fn watchers_and_writes_must_agree() {
    let other = vec![batch(vec![put(2, "a", "9", 2, 1)])];
    assert!(summary(vec![session(2, other)]).contains("disagree"));
    let more = vec![batch(vec![events()[0].clone(), put(2, "z", "1", 2, 1)])];
    assert!(summary(vec![session(2, more)]).contains("disagree"));
    let twice = [writes(), writes()].concat();
    assert!(check(&[], &twice).is_err());
}

#[test]
fn previous_values_and_versions_are_checked() {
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
        let text = summary(vec![session(1, vec![batch(events)])]);
        assert!(text.starts_with(guarantee), "{guarantee}: {text}");
    }
}

#[test]
fn key_history_is_not_checked_across_unobserved_revisions() {
    let late = put(9, "a", "7", 2, 5);
    let watchers = [
        complete_watcher(),
        watcher("late", vec![session(9, vec![batch(vec![late])])]),
    ];
    assert_eq!(check(&watchers, &writes()), Ok(()));
}
