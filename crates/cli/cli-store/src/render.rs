//! `skein render`: writes a file from a template, and reloads the program that reads it.

mod chains;
mod destination;
mod endpoints;
mod inputs;
mod template;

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
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use self::destination::Destination;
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

Templates use Jinja syntax, with key(NAME), key(NAME, DEFAULT), keys(PREFIX), endpoints(CLUSTER),
service(NAME) and the filter fromjson. An error or a missing key leaves the old file.")]
#[command(group(clap::ArgGroup::new("commands").multiple(true)))]
pub struct Render {
    /// Template file
    template: PathBuf,
    /// File to replace atomically [default: print the result]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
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
        let template = Template::load(&self.template)?;
        let mut inputs = Inputs::new(session);
        let Some(path) = &self.to else {
            let text = template.render(&mut inputs).await?;
            return match output.is_terminal() {
                true => output.raw(escape::multiline(&text).as_bytes()),
                false => output.raw(text.as_bytes()),
            };
        };
        let file = Destination::new(path, self.mode, &self.template)?;
        if self.watch {
            return Box::pin(self.follow(&template, inputs, &file, output)).await;
        }
        let text = template.render(&mut inputs).await?;
        output.show(&RenderReport {
            file: file.name(),
            revision: inputs.revision(),
            changed: self.update(&file, &text).await?,
            reloaded: self.reload_if_pending(&file).await?,
        })
    }
}

impl Render {
    /// Keeps the file current until SIGTERM, which lets a running reload finish.
    async fn follow(
        &self,
        template: &Template,
        mut inputs: Inputs<'_>,
        file: &Destination,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let mut terminate = signal(SignalKind::terminate())
            .map_err(|error| CommandError::failed(format!("failed to handle SIGTERM: {error}")))?;
        let (mut backoff, mut was_current, mut reported) = (BACKOFF, false, Vec::new());
        let mut outage = Outage::default();
        loop {
            let started = Instant::now();
            let text = tokio::select! {
                text = template.render(&mut inputs) => text,
                _ = terminate.recv() => return Ok(()),
            };
            match text
                .as_ref()
                .err()
                .filter(|it| it.kind == ErrorKind::Unreachable)
            {
                Some(error) if outage.on_failure(started) => {
                    let mut error = error.clone();
                    quorum::explain(inputs.store(), &mut error).await;
                    report_retry(&error, output);
                }
                None if outage.on_success() => report_restored(output),
                _ => {}
            }
            let changed = async { self.update(file, &text?).await }.await;
            // The reload of an earlier change does not depend on this render.
            let reloaded = self.reload_if_pending(file).await;
            if let (&Ok(changed), &Ok(reloaded)) = (&changed, &reloaded)
                && (changed || reloaded || !was_current)
            {
                // A closed or full log must not stop the updates.
                let _ = output.stream(&RenderReport {
                    file: file.name(),
                    revision: inputs.revision(),
                    changed,
                    reloaded,
                });
            }
            let errors = Vec::from_iter(changed.err().into_iter().chain(reloaded.err()));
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
                if timeout(pause, inputs.changed()).await.is_ok() {
                    sleep(self.delay).await;
                }
            };
            tokio::select! {
                () = next_render => {}
                _ = terminate.recv() => return Ok(()),
            }
        }
    }

    /// Replaces the file if `text` is new and passes the check. Returns whether it did.
    async fn update(&self, file: &Destination, text: &str) -> Result<bool, CommandError> {
        let Some(staged) = file.stage(text)? else {
            return Ok(false);
        };
        let shell = |line| Hook::new(&["sh".into(), "-c".into(), line]);
        if let Some(check) = self.check.clone().and_then(shell) {
            let check = check.env("SKEIN_RENDER_FILE", &staged);
            check
                .run_within(self.reload_timeout)
                .await
                .map_err(|error| {
                    let name = file.name();
                    CommandError::failed(format!(
                        "{name} is unchanged, because --check did not pass: {error}"
                    ))
                })?;
        }
        file.publish(&staged, !self.reload.is_empty())?;
        Ok(true)
    }

    /// Returns whether the command ran.
    async fn reload_if_pending(&self, file: &Destination) -> Result<bool, CommandError> {
        let Some(hook) = Hook::new(&self.reload).filter(|_| file.is_reload_pending()) else {
            return Ok(false);
        };
        hook.run_within(self.reload_timeout)
            .await
            .map_err(|error| {
                CommandError::failed(format!(
                    "{} was written, but not reloaded: {error}",
                    file.name()
                ))
            })?;
        file.mark_reloaded()?;
        Ok(true)
    }
}

/// The result of one render.
#[derive(Debug, Serialize)]
struct RenderReport {
    file: String,
    /// `None` if the template read no key.
    revision: Option<i64>,
    changed: bool,
    reloaded: bool,
}

impl Report for RenderReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let state = if self.changed { "written" } else { "unchanged" };
        let revision = self.revision.map(|it| format!(" at revision {it}"));
        let revision = revision.unwrap_or_default();
        let reloaded = if self.reloaded { ", reloaded" } else { "" };
        writeln!(out, "{} {state}{revision}{reloaded}", self.file)
    }
}
