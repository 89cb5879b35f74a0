//! `skein watch`: streams changes to keys. `store-client` resumes the watch after a failover.

mod known_keys;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;

use cli_base::client::outage;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::key_value::KeyValueReport;
use cli_base::output::{Output, Report, escape};
use serde::Serialize;
use store_api::etcdserverpb::WatchCreateRequest;
use store_api::mvccpb::Event;
use store_api::mvccpb::event::EventType;
use store_client::feed::{Feed, FeedOptions, Update};

use self::known_keys::KnownKeys;
use crate::hook::Hook;
use crate::kv::keys::range;

const HISTORY_LOST: &str =
    "warning: the history was compacted or restored; reading the current values";

/// Watch a key or prefix for changes
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein watch app/ --prefix
  skein watch greeting --rev 12 -o json    # replay from revision 12, one JSON object per line
  skein watch app/flags --initial -- sh -c 'cat > flags.json'

COMMAND runs once for each event, in order, with the value on standard input and the variables
SKEIN_WATCH_KEY, SKEIN_WATCH_EVENT (put or delete) and SKEIN_WATCH_REVISION. If it fails, the watch
ends with exit code 1.")]
pub struct Watch {
    /// Key to watch, or prefix with --prefix (`''` matches every key)
    #[arg(required_unless_present = "command")]
    key: Option<OsString>,
    /// Watch all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Start at this revision [default: the next change]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Exit after COUNT events
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Report the current values first, and catch up after a compaction
    #[arg(long, conflicts_with = "rev")]
    initial: bool,
    /// Command to run for each event, instead of printing it
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl MeshCommand for Watch {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (key, command) = self.key_and_command()?;
        let (key, range_end) = range(key, self.prefix);
        // Otherwise the watch would wait for a timeout at each unresponsive endpoint.
        session.store().select_endpoint().await;
        let request = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: self.rev.unwrap_or(0),
            // Keeps the position of an idle watch ahead of compactions.
            progress_notify: true,
            ..Default::default()
        };
        let options = FeedOptions {
            snapshots: self.initial,
            retries: self.initial || !command.is_empty(),
        };
        let mut feed = Feed::new(session.store(), request, options);
        let report_outage = outage::reporter(session.store(), output.format());
        let mut known: Option<KnownKeys> = None;
        let mut remaining = self.limit.unwrap_or(u64::MAX);
        while remaining > 0 {
            let update = feed.next(&report_outage).await?;
            let events = match update {
                Update::Events(events) => events,
                Update::Snapshot(kvs, revision) => {
                    if known.is_some() {
                        output.note(HISTORY_LOST);
                    }
                    known.get_or_insert_default().events_to(kvs, revision)
                }
            };
            if let Some(known) = &mut known {
                events.iter().for_each(|event| known.record(event));
            }
            for event in events {
                if remaining == 0 {
                    break;
                }
                if let Some(report) = EventReport::new(&event) {
                    match Hook::new(command) {
                        Some(hook) => run_hook(hook, &event).await?,
                        None => output.stream(&report)?,
                    }
                    remaining -= 1;
                }
            }
        }
        Ok(())
    }
}

impl Watch {
    /// `--` also introduces a key that starts with a hyphen. A command then needs a second `--`.
    fn key_and_command(&self) -> Result<(&OsString, &[OsString]), CommandError> {
        match (&self.key, &self.command[..]) {
            (Some(key), command) => Ok((key, command)),
            (None, [key]) => Ok((key, &[])),
            (None, [key, separator, command @ ..]) if separator == "--" => Ok((key, command)),
            (None, _) => Err(CommandError::usage(
                "expected one key before the command: `skein watch KEY -- COMMAND`",
            )),
        }
    }
}

async fn run_hook(hook: Hook, event: &Event) -> Result<(), CommandError> {
    let Some(kv) = &event.kv else { return Ok(()) };
    let (escaped, revision) = (escape::line(&kv.key), kv.mod_revision);
    // A variable cannot hold NUL.
    let key = match kv.key.contains(&0) {
        true => escaped.as_bytes(),
        false => &kv.key[..],
    };
    let change = event.r#type().as_str_name().to_ascii_lowercase();
    let hook = hook
        .env("SKEIN_WATCH_KEY", OsStr::from_bytes(key))
        .env("SKEIN_WATCH_EVENT", &change)
        .env("SKEIN_WATCH_REVISION", revision.to_string());
    hook.run_with_input(&kv.value).await.map_err(|error| {
        CommandError::failed(format!(
            "the {change} of `{escaped}` was not handled: {error}; resume with --rev {revision}, \
             or start again with --initial"
        ))
    })
}

/// One change of one key.
#[derive(Debug, Serialize)]
struct EventReport {
    #[serde(rename = "type")]
    change: Change,
    #[serde(flatten)]
    kv: KeyValueReport,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Change {
    Put,
    Delete,
}

impl EventReport {
    /// Returns `None` for an event without a key-value, which etcd's API allows but no server
    /// sends.
    fn new(event: &Event) -> Option<Self> {
        let kv = event.kv.as_ref()?;
        Some(match event.r#type() {
            EventType::Put => Self {
                change: Change::Put,
                kv: KeyValueReport::new(kv),
            },
            EventType::Delete => Self {
                change: Change::Delete,
                kv: KeyValueReport::without_value(kv),
            },
        })
    }
}

impl Report for EventReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let key = self.kv.key_line();
        let line = match self.change {
            Change::Put => format!("put\t{key}\t{}\n", self.kv.value_line()),
            Change::Delete => format!("delete\t{key}\n"),
        };
        out.write_all(line.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;
    use store_api::mvccpb::KeyValue;

    use super::*;

    fn event(change: EventType) -> Event {
        let kv = KeyValue {
            key: "a".into(),
            value: if change == EventType::Put {
                "1\n2".into()
            } else {
                "".into()
            },
            mod_revision: 9,
            ..Default::default()
        };
        Event {
            r#type: change.into(),
            kv: Some(kv),
            prev_kv: None,
        }
    }

    #[test]
    fn an_event_is_one_line() {
        let (text, json) = rendered(&EventReport::new(&event(EventType::Put)).unwrap());
        assert_eq!(text, "put\ta\t1\\n2\n");
        assert_eq!(
            json,
            json!({
                "type": "put", "key": "a", "key_base64": "YQ==",
                "value": "1\n2", "value_base64": "MQoy",
                "create_revision": 0, "mod_revision": 9, "version": 0, "lease": null,
            })
        );
        let (text, json) = rendered(&EventReport::new(&event(EventType::Delete)).unwrap());
        assert_eq!(text, "delete\ta\n");
        assert_eq!((&json["type"], json.get("value")), (&json!("delete"), None));
    }
}
