//! The writes of `kv apply`, `kv diff` and `kv restore`: planned, previewed, and then committed in
//! one revision on the condition that the preview still holds.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};

use bytes::Bytes;
use cli_base::client::keys::{self, Prediction};
use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, StyledReport, TextWriter, escape};
use model::reason::Reason;
use serde::Serialize;
use store_api::etcdserverpb::RangeRequest;
use store_api::keyspb::content::State;
use store_api::keyspb::{CommitRequest, Content, PlanRestoreResponse, Selection, Unchanged, Write};
use store_api::mvccpb::KeyValue;
use store_client::Client;

use super::busy_keys::commit_unchanged;
use super::difference::{Action, Difference, Key, content};
use super::interaction::approve;
use super::message::unrecorded;
use super::missing::Missing;
use super::selection::restore_command;
use crate::kv::listing::{next_page, ranges};

/// The limits of `Commit`.
const KEYS_MAX: usize = 10_000;
pub(super) const BYTES_MAX: usize = 8 << 20;

/// The keys that should exist, with their values.
pub(super) type Values = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    DryRun,
    Ask,
    Write,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) selection: Selection,
    /// The state of the prefix that was compared. If set, any change below it fails the commit.
    pub(super) unchanged: Option<Unchanged>,
    /// For the history; may be empty.
    pub(super) message: String,
    pub(super) warning: Option<String>,
    /// Whether keys that change after the preview are left alone, instead of failing the commit.
    pub(super) skips_changed: bool,
    /// Whether to write even if a Service could no longer read its keys as one document.
    pub(super) force: bool,
    pub(super) report: PlanReport,
    /// Each write, and what its key holds now.
    writes: Vec<(Write, Content)>,
    bytes: usize,
    /// The size of the writes that would undo these.
    undo_bytes: usize,
}

impl Plan {
    /// Compares `values` with the store at one revision, and returns that revision too. With
    /// `prune`, the other keys of the selection are deleted.
    pub(super) async fn compare(
        store: &Client,
        selection: Selection,
        mut values: Values,
        prune: bool,
    ) -> Result<(Self, i64), CommandError> {
        let key = selection.key.clone();
        let requests = match selection.prefix {
            true => ranges(&key)?,
            false => vec![RangeRequest {
                key: key.clone(),
                ..Default::default()
            }],
        };
        let mut plan = Self {
            selection,
            ..Self::default()
        };
        let (mut revision, mut count) = (0, 0);
        for mut request in requests {
            loop {
                request.revision = revision;
                let page = Box::pin(next_page(store, &mut request)).await?;
                if revision == 0 {
                    revision = page.header.as_ref().map_or(0, |it| it.revision);
                }
                for kv in &page.kvs {
                    count += u64::from(kv.lease == 0);
                    plan.compare_key(kv, values.remove(&kv.key), prune)?;
                }
                if !page.more {
                    break;
                }
            }
        }
        for (key, value) in values {
            plan.add(key, Some(value), None)?;
        }
        plan.writes.sort_by(|a, b| a.0.key.cmp(&b.0.key));
        plan.unchanged = plan.selection.prefix.then_some(Unchanged {
            prefix: key,
            revision,
            count,
        });
        Ok((plan, revision))
    }

    /// Adopts the plan that a server made from its history.
    pub(super) fn from_history(selection: Selection, response: PlanRestoreResponse) -> Self {
        let commit = response.commit.unwrap_or_default();
        let unknown = std::iter::repeat_with(Content::default);
        let current = response.current.into_iter().chain(unknown);
        Self {
            selection,
            unchanged: commit.unchanged,
            writes: commit.writes.into_iter().zip(current).collect(),
            report: PlanReport {
                restored_revision: Some(response.target_revision),
                leased: response.leased.into_iter().map(Key).collect(),
                ..PlanReport::default()
            },
            ..Self::default()
        }
    }

    /// Whether the store differs from what was asked for.
    pub(super) fn differs(&self) -> bool {
        self.has_writes() || !self.report.leased.is_empty()
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// The stored keys that the input lacks, and that stay.
    pub(super) fn extra_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.report.extra.iter().map(|key| &key.0)
    }

