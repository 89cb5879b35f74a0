//! `skein events`: one timeline of what has happened in the mesh.

use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ViewQuery, note_missing_nodes, parse_limit};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report, age};
use mesh_report::event::{EventKind, MERGE_WINDOW_MS};
use mesh_report::view::{EventRow, Events, Severity, ViewName};

/// The server asks for longer intervals as the mesh grows.
const POLL_INTERVAL_MIN_MS: u64 = 1_000;
/// How far back `--follow` looks for events that reach the server late.
const LOOK_BACK_MS: u64 = 60_000;
/// The most events that one poll fetches.
const FOLLOW_LIMIT: u32 = 5_000;
/// The most reporting nodes that a line names.
const NODES_MAX: usize = 3;

/// Show problems, elections, nodes, config, endpoints and certificates on one timeline
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Times are in UTC, and the newest event is last. Config versions and roll-outs come from the store.
The other events are kept in the memory of the nodes that observed them.

Examples:
  skein events
  skein events --since 10m --kind endpoint
  skein events --follow -o json")]
pub struct EventsCommand {
    /// Only this kind of event
    #[arg(long, value_parser = PossibleValuesParser::new(EventKind::ALL.map(EventKind::as_str)))]
    kind: Option<String>,
    /// Only the events that concern this node, or that it observed
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Only the events with this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only the events of this last period, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = proxy_config::parse_duration)]
    since: Option<Duration>,
    /// Maximum number of past events
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = parse_limit())]
    limit: u32,
    /// Keep printing new events; in JSON, one per line
    #[arg(short, long)]
    follow: bool,
}

impl EventsCommand {
    fn query(&self, limit: u32) -> ViewQuery {
        ViewQuery::new(ViewName::Events)
            .with("kind", self.kind.as_ref())
            .with("node", self.node.as_ref())
            .with("search", self.search.as_ref())
            .with("limit", Some(limit))
    }

    /// Polls until the process is interrupted, and outlasts unreachable servers.
    async fn follow(
        &self,
        first: Events,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let mut follower = Follower::default();
        let mut since_ms = first.origin.time_ms.saturating_sub(LOOK_BACK_MS);
        if first.omitted > 0 || self.since.is_some() {
            let oldest = first.events.last().map(|it| it.time_ms.saturating_add(1));
            follower.cut_off_ms = oldest.unwrap_or(first.origin.time_ms);
        }
        for row in first.events.iter().rev() {
            follower.printed.insert(row.id.clone(), row.clone());
            output.stream(&EventLine(row))?;
        }
        let (mut is_connected, mut refresh_ms) = (true, first.origin.refresh_ms);
        loop {
            let interval = Duration::from_millis(refresh_ms.max(POLL_INTERVAL_MIN_MS));
            tokio::time::sleep(interval).await;
            let query = self.query(FOLLOW_LIMIT).with("since_ms", Some(since_ms));
            match query.send::<Events>(session).await {
                Ok(view) => {
                    for row in follower.new_rows(view.events, since_ms) {
                        output.stream(&EventLine(&row))?;
                    }
                    since_ms = since_ms.max(view.origin.time_ms.saturating_sub(LOOK_BACK_MS));
                    (is_connected, refresh_ms) = (true, view.origin.refresh_ms);
                }
                Err(error) if error.kind == ErrorKind::Unreachable => {
                    if std::mem::take(&mut is_connected) {
                        output.note(&format!("{}; retrying", error.message));
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl MeshCommand for EventsCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let mut view: Events = self.query(self.limit).send(session).await?;
        if let Some(period) = self.since {
            // By the server's clock, which the events' times are closer to than this machine's.
            let period_ms = u64::try_from(period.as_millis()).unwrap_or(u64::MAX);
            let since_ms = view.origin.time_ms.saturating_sub(period_ms);
            let query = self.query(self.limit).with("since_ms", Some(since_ms));
            view = query.send(session).await?;
        }
        note_missing_nodes(&view.origin, output);
        if self.follow {
            return self.follow(view, session, output).await;
        }
        if view.omitted > 0 {
            let omitted = view.omitted;
            output.note(&format!("older events not shown: {omitted}; raise --limit"));
        } else if view.events.is_empty() {
            output.note("no events");
        }
        output.show(&EventList(&view))
    }
}

/// Picks the rows of each poll that have not been printed.
#[derive(Debug, Default)]
struct Follower {
    /// By id.
    printed: HashMap<String, EventRow>,
    /// Earlier events were left out on purpose.
    cut_off_ms: u64,
}

impl Follower {
    /// Takes the events since `since_ms`, newest first, and returns the new ones, oldest first.
    fn new_rows(&mut self, rows: Vec<EventRow>, since_ms: u64) -> Vec<EventRow> {
        let oldest_ms = since_ms.saturating_sub(MERGE_WINDOW_MS);
        self.printed.retain(|_, row| row.time_ms >= oldest_ms);
        // A row's time and id change when the node that observed it first appears or disappears.
        let ids: HashSet<&str> = rows.iter().map(|row| row.id.as_str()).collect();
        let vanished = self.printed.values().filter(|it| !ids.contains(&*it.id));
        let vanished: Vec<EventRow> = vanished.cloned().collect();
        let has_moved = |row: &EventRow| {
            vanished.iter().any(|it| {
                (&it.subject, &it.message) == (&row.subject, &row.message)
                    && it.time_ms.abs_diff(row.time_ms) <= MERGE_WINDOW_MS
            })
        };
        let mut new = Vec::new();
        for row in rows.into_iter().rev() {
            let is_printed = self.printed.insert(row.id.clone(), row.clone()).is_some();
            if !is_printed && row.time_ms >= self.cut_off_ms && !has_moved(&row) {
                new.push(row);
            }
        }
        new
    }
}

#[derive(serde::Serialize)]
struct EventList<'a>(&'a Events);

impl Report for EventList<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0
            .events
            .iter()
            .rev()
            .try_for_each(|row| EventLine(row).text(out))
    }
}

#[derive(serde::Serialize)]
struct EventLine<'a>(&'a EventRow);

