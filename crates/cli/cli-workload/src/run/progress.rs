//! Drives the session of `skein run`, and reports its events to the user and the service manager.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use cli_base::error::CommandError;
use cli_base::output::Output;
use tokio::time::timeout;

use super::session::{Accepted, Event, Session};
use super::settings::First;

/// A shorter wait for the node is not worth a message.
const QUIET_WAIT: Duration = Duration::from_secs(1);
/// How long the node may take to end a session on request.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A session, and what has been reported about it.
pub(super) struct Progress {
    pub(super) session: Session,
    service: String,
    output: Output<'static>,
    last_note: String,
    /// The proxy that the first session named.
    proxy: Option<SocketAddr>,
    /// The error that was reported last, while there is no session.
    failure: Option<String>,
    /// Shown when Settings first arrive.
    pub(super) settings_warning: Option<&'static str>,
}

impl Progress {
    pub(super) fn new(session: Session, service: String, output: Output<'static>) -> Self {
        Self {
            session,
            service,
            output,
            last_note: String::new(),
            proxy: None,
            failure: None,
            settings_warning: None,
        }
    }

    /// Opens the first session, before the command starts.
    pub(super) async fn start(
        &mut self,
        limit: Duration,
    ) -> Result<(Accepted, First), CommandError> {
        let timed_out = |reason: &str| {
            CommandError::failed(format!(
                "timed out waiting for {reason}; see `skein doctor`, or raise --start-timeout"
            ))
        };
        let started = Instant::now();
        let mut cause = timed_out("the node");
        let attempts = async {
            let mut first = First::default();
            loop {
                match self.session.next().await {
                    Event::Accepted(accepted) => {
                        self.proxy = accepted.proxy;
                        return Ok((accepted, first));
                    }
                    Event::Failed(error) if error.is_transient() => {
                        if started.elapsed() > QUIET_WAIT {
                            self.note(format!("waiting for the node: {error}"));
                        }
                        cause = error.into();
                    }
                    Event::Failed(error) => return Err(error.into()),
                    event => {
                        if let Event::Waiting(reason) = &event {
                            cause = timed_out(reason);
                        }
                        first.observe(&event);
                        self.report(event);
                    }
                }
            }
        };
        let result = timeout(limit, attempts).await;
        result.map_err(|_| cause)?
    }

    /// Reports the probe command's verdict.
    pub(super) fn set_health(&mut self, problem: Option<String>) {
        self.session.set_health(problem.clone());
        self.note(problem.unwrap_or_else(|| "the probe command passed".to_owned()));
    }

    /// Serves the session until what an isolated command sent before its exit has been delivered.
    pub(super) async fn flush(&mut self) {
        let Some(attachment) = self.session.attachment() else {
            return;
        };
        let mut flushed = Box::pin(attachment.flush());
        loop {
            tokio::select! {
                () = &mut flushed => return,
                _ = self.session.next() => {}
            }
        }
    }

    /// Ends the session, and shows the node's warnings about the command's last connections.
    pub(super) async fn close(mut self) {
        if !self.session.request_close() {
            return;
        }
        let warnings = async {
            loop {
                match self.session.next().await {
                    Event::Warning(message) => self.warn(&message),
                    Event::Failed(_) => return,
                    _ => {}
                }
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, warnings).await;
    }

    pub(super) fn warn(&mut self, message: &str) {
        self.note(format!("warning: {message}"));
    }

    pub(super) fn report(&mut self, event: Event) {
        match event {
            Event::Accepted(accepted) => {
                self.failure = None;
                self.note("reconnected to the node".to_owned());
                if let Some(proxy) = accepted.proxy.filter(|it| Some(*it) != self.proxy) {
                    self.note(format!(
                        "the node's proxy moved to {proxy}; restart the command"
                    ));
                }
            }
            Event::Waiting(reason) => self.note(format!("waiting for {reason}")),
            Event::Ready { is_pending } => {
                lifecycle::supervisor::ready();
                let state = if is_pending {
                    "the command is ready; waiting for the store to list it"
                } else {
                    "registered"
                };
                self.note(format!("{state} as an instance of {}", self.service));
            }
            Event::Warning(message) => self.warn(&message),
            Event::Failed(error) => {
                let text = error.to_string();
                let is_new = |reported: &String| !error.is_transient() && *reported != text;
                if self.failure.as_ref().is_none_or(is_new) {
                    self.note(format!("{text}; the command keeps running"));
                    self.failure = Some(text);
                }
            }
            Event::Settings(settings) => {
                if let Some(warning) = self
                    .settings_warning
                    .take_if(|_| settings.version.is_some())
                {
                    self.warn(warning);
                }
            }
            Event::Drained
            | Event::Exposed { .. }
            | Event::History(_)
            | Event::RestartOrder(_)
            | Event::Verdict(_)
            | Event::Restart(_)
            | Event::Health(_) => {}
        }
    }

    /// Writes a line to standard error, unless it repeats the previous one.
    pub(super) fn note(&mut self, note: String) {
        if note != self.last_note {
            self.output.note(&format!("skein: {note}"));
            self.last_note = note;
        }
    }
}
