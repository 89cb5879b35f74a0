//! `skein kv history`: who changed a key or a prefix, when, and how.

use std::io::{self, Write};

use cli_base::client::keys;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, StyledReport, TextWriter, escape};
use serde::Serialize;
use store_api::keyspb::{Change, HistoryRequest};

use super::difference::Difference;
use super::selection::{KeyOrPrefix, check_slash};
use super::time::rfc3339;

const PAGE_CHANGES_MAX: u32 = 1000;

/// Show the changes of a key or a prefix, newest first
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv history shop/db
  skein kv history shop/ --limit 100   # every key below shop/, including deleted ones

Times, authors and messages are recorded only under a KeyPolicy with `history`.")]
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
        let (store, selection) = (session.store(), self.keys.selection()?);
        let mut request = HistoryRequest {
            selection: Some(selection.clone()),
            ..Default::default()
        };
        let (mut changes, mut revision) = (Vec::new(), None);
        loop {
            request.limit = (self.limit - changes.len() as u32).min(PAGE_CHANGES_MAX);
            let annotated = keys::annotated_history(store, &request).await;
            let annotated = annotated.map_err(keys::classify)?;
            let page = annotated.history.unwrap_or_default();
            let revision = *revision.get_or_insert(page.revision);
            let last = page.changes.last().map(|it| (it.revision, it.key.clone()));
            let mut messages = annotated.messages.into_iter();
            let reports = page.changes.into_iter();
            changes.extend(reports.map(|it| ChangeReport::new(it, messages.next())));
            if changes.is_empty() {
                check_slash(store, &selection).await?;
            }
            let Some(last) = last.filter(|_| page.more && changes.len() < self.limit as usize)
            else {
                return output.show(&HistoryReport {
                    revision,
                    changes,
                    more: page.more,
                    oldest_revision: page.oldest_revision,
                    restorable_revision: Some(annotated.restorable_revision).filter(|it| *it > 0),
                    is_prefix: selection.prefix,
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
    restorable_revision: Option<i64>,
    #[serde(skip)]
    is_prefix: bool,
    oldest_time: Option<String>,
    policy: Option<String>,
}

#[derive(Serialize)]
struct ChangeReport {
    revision: i64,
    time: Option<String>,
    author: Option<String>,
    message: Option<String>,
    #[serde(flatten)]
    difference: Difference,
}

impl ChangeReport {
    fn new(change: Change, message: Option<String>) -> Self {
        let [before, after] = [change.before, change.after].map(Option::unwrap_or_default);
        Self {
            revision: change.revision,
            time: rfc3339(change.time_ms),
            author: (!change.author.is_empty()).then_some(change.author),
            message: message.filter(|it| !it.is_empty()),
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
            let message = changes.iter().find_map(|it| it.message.as_deref());
            let message = message.map_or(String::new(), |it| format!(": {}", escape::inline(it)));
            let revision = changes[0].revision;
            writeln!(out, "revision {revision}{time}{author}{message}")?;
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
        let oldest = self.oldest_revision;
        let restorable = self.restorable_revision.unwrap_or(oldest);
        // Where versions were dropped, so were their times.
        let since = self.oldest_time.as_ref().filter(|_| restorable == oldest);
        let time = phrase("and has times since", since);
        let reach = format!("the history goes back to revision {restorable}{time}");
        match &self.policy {
            Some(name) => writeln!(out, "{reach}, within the limits of KeyPolicy/{name}")?,
            None => writeln!(
                out,
                "{reach}; to keep it through compactions, with times and authors, apply a \
                 KeyPolicy with `history`"
            )?,
        }
        if self.is_prefix && oldest < restorable {
            writeln!(
                out,
                "before that it lacks some keys; `skein kv restore --skip-missing` restores the \
                 others, back to revision {oldest}"
            )?;
        }
        Ok(())
    }
}