impl Report for EventLine<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let severity = match self.0.severity {
            Severity::Info => "info",
            Severity::Warning => "WARN",
            Severity::Error => "ERROR",
        };
        let observers = match self.0.nodes.as_slice() {
            [] => String::new(),
            [only] if *only == self.0.subject => String::new(),
            nodes if nodes.len() <= NODES_MAX => format!(" [{}]", nodes.join(",")),
            nodes => format!(" [{} nodes]", nodes.len()),
        };
        let (time, kind) = (age::utc(self.0.time_ms / 1000), &self.0.kind);
        let (subject, message) = (&self.0.subject, &self.0.message);
        writeln!(
            out,
            "{time}  {severity:5}  {kind:11}  {subject}: {message}{observers}"
        )
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;

    use super::*;

    fn down(time_ms: u64) -> EventRow {
        EventRow {
            code: None,
            id: time_ms.to_string(),
            time_ms,
            kind: "node".into(),
            severity: Severity::Warning,
            subject: "n3".into(),
            message: "is down".into(),
            nodes: vec!["n1".into(), "n2".into()],
            version: None,
        }
    }

    #[test]
    fn an_event_is_one_line() {
        let (text, _) = rendered(&EventLine(&down(61_000)));
        let expected = "1970-01-01 00:01:01  WARN   node         n3: is down [n1,n2]\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn a_follower_prints_a_repeated_event_but_not_one_whose_time_moved() {
        let mut follower = Follower::default();
        let mut poll = |times: &[u64]| {
            let rows = follower.new_rows(times.iter().copied().map(down).collect(), 0);
            rows.iter().map(|row| row.time_ms).collect::<Vec<_>>()
        };
        assert_eq!(poll(&[2_000]), [2_000]);
        assert_eq!(poll(&[5_000, 4_000, 2_000]), [4_000, 5_000]);
        assert!(poll(&[5_000, 4_000, 1_900]).is_empty());
    }
}
