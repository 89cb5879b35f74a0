//! `skein kv import`: validates a whole file, compares it with the store, and writes the difference.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cli_base::client::keys::ForceFlag;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report, escape};
use lifecycle::TerminateSignals;
use model::{RESERVED_PREFIX, SERVICE_KEYS_PREFIX};
use serde::Serialize;

use super::file::{self, Contents, Entry, FILE_BYTES_MAX};
use super::writer::{Change, Writer};
use crate::kv::listing::{names, refuse_keys};

/// Write the keys from `skein kv export` or `consul kv export`
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv import app.json
  skein kv import app.json --overwrite --dry-run
  skein kv import app.json --strip-prefix app/ --prefix staging/
  consul kv export app/ | skein kv import

The whole file is checked before the first write, and no key is deleted. If a key exists with
another value, nothing is written and the exit code is 3. An interrupted import can be repeated.")]
pub struct Import {
    /// File to read, or `-` for standard input [default: -]
    file: Option<PathBuf>,
    /// Remove this from the start of every key
    #[arg(long, value_name = "PREFIX")]
    strip_prefix: Option<OsString>,
    /// Add this to the start of every key, after --strip-prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Replace keys that exist with another value or with a lease
    #[arg(long, conflicts_with = "skip_existing")]
    overwrite: bool,
    /// Keep the keys that exist, and write only the others
    #[arg(long)]
    skip_existing: bool,
    /// Import keys that have Consul flags, without the flags
    #[arg(long)]
    drop_flags: bool,
    /// Check everything and list the keys that would be written, without writing them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    force: ForceFlag,
}

impl MeshCommand for Import {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let writer = Writer::new(session.store(), self.force);
        let (changes, report) = self.plan(&writer).await.map_err(|mut error| {
            error.message += "; nothing was written";
            error
        })?;
        if let Some(warning) = &report.warning {
            output.note(&format!("warning: {warning}"));
        }
        if !self.dry_run {
            write_all(&writer, &changes, output).await?;
        }
        output.show(&report)
    }
}

impl Import {
    async fn plan(&self, writer: &Writer<'_>) -> Result<(Vec<Change>, ImportReport), CommandError> {
        if self.file.is_none() && io::stdin().is_terminal() {
            return Err(CommandError::usage(
                "specify a file, or pipe an export to this command",
            ));
        }
        let path = self.file.clone().filter(|path| path.as_os_str() != "-");
        // The login's certificate must be renewed even while a slow pipe is read.
        let loaded = tokio::task::spawn_blocking(move || load(path.as_deref())).await;
        let Contents {
            mut entries,
            revision,
        } = loaded.map_err(|error| CommandError::failed(error.to_string()))??;
        self.rename_and_validate(&mut entries)?;

        let total = entries.len();
        let mut changes = writer.compare(entries).await?;
        let differing = changes.len();
        if self.skip_existing {
            changes.retain(|it| it.revision == 0);
        } else if !self.overwrite {
            refuse_any(
                changes
                    .iter()
                    .filter(|it| it.revision != 0)
                    .map(|it| &it.entry),
                "these keys exist with another value or a lease; pass --overwrite or --skip-existing",
            )?;
        }
        writer.check(&changes).await?;
        writer.check_documents(&changes).await?;
        let created = changes.iter().filter(|it| it.revision == 0).count();
        let report = ImportReport {
            dry_run: self.dry_run,
            created,
            updated: changes.len() - created,
            unchanged: total - differing,
            skipped: differing - changes.len(),
            warning: revision.and_then(|exported| overwrite_warning(&changes, exported)),
            changes: self
                .dry_run
                .then(|| changes.iter().map(ChangeReport::new).collect()),
        };
        Ok((changes, report))
    }

    /// Also sorts the entries by key.
    fn rename_and_validate(&self, entries: &mut [Entry]) -> Result<(), CommandError> {
        let old = self.strip_prefix.as_deref().unwrap_or_default().as_bytes();
        let new = self.prefix.as_deref().unwrap_or_default().as_bytes();
        refuse_any(
            entries
                .iter()
                .filter(|it| it.flags != 0 && !self.drop_flags),
            "these keys have Consul flags, which Skein cannot store; pass --drop-flags to import \
             only their values",
        )?;
        refuse_any(
            entries.iter().filter(|it| !it.key.starts_with(old)),
            "these keys do not start with the value of --strip-prefix",
        )?;
        refuse_any(
            entries.iter().filter(|it| it.key == old && new.is_empty()),
            "a key would be empty; remove it from the file, or pass --prefix",
        )?;
        for entry in entries.iter_mut() {
            entry.key = [new, &entry.key[old.len()..]].concat().into();
        }
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        refuse_any(
            entries
                .iter()
                .filter(|it| it.key.starts_with(RESERVED_PREFIX.as_bytes()))
                .filter(|it| !it.key.starts_with(SERVICE_KEYS_PREFIX.as_bytes())),
            "these keys are reserved for Skein; use another --prefix, or `skein apply` for config",
        )?;
        refuse_any(
            entries
                .chunk_by(|a, b| a.key == b.key)
                .filter_map(|same| same.get(1)),
            "these keys are in the file more than once; keep one entry for each",
        )
    }
}

