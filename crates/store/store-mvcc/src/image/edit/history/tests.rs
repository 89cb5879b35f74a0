//! Tests of recording config changes.

use super::*;
use crate::{
    Command, CommandError, Compare, CompareResult, CompareTarget, DeleteOp, HistoryOp, Machine,
    Outcome, Proposal, RangeOp, Response, TxnOp,
};

const RECORD: &str = "/skein/internal/rollout/current";

fn put(name: &str, value: &'static str) -> PutOp {
    PutOp::new(format!("{CONFIG_PREFIX}{name}"), value)
}

fn version(note: &'static str) -> VersionOp {
    VersionOp {
        note: note.into(),
        ..VersionOp::default()
    }
}

fn on_success(version: VersionOp) -> Option<HistoryOp> {
    Some(HistoryOp {
        success: Some(version),
        failure: None,
    })
}

fn apply(machine: &mut Machine, command: Command, history: Option<HistoryOp>) -> Outcome {
    machine.apply(&Proposal {
        config_guard: Some(machine.image().config_revision()),
        history: history.map(Box::new),
        ..Proposal::new(command)
    })
}

fn set(machine: &mut Machine, value: &'static str, history: Option<HistoryOp>) {
    let outcome = apply(machine, Command::Put(put("a", value)), history);
    outcome.result.unwrap();
}

/// The internal keys with their values, abbreviated.
fn internal(machine: &Machine) -> Vec<String> {
    let image = machine.image();
    let range = KeyRange::prefix("/skein/internal/");
    let lines = image.live(&range).map(|kv| {
        let line = String::from_utf8([&kv.key()[16..], b"=", kv.value()].concat()).unwrap();
        line.replace("history/", "").replace(&"0".repeat(19), "")
    });
    lines.collect()
}

fn record_exists() -> Compare {
    Compare {
        range: KeyRange::key(RECORD),
        result: CompareResult::Greater,
        target: CompareTarget::Mod(0),
    }
}

#[test]
fn a_wide_delete_is_recorded_in_its_revision_and_leaves_the_history() {
    let mut machine = Machine::new();
    set(&mut machine, "one", on_success(version("first")));
    let everything = Command::Delete(DeleteOp::new(KeyRange::all()));
    let outcome = apply(&mut machine, everything, on_success(version("second")));
    assert!(matches!(outcome.result, Ok(Response::Delete(result)) if result.deleted == 1));
    assert_eq!((outcome.revision, outcome.config_revision.0), (3, 2));
    let expected = [
        "previous/1/a=",
        "previous/2/a=one",
        "span=0-2",
        "versions/1=first",
        "versions/2=second",
    ];
    assert_eq!(internal(&machine), expected);
    let image = machine.image();
    let rebuilt = Image::from_key_values(image.meta(), image.key_values().cloned(), []);
    assert_eq!(rebuilt.unwrap(), image);
}

#[test]
fn only_the_branch_that_runs_is_recorded() {
    let mut machine = Machine::new();
    let txn = Command::Txn(TxnOp {
        compares: vec![record_exists()],
        success: vec![Op::Put(put("a", "yes"))],
        failure: vec![Op::Put(put("b", "no"))],
    });
    let mut success = version("success");
    success.records.success = vec![Op::Put(PutOp::new(RECORD, "staged"))];
    let history = HistoryOp {
        success: Some(success),
        failure: Some(version("failure")),
    };
    apply(&mut machine, txn, Some(history)).result.unwrap();
    let expected = ["previous/1/b=", "span=0-1", "versions/1=failure"];
    assert_eq!(internal(&machine), expected);
}

#[test]
fn records_are_guarded_and_a_version_needs_no_changed_key() {
    let mut machine = Machine::new();
    let nothing = || Command::Txn(TxnOp::default());
    let mut end = version("end");
    end.records.compares = vec![record_exists()];
    end.records.success = vec![Op::Delete(DeleteOp::new(KeyRange::key(RECORD)))];
    let early = apply(&mut machine, nothing(), on_success(end.clone())).result;
    assert!(matches!(
        early,
        Err(CommandError::ConfigGuardMismatch { .. })
    ));

    let mut start = version("start");
    start.records.success = vec![Op::Put(PutOp::new(RECORD, "staged"))];
    set(&mut machine, "one", on_success(start));
    assert!(machine.image().get(RECORD.as_bytes()).is_some());
    let outcome = apply(&mut machine, nothing(), on_success(end));
    assert_eq!(outcome.config_revision, ConfigRevision(2));
    assert!(machine.image().get(RECORD.as_bytes()).is_none());
}

#[test]
fn trimming_and_unrecorded_changes_shorten_the_span() {
    let mut machine = Machine::new();
    let oldest = |machine: &Machine| machine.image().oldest_config_revision().0;
    let trimming = |through| {
        on_success(VersionOp {
            trim_through: ConfigRevision(through),
            ..version("trims")
        })
    };
    set(&mut machine, "one", on_success(version("first")));
    set(&mut machine, "resealed", Some(HistoryOp::default()));
    assert_eq!(oldest(&machine), 0);
    set(&mut machine, "three", trimming(1));
    let expected = ["previous/3/a=resealed", "span=1-3", "versions/3=trims"];
    assert_eq!(internal(&machine), expected);

    set(&mut machine, "written by 0.1", None);
    assert_eq!(oldest(&machine), 4);
    set(&mut machine, "five", on_success(version("fifth")));
    assert_eq!(oldest(&machine), 4);
    set(&mut machine, "six", trimming(6));
    assert_eq!(internal(&machine), ["span=6-6"]);
}

#[test]
fn only_a_range_of_internal_keys_shows_the_history() {
    let mut machine = Machine::new();
    set(&mut machine, "one", on_success(version("first")));
    set(&mut machine, "two", on_success(version("second")));
    let count = |range, revision| {
        let op = RangeOp {
            revision,
            limit: 1,
            ..RangeOp::new(range)
        };
        let result = machine.image().range(&op).unwrap();
        (result.count, result.more)
    };
    for revision in [0, 2] {
        assert_eq!(count(KeyRange::all(), revision), (1, false));
    }
    assert_eq!(machine.image().visible_len(), 1);
    let next_page = KeyRange::from_etcd("/skein/internal/a".into(), "\0".into());
    assert_eq!(count(next_page, 0), (0, false));
    assert_eq!(count(KeyRange::prefix("/skein/internal/"), 0), (5, true));

    let all_are_two = TxnOp {
        compares: vec![Compare {
            range: KeyRange::all(),
            result: CompareResult::Equal,
            target: CompareTarget::Value("two".into()),
        }],
        ..TxnOp::default()
    };
    assert!(all_are_two.compares_hidden_keys());
    assert!(machine.image().read_txn(&all_are_two).unwrap().succeeded);
    // Without a `HistoryOp`, the outcome must be that of version 0.1.
    for history in [None, Some(HistoryOp::default())] {
        let skips = history.is_some();
        let result = apply(&mut machine, Command::Txn(all_are_two.clone()), history).result;
        assert!(matches!(result, Ok(Response::Txn(txn)) if txn.succeeded == skips));
    }
}
