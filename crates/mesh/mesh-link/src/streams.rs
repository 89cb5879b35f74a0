//! The two retry loops of long-lived streams. Both reuse the open connections.

use std::time::Duration;

use lifecycle::Backoff;
use model::HostPort;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::dial::CONNECT_TIMEOUT;
use crate::link::ServerLink;
use crate::round::{Connection, Round};

/// The limits of the first and the longest wait in a small mesh.
const DELAY_FIRST: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(4);
/// A silent server is pinged after this long, and loses its attachment after as long again.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// An attachment that lasted this long has succeeded.
const STABLE_AFTER: Duration = Duration::from_secs(4);

/// Moves one stream from server to server, in rounds.
#[derive(Debug)]
pub struct Failover {
    round: Round,
    current: Option<HostPort>,
    /// The rounds since the last success in which every server failed.
    failed_rounds: u32,
}

impl Failover {
    /// The connection on which to open the stream. An error must be followed by [`Self::failed`].
    pub async fn select(&mut self) -> Result<Connection, String> {
        // A copy of the mesh may be at a fallback address.
        self.round.uses_fallbacks = self.has_exhausted();
        let connection = self.round.select(CONNECT_TIMEOUT).await?;
        self.current = Some(connection.server.clone());
        Ok(connection)
    }

    /// Records that the stream has delivered a message.
    pub fn succeeded(&mut self) {
        self.round.tried = Vec::from_iter(self.current.clone());
        (self.failed_rounds, self.round.uses_fallbacks) = (0, false);
    }

    /// Records that the stream ended or could not be opened, and returns the time to wait.
    pub fn failed(&mut self) -> Duration {
        if let Some(server) = self.current.take() {
            self.round.link.demote(&server);
        }
        let mut retry = 0;
        if self.round.remaining().is_empty() {
            self.round.tried.clear();
            self.failed_rounds = self.failed_rounds.saturating_add(1);
            retry = self.failed_rounds;
        }
        self.round.link.retry_delay(retry)
    }

    /// Whether every server has failed since the last success.
    pub fn has_exhausted(&self) -> bool {
        self.failed_rounds > 0
    }
}

impl ServerLink {
    /// The state of a stream that needs any one server.
    pub fn failover(&self) -> Failover {
        Failover {
            round: self.round(),
            current: None,
            failed_rounds: 0,
        }
    }

    /// Keeps `attach` running on each server of the trust document. Never returns.
    pub async fn attach_to_each<A, F>(self, attach: A)
    where
        A: Fn(Connection) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (mut changes, mut tasks) = (self.table().subscribe(), JoinSet::new());
        let mut attached: Vec<(HostPort, AbortHandle)> = Vec::new();
        loop {
            let listed = self.listed();
            attached.retain(|(server, task)| {
                let is_listed = listed.contains(server);
                if !is_listed {
                    task.abort();
                }
                is_listed
            });
            for server in listed {
                if attached.iter().all(|it| it.0 != server) {
                    let task = self.clone().stay_attached(server.clone(), attach.clone());
                    attached.push((server, tasks.spawn(task)));
                }
            }
            while tasks.try_join_next().is_some() {}
            // `self` keeps the sender alive.
            let _ = changes.changed().await;
        }
    }

    fn listed(&self) -> Vec<HostPort> {
        let table = self.table().borrow();
        let listed = table.servers.iter().filter(|it| !it.is_fallback);
        listed.map(|it| it.address.clone()).collect()
    }

    async fn stay_attached<F>(self, server: HostPort, attach: impl Fn(Connection) -> F)
    where
        F: Future<Output = Result<(), Status>>,
    {
        let mut retry = 0_u32;
        loop {
            // The feed reports servers that cannot be reached.
            if let Ok(session) = self.reach(&server).await {
                let started = Instant::now();
                let attachment = attach(Connection {
                    server: server.clone(),
                    session: session.clone(),
                });
                tokio::select! {
                    ended = attachment => {
                        if let Err(error) = ended {
                            tracing::debug!(%server, %error, "the streams to a server ended");
                        }
                        if started.elapsed() > STABLE_AFTER {
                            retry = 0;
                        }
                    }
                    () = session.silence(PING_INTERVAL) => {}
                }
            }
            sleep(self.retry_delay(retry)).await;
            retry = retry.saturating_add(1);
        }
    }

    /// A stream costs a server far less than a handshake, so it waits a fraction of a dial's period.
    fn retry_delay(&self, retry: u32) -> Duration {
        let period = self.period();
        let backoff = Backoff::new(DELAY_FIRST.max(period / 16), DELAY_MAX.max(period / 4));
        backoff.limit(retry).mul_f64(rand::random_range(0.1..=1.0))
    }
}
