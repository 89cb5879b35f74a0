//! `skein restart`: restarts the instances of a Service, one at a time.
//!
//! The command drives the sequence, and nothing is stored, so interrupting it ends the sequence.

mod sequence;

use std::io::{self, Write};
use std::time::{Duration, Instant};

use cli_base::client::options::duration;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ABSENCE_MAX, ViewQuery, qualified, short_name};
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::{Output, Report};
use control_api::report::RestartRequest;
use control_api::report::holders_client::HoldersClient;
use mesh_report::view::{SettingsRow, ViewName};
use serde::Serialize;
use store_client::CallChannel;

use self::sequence::{Instance, Sequence, State};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait for a request that is repeated during a trial.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(2);

/// Restart the instances of a service, one at a time
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein restart web
  skein restart shop/cart --retry

Unhealthy instances go first. Before the next one stops, each must be healthy again, and its calls
must neither hang nor fail more often than before. Otherwise it returns to its previous release,
and the command fails. No config changes.")]
pub struct RestartCommand {
    /// The service: NAME or NAMESPACE/NAME
    service: String,
    /// Do not wait for other restarts, and stop even the last healthy instance
    #[arg(long)]
    force: bool,
    /// Try the latest Settings again, although they have failed
    #[arg(long)]
    retry: bool,
    /// Keep a release even if its calls hang, or fail more often than before
    #[arg(long)]
    skip_traffic_check: bool,
    /// Maximum time for each instance to restart and become healthy
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration)]
    instance_timeout: Duration,
}

impl MeshCommand for RestartCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let service = qualified(self.service.clone(), session);
        // To the view, an empty name means all services.
        if service.is_empty() {
            return Err(CommandError::usage(
                "the service's name is empty; see `skein services`",
            ));
        }
        let query = ViewQuery::new(ViewName::Instances)
            .with("service", Some(&service))
            .with("settings", Some(true));
        let mut sequence = Sequence::new(&query.send(session).await?, self.retry);
        let service = short_name(&service);
        if sequence.instances.is_empty() && sequence.skipped.is_empty() {
            let message = format!("{service} has no running instance; start one with `skein run`");
            return Err(CommandError::failed(message));
        }
        let mut result = Box::pin(self.drive(&mut sequence, &query, session, output)).await;
        let problems = sequence.problems();
        if result.is_ok() && !problems.is_empty() {
            let message = format!("not every instance of {service} has restarted and is healthy");
            result = Err(CommandError::failed(message));
        }
        if let Err(error) = &mut result {
            error
                .diagnostics
                .extend(problems.into_iter().map(DiagnosticLine::from_text));
        }
        let mut warnings = sequence.warnings();
        if !self.skip_traffic_check {
            warnings.extend(sequence.unjudged());
        }
        for warning in &warnings {
            output.note(&format!("warning: {warning}"));
        }
        let shown = output.show(&RestartReport {
            service,
            instances: &sequence.instances,
            skipped: &sequence.skipped,
            warnings,
        });
        result.and(shown)
    }
}

impl RestartCommand {
    async fn drive(
        &self,
        sequence: &mut Sequence,
        query: &ViewQuery,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let (mut furthest, mut advanced_at, mut present_at) = (0, Instant::now(), Instant::now());
        let mut last_note = String::new();
        let cause = loop {
            let Some((position, instance)) = sequence.current() else {
                return Ok(());
            };
            if position > furthest {
                (furthest, advanced_at) = (position, Instant::now());
            }
            let mut note = instance.message.clone();
            match instance.state {
                State::Failed => break note,
                State::Vanished if present_at.elapsed() > ABSENCE_MAX => break note,
                State::Vanished => {}
                _ => present_at = Instant::now(),
            }
            let poll = async {
                let sent = match instance.state {
                    State::Pending => self.request(&instance.before, session).await,
                    // The server adds the calls to the other instances, which are the trial's
                    // control. Without them, all errors count against the release.
                    State::Restarting if !self.skip_traffic_check => {
                        let request = self.request(&instance.before, session);
                        drop(tokio::time::timeout(REPEAT_TIMEOUT, request).await);
                        Ok(())
                    }
                    _ => Ok(()),
                };
                tokio::time::sleep(POLL_INTERVAL).await;
                (sent, query.send(session).await)
            };
            let (sent, view) = Box::pin(poll).await;
            let observed = view.map(|view| sequence.observe(&view));
            match sent.and(observed) {
                Ok(()) => {}
                Err(error) if error.kind == ErrorKind::Unreachable => note = error.message,
                Err(error) => return Err(error),
            }
            let is_stalled = sequence.current().is_some_and(|(next, _)| next <= furthest);
            if is_stalled && advanced_at.elapsed() > self.instance_timeout {
                break format!("after {} s, {note}", self.instance_timeout.as_secs_f32());
            }
            if note != last_note {
                output.note(&note);
                last_note = note;
            }
        };
        let service = qualified(self.service.clone(), session);
        Err(CommandError::failed(format!(
            "the restart has stopped: {cause}; see `skein services {service}`"
        )))
    }

    async fn request(&self, row: &SettingsRow, session: &Session) -> Result<(), CommandError> {
        let request = RestartRequest {
            service: row.report.service.clone(),
            node: row.node.clone(),
            holder: row.report.id.clone(),
            restarts: row.report.restarts.unwrap_or_default(),
            force: self.force,
            retry: self.retry,
            skip_traffic_check: self.skip_traffic_check,
        };
        let call = |channel: CallChannel| {
            let request = request.clone();
            async move { HoldersClient::new(channel).restart(request).await }
        };
        // It is idempotent, so it may move on to another server as a read does.
        session.store().read(call).await?;
        Ok(())
    }
}

/// The result of `restart`, also after a failure.
#[derive(Serialize)]
struct RestartReport<'a> {
    service: &'a str,
    instances: &'a [Instance],
    skipped: &'a [String],
    warnings: Vec<String>,
}

impl Report for RestartReport<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let done = self
            .instances
            .iter()
            .filter(|it| it.state == State::Restarted);
        let (service, done, all) = (self.service, done.count(), self.instances.len());
        match self.skipped.len() {
            0 => writeln!(out, "{service}: restarted {done} of {all} instances"),
            skipped => writeln!(
                out,
                "{service}: restarted {done} of {all} instances, and skipped {skipped} more"
            ),
        }
    }
}
