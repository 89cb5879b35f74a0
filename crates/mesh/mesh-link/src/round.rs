//! Tries each server once, in the link's order, and passes over those that do not respond.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use model::HostPort;
use rpc::Session;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::dial::DialError;
use crate::link::{STAGGER, ServerLink};

/// How long a preferred server has no precedence after a call has failed on it.
const DEMOTION_TIME: Duration = Duration::from_secs(30);

/// The connection to a server that has just responded.
#[derive(Debug, Clone)]
pub struct Connection {
    /// The server's client address.
    pub server: HostPort,
    /// The transport for gRPC clients.
    pub session: Session,
}

/// One pass over the servers.
#[derive(Debug)]
pub struct Round {
    pub(crate) link: ServerLink,
    pub(crate) tried: Vec<HostPort>,
    pub(crate) uses_fallbacks: bool,
    preferred: Option<HostPort>,
    /// The error of a server that responded explains more than that of one which is down.
    call_error: Option<String>,
}

impl ServerLink {
    /// Starts a pass over all servers, including this node.
    pub fn round(&self) -> Round {
        Round {
            link: self.clone(),
            tried: Vec::new(),
            uses_fallbacks: true,
            preferred: None,
            call_error: None,
        }
    }

    /// Makes `call` on one server at a time until it succeeds. `limit` applies to each wait for a
    /// server and to each call.
    pub async fn call_any<T, F>(
        &self,
        limit: Duration,
        mut call: impl FnMut(Session) -> F,
    ) -> Result<T, String>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut round = self.round();
        loop {
            let Connection { server, session } = round.select(limit).await?;
            match timeout(limit, call(session)).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => round.failed(&server, status.message()),
                Err(_) => round.failed(&server, "timed out"),
            }
        }
    }

    /// Waits until `server` is connected and its process responds.
    pub(crate) async fn reach(&self, server: &HostPort) -> Result<Session, DialError> {
        let session = self.connect(server).await?;
        match session.responds().await {
            true => Ok(session),
            // The ping has revealed that the server restarted.
            false => self.connect(server).await,
        }
    }

    /// Makes `server` the whole node's last choice.
    pub fn demote(&self, server: &HostPort) {
        self.table().send_if_modified(|table| {
            for entry in table.servers.iter_mut().filter(|it| it.address == *server) {
                entry.demoted_at = Some(Instant::now());
            }
            false
        });
        self.reorder(|it| it == server);
    }

    /// Moves the servers for which `is_later` holds behind the others.
    fn reorder(&self, is_later: impl Fn(&HostPort) -> bool) {
        self.table().send_if_modified(|table| {
            table.servers.sort_by_key(|it| is_later(&it.address));
            // No task waits for the order.
            false
        });
    }
}

impl Round {
    /// Starts with `server`, whatever the link's order, unless it was demoted recently.
    #[must_use]
    pub fn preferring(self, server: Option<HostPort>) -> Self {
        Self {
            preferred: server,
            ..self
        }
    }

    /// The first remaining server to respond within `limit`, which the whole node then prefers.
    ///
    /// # Errors
    /// No server remains. The message names one of them and its error.
    pub async fn select(&mut self, limit: Duration) -> Result<Connection, String> {
        let mut attempts = FuturesUnordered::new();
        for (server, delay) in self.remaining() {
            let link = self.link.clone();
            attempts.push(async move {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                let reached = timeout(limit, link.reach(&server)).await;
                (server, reached.unwrap_or(Err(DialError::TimedOut)))
            });
        }
        let mut last_error = "no server is known".to_owned();
        while let Some((server, reached)) = attempts.next().await {
            self.tried.push(server.clone());
            match reached {
                Ok(session) => {
                    self.link.reorder(|it| *it != server);
                    return Ok(Connection { server, session });
                }
                Err(error) => last_error = format!("server {server}: {error}"),
            }
        }
        Err(self.call_error.take().unwrap_or(last_error))
    }

    /// Records that a call on `server` failed, and demotes it.
    pub fn failed(&mut self, server: &HostPort, error: &str) {
        self.pass_over(server, error);
        self.link.demote(server);
    }

    /// Records why `server`, which responds promptly, is of no use now. It stays preferred.
    pub fn pass_over(&mut self, server: &HostPort, reason: &str) {
        let reason = reason.trim_start_matches("skein: ");
        self.call_error = Some(format!("server {server}: {reason}"));
        self.link.reorder(|it| it == server);
    }

    /// The servers that are left, each with the head start of those before it.
    pub(crate) fn remaining(&self) -> Vec<(HostPort, Duration)> {
        let mut order = self.link.servers();
        order.retain(|it| !self.tried.contains(it));
        let table = self.link.table().borrow();
        let preferred = self.preferred.as_ref().filter(|it| {
            let demoted_at = table.get(it).and_then(|server| server.demoted_at);
            demoted_at.is_none_or(|it| it.elapsed() >= DEMOTION_TIME)
        });
        order.sort_by_key(|it| Some(it) != preferred);
        let (mut remaining, mut connected) = (Vec::new(), 0_u32);
        for (position, server) in (0_u32..).zip(order.iter().filter_map(|it| table.get(it))) {
            if !server.is_fallback {
                // The link staggers the dials itself.
                remaining.push((server.address.clone(), STAGGER * connected));
                let is_awaited = Some(&server.address) == preferred && server.error.is_none();
                connected += u32::from(is_awaited || server.session().is_some());
            } else if self.uses_fallbacks {
                remaining.push((server.address.clone(), STAGGER * position));
            }
        }
        remaining
    }
}
