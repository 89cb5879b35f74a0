//! The events that a node records, and their merging into one timeline.

use serde::{Deserialize, Serialize};

use crate::cause::{Cause, CauseRow};
use crate::view::{EventRow, Severity};

/// Equal events from different nodes are one event if they are this close. It covers the delays of
/// gossip and of failure detection, and a small clock offset.
pub const MERGE_WINDOW_MS: u64 = 15_000;

/// What an event is about.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The leader or the quorum.
    Election,
    /// A config version, or a node's failure to run it.
    Config,
    /// A roll-out.
    Rollout,
    /// The restart of an instance by `skein restart`.
    Deploy,
    /// An endpoint's health or ejection.
    Endpoint,
    /// A certificate.
    Certificate,
    /// The store's data.
    Store,
    /// The beginning or the end of a problem.
    Problem,
    /// A node's liveness or membership. The kinds of later versions are read as this one.
    #[default]
    #[serde(other)]
    Node,
}

impl EventKind {
    /// Every kind.
    pub const ALL: [Self; 9] = [
        Self::Election,
        Self::Node,
        Self::Config,
        Self::Rollout,
        Self::Deploy,
        Self::Endpoint,
        Self::Certificate,
        Self::Store,
        Self::Problem,
    ];

    /// The name in views and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Election => "election",
            Self::Node => "node",
            Self::Config => "config",
            Self::Rollout => "rollout",
            Self::Deploy => "deploy",
            Self::Endpoint => "endpoint",
            Self::Certificate => "certificate",
            Self::Store => "store",
            Self::Problem => "problem",
        }
    }
}

/// Something that a node observed. All nodes that observe the same thing use the same words.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When the node observed it, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// What it is about.
    pub kind: EventKind,
    /// How urgent it is.
    pub severity: Severity,
    /// The node, endpoint, host or version that it concerns.
    pub subject: String,
    /// What happened.
    pub message: String,
    /// The config version that it concerns.
    pub version: Option<u64>,
    /// It happens only once, however late a node learns of it.
    pub is_unique: bool,
    /// The code of its problem. Servers word a problem differently, so this identifies it instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The namespace of its deploy, endpoint or certificate, which 0.5 does not report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Why its endpoint failed. It is not in the message, because nodes may see different causes, and
    /// those that do not probe the endpoint see none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

impl Event {
    /// An event of severity `Info`, without a time.
    pub fn new(kind: EventKind, subject: impl ToString, message: impl Into<String>) -> Self {
        Self {
            kind,
            subject: subject.to_string(),
            message: message.into(),
            ..Self::default()
        }
    }

    /// Sets the severity.
    #[must_use]
    pub fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    /// Sets the config version.
    #[must_use]
    pub fn with_version(self, version: u64) -> Self {
        let version = Some(version);
        Self { version, ..self }
    }

    /// Sets the namespace.
    #[must_use]
    pub fn in_namespace(self, namespace: Option<&str>) -> Self {
        let namespace = namespace.map(str::to_owned);
        Self { namespace, ..self }
    }

    /// Sets the cause.
    #[must_use]
    pub fn with_cause(self, cause: Option<Cause>) -> Self {
        Self { cause, ..self }
    }

    /// Sets [`Event::is_unique`].
    #[must_use]
    pub fn unique(mut self) -> Self {
        self.is_unique = true;
        self
    }

    /// Sets the time.
    #[must_use]
    pub fn at(self, time_ms: u64) -> Self {
        Self { time_ms, ..self }
    }

    fn content(&self) -> (EventKind, &str, &str) {
        let text = self.code.as_ref().unwrap_or(&self.message);
        (self.kind, &self.subject, text)
    }

    fn row(&self) -> EventRow {
        let hash = crate::digest::digest(&[&self.subject, &self.message]);
        EventRow {
            id: format!("{}-{hash:08x}", self.time_ms),
            time_ms: self.time_ms,
            kind: self.kind.as_str().to_owned(),
            severity: self.severity,
            subject: self.subject.clone(),
            message: self.message.clone(),
            nodes: Vec::new(),
            version: self.version,
            code: self.code.clone(),
        }
    }
}

/// An event and its source.
#[derive(Debug, Clone, Copy)]
pub struct Observation<'a> {
    /// The node that reported it; `None` for an event that is derived from the store.
    pub node: Option<&'a str>,
    /// The event.
    pub event: &'a Event,
}

