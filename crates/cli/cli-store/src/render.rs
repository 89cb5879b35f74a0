//! `skein render`: writes files from templates, and reloads the program that reads them.

mod chains;
mod destination;
mod endpoints;
mod inputs;
mod json;
mod prefetch;
mod prefix;
mod template;
mod watches;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use cli_base::client::options::duration;
use cli_base::client::outage::{report_restored, report_retry};
use cli_base::client::quorum;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report, escape};
use lifecycle::Backoff;
use serde::Serialize;
use store_client::outage::Outage;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use self::destination::{Destination, Staged, WriteOptions};
use self::inputs::Inputs;
use self::template::Template;
use crate::hook::Hook;

/// The pause after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
/// The longest time between renders. No watch reports an edited file.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Write a file from a template with keys and healthy endpoints
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein render app.toml.j2                 # print the result
  skein render web.conf.j2 --to /etc/nginx/conf.d/web.conf --watch -- nginx -s reload
  skein render cert.j2 key.j2 --to cert.pem --to key.pem --watch -- nginx -s reload

Templates use Jinja syntax, with key(NAME), key(NAME, DEFAULT), keys(PREFIX), document(PREFIX),
endpoints(CLUSTER), service(NAME) and the filter fromjson. An error or a missing key leaves the old
files. With --watch, SIGHUP reads the templates again.")]
#[command(group(clap::ArgGroup::new("commands").multiple(true)))]
pub struct Render {
    /// Template files, which share one revision, one check and one reload
    #[arg(required = true, value_name = "TEMPLATE")]
    templates: Vec<PathBuf>,
    /// File to replace atomically; repeat it for each template, in order [default: print the result]
    #[arg(long, value_name = "FILE")]
    to: Vec<PathBuf>,
    /// Overwrite FILE instead, as a mount point requires; a reader may see a partial change
    #[arg(long, requires = "to")]
    in_place: bool,
    /// Permissions of FILE if it is new; an existing file keeps its own
    #[arg(long, value_name = "OCTAL", default_value = "600", value_parser = mode, requires = "to")]
    mode: u32,
    /// Keep running, and render again when a key or an endpoint changes
    #[arg(long, requires = "to")]
    watch: bool,
    /// Time to collect further changes before rendering again
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = duration)]
    #[arg(requires = "watch")]
    delay: Duration,
    /// Shell command that must accept the new content, in $SKEIN_RENDER_FILE, before FILE is replaced
    #[arg(long, value_name = "COMMAND", requires = "to", group = "commands")]
    check: Option<OsString>,

    /// Time after which RELOAD or --check is killed and counts as failed
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    #[arg(requires = "commands")]
    reload_timeout: Duration,
    /// Command to run after the content of FILE has changed
    #[arg(last = true, requires = "to", group = "commands")]
    reload: Vec<OsString>,
}

fn mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|it| *it <= 0o777);
    mode.ok_or("expected octal permissions, such as 644")
}

impl MeshCommand for Render {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        if self.templates.len() != self.to.len().max(1) {
            return Err(CommandError::usage(
                "each template needs one --to, as in `skein render a.j2 b.j2 --to a --to b`; put a \
                 reload command after `--`",
            ));
        }
        let (templates, files) = (self.load()?, self.destinations()?);
        let mut inputs = Inputs::new(session);
        if self.watch {
            return Box::pin(self.follow(templates, inputs, &files, output)).await;
        }
        let texts = Box::pin(template::render(&templates, &mut inputs)).await?;
        if files.is_empty() {
            return match output.is_terminal() {
                true => output.raw(escape::multiline(&texts[0]).as_bytes()),
                false => output.raw(texts[0].as_bytes()),
            };
        }
        let states = self.update(&files, &texts).await?;
        let reloaded = self.reload_if_pending(&files).await?;
        output.show(&RenderReport::new(states, inputs.revision(), reloaded))
    }
}

impl Render {
    fn load(&self) -> Result<Vec<Template>, CommandError> {
        self.templates.iter().map(|it| Template::load(it)).collect()
    }