fn refuse_any<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    message: &str,
) -> Result<(), CommandError> {
    refuse_keys(entries.map(|it| &it.key), message)
}

/// Names the keys that were written after the export at revision `exported`.
fn overwrite_warning(changes: &[Change], exported: i64) -> Option<String> {
    let newer = changes.iter().filter(|it| it.revision > exported);
    let keys = names(newer.map(|it| &it.entry.key));
    (!keys.is_empty()).then(|| {
        format!(
            "--overwrite replaces keys that were written after the export's revision: {}; to fail \
             instead, use `skein kv apply --if-revision {exported}`",
            keys.join(", ")
        )
    })
}

/// Parses the file, or standard input.
fn load(path: Option<&Path>) -> Result<Contents, CommandError> {
    let name = path.map_or_else(|| "standard input".into(), Path::to_string_lossy);
    let error = |kind, cause| CommandError::new(kind, format!("cannot import {name}: {cause}"));
    let bytes = read(path).map_err(|cause| match cause.kind() {
        io::ErrorKind::NotFound => error(ErrorKind::NotFound, cause.to_string()),
        io::ErrorKind::FileTooLarge => {
            let max = FILE_BYTES_MAX >> 30;
            let cause = format!("it is larger than {max} GiB; export longer prefixes separately");
            error(ErrorKind::Refused, cause)
        }
        _ => error(ErrorKind::Failed, cause.to_string()),
    })?;
    file::parse(&bytes).map_err(|cause| error(ErrorKind::Refused, cause))
}

fn read(path: Option<&Path>) -> io::Result<Vec<u8>> {
    let input: Box<dyn Read> = match path {
        Some(path) if path.metadata()?.len() > FILE_BYTES_MAX => {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Some(path) => Box::new(File::open(path)?),
        None => Box::new(io::stdin()),
    };
    let mut bytes = Vec::new();
    if input.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

async fn write_all(
    writer: &Writer<'_>,
    changes: &[Change],
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let mut signals = TerminateSignals::listen()
        .map_err(|error| CommandError::failed(format!("failed to listen for signals: {error}")))?;
    let (mut written, total) = (0, changes.len());
    let writing = async {
        while written < total {
            output.progress(&format!("{written} of {total} keys written"));
            written += writer.write(&changes[written..]).await?;
        }
        Ok(())
    };
    let result = tokio::select! {
        result = Box::pin(writing) => result,
        signal = signals.recv() => Err(CommandError::failed(format!("interrupted by {signal}"))),
    };
    output.progress("");
    result.map_err(|error| {
        let mut message = format!("{}; {written} of {total} keys were written", error.message);
        if let Some(last) = changes[..written].last() {
            message += &format!(", up to `{}`", escape::line(&last.entry.key));
        }
        // The other kinds of error promise that nothing was changed.
        let mut kind = ErrorKind::Failed;
        if let keys @ 1.. = writer.unconfirmed() {
            message += &format!(", and possibly the next {keys}");
            kind = ErrorKind::OutcomeUnknown;
        }
        CommandError::new(kind, message + "; repeat the command to write the rest")
    })
}

#[derive(Serialize)]
struct ImportReport {
    dry_run: bool,
    created: usize,
    updated: usize,
    unchanged: usize,
    skipped: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    changes: Option<Vec<ChangeReport>>,
}

#[derive(Serialize)]
struct ChangeReport {
    action: &'static str,
    key: Option<String>,
    key_base64: String,
    #[serde(skip)]
    key_line: String,
}

impl ChangeReport {
    fn new(Change { entry, revision }: &Change) -> Self {
        Self {
            action: if *revision == 0 { "create" } else { "update" },
            key: escape::text(&entry.key),
            key_base64: escape::base64(&entry.key),
            key_line: escape::line(&entry.key),
        }
    }
}

impl Report for ImportReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        for change in self.changes.iter().flatten() {
            writeln!(out, "{} {}", change.action, change.key_line)?;
        }
        let note = if self.dry_run {
            " (dry run: nothing was written)"
        } else {
            ""
        };
        writeln!(
            out,
            "{} created, {} updated, {} unchanged, {} skipped{note}",
            self.created, self.updated, self.unchanged, self.skipped
        )
    }
}
