//! `skein lock`: runs a command while holding one of etcd's locks.
//!
//! This process talks to the store. Its child, the guard, runs the command. Each of the two stops
//! the command in time if the other is killed or suspended.

mod deadline;
mod descendants;
pub mod guard;
mod lease;
mod queue;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use cli_base::client::options::{Options, duration};
use cli_base::client::session::{self, MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use store_client::ClientError;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::descendants::Descendants;
use self::guard::{Guard, Outcome};
use self::lease::{Lease, retry};
use self::queue::{Entry, Position};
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
  skein lock /locks/backup --no-wait --ttl 1m -- ./backup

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
                lease: None,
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
                format!(
                    "timed out acquiring lock `{name}`; check that `skein status` shows a quorum"
                ),
            ),
        }
    }
}

/// One use of a lock, from joining its queue to the release.
struct Contender<'a> {
    lock: &'a Lock,
    /// The latest lease, which is revoked however the wait or the command ends.
    lease: Option<Lease>,
    status: &'a mut ExitStatus,
}

/// An acquired lock.
struct Held {
    entry: Entry,
    /// The store's revision at the acquisition.
    revision: i64,
}

impl MeshCommand for Contender<'_> {
    async fn run(mut self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let signals = Signals::intercept(false).map_err(failed_to_start)?;
        let descendants = Descendants::adopt().map_err(failed_to_start)?;
        let (lock, ahead) = (self.lock, watch::Sender::new(None));
        let result = tokio::select! {
            biased;
            signal = signals.next_fatal() => {
                signal.map(|it| ExitStatus::from_raw(it as i32)).map_err(failed_to_start)
            }
            held = Box::pin(self.acquire(session, &ahead, output)) => match held {
                Ok(held) => Box::pin(self.hold(&held, &signals, &descendants)).await,
                Err(error) => Err(error),
            },
            error = lock.give_up(ahead.subscribe()) => Err(error),
        };
        if let Some(lease) = &self.lease
            && timeout(session.timeout(), lease.revoke()).await.is_err()
        {
            output.note("skein: failed to revoke the lock's lease; it expires within its TTL");
        }
        *self.status = result?;
        Ok(())
    }
}

impl Contender<'_> {
    /// Waits for the lock, and queues again whenever the lease or the key is lost.
    async fn acquire(
        &mut self,
        session: &Session,
        ahead: &watch::Sender<Option<String>>,
        output: &mut Output<'_>,
    ) -> Result<Held, CommandError> {
        let Lock {
            name, ttl, no_wait, ..
        } = self.lock;
        loop {
            let grant = || Lease::grant(session.store(), *ttl);
            let granted = match grant().await {
                Ok(granted) => granted,
                // A store that never responded is probably at another address.
                Err(error)
                    if self.lease.is_none()
                        && !matches!(error, ClientError::OutcomeUnknown { .. }) =>
                {
                    return Err(error.into());
                }
                Err(_) => retry(grant).await?,
            };
            let lease = &*self.lease.insert(Lease::new(granted, session)?);
            let wait = async {
                let entry = Entry::create(session.store(), name, lease.id).await?;
                let mut is_quiet = *no_wait;
                loop {
                    match entry.position().await? {
                        Position::Gone => return Ok(None),
                        Position::First { revision } if lease.is_fresh() => {
                            return Ok(Some(Held { entry, revision }));
                        }
                        Position::First { .. } => lease.renewed().await,
                        Position::Behind(other) => {
                            let key = queue::describe(&other);
                            if !std::mem::replace(&mut is_quiet, true) {
                                output.note(&format!("skein: waiting for the lock, behind {key}"));
                            }
                            ahead.send_replace(Some(key));
                            tokio::select! {
                                result = entry.wait_behind(&other) => result?,
                                () = report_outages(lease, output) => {}
                            }
                            ahead.send_replace(None);
                        }
                    }
                }
            };
            tokio::select! {
                held = Box::pin(wait) => match held {
                    Ok(Some(held)) => return Ok(held),
                    Ok(None) | Err(ClientError::NotFound { .. }) => {}
                    Err(error) => return Err(error.into()),
                },
                () = lease.keep_alive() => {}
            }
            // The old lease has no key left, so it may simply expire.
            ahead.send_replace(None);
            output.note("skein: the lease or its key was lost while waiting; queueing again");
        }
    }

    /// Runs the command, and returns when it and its descendants have ended. It logs nothing,
    /// because a blocked standard error would delay the keep-alives.
    async fn hold(
        &self,
        held: &Held,
        signals: &Signals,
        descendants: &Descendants,
    ) -> Result<ExitStatus, CommandError> {
        let lease = self.lease.as_ref().expect("a held lock has a lease");
        let Held { entry, revision } = held;
        let variables = vec![
            ("SKEIN_LOCK_TOKEN", entry.created.to_string().into()),
            ("SKEIN_LOCK_KEY", entry.key.as_str().into()),
            ("ETCD_LOCK_KEY", entry.key.as_str().into()),
            ("ETCD_LOCK_REV", revision.to_string().into()),
        ];
        let guard = Guard::spawn(&self.lock.command, variables, lease.deadline());
        let mut guard = guard.map_err(failed_to_start)?;
        let supervise = async {
            loop {
                let deadline = lease.deadline();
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
            () = lease.keep_alive() => "its lease was revoked".to_owned(),
            deleted = entry.deleted() => match deleted {
                Ok(()) => "its key was deleted or its lease revoked".to_owned(),
                Err(error) => format!("its key can no longer be read ({error})"),
            },
        };
        let cause = match guard.finish(lease.deadline(), signals, descendants).await {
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

/// Reports each outage once, since it would look like a lock that is still held. Never returns.
async fn report_outages(lease: &Lease, output: &mut Output<'_>) {
    loop {
        if timeout(lease.deadline().ttl, lease.renewed())
            .await
            .is_err()
        {
            output.note("skein: the store is unavailable; check `skein status`; retrying");
            lease.renewed().await;
        }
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
