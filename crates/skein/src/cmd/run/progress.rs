//! Drives the session of `skein run`, and reports its events to the user and the service manager.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::timeout;

use super::session::{Accepted, Event, Session};
use super::supervisor::Drain;
use crate::error::CommandError;
use crate::output::Output;

/// A shorter wait for the node is not worth a message.
const QUIET_WAIT: Duration = Duration::from_secs(1);
/// Release 0.2 does not end a session on request.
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
        }
    }

    /// Opens the first session, before the command starts.
    pub(super) async fn start(&mut self, limit: Duration) -> Result<Accepted, CommandError> {
        let timed_out = |reason: &str| {
            CommandError::failed(format!(
                "timed out waiting for {reason}; see `skein doctor`, or raise --start-timeout"
            ))
        };
        let started = Instant::now();
        let mut cause = timed_out("the node");
        let attempts = async {
            loop {
                match self.session.next().await {
                    Event::Accepted(accepted) => {
                        self.proxy = accepted.proxy;
                        return Ok(accepted);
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
                        self.report(event);
                    }
                }
            }
        };
        let result = timeout(limit, attempts).await;
        result.map_err(|_| cause)?
    }

    /// Serves the session while the command runs. `health` is the probe command's verdict.
    pub(super) async fn maintain(
        &mut self,
        drain: &Drain,
        mut health: watch::Receiver<Option<String>>,
    ) -> Infallible {
        loop {
            tokio::select! {
                event = self.session.next() => match event {
                    Event::Drained => drain.finished.notify_one(),
                    event => self.report(event),
                },
                () = drain.requested.notified() => self.session.drain(),
                Ok(()) = health.changed() => {
                    let problem = health.borrow().clone();
                    self.session.set_health(problem.clone());
                    self.note(problem.unwrap_or_else(|| "the probe command passed".to_owned()));
                }
            }
        }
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

    fn report(&mut self, event: Event) {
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
            Event::Registered => {
                lifecycle::supervisor::ready();
                self.note(format!("registered as an instance of {}", self.service));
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
            Event::Drained => {}
        }
    }

    /// Writes a line to standard error, unless it repeats the previous one.
    fn note(&mut self, note: String) {
        if note != self.last_note {
            self.output.note(&format!("skein: {note}"));
            self.last_note = note;
        }
    }
}