    /// Whether it deletes `path`, or a key in that directory.
    pub(super) fn deletes_at(&self, path: &[u8]) -> bool {
        self.writes.iter().any(|(write, _)| {
            write.value.is_none() && matches!(write.key.strip_prefix(path), Some([] | [b'/', ..]))
        })
    }

    /// Shows the plan, and commits it if `mode` allows.
    pub(super) async fn execute(
        self,
        mode: Mode,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let (store, mut report) = (session.store(), self.report);
        let mut request = CommitRequest {
            writes: Vec::new(),
            unchanged: self.unchanged,
            force: self.force,
        };
        for (write, current) in self.writes {
            let change = Difference::new(write.key.clone(), current, content(write.value.clone()));
            report.changes.push(change);
            request.writes.push(write);
        }
        report.count_changes();
        if let Some(warning) = &self.warning {
            output.note(&format!("warning: {warning}"));
        }
        if self.undo_bytes > BYTES_MAX {
            output.note(
                "warning: the replaced values are too large for one restore; to undo this, \
                 restore longer prefixes separately",
            );
        }
        report.dry_run = mode == Mode::DryRun;
        if mode != Mode::Write {
            report.check(store, &request, output).await?;
        }
        if !report.dry_run && !request.writes.is_empty() {
            if mode == Mode::Ask {
                approve(&report, session, "Write these changes?").await?;
                report.was_previewed = true;
            }
            let written = match self.skips_changed {
                true => commit_unchanged(store, &self.selection, &mut request, &self.message).await,
                false => keys::commit(store, &request, &self.message).await,
            };
            let written = written.map_err(|error| report.with_remedy(error))?;
            report.keep_only(&request.writes);
            report.revision = Some(written.revision);
            let skip = if self.skips_changed {
                " --skip-missing"
            } else {
                ""
            };
            let flags = format!(
                " --to {}{skip}{}",
                written.revision - 1,
                session.mesh().flags
            );
            report.undo = Some(restore_command(&self.selection, &flags));
            report.message_warning = unrecorded(&written);
            if let Some(warning) = &report.message_warning {
                output.note(&format!("warning: {warning}"));
            }
        }
        report.policies_checked |= !report.dry_run;
        output.show(&report)
    }

    fn compare_key(
        &mut self,
        stored: &KeyValue,
        value: Option<Bytes>,
        prune: bool,
    ) -> Result<(), CommandError> {
        // A copy, because a slice would keep its whole page in memory.
        let key = Bytes::copy_from_slice(&stored.key);
        match value {
            Some(_) if stored.lease != 0 => self.report.leased.push(Key(key)),
            None if stored.lease != 0 => {}
            None if !prune => self.report.extra.push(Key(key)),
            Some(value) if value == stored.value => {}
            value => self.add(key, value, Some(stored))?,
        }
        Ok(())
    }

    fn add(
        &mut self,
        key: Bytes,
        value: Option<Bytes>,
        stored: Option<&KeyValue>,
    ) -> Result<(), CommandError> {
        self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.undo_bytes += key.len() + stored.map_or(0, |kv| kv.value.len());
        if self.writes.len() == KEYS_MAX || self.bytes > BYTES_MAX {
            let message = format!(
                "one revision can change at most {KEYS_MAX} keys or {} MiB, so nothing was \
                 written; run the command for longer prefixes separately",
                BYTES_MAX >> 20
            );
            return Err(CommandError::new(ErrorKind::Refused, message));
        }
        let current = match stored {
            Some(_) if self.undo_bytes > BYTES_MAX => Content {
                state: State::Omitted.into(),
                value: Bytes::new(),
            },
            _ => content(stored.map(|kv| Bytes::copy_from_slice(&kv.value))),
        };
        let mod_revision = stored.map_or(0, |kv| kv.mod_revision);
        self.writes.push((
            Write {
                key,
                value,
                mod_revision,
            },
            current,
        ));
        Ok(())
    }
}

