//! `skein watch`: streams changes to keys. `store-client` resumes the watch after a failover.

use std::ffi::OsString;
use std::io::{self, Write};

use serde::Serialize;
use store_api::etcdserverpb::WatchCreateRequest;
use store_api::mvccpb::Event;
use store_api::mvccpb::event::EventType;
use store_client::WatchError;

use crate::client::session::{MeshCommand, Session};
use crate::cmd::kv::keys::range;
use crate::error::CommandError;
use crate::output::key_value::KeyValueReport;
use crate::output::{Output, Report};

/// Watch a key or prefix for changes
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein watch app/ --prefix
  skein watch greeting --rev 12 -o json    # replay from revision 12, one JSON object per line")]
pub(crate) struct Watch {
    /// Key to watch, or prefix with --prefix (`''` matches every key)
    key: OsString,
    /// Watch all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Start at this revision [default: the next change]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Exit after COUNT events
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

impl MeshCommand for Watch {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (key, range_end) = range(&self.key, self.prefix);
        // Otherwise the watch would wait for a timeout at each unresponsive endpoint.
        session.store().select_endpoint().await;
        let mut watcher = session.store().watch(WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: self.rev.unwrap_or(0),
            ..Default::default()
        });
        let mut remaining = self.limit.unwrap_or(u64::MAX);
        while remaining > 0 {
            for event in watcher.next().await?.events {
                if remaining == 0 {
                    break;
                }
                if let Some(report) = EventReport::new(&event) {
                    output.stream(&report)?;
                    remaining -= 1;
                }
            }
        }
        Ok(())
    }
}

impl From<WatchError> for CommandError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Unavailable(error) => error.into(),
            other => Self::failed(other.to_string()),
        }
    }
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
    use serde_json::json;
    use store_api::mvccpb::KeyValue;

    use super::*;
    use crate::output::rendered;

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