    fn destinations(&self) -> Result<Vec<Destination>, CommandError> {
        let options = WriteOptions {
            new_mode: self.mode,
            in_place: self.in_place,
        };
        let (mut files, mut seen) = (Vec::new(), BTreeSet::new());
        for path in &self.to {
            let file = Destination::new(path, options, &self.templates)?;
            if !seen.insert(file.identity()) {
                return Err(CommandError::usage(format!(
                    "--to names {} twice; give each template its own file",
                    file.name()
                )));
            }
            files.push(file);
        }
        Ok(files)
    }

    /// Keeps the files current until SIGTERM, which lets a running reload finish.
    async fn follow(
        &self,
        mut templates: Vec<Template>,
        mut inputs: Inputs<'_>,
        files: &[Destination],
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let mut terminate = listen(SignalKind::terminate(), "SIGTERM")?;
        let mut hangup = listen(SignalKind::hangup(), "SIGHUP")?;
        let (mut backoff, mut was_current, mut reported) = (BACKOFF, false, Vec::new());
        let mut outage = Outage::default();
        loop {
            let started = Instant::now();
            let texts = tokio::select! {
                texts = Box::pin(template::render(&templates, &mut inputs)) => texts,
                _ = terminate.recv() => return Ok(()),
            };
            match (texts.as_ref().err()).filter(|it| it.kind == ErrorKind::Unreachable) {
                Some(error) if outage.on_failure(started) => {
                    let mut error = error.clone();
                    quorum::explain(inputs.store(), &mut error).await;
                    report_retry(&error, output);
                }
                None if outage.on_success() => report_restored(output),
                _ => {}
            }
            let errors = match self.deliver(files, texts, inputs.revision()).await {
                Ok(report) => {
                    if report.changed || report.reloaded || !was_current {
                        // A closed or full log must not stop the updates.
                        let _ = output.stream(&report);
                    }
                    Vec::new()
                }
                Err(errors) => errors,
            };
            for error in errors.iter().filter(|error| !reported.contains(*error)) {
                if error.kind != ErrorKind::Unreachable {
                    report_retry(error, output);
                }
            }
            (was_current, reported) = (errors.is_empty(), errors);
            let pause = if was_current {
                backoff.reset();
                RESYNC_INTERVAL
            } else {
                backoff.next_delay()
            };
            let next_render = async {
                match timeout(pause, inputs.changed()).await {
                    Ok(()) => sleep(self.delay).await,
                    Err(_) => inputs.close_watches(),
                }
            };
            tokio::select! {
                () = next_render => {}
                _ = hangup.recv() => match self.load() {
                    // The next result is reported, even if it is the same.
                    Ok(loaded) => (templates, was_current, reported) = (loaded, false, Vec::new()),
                    Err(error) => output.note(&format!("warning: keeping the previous templates: {error}")),
                },
                _ = terminate.recv() => return Ok(()),
            }
        }
    }

    /// Updates the files after a render, and runs the reload if one is pending.
    async fn deliver(
        &self,
        files: &[Destination],
        texts: Result<Vec<String>, CommandError>,
        revision: Option<i64>,
    ) -> Result<RenderReport, Vec<CommandError>> {
        let states = async { self.update(files, &texts?).await }.await;
        // The reload of an earlier change does not depend on this render, unless that change may have
        // reached only some of its files, or only a part of one.
        let mut reloaded = Ok(false);
        if states.is_ok() || (files.len() == 1 && !self.in_place) {
            reloaded = self.reload_if_pending(files).await;
        }
        match (states, reloaded) {
            (Ok(states), Ok(reloaded)) => Ok(RenderReport::new(states, revision, reloaded)),
            (states, reloaded) => Err(states.err().into_iter().chain(reloaded.err()).collect()),
        }
    }

