//! `skein kv history`: who changed a key or a prefix, when, and how.

use std::io::{self, Write};

use cli_base::client::keys;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, StyledReport, TextWriter};
use serde::Serialize;
use store_api::keyspb::{Change, HistoryRequest};

use super::difference::Difference;
use super::selection::KeyOrPrefix;
use super::time::rfc3339;

const PAGE_CHANGES_MAX: u32 = 1000;

/// Show the changes of a key or a prefix, newest first
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv history shop/db
  skein kv history shop/ --limit 100   # every key below shop/, including deleted ones

Times and authors are recorded only under a KeyPolicy with `history`.")]
pub struct History {
    #[command(flatten)]
    keys: KeyOrPrefix,
    /// Maximum number of changes to show
    #[arg(long, value_name = "N", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

impl MeshCommand for History {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let mut request = HistoryRequest {
            selection: Some(self.keys.selection()?),
            ..Default::default()
        };
        let (mut changes, mut revision) = (Vec::new(), None);
        loop {
            request.limit = (self.limit - changes.len() as u32).min(PAGE_CHANGES_MAX);
            let page = keys::history(session.store(), &request).await?;
            let revision = *revision.get_or_insert(page.revision);
            let last = page.changes.last().map(|it| (it.revision, it.key.clone()));
            changes.extend(page.changes.into_iter().map(ChangeReport::new));
            let Some(last) = last.filter(|_| page.more && changes.len() < self.limit as usize)
            else {
                return output.show(&HistoryReport {
                    revision,
                    changes,
                    more: page.more,
                    oldest_revision: page.oldest_revision,
                    oldest_time: rfc3339(page.oldest_time_ms),
                    policy: (!page.policy.is_empty()).then_some(page.policy),
                });
            };
            (request.last_revision, request.last_key) = last;
        }
    }
}

#[derive(Serialize)]
struct HistoryReport {
    revision: i64,
    changes: Vec<ChangeReport>,
    more: bool,
    oldest_revision: i64,
    oldest_time: Option<String>,
    policy: Option<String>,
}

#[derive(Serialize)]
struct ChangeReport {
    revision: i64,
    time: Option<String>,
    author: Option<String>,
    #[serde(flatten)]
    difference: Difference,
}

impl ChangeReport {
    fn new(change: Change) -> Self {
        let [before, after] = [change.before, change.after].map(Option::unwrap_or_default);
        Self {
            revision: change.revision,
            time: rfc3339(change.time_ms),
            author: (!change.author.is_empty()).then_some(change.author),
            difference: Difference::new(change.key, before, after),
        }
    }
}

impl StyledReport for HistoryReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let phrase = |word: &str, text: Option<&String>| {
            text.map(|text| format!(" {word} {text}"))
                .unwrap_or_default()
        };
        for changes in self.changes.chunk_by(|a, b| a.revision == b.revision) {
            // A policy may cover only some keys of a revision.
            let time = phrase("at", changes.iter().find_map(|it| it.time.as_ref()));
            let author = phrase("by", changes.iter().find_map(|it| it.author.as_ref()));
            writeln!(out, "revision {}{time}{author}", changes[0].revision)?;
            for change in changes {
                change.difference.write(out, "  ")?;
            }
        }
        out.wrap_lines();
        if self.more {
            writeln!(out, "there are more changes; raise --limit to see them")?;
        } else if self.changes.is_empty() {
            writeln!(out, "no changes")?;
        }
        let (oldest, time) = (
            self.oldest_revision,
            phrase("and has times since", self.oldest_time.as_ref()),
        );
        let reach = format!("the history goes back to revision {oldest}{time}");
        match &self.policy {
            Some(name) => writeln!(out, "{reach}, within the limits of KeyPolicy/{name}"),
            None => writeln!(
                out,
                "{reach}; to keep it through compactions, with times and authors, apply a \
                 KeyPolicy with `history`"
            ),
        }
    }
}
