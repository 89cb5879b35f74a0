//! Writes the observations that checkers use besides calls: watch events, proxy responses, local
//! reads, leases, lock holds and roll-outs.
//!
//! Each line is one EDN map, so that a run can be checked again from its directory. Times are in
//! nanoseconds, as in histories.

use std::collections::{BTreeMap, HashMap};
use std::fmt::{Display, Formatter};
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::iter;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::checker::config::{ActiveConfig, ProxyResponse};
use crate::checker::lease::{LeaseRecord, LockHold};
use crate::checker::local_reads::{KeyValues, LocalRead};
use crate::checker::revisions::ObservedRevision;
use crate::checker::rollout::{Observed, Outcome};
use crate::checker::watch::{AcknowledgedWrite, Event, Watcher};

/// Observations that a checker uses.
pub(crate) trait Evidence {
    /// Everything that the checker uses, as maps.
    fn lines(&self) -> impl Iterator<Item = Value>;
}

/// Writes the evidence, one map per line. Creates no file if there is none.
pub(crate) fn write(path: &Path, evidence: &impl Evidence) -> std::io::Result<()> {
    let mut lines = evidence.lines().peekable();
    if lines.peek().is_none() {
        return Ok(());
    }
    let mut file = BufWriter::new(File::create(path)?);
    for line in lines {
        writeln!(file, "{}", EdnValue(&line))?;
    }
    file.flush()
}

/// A value in EDN; the keys of its maps are keywords.
pub(crate) struct EdnValue<'a>(pub(crate) &'a Value);

impl Display for EdnValue<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Value::Null => f.write_str("nil"),
            Value::Array(items) => {
                f.write_str("[")?;
                for (at, item) in items.iter().enumerate() {
                    let gap = if at == 0 { "" } else { " " };
                    write!(f, "{gap}{}", Self(item))?;
                }
                f.write_str("]")
            }
            Value::Object(entries) => {
                f.write_str("{")?;
                for (at, (key, value)) in entries.iter().enumerate() {
                    let gap = if at == 0 { "" } else { ", " };
                    write!(f, "{gap}:{key} {}", Self(value))?;
                }
                f.write_str("}")
            }
            // EDN and JSON agree on these.
            Value::Bool(_) | Value::Number(_) | Value::String(_) => write!(f, "{}", self.0),
        }
    }
}

/// For workloads whose history is all the evidence.
impl Evidence for () {
    fn lines(&self) -> impl Iterator<Item = Value> {
        iter::empty()
    }
}

impl<T: Evidence> Evidence for Vec<T> {
    fn lines(&self) -> impl Iterator<Item = Value> {
        self.iter().flat_map(T::lines)
    }
}

impl<A: Evidence, B: Evidence> Evidence for (A, B) {
    fn lines(&self) -> impl Iterator<Item = Value> {
        self.0.lines().chain(self.1.lines())
    }
}

/// Each session's parameters, followed by its responses. Most watchers receive the same events, so
/// an event is written in full once and then referred to by number.
impl Evidence for Vec<Watcher> {
    fn lines(&self) -> impl Iterator<Item = Value> {
        let sessions = self.iter().flat_map(|watcher| {
            let sessions = watcher.sessions.iter().enumerate();
            sessions.map(move |(at, session)| (watcher, at, session))
        });
        let parts = sessions.flat_map(|(watcher, at, session)| {
            let batches = session.batches.iter().map(Some);
            let parts = iter::once(None).chain(batches);
            parts.map(move |batch| (watcher, at, session, batch))
        });
        let mut known = HashMap::new();
        parts.flat_map(move |(watcher, at, session, batch)| {
            let Watcher { name, filter, .. } = watcher;
            let Some(batch) = batch else {
                return vec![json!({
                    "watcher": name, "session": at, "from": session.start_revision,
                    "puts": filter.put, "deletes": filter.delete, "compacted": session.compacted,
                })];
            };
            let (mut lines, mut numbers) = (Vec::new(), Vec::new());
            for event in &batch.events {
                let next = known.len();
                let number = *known.entry(event).or_insert(next);
                if number == next {
                    lines.push(event_json(event, number));
                }
                numbers.push(number);
            }
            lines.push(json!({
                "watcher": name, "session": at, "revision": batch.revision, "events": numbers,
            }));
            lines
        })
    }
}