    /// Writes the texts that are new, if they pass the check together.
    async fn update(
        &self,
        files: &[Destination],
        texts: &[String],
    ) -> Result<Vec<FileState>, CommandError> {
        let staged = files.iter().zip(texts).map(|(file, text)| file.stage(text));
        let mut staged = staged.collect::<Result<Vec<_>, _>>()?;
        if staged.iter().any(Option::is_some) {
            self.check(files, &mut staged).await.map_err(|error| {
                CommandError::failed(format!(
                    "{} unchanged, because --check did not pass: {error}",
                    subject(files, "is", "are")
                ))
            })?;
        }
        let mut states = Vec::new();
        for (file, staged) in files.iter().zip(&staged) {
            if let Some(staged) = staged {
                file.publish(staged, !self.reload.is_empty())?;
            }
            states.push(FileState {
                file: file.name(),
                changed: staged.is_some(),
            });
        }
        Ok(states)
    }

    async fn check(
        &self,
        files: &[Destination],
        staged: &mut [Option<Staged<'_>>],
    ) -> Result<(), CommandError> {
        let shell = |line| Hook::new(&["sh".into(), "-c".into(), line]);
        let Some(mut check) = self.check.clone().and_then(shell) else {
            return Ok(());
        };
        for (index, (file, staged)) in files.iter().zip(staged).enumerate() {
            let path = staged
                .as_mut()
                .map_or_else(|| Ok(file.path()), Staged::path);
            let path = path.map_err(|error| {
                CommandError::failed(format!("failed to write a temporary file: {error}"))
            })?;
            if index == 0 {
                check = check.env("SKEIN_RENDER_FILE", path);
            }
            check = check.env(&format!("SKEIN_RENDER_FILE_{}", index + 1), path);
        }
        check.run_within(self.reload_timeout).await
    }

    /// Returns whether the command ran.
    async fn reload_if_pending(&self, files: &[Destination]) -> Result<bool, CommandError> {
        let is_pending = files.iter().any(Destination::is_reload_pending);
        let Some(hook) = Hook::new(&self.reload).filter(|_| is_pending) else {
            return Ok(false);
        };
        hook.run_within(self.reload_timeout)
            .await
            .map_err(|error| {
                let subject = subject(files, "was", "were");
                CommandError::failed(format!("{subject} written, but not reloaded: {error}"))
            })?;
        files.iter().try_for_each(Destination::mark_reloaded)?;
        Ok(true)
    }
}

fn listen(kind: SignalKind, name: &str) -> Result<Signal, CommandError> {
    signal(kind).map_err(|error| CommandError::failed(format!("failed to handle {name}: {error}")))
}

/// The files' names, with the verb for their number.
fn subject(files: &[Destination], singular: &str, plural: &str) -> String {
    let names = Vec::from_iter(files.iter().map(Destination::name)).join(" and ");
    let verb = if files.len() == 1 { singular } else { plural };
    format!("{names} {verb}")
}

/// The result of one render.
#[derive(Debug, Serialize)]
struct RenderReport {
    /// The first of `files`.
    file: String,
    /// `None` if no template read a key.
    revision: Option<i64>,
    /// Whether any file has changed.
    changed: bool,
    reloaded: bool,
    files: Vec<FileState>,
}

#[derive(Debug, Serialize)]
struct FileState {
    file: String,
    changed: bool,
}

impl RenderReport {
    fn new(files: Vec<FileState>, revision: Option<i64>, reloaded: bool) -> Self {
        Self {
            file: files.first().map(|it| it.file.clone()).unwrap_or_default(),
            revision,
            changed: files.iter().any(|it| it.changed),
            reloaded,
            files,
        }
    }
}

impl Report for RenderReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let states = self.files.iter().map(|it| {
            let state = if it.changed { "written" } else { "unchanged" };
            format!("{} {state}", it.file)
        });
        let states = Vec::from_iter(states).join(", ");
        let revision = self.revision.map(|it| format!(" at revision {it}"));
        let revision = revision.unwrap_or_default();
        let reloaded = if self.reloaded { ", reloaded" } else { "" };
        writeln!(out, "{states}{revision}{reloaded}")
    }
}
