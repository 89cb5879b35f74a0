//! `skein plugin list`: the plugins, and the resources that use each.

use std::io;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter};
use proxy_config::resource::Spec;
use proxy_config::{Resource, parse_value};
use serde::Serialize;
use store_api::etcdserverpb::RangeResponse;
use store_api::mvccpb::KeyValue;

use crate::resources::read_all;

/// How many digits of a digest the table shows.
const SHORT_DIGEST: usize = 12;

/// List plugins and the resources that use them
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein plugin list
  skein plugin list --namespace team-a -o json")]
pub struct List {}

impl MeshCommand for List {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        output.show(&ListReport::new(&read_all(session).await?))
    }
}

/// The result of `plugin list`.
#[derive(Debug, Serialize)]
struct ListReport {
    revision: i64,
    plugins: Vec<ListEntry>,
}

#[derive(Debug, Serialize)]
struct ListEntry {
    namespace: String,
    name: String,
    sha256: String,
    /// In bytes.
    size: u64,
    /// The listeners and virtual hosts, as `Kind/name`.
    used_by: Vec<String>,
}

impl ListReport {
    fn new(config: &RangeResponse) -> Self {
        let resources: Vec<_> = config.kvs.iter().filter_map(parse_if_relevant).collect();
        let entry = |plugin: &Resource| {
            let Spec::Plugin(spec) = &plugin.spec else {
                return None;
            };
            let name = plugin.name();
            let users = resources.iter().filter(|user| user.uses_plugin(&name));
            Some(ListEntry {
                namespace: name.namespace.to_string(),
                name: name.name.to_string(),
                sha256: spec.sha256.to_string(),
                size: spec.size.0,
                used_by: users.map(|user| user.id().to_string()).collect(),
            })
        };
        Self {
            revision: config.header.as_ref().map_or(0, |header| header.revision),
            plugins: resources.iter().filter_map(entry).collect(),
        }
    }
}

/// Parses a resource only if it could be a Plugin or use one, because a config can be large.
fn parse_if_relevant(kv: &KeyValue) -> Option<Resource> {
    let (key, value) = (
        str::from_utf8(&kv.key).ok()?,
        str::from_utf8(&kv.value).ok()?,
    );
    let is_relevant = key.contains("/Plugin/") || value.contains("\"wasm\"");
    is_relevant.then(|| parse_value(key, &kv.value).ok())?
}

impl StyledReport for ListReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["NAMESPACE", "NAME", "SHA256", "SIZE", "USED BY"]);
        for plugin in &self.plugins {
            table.row([
                plugin.namespace.clone(),
                plugin.name.clone(),
                plugin.sha256[..SHORT_DIGEST].to_owned(),
                format!("{}KiB", plugin.size.div_ceil(1 << 10)),
                plugin.used_by.join(","),
            ]);
        }
        table.write(out)
    }
}