#[derive(Default, Serialize)]
pub(super) struct PlanReport {
    dry_run: bool,
    /// The revision that was written; otherwise the one to pass to `kv apply --if-revision`.
    pub(super) revision: Option<i64>,
    pub(super) restored_revision: Option<i64>,
    created: usize,
    updated: usize,
    deleted: usize,
    changes: Vec<Difference>,
    /// Keys that `--prune` would delete.
    extra: Vec<Key>,
    /// Keys that are not written, because they have a lease.
    leased: Vec<Key>,
    /// Keys that are not written, because they changed after the preview.
    busy: Vec<Key>,
    pub(super) hidden_files: Vec<String>,
    /// Whether every policy was checked, by the preview or by the write.
    policies_checked: bool,
    /// The error that the write would get.
    refusal: Option<String>,
    #[serde(flatten)]
    pub(super) missing: Missing,
    /// Why the message is not in the history.
    message_warning: Option<String>,
    undo: Option<String>,
    #[serde(skip)]
    was_previewed: bool,
}

impl PlanReport {
    fn count_changes(&mut self) {
        (self.created, self.updated, self.deleted) = (0, 0, 0);
        for change in &self.changes {
            match change.action {
                Action::Create => self.created += 1,
                Action::Update | Action::Put => self.updated += 1,
                Action::Delete => self.deleted += 1,
            }
        }
    }

    /// Lists the changes that are not among `writes` as busy.
    fn keep_only(&mut self, writes: &[Write]) {
        let written = BTreeSet::from_iter(writes.iter().map(|write| &write.key));
        let skipped = (self.changes).extract_if(.., |change| !written.contains(&change.key.0));
        self.busy = skipped.map(|change| change.key).collect();
        self.count_changes();
    }

    /// Runs the checks of the commit. If they refuse it, shows the changes and fails.
    async fn check(
        &mut self,
        store: &Client,
        request: &CommitRequest,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let prediction = match keys::predict(store, request).await {
            // The commit checks anyway, so busy previews must not prevent a restore.
            Err(error) if !self.dry_run => Prediction::unknown(error),
            prediction => prediction?,
        };
        self.policies_checked = !matches!(prediction, Prediction::Unchecked(_));
        match prediction {
            Prediction::Accepted => {}
            Prediction::Unchecked(warning) => output.note(&format!("warning: {warning}")),
            Prediction::Refused(error) => {
                self.refusal = Some(error.message.clone());
                // A closed output must not hide the refusal.
                let _ = output.show(self);
                return Err(self.with_remedy(error));
            }
        }
        Ok(())
    }

    fn with_remedy(&self, mut error: CommandError) -> CommandError {
        if error.reason == Some(Reason::BreaksDocument) {
            return error;
        }
        if self.restored_revision.is_some() && error.reason == Some(Reason::KeyPolicy) {
            error.message += "; to restore anyway, first relax the policy, but keep its `history`";
        } else if self.restored_revision.is_some() && error.kind == ErrorKind::Refused {
            error.message +=
                "; if other programs keep writing keys, --skip-missing leaves those alone";
        }
        error
    }

    fn write_keys(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        for change in &self.changes {
            change.write(out, "")?;
        }
        for key in &self.extra {
            let key = escape::line(&key.0);
            writeln!(out, "extra {key} (--prune would delete it)")?;
        }
        for key in &self.leased {
            writeln!(out, "skip {} (it has a lease)", escape::line(&key.0))?;
        }
        for file in &self.hidden_files {
            writeln!(out, "skip {file} (hidden)")?;
        }
        self.missing.write(out)
    }
}

impl StyledReport for PlanReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        if !self.was_previewed {
            self.write_keys(out)?;
        }
        for key in &self.busy {
            let key = escape::line(&key.0);
            writeln!(out, "skip {key} (it changed after the preview)")?;
        }
        let (created, updated, deleted) = (self.created, self.updated, self.deleted);
        if let (Some(revision), Some(undo)) = (self.revision, &self.undo) {
            let counts = format!("{created} created, {updated} updated, {deleted} deleted");
            writeln!(out, "revision {revision}: {counts}")?;
            return writeln!(out, "to undo: {undo}");
        }
        let counts = match self.changes.is_empty() {
            true => "nothing to change".to_owned(),
            false => format!("{created} to create, {updated} to update, {deleted} to delete"),
        };
        match (self.restored_revision, self.revision) {
            (Some(target), _) => writeln!(out, "{counts} for the state of revision {target}"),
            (_, Some(revision)) if self.dry_run && self.refusal.is_none() => {
                writeln!(
                    out,
                    "{counts}; to apply only this, pass --if-revision {revision}"
                )
            }
            _ => writeln!(out, "{counts}"),
        }
    }
}
