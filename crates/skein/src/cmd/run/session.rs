//! The session of `skein run` with its node, which is reopened whenever it ends.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use nix::unistd::{User, geteuid};
use service_local::protocol::{NodeMessage, Open, Refusal, RefusalKind, RunMessage};
use service_local::{Channel, ProcessTree, SocketAddress};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::error::{CommandError, ErrorKind};
use crate::output::Output;

/// How long a node that is starting or restarting may take to open its socket.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Well below the time for which a restarted node waits for its sessions.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_AFTER_REFUSAL: Duration = Duration::from_secs(1);

/// Where the node is, and who runs it.
pub(super) struct Node {
    pub(super) socket: SocketAddress,
    /// A name or a uid.
    pub(super) user: String,
}

/// A session that the node has accepted.
pub(super) struct Accepted {
    channel: Channel,
    /// The node's HTTP proxy.
    pub(super) proxy: SocketAddr,
}

/// The request to drain the instance, and its completion. Each happens once.
#[derive(Default)]
pub(super) struct Drain {
    requested: Notify,
    finished: Notify,
}

impl Drain {
    pub(super) fn request(&self) {
        self.requested.notify_one();
    }

    pub(super) async fn finished(&self) {
        self.finished.notified().await;
    }
}

/// An error from opening a session.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(
        "failed to connect to a node at {0}: {1}; start a node on this machine, or pass its \
         --service-socket as --socket"
    )]
    Connect(SocketAddress, io::Error),
    #[error("{0} belongs to uid {1}, which is not the node's user; if it is, pass --node-user {1}")]
    Untrusted(SocketAddress, u32),
    #[error("lost the connection to the node: {0}")]
    Lost(#[from] io::Error),
    #[error(transparent)]
    Refused(Refusal),
}

impl From<SessionError> for CommandError {
    fn from(error: SessionError) -> Self {
        let kind = match &error {
            SessionError::Connect(..) | SessionError::Lost(_) => ErrorKind::Unreachable,
            SessionError::Untrusted(..) => ErrorKind::Failed,
            SessionError::Refused(refusal) => match refusal.kind {
                RefusalKind::NotFound => ErrorKind::NotFound,
                RefusalKind::Denied => ErrorKind::Refused,
                RefusalKind::Unavailable => ErrorKind::Failed,
            },
        };
        Self::new(kind, error.to_string())
    }
}

/// The client's side of a session.
pub(super) struct Session {
    node: Node,
    open: Open,
    tree: ProcessTree,
    output: Output<'static>,
    last_note: String,
}

impl Session {
    pub(super) fn new(node: Node, open: Open, tree: ProcessTree, output: Output<'static>) -> Self {
        Self {
            node,
            open,
            tree,
            output,
            last_note: String::new(),
        }
    }

    /// Opens the first session, before the command starts.
    pub(super) async fn start(&mut self, limit: Duration) -> Result<Accepted, CommandError> {
        let started = Instant::now();
        let attempts = async {
            loop {
                match self.open().await {
                    Err(SessionError::Connect(..) | SessionError::Lost(_))
                        if started.elapsed() + RECONNECT_INTERVAL < CONNECT_TIMEOUT.min(limit) =>
                    {
                        sleep(RECONNECT_INTERVAL).await;
                    }
                    result => return result,
                }
            }
        };
        let Ok(result) = timeout(limit, attempts).await else {
            let cause = match &*self.last_note {
                "" => "waiting for the node",
                note => note,
            };
            let message =
                format!("timed out {cause}; see `skein doctor`, or raise --start-timeout");
            return Err(CommandError::failed(message));
        };
        Ok(result?)
    }