fn event_json(event: &Event, number: usize) -> Value {
    let mut line = json!({
        "event": number, "revision": event.revision, "key": text(&event.key),
        "value": event.value.as_deref().map(text),
        "created": event.create_revision, "version": event.version,
    });
    // Omitted if unknown, because nil means that there was no previous value.
    if let Some(previous) = &event.previous {
        line["previous"] = json!(previous.as_deref().map(text));
    }
    line
}

/// A write that was acknowledged.
impl Evidence for AcknowledgedWrite {
    fn lines(&self) -> impl Iterator<Item = Value> {
        let changes = self.changes.iter();
        let changes = changes.map(|(key, value)| (text(key), value.as_deref().map(text)));
        let changes: Vec<_> = changes.collect();
        iter::once(json!({ "revision": self.revision, "changes": changes }))
    }
}

impl Evidence for ObservedRevision {
    fn lines(&self) -> impl Iterator<Item = Value> {
        iter::once(json!({
            "invoked": nanos(self.invoked), "ended": nanos(self.ended),
            "revision": self.revision, "wrote": self.wrote,
        }))
    }
}

impl Evidence for LocalRead {
    fn lines(&self) -> impl Iterator<Item = Value> {
        iter::once(json!({
            "node": node(self.node), "start": self.start,
            "revision": self.revision, "rows": key_values(&self.kvs),
        }))
    }
}

/// The store's state at past revisions, read after the run.
impl Evidence for BTreeMap<i64, KeyValues> {
    fn lines(&self) -> impl Iterator<Item = Value> {
        let states = self.iter();
        states.map(|(revision, state)| json!({ "was": revision, "rows": key_values(state) }))
    }
}

/// Each key with its value and modification revision.
fn key_values(rows: &KeyValues) -> Vec<(String, String, i64)> {
    let rows = rows.iter();
    rows.map(|(key, (value, written))| (text(key), text(value), *written))
        .collect()
}

impl Evidence for ProxyResponse {
    fn lines(&self) -> impl Iterator<Item = Value> {
        iter::once(json!({
            "node": node(self.node), "start": self.start, "time": nanos(self.at),
            "listener": self.listener, "host": self.host,
        }))
    }
}

impl Evidence for ActiveConfig {
    fn lines(&self) -> impl Iterator<Item = Value> {
        iter::once(json!({
            "node": node(self.node), "in-force": self.revision, "content": self.content,
        }))
    }
}

impl Evidence for Observed {
    fn lines(&self) -> impl Iterator<Item = Value> {
        let rollouts = self.rollouts.iter().map(|it| {
            let outcome = match it.outcome {
                Outcome::Active => json!("active"),
                Outcome::Completed => json!("completed"),
                Outcome::Undone(version) => json!({ "undone-by": version }),
            };
            json!({
                "rollout": it.version, "generation": it.generation, "outcome": outcome,
                "audience": it.audience,
            })
        });
        let pages = self.pages.iter().map(|it| {
            json!({
                "history": [it.covers.start(), it.covers.end()],
                "changes": Vec::from_iter(&it.changes), "reverts": it.reverts,
            })
        });
        let served = self.served.iter().map(|it| {
            json!({ "node": node(it.node), "time": nanos(it.at), "generation": it.generation })
        });
        rollouts.chain(pages).chain(served)
    }
}