/// Merges observations into a timeline, newest first. An event that several nodes observed appears
/// once, at its earliest time. One that a single node observed twice appears twice.
pub fn timeline(mut observations: Vec<Observation<'_>>) -> Vec<EventRow> {
    observations.sort_by_key(|it| (it.event.content(), it.event.time_ms, it.node));
    let mut rows: Vec<EventRow> = Vec::new();
    // Each with the index of its row and its node.
    let mut causes: Vec<(usize, (&str, Cause))> = Vec::new();
    for equal in observations.chunk_by(|a, b| a.event.content() == b.event.content()) {
        let first = rows.len();
        for Observation { node, event } in equal {
            let is_same = |row: &&mut EventRow| {
                if event.code.is_some() {
                    // Each server records the same step, whenever its own survey sees it.
                    return row.severity == event.severity;
                }
                let is_other = node.is_some_and(|node| row.nodes.iter().all(|it| it != node));
                event.is_unique || (is_other && event.time_ms - row.time_ms <= MERGE_WINDOW_MS)
            };
            let (seen, node) = (node.zip(event.cause), node.map(str::to_owned));
            match rows[first..].last_mut().filter(is_same) {
                Some(row) => row.nodes.extend(node),
                None => rows.push(EventRow {
                    nodes: node.into_iter().collect(),
                    ..event.row()
                }),
            }
            causes.extend(seen.map(|it| (rows.len() - 1, it)));
        }
    }
    for of_row in causes.chunk_by(|a, b| a.0 == b.0) {
        let (row, seen) = (&mut rows[of_row[0].0], of_row.iter().map(|(_, seen)| *seen));
        row.message = CauseRow::explain(&row.message, &CauseRow::group(seen));
    }
    for row in &mut rows {
        row.nodes.sort_unstable();
        row.nodes.dedup();
    }
    rows.sort_by(|a, b| (b.time_ms, b.version, &b.id).cmp(&(a.time_ms, a.version, &a.id)));
    rows
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Merges observations of "SUBJECT is down", each given as reporter, subject and time.
    fn merged(seen: &[(&str, &str, u64)]) -> Vec<EventRow> {
        let event = |(_, subject, time): &(&str, &str, u64)| {
            Event::new(EventKind::Node, subject, "is down").at(*time)
        };
        let events: Vec<Event> = seen.iter().map(event).collect();
        let observations = seen.iter().zip(&events).map(|(seen, event)| Observation {
            node: Some(seen.0),
            event,
        });
        timeline(observations.collect())
    }

    #[test]
    fn nodes_that_observe_the_same_event_share_a_row() {
        let rows = merged(&[
            ("n2", "n3", 1_000),
            ("n1", "n3", 1_400),
            ("n1", "n4", 1_200),
            ("n1", "n3", 5_000),
            ("n2", "n3", 5_000 + MERGE_WINDOW_MS + 1),
        ]);
        let line = |it: &EventRow| format!("{} {} {}", it.time_ms, it.subject, it.nodes.join(","));
        let lines: Vec<String> = rows.iter().map(line).collect();
        let expected = ["20001 n3 n2", "5000 n3 n1", "1200 n4 n1", "1000 n3 n1,n2"];
        assert_eq!(lines, expected);
        assert_eq!(rows[3].id, merged(&[("n2", "n3", 1_000)])[0].id);
    }

    #[test]
    fn the_steps_of_a_problem_merge_whatever_their_words_and_times() {
        use Severity::{Error, Info};
        let steps = [
            ("n1", Error, 1),
            ("n2", Error, 90_000),
            ("n2", Info, 200_000),
            ("n1", Info, 300_000),
            ("n1", Error, 400_000),
        ];
        let events = steps.map(|(node, severity, time_ms)| Event {
            code: Some("disk-full".to_owned()),
            ..Event::new(EventKind::Problem, "n3", node)
                .with_severity(severity)
                .at(time_ms)
        });
        let observations = events.iter().map(|event| Observation {
            node: Some(&event.message),
            event,
        });
        let rows = timeline(observations.collect());
        let rows = rows.iter().map(|it| (it.severity, it.nodes.len()));
        assert!(rows.eq([(Error, 1), (Info, 2), (Error, 2)]));
    }

    #[test]
    fn one_row_has_the_cause_that_each_node_saw() {
        let causes = [None, Some(Cause::ConnectionRefused), Some(Cause::NoRoute)];
        let events = causes.map(|it| Event::new(EventKind::Endpoint, "a", "fails").with_cause(it));
        let nodes = ["n1", "n2", "n3"].map(Some).into_iter();
        let observations = nodes
            .zip(&events)
            .map(|(node, event)| Observation { node, event });
        let rows = timeline(observations.collect());
        let expected = "fails: connection refused (from n2), no route to host (from n3)";
        assert_eq!((rows.len(), &*rows[0].message), (1, expected));
    }

    #[test]
    fn an_unknown_kind_does_not_spoil_a_report() {
        let event: Event = serde_json::from_str(r#"{"kind":"later","message":"m"}"#).unwrap();
        assert_eq!(event, Event::new(EventKind::Node, "", "m"));
    }

    proptest! {
        #[test]
        fn merging_loses_nothing_and_does_not_depend_on_order(
            seen in prop::collection::vec((0..3_usize, 0..2_usize, 0..60_000_u64), 0..30),
        ) {
            let names = ["a", "b", "c"];
            let mut seen: Vec<_> = seen.iter().map(|it| (names[it.0], names[it.1], it.2)).collect();
            let rows = merged(&seen);
            prop_assert_eq!(rows.iter().map(|row| row.nodes.len()).sum::<usize>(), seen.len());
            prop_assert!(rows.is_sorted_by(|a, b| a.time_ms >= b.time_ms));
            seen.reverse();
            prop_assert_eq!(merged(&seen), rows);
        }
    }
}