    /// Serves the session, and opens another after a restart of the node or a refusal.
    pub(super) async fn maintain(mut self, first: Accepted, drain: &Drain) -> Infallible {
        let mut channel = first.channel;
        if self.open.instance.is_none() {
            lifecycle::supervisor::ready();
        }
        loop {
            let Err(error) = self.serve(&mut channel, drain).await;
            drop(channel);
            self.note(format!("{error}; the command keeps running"));
            let accepted = loop {
                if self.open.instance.is_none() {
                    // Without a session, no request reaches the instance.
                    drain.finished.notify_one();
                }
                tokio::select! {
                    accepted = self.reopen() => break accepted,
                    () = drain.requested.notified() => self.open.instance = None,
                }
            };
            self.note("reconnected to the node".to_owned());
            if accepted.proxy != first.proxy {
                let proxy = accepted.proxy;
                self.note(format!(
                    "the node's proxy moved to {proxy}; restart the command"
                ));
            }
            channel = accepted.channel;
        }
    }

    async fn reopen(&mut self) -> Accepted {
        let mut reported = String::new();
        let mut delay = RECONNECT_INTERVAL;
        loop {
            sleep(delay).await;
            delay = match self.open().await {
                Ok(accepted) => return accepted,
                Err(SessionError::Connect(..) | SessionError::Lost(_)) => RECONNECT_INTERVAL,
                Err(error) => {
                    if reported != error.to_string() {
                        reported = error.to_string();
                        self.note(format!("{error}; the command keeps running"));
                    }
                    RETRY_AFTER_REFUSAL
                }
            };
        }
    }

    async fn open(&mut self) -> Result<Accepted, SessionError> {
        let socket = &self.node.socket;
        let stream = socket.connect().await;
        let stream = stream.map_err(|error| SessionError::Connect(socket.clone(), error))?;
        // Any user can bind an abstract socket, and would then receive the command's requests.
        let uid = stream.peer_cred()?.uid();
        if !self.node.may_run_as(uid) {
            return Err(SessionError::Untrusted(socket.clone(), uid));
        }
        let mut channel = Channel::new(stream);
        channel.send(&RunMessage::Open(self.open.clone()))?;
        loop {
            match channel.receive().await? {
                NodeMessage::Accepted { proxy } => return Ok(Accepted { channel, proxy }),
                NodeMessage::Refused(refusal) => return Err(SessionError::Refused(refusal)),
                NodeMessage::Waiting { reason } => self.note(format!("waiting for {reason}")),
                _ => {}
            }
        }
    }

    async fn serve(
        &mut self,
        channel: &mut Channel,
        drain: &Drain,
    ) -> Result<Infallible, SessionError> {
        loop {
            let message = tokio::select! {
                message = channel.receive() => message?,
                () = drain.requested.notified() => {
                    self.open.instance = None;
                    channel.send(&RunMessage::Drain)?;
                    continue;
                }
            };
            match message {
                NodeMessage::FindSocket { id, inode } => {
                    let found = self.tree.holds_socket(inode);
                    channel.send(&RunMessage::SocketFound { id, found })?;
                }
                NodeMessage::Registered => {
                    lifecycle::supervisor::ready();
                    self.note(format!(
                        "registered as an instance of {}",
                        self.open.service
                    ));
                }
                NodeMessage::Waiting { reason } => self.note(format!("waiting for {reason}")),
                NodeMessage::Drained => drain.finished.notify_one(),
                NodeMessage::Refused(refusal) => return Err(SessionError::Refused(refusal)),
                NodeMessage::Accepted { .. } | NodeMessage::Unknown => {}
            }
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

impl Node {
    fn may_run_as(&self, uid: u32) -> bool {
        let by_name = || Some(User::from_name(&self.user).ok()??.uid.as_raw());
        uid == 0
            || uid == geteuid().as_raw()
            || self.user.parse().ok().or_else(by_name) == Some(uid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusts_root_this_user_and_the_nodes_user() {
        let node = |user: &str| Node {
            socket: SocketAddress::default(),
            user: user.to_owned(),
        };
        let other = geteuid().as_raw() + 1;
        assert!(node("no-such-user").may_run_as(0));
        assert!(node("no-such-user").may_run_as(geteuid().as_raw()));
        assert!(!node("no-such-user").may_run_as(other));
        assert!(!node("root").may_run_as(other));
        assert!(node(&other.to_string()).may_run_as(other));
    }
}