impl Evidence for LeaseRecord {
    fn lines(&self) -> impl Iterator<Item = Value> {
        let renewed = self.renewed.iter().copied().map(nanos);
        iter::once(json!({
            "lease": self.id, "ttl": nanos(self.ttl), "renewed": renewed.collect::<Vec<_>>(),
            "missed": self.seen_missing.map(nanos), "revoked": self.revoked.map(nanos),
        }))
    }
}

impl Evidence for LockHold {
    fn lines(&self) -> impl Iterator<Item = Value> {
        iter::once(json!({
            "lock": self.lock, "from": nanos(self.from), "until": nanos(self.until), "token": self.token,
        }))
    }
}

fn node(at: usize) -> String {
    format!("n{}", at + 1)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).expect("a run is shorter than five hundred years")
}

#[cfg(test)]
mod tests {
    use serde_json::Deserializer;

    use super::*;
    use crate::checker::watch::{Batch, Filter, Session};
    use crate::checker::{Anomaly, local_reads, watch};

    /// Writes the evidence and parses the file back.
    fn written(evidence: &impl Evidence) -> Vec<Value> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("seen.edn");
        write(&path, evidence).expect("written");
        let text = std::fs::read_to_string(path).expect("readable");
        text.lines().map(|mut line| read(&mut line)).collect()
    }

    /// Consumes `begin` if the text starts with it.
    fn skip(text: &mut &str, begin: &str) -> bool {
        let rest = text.trim_start_matches([' ', ',']);
        *text = rest.strip_prefix(begin).unwrap_or(rest);
        rest.starts_with(begin)
    }

    /// Parses and consumes one value.
    fn read(text: &mut &str) -> Value {
        if skip(text, "[") {
            let items = iter::from_fn(|| (!skip(text, "]")).then(|| read(text)));
            items.collect()
        } else if skip(text, "{") {
            let entries = iter::from_fn(|| {
                let (key, rest) = skip(text, ":").then(|| text.split_once(' '))??;
                *text = rest;
                Some((key.to_owned(), read(text)))
            });
            let map = Value::Object(entries.collect());
            assert!(skip(text, "}"));
            map
        } else if skip(text, "nil") {
            Value::Null
        } else {
            let mut values = Deserializer::from_str(text).into_iter();
            let value = values.next().expect("a value").expect("a complete value");
            *text = &text[values.byte_offset()..];
            value
        }
    }

    fn bytes(value: &Value) -> Vec<u8> {
        value.as_str().expect("a text").into()
    }

    fn number(value: &Value) -> i64 {
        value.as_i64().expect("a number")
    }

    fn watchers(lines: &[Value]) -> Vec<Watcher> {
        let (mut watchers, mut events) = (Vec::<Watcher>::new(), Vec::new());
        for line in lines {
            let Some(name) = line["watcher"].as_str() else {
                assert_eq!(line["event"], events.len());
                events.push(event(line));
                continue;
            };
            if watchers.last().is_none_or(|last| last.name != name) {
                let wants = |kind: &str| line[kind].as_bool().expect("the session comes first");
                watchers.push(Watcher {
                    name: name.to_owned(),
                    filter: Filter {
                        put: wants("puts"),
                        delete: wants("deletes"),
                    },
                    sessions: Vec::new(),
                });
            }
            let sessions = &mut watchers.last_mut().expect("one").sessions;
            let Some(numbers) = line["events"].as_array() else {
                sessions.push(Session {
                    start_revision: number(&line["from"]),
                    batches: Vec::new(),
                    compacted: line["compacted"].as_i64(),
                });
                continue;
            };
            let seen = |at: &Value| -> Event { events[number(at) as usize].clone() };
            sessions.last_mut().expect("one").batches.push(Batch {
                revision: number(&line["revision"]),
                events: numbers.iter().map(seen).collect(),
            });
        }
        watchers
    }

    fn event(line: &Value) -> Event {
        let optional = |value: &Value| value.as_str().map(Into::into);
        Event {
            revision: number(&line["revision"]),
            key: bytes(&line["key"]),
            value: optional(&line["value"]),
            create_revision: number(&line["created"]),
            version: number(&line["version"]),
            previous: line.get("previous").map(optional),
        }
    }

    fn acknowledged(lines: &[Value]) -> Vec<AcknowledgedWrite> {
        let change = |it: &Value| (bytes(&it[0]), it[1].as_str().map(Into::into));
        let line = |line: &Value| AcknowledgedWrite {
            revision: number(&line["revision"]),
            changes: line["changes"]
                .as_array()
                .expect("a list")
                .iter()
                .map(change)
                .collect(),
        };
        lines.iter().map(line).collect()
    }

    #[test]
    fn a_lost_event_can_be_found_from_the_files() {
        let put = |revision, value: &[u8], previous: Option<&[u8]>| Event {
            revision,
            key: b"a \"key\"".to_vec(),
            value: Some(value.into()),
            create_revision: 2,
            version: revision - 1,
            previous: Some(previous.map(Into::into)),
        };
        let batch = |event: Event| Batch {
            revision: event.revision,
            events: vec![event],
        };
        let all = [
            put(2, b"1", None),
            put(3, b"2", Some(b"1")),
            put(4, b"3", Some(b"2")),
        ];
        let watcher = |name: &str, seen: &[usize]| Watcher {
            name: name.to_owned(),
            filter: Filter {
                put: true,
                delete: true,
            },
            sessions: vec![Session {
                start_revision: 1,
                batches: seen.iter().map(|&at| batch(all[at].clone())).collect(),
                compacted: None,
            }],
        };
        let mut seen = vec![watcher("one", &[0, 1, 2]), watcher("two", &[0, 2])];
        seen[0].sessions[0].batches[1].events[0].previous = None;
        let writes = vec![AcknowledgedWrite {
            revision: 3,
            changes: vec![(all[1].key.clone(), Some(b"2".to_vec()))],
        }];
        let (read_seen, read_writes) = (watchers(&written(&seen)), acknowledged(&written(&writes)));
        assert_eq!((&read_seen, &read_writes), (&seen, &writes));
        let anomaly = watch::check(&read_seen, &read_writes).expect_err("one is missing");
        assert!(anomaly.summary.starts_with("reliable: "), "{anomaly}");
    }

    #[test]
    fn an_impossible_local_read_can_be_found_from_the_files() {
        let state =
            |value: &str, revision| KeyValues::from([(b"a".to_vec(), (value.into(), revision))]);
        let copy = |revision, rows| LocalRead {
            node: 1,
            start: 3,
            revision,
            kvs: rows,
        };
        let reads = vec![copy(4, state("1", 4)), copy(6, state("2", 5))];
        let reference = BTreeMap::from([(6, state("3", 5))]);
        let rows = |line: &Value| -> KeyValues {
            let rows = line["rows"].as_array().expect("a list").iter();
            rows.map(|row| (bytes(&row[0]), (bytes(&row[1]), number(&row[2]))))
                .collect()
        };
        let (mut read_copies, mut read_truth) = (Vec::new(), BTreeMap::new());
        for line in written(&(reads.clone(), reference.clone())) {
            if let Some(revision) = line["was"].as_i64() {
                read_truth.insert(revision, rows(&line));
                continue;
            }
            assert_eq!(line["node"], "n2");
            read_copies.push(LocalRead {
                node: 1,
                start: number(&line["start"]).try_into().expect("it is small"),
                revision: number(&line["revision"]),
                kvs: rows(&line),
            });
        }
        assert_eq!((&read_copies, &read_truth), (&reads, &reference));
        let anomaly = local_reads::check(&read_copies, &[0, 0], &read_truth, &BTreeMap::new());
        let anomaly = anomaly.err().map(|Anomaly { summary: what, .. }| what);
        assert_eq!(
            anomaly.as_deref(),
            Some("a read saw a state that never existed")
        );
    }
}
