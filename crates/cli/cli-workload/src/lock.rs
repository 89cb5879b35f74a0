//! `skein lock`: runs a command while holding one of etcd's locks.
//!
//! This process talks to the store. Its child, the guard, runs the command. Each of the two stops
//! the command in time if the other is killed or suspended.

mod deadline;
mod descendants;
pub mod guard;

use std::cell::{Cell, RefCell};
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use cli_base::client::options::{Options, duration};
use cli_base::client::outage;
use cli_base::client::session::{self, MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, escape};
use store_api::mvccpb::KeyValue;
use store_client::{Availability, ClientError, LockEvent, LockLost, LockRequest};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::deadline::Deadline;
use self::descendants::Descendants;
use self::guard::{Guard, Outcome};
use super::run::signals::{self, Signals};
use super::run::{exit_like, failed_to_start};

const TTL_MIN: Duration = Duration::from_secs(2);
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// The requests that it takes to learn whether a lock is free. Each may use `--timeout`, however
/// short `--wait` is.
const REQUESTS_PER_ATTEMPT: u32 = 3;
const NOT_RENEWED: &str = "its lease was not renewed in time, because the store was unavailable or \
                           this process was suspended (a longer --ttl tolerates more)";

/// Run a command while holding a lock
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  skein lock /locks/migrate -- ./migrate up
  skein lock /locks/sync --no-wait --ttl 1m -- ./sync

Waits for the lock, runs the command, and exits with its exit code. The command gets a fencing token
in SKEIN_LOCK_TOKEN. If the lock is lost, or its lease is about to expire, the command and its
descendants get SIGTERM and then SIGKILL, and the exit code is 1. etcdctl uses the same locks.")]
pub struct Lock {
    /// Name of the lock; it uses all keys below NAME/
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Lease TTL: how long the lock stays held after this process dies (2s to 24h)
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = ttl)]
    ttl: Duration,
    /// Exit with 3 if the lock is still held after this time [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
    /// Exit with 3 if the lock is held
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    #[command(flatten)]
    options: Options,
}

impl Lock {
    /// Runs the command under the lock and returns its exit code.
    pub fn run(mut self) -> ExitCode {
        let mut output = Output::standard(self.options.output);
        let mut status = ExitStatus::default();
        // Reading a password may block, so it happens while Ctrl-C still ends the process.
        let result = self.options.credentials().and_then(|credentials| {
            self.options.password = credentials.map(|it| it.password);
            signals::block();
            let contender = Contender {
                lock: &self,
                status: &mut status,
            };
            session::run(contender, &self.options, &mut output)
        });
        match result {
            Ok(()) => exit_like(status),
            Err(error) => output.finish(Err(error)),
        }
    }

    /// Returns the error when the wait limit has passed. `ahead` describes the key that this
    /// process is waiting for.
    async fn give_up(&self, mut ahead: watch::Receiver<Option<String>>) -> CommandError {
        match self.wait {
            Some(limit) => sleep(limit).await,
            None if self.no_wait => {}
            None => std::future::pending().await,
        }
        let name = &self.name;
        let limit = self.options.timeout.saturating_mul(REQUESTS_PER_ATTEMPT);
        let _ = timeout(limit, ahead.wait_for(Option::is_some)).await;
        match &*ahead.borrow() {
            Some(key) => CommandError::new(
                ErrorKind::Refused,
                format!("lock `{name}` is held, so the command was not run; queued behind {key}"),
            ),
            None => CommandError::new(
                ErrorKind::Unreachable,
                format!("timed out acquiring lock `{name}`"),
            ),
        }
    }
}

/// One use of a lock, from joining its queue to the release.
struct Contender<'a> {
    lock: &'a Lock,
    status: &'a mut ExitStatus,
}

