//! `skein put`, `get` and `del`. Keys and values are arbitrary bytes.

mod missing;
mod put;
pub(super) mod request;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;

use cli_base::client::history;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::key_value::KeyValueReport;
use cli_base::output::{Format, Output, Report};
use cli_config::raw_write::ConfigGuard;
use control_api::change::HistoryRequest;
use model::CONFIG_PREFIX;
use serde::Serialize;
use store_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse,
};
use store_client::prefix_end;

use self::missing::{Action, no_key};
pub use self::put::Put;

/// Read a key, or all keys with a prefix
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein get greeting
  skein get app/ --prefix --keys-only
  skein get greeting --rev 12          # the value at revision 12
  skein get greeting --print-revision  # for `put --if-revision`

For one key, the value and a newline are printed: unchanged in a pipe or a file, and with unprintable
bytes escaped as \\xNN on a terminal. For a prefix, each key is one escaped KEY<tab>VALUE line.")]
pub struct Get {
    /// Key to read, or prefix with --prefix (`''` matches every key)
    key: OsString,
    /// Get all keys that start with KEY, in key order
    #[arg(long)]
    prefix: bool,
    /// Read at this revision [default: the latest]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Maximum number of keys to return
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(1..))]
    limit: Option<i64>,
    /// Print only the keys
    #[arg(long)]
    keys_only: bool,
    /// Print only the values, unescaped, each followed by a newline
    #[arg(long, conflicts_with = "keys_only")]
    print_value_only: bool,
    /// Print only the revision of the key's last change, which `put --if-revision` compares
    #[arg(long, conflicts_with_all = ["prefix", "keys_only", "print_value_only"])]
    print_revision: bool,
    /// Serializable read from the contacted node: works without a quorum, but may be stale
    #[arg(long)]
    local: bool,
}

/// Delete a key, or all keys with a prefix
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein del greeting
  skein del app/ --prefix")]
pub struct Del {
    /// Key to delete, or prefix with --prefix
    key: OsString,
    /// Delete all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    #[command(flatten)]
    guard: ConfigGuard,
}

/// Returns the `key` and `range_end` of an etcd request.
pub(crate) fn range(key: &OsStr, prefix: bool) -> (Vec<u8>, Vec<u8>) {
    let key = key.as_bytes().to_vec();
    match (prefix, key.is_empty()) {
        (false, _) => (key, Vec::new()),
        // etcd rejects an empty key; `\0` to `\0` means all keys.
        (true, true) => (vec![0], vec![0]),
        (true, false) => {
            let end = prefix_end(&key).to_vec();
            (key, end)
        }
    }
}

impl MeshCommand for Get {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        if self.print_value_only && output.format() == Format::Json {
            let text = "--print-value-only cannot be used with -o json; JSON output has the bytes in \
                 value_base64";
            return Err(CommandError::usage(text));
        }
        let (key, range_end) = range(&self.key, self.prefix);
        let request = RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            limit: self.limit.unwrap_or(0),
            revision: self.rev.unwrap_or(0),
            keys_only: self.keys_only,
            serializable: self.local,
            ..Default::default()
        };
        let response = session.store().range(request).await?;
        if response.kvs.is_empty() && !self.prefix {
            return Err(no_key(&self.key, Action::Get, session, output.format()).await);
        }
        let is_for_script = output.format() == Format::Text && !output.is_terminal();
        let is_one_value = !(self.prefix || self.keys_only || self.print_revision);
        if self.print_value_only || (is_one_value && is_for_script) {
            let values = response
                .kvs
                .iter()
                .flat_map(|kv| kv.value.iter().chain(b"\n"));
            return output.raw(&values.copied().collect::<Vec<_>>());
        }
        if let (true, Format::Text, [kv]) =
            (self.print_revision, output.format(), &response.kvs[..])
        {
            return output.raw(format!("{}\n", kv.mod_revision).as_bytes());
        }
        output.show(&GetReport::new(&response, &self))
    }
}

impl MeshCommand for Del {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (key, range_end) = range(&self.key, self.prefix);
        (self.guard.check_delete(&key, &range_end, session, output)).await?;
        let request = DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..Default::default()
        };
        let covers_config =
            self.prefix && CONFIG_PREFIX.as_bytes().starts_with(self.key.as_bytes());
        let warning = match covers_config {
            true => config_warning(session).await,
            false => None,
        };
        let response = session.store().delete_range(request).await?;
        if response.deleted == 0 && !self.prefix {
            return Err(no_key(&self.key, Action::Delete, session, output.format()).await);
        }
        if let Some(warning) = &warning {
            output.note(&format!("warning: {warning}"));
        }
        output.show(&DelReport {
            warning,
            ..DelReport::new(&response)
        })
    }
}

/// The warning for a delete that is about to remove the whole config; `None` if there is none.
async fn config_warning(session: &Session) -> Option<String> {
    let request = RangeRequest {
        key: CONFIG_PREFIX.into(),
        range_end: prefix_end(CONFIG_PREFIX.as_bytes()),
        count_only: true,
        ..Default::default()
    };
    if session.store().range(request).await.ok()?.count == 0 {
        return None;
    }
    let remedy = match history::versions(session, HistoryRequest { limit: 1 }).await {
        Ok(history) => format!("run `skein config rollback {}`", history.config_revision),
        Err(_) => "apply its files".to_owned(),
    };
    Some(format!(
        "this deleted the proxy's whole config, below {CONFIG_PREFIX}; to restore it, add any \
         plugins again and {remedy}"
    ))
}

/// The result of `del`.
#[derive(Debug, Serialize)]
struct DelReport {
    revision: i64,
    deleted: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

impl DelReport {
    fn new(response: &DeleteRangeResponse) -> Self {
        Self {
            revision: response.header.as_ref().map_or(0, |header| header.revision),
            deleted: response.deleted,
            warning: None,
        }
    }
}

impl Report for DelReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let keys = if self.deleted == 1 { "key" } else { "keys" };
        writeln!(
            out,
            "{} {keys} deleted, revision {}",
            self.deleted, self.revision
        )
    }
}

/// The result of `get` and `kv list`.
#[derive(Debug, Serialize)]
pub(super) struct GetReport {
    revision: i64,
    count: i64,
    more: bool,
    rows: Vec<KeyValueReport>,
    #[serde(skip)]
    shape: Shape,
}

/// The content of each line of text output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Value,
    Key,
    KeyAndValue,
}

impl GetReport {
    fn new(response: &RangeResponse, options: &Get) -> Self {
        let shape = match (options.keys_only, options.prefix) {
            (true, _) => Shape::Key,
            (false, true) => Shape::KeyAndValue,
            (false, false) => Shape::Value,
        };
        Self::with_shape(response, shape)
    }

    pub(super) fn keys_only(response: &RangeResponse) -> Self {
        Self::with_shape(response, Shape::Key)
    }

    fn with_shape(response: &RangeResponse, shape: Shape) -> Self {
        let entry = match shape {
            Shape::Key => KeyValueReport::without_value,
            Shape::Value | Shape::KeyAndValue => KeyValueReport::new,
        };
        Self {
            revision: response.header.as_ref().map_or(0, |header| header.revision),
            count: response.count,
            more: response.more,
            rows: response.kvs.iter().map(entry).collect(),
            shape,
        }
    }
}

impl Report for GetReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        for entry in &self.rows {
            let text = match self.shape {
                Shape::Key => entry.key_line(),
                Shape::KeyAndValue => format!("{}\t{}", entry.key_line(), entry.value_line()),
                Shape::Value => entry.value_block(),
            };
            out.write_all(text.as_bytes())?;
            out.write_all(b"\n")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;
    use store_api::etcdserverpb::ResponseHeader;
    use store_api::mvccpb::KeyValue;

    use super::*;

    fn header() -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: 7,
            ..Default::default()
        })
    }

    fn response() -> RangeResponse {
        let entry = |key: &'static [u8], value: &'static [u8]| KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: 3,
            mod_revision: 5,
            version: 2,
            lease: 0,
        };
        let kvs = vec![entry(b"app/a", b"two\nlines"), entry(b"app/\xff", b"\x00")];
        RangeResponse {
            header: header(),
            kvs,
            more: true,
            count: 3,
        }
    }

    fn options(prefix: bool, keys_only: bool) -> Get {
        Get {
            key: "app/".into(),
            prefix,
            rev: None,
            limit: None,
            keys_only,
            print_value_only: false,
            print_revision: false,
            local: false,
        }
    }

    #[test]
    fn a_range_is_one_key_a_prefix_or_everything() {
        assert_eq!(range("a".as_ref(), false), (b"a".to_vec(), Vec::new()));
        assert_eq!(range("a".as_ref(), true), (b"a".to_vec(), b"b".to_vec()));
        assert_eq!(range("".as_ref(), true), (b"\0".to_vec(), b"\0".to_vec()));
    }

    #[test]
    fn get_shows_every_byte() {
        let (text, json) = rendered(&GetReport::new(&response(), &options(true, false)));
        assert_eq!(text, "app/a\ttwo\\nlines\napp/\\xff\t\\x00\n");
        assert_eq!(json["revision"], 7);
        assert_eq!((&json["count"], &json["more"]), (&json!(3), &json!(true)));
        assert_eq!(
            json["rows"][1],
            json!({
                "key": null, "key_base64": "YXBwL/8=",
                "value": "\u{0}", "value_base64": "AA==",
                "create_revision": 3, "mod_revision": 5, "version": 2, "lease": null,
            })
        );
    }

    #[test]
    fn prints_only_the_value_or_only_the_keys() {
        let (text, _) = rendered(&GetReport::new(&response(), &options(false, false)));
        assert!(text.starts_with("two\nlines\n"), "{text}");
        let (text, json) = rendered(&GetReport::new(&response(), &options(true, true)));
        assert_eq!(text, "app/a\napp/\\xff\n");
        assert!(json["rows"][0].get("value").is_none());
    }

    #[test]
    fn del_reports_the_revision() {
        let response = |deleted| DeleteRangeResponse {
            header: header(),
            deleted,
            ..Default::default()
        };
        let (text, json) = rendered(&DelReport::new(&response(1)));
        assert_eq!(
            (&*text, json),
            (
                "1 key deleted, revision 7\n",
                json!({"revision": 7, "deleted": 1})
            )
        );
        assert_eq!(
            rendered(&DelReport::new(&response(0))).0,
            "0 keys deleted, revision 7\n"
        );
    }
}