impl MeshCommand for Contender<'_> {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let signals = Signals::intercept(false).map_err(failed_to_start)?;
        let descendants = Descendants::adopt().map_err(failed_to_start)?;
        let (lock, ahead) = (self.lock, watch::Sender::new(None));
        let report_outage = outage::reporter(session.store(), output.format());
        let mut request = session
            .store()
            .lock(&lock.name)
            .ttl(lock.ttl)
            .clock(deadline::now);
        let result = tokio::select! {
            biased;
            signal = signals.next_fatal() => {
                signal.map(|it| ExitStatus::from_raw(it as i32)).map_err(failed_to_start)
            }
            held = Box::pin(self.acquire(&mut request, &ahead, &report_outage, output)) => match held {
                Ok(held) => Box::pin(self.hold(&held, &signals, &descendants, &report_outage)).await,
                Err(error) => Err(error.into()),
            },
            error = lock.give_up(ahead.subscribe()) => Err(error),
        };
        let withdrawn = timeout(session.timeout(), request.withdraw()).await;
        if !matches!(withdrawn, Ok(Ok(()))) {
            output.note("skein: failed to revoke the lock's lease; it expires within its TTL");
        }
        *self.status = result?;
        Ok(())
    }
}

impl Contender<'_> {
    /// Waits for the lock, and reports the progress.
    async fn acquire(
        &self,
        request: &mut LockRequest,
        ahead: &watch::Sender<Option<String>>,
        report_outage: impl Fn(Availability),
        output: &mut Output<'_>,
    ) -> Result<store_client::Lock, ClientError> {
        let (output, is_quiet) = (RefCell::new(output), Cell::new(self.lock.no_wait));
        let note = |line: &str| output.borrow_mut().note(line);
        let notify = |event| match event {
            LockEvent::Behind(other) => {
                let key = describe(&other);
                if !is_quiet.replace(true) {
                    note(&format!("skein: waiting for the lock, behind {key}"));
                }
                ahead.send_replace(Some(key));
            }
            LockEvent::Moved => {
                ahead.send_replace(None);
            }
            LockEvent::Requeued => {
                ahead.send_replace(None);
                is_quiet.set(self.lock.no_wait);
                note("skein: the lease or its key was lost while waiting; queueing again");
            }
            LockEvent::Store(change) => report_outage(change),
        };
        request.acquire(notify).await
    }

    /// Runs the command, and returns when it and its descendants have ended.
    async fn hold(
        &self,
        held: &store_client::Lock,
        signals: &Signals,
        descendants: &Descendants,
        report_outage: impl Fn(Availability),
    ) -> Result<ExitStatus, CommandError> {
        let lease = held.lease();
        let variables = vec![
            ("SKEIN_LOCK_TOKEN", held.token().to_string().into()),
            ("SKEIN_LOCK_KEY", held.key().into()),
            ("ETCD_LOCK_KEY", held.key().into()),
            ("ETCD_LOCK_REV", held.revision().to_string().into()),
        ];
        let guard = Guard::spawn(&self.lock.command, variables, Deadline::of(lease));
        let mut guard = guard.map_err(failed_to_start)?;
        let supervise = async {
            loop {
                let deadline = Deadline::of(lease);
                guard.extend(deadline);
                tokio::select! {
                    biased;
                    () = lease.renewed() => {}
                    () = guard.wait(signals) => break,
                    () = deadline::sleep_until(deadline.terminate_at()) => break,
                }
            }
        };
        let cause = tokio::select! {
            biased;
            () = supervise => NOT_RENEWED.to_owned(),
            error = lease.ended(report_outage) => match error {
                ClientError::NotFound { .. } => "its lease was revoked".to_owned(),
                error => format!("its lease can no longer be renewed ({error})"),
            },
            loss = held.lost() => match loss {
                LockLost::NotRenewed => NOT_RENEWED.to_owned(),
                loss => loss.to_string(),
            },
        };
        let cause = match guard
            .finish(Deadline::of(lease), signals, descendants)
            .await
        {
            Outcome::Exited(status) => return Ok(status),
            Outcome::Stopped => cause,
            Outcome::GuardFailed(status) => format!("its guard process ended ({status})"),
        };
        let name = &self.lock.name;
        Err(CommandError::failed(format!(
            "lost lock `{name}` and stopped the command: {cause}"
        )))
    }
}

/// Names another contender's key in a message.
fn describe(other: &KeyValue) -> String {
    let key = escape::line(&other.key);
    match other.lease {
        0 => format!(
            "{key}, which has no lease and never expires; use a name with no other keys below it"
        ),
        _ => key,
    }
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration(text)?;
    if (TTL_MIN..=TTL_MAX).contains(&ttl) && ttl.subsec_nanos() == 0 {
        Ok(ttl)
    } else {
        Err("expected whole seconds, from 2s to 24h".to_owned())
    }
}
