//! A holder's session with its node, which is reopened whenever it ends.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use cli_base::error::{CommandError, ErrorKind};
use nix::unistd::{User, geteuid};
use service_local::protocol::{
    History, Keys, NodeMessage, Open, Refusal, RefusalKind, RestartOrder, RunMessage, Settings,
    SettingsState, Verdict,
};
use service_local::{Channel, ProcessTree, SocketAddress};
use service_netns::Attachment;
use service_netns::create::PeerUsers;
use tokio::time::{Instant, sleep_until};

/// The least time between two attempts. Calls wait for the session, so it is short.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_AFTER_REFUSAL: Duration = Duration::from_secs(1);

// Where the node is, and who runs it.
#[derive(Debug, Clone, clap::Args)]
#[group(skip)]
pub(crate) struct Node {
    /// The node's --service-socket: @NAME or a path
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "SKEIN_SERVICE_SOCKET",
        default_value_t
    )]
    socket: SocketAddress,
    /// User that the node runs as, unless that is root or this user
    #[arg(
        long,
        value_name = "USER",
        env = "SKEIN_NODE_USER",
        default_value = "skein"
    )]
    node_user: String,
    #[arg(skip)]
    pub(super) peer_users: Option<Arc<PeerUsers>>,
}

/// What has the service's identity.
pub(crate) enum Identity {
    Descendants(ProcessTree),
    Namespace(Box<Attachment>),
}

/// What happened to a session.
pub(crate) enum Event {
    Accepted(Accepted),
    /// What the node is waiting for.
    Waiting(String),
    /// See [`NodeMessage::Exposed`].
    Exposed {
        address: SocketAddr,
        is_restricted: bool,
    },
    /// See [`NodeMessage::Ready`].
    Ready {
        is_pending: bool,
    },
    Drained,
    Warning(String),
    History(History<Arc<Settings>>),
    Settings(Settings),
    RestartOrder(RestartOrder),
    Verdict(Verdict),
    /// The permit to restart with this version.
    Restart(Option<String>),
    /// Whether the node finds the instance healthy.
    Health(bool),
    /// The session has ended, or an attempt to open it has failed. Another attempt follows.
    Failed(SessionError),
}

/// What the node sends when it accepts a session.
pub(crate) struct Accepted {
    /// The node's HTTP proxy, unless the identity is a namespace.
    pub(super) proxy: Option<SocketAddr>,
    /// The names of Services that have no common suffix, such as `api` and `api.shop`.
    pub(super) short_names: Vec<String>,
    pub(super) keys: Option<Keys>,
}

/// Why there is no session.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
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

impl SessionError {
    /// Whether a restart of the node explains it.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Connect(..) | Self::Lost(_))
    }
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

/// The holder's side of a session.
pub(crate) struct Session {
    node: Node,
    open: Open,
    identity: Identity,
    connection: Option<Connection>,
    next_attempt: Instant,
    health: Option<RunMessage>,
    problems: Option<RunMessage>,
    /// [`Event::Drained`] is still to come.
    is_draining: bool,
    /// The instance stays drained until [`Self::resume`].
    is_suspended: bool,
    /// A node has sent settings, so it wants their state.
    has_settings: bool,
    settings_state: Option<RunMessage>,
}

struct Connection {
    channel: Channel,
    is_accepted: bool,
    keys: Option<Keys>,
}

impl Session {
    pub(crate) fn new(node: Node, open: Open, identity: Identity) -> Self {
        Self {
            node,
            open,
            identity,
            connection: None,
            next_attempt: Instant::now(),
            health: None,
            problems: None,
            is_draining: false,
            is_suspended: false,
            has_settings: false,
            settings_state: None,
        }
    }

    /// Opens or serves the session until something happens. It is cancel safe.
    pub(crate) async fn next(&mut self) -> Event {
        loop {
            match self.step().await {
                Ok(None) => {}
                Ok(Some(event)) => return event,
                Err(error) => return Event::Failed(self.on_error(error)),
            }
        }
    }

    /// Reports why the instance is unhealthy, or that it is not, in this and later sessions.
    pub(crate) fn set_health(&mut self, problem: Option<String>) {
        let message = RunMessage::Health { problem };
        if self.health.as_ref() != Some(&message) {
            self.send(&message);
            self.health = Some(message);
        }
    }

    /// Has `skein doctor` show a problem, in this and later sessions.
    pub(super) fn set_problem(&mut self, problem: String) {
        let problems = vec![problem];
        let message = RunMessage::Problems { problems };
        self.send(&message);
        self.problems = Some(message);
    }

    /// Reports which settings the command runs, in this and later sessions.
    pub(super) fn set_settings_state(&mut self, state: &SettingsState) {
        let message = RunMessage::SettingsState(state.clone());
        if self.has_settings && self.settings_state.as_ref() != Some(&message) {
            self.send(&message);
            self.settings_state = Some(message);
        }
    }

    /// Removes the instance for good, and keeps the identity.
    pub(crate) fn drain(&mut self) {
        if self.open.instance.take().is_some() {
            self.request_drain();
        }
    }

    /// Drains the instance for a restart of its command.
    pub(super) fn suspend(&mut self) {
        self.is_suspended = true;
        self.request_drain();
    }

    /// Undoes [`Self::suspend`]. Nothing that was reported about the old command holds for the new.
    pub(super) fn resume(&mut self) {
        if !std::mem::take(&mut self.is_suspended) {
            return;
        }
        self.is_draining = false;
        if self.health.is_some() {
            self.set_health(Some("the command is starting".to_owned()));
        }
        if let Some(attachment) = self.attachment() {
            attachment.forget_listeners();
            self.send(&RunMessage::Listening {
                addresses: Vec::new(),
            });
        }
        self.send_or_reopen(&RunMessage::Resume);
    }

    fn request_drain(&mut self) {
        self.is_draining = true;
        self.send_or_reopen(&RunMessage::Drain);
    }

    /// For a message that changes how a session is opened.
    fn send_or_reopen(&mut self, message: &RunMessage) {
        match &self.connection {
            Some(connection) if connection.is_accepted => self.send(message),
            _ => self.disconnect(),
        }
    }

    /// Ends the session, so that the node does not wait for it to resume.
    pub(crate) fn close(self) {
        if let Some(Connection { mut channel, .. }) = self.connection {
            let _ = channel.send(&RunMessage::Close);
            channel.close();
        }
    }

    /// Asks the node to send its last warnings and end the session. Returns whether there is one.
    pub(super) fn request_close(&mut self) -> bool {
        self.send(&RunMessage::Close);
        self.connection.as_ref().is_some_and(|it| it.is_accepted)
    }

    pub(super) fn attachment(&self) -> Option<&Attachment> {
        match &self.identity {
            Identity::Descendants(_) => None,
            Identity::Namespace(attachment) => Some(attachment),
        }
    }

    async fn step(&mut self) -> Result<Option<Event>, SessionError> {
        let Some(connection) = &mut self.connection else {
            // Without a session, no request reaches the instance.
            if std::mem::take(&mut self.is_draining) {
                return Ok(Some(Event::Drained));
            }
            self.connect().await?;
            return Ok(None);
        };
        let channel = &mut connection.channel;
        let message = match &mut self.identity {
            Identity::Descendants(_) => channel.receive().await?,
            Identity::Namespace(attachment) => attachment.receive(channel).await?,
        };
        let mut accept = |proxy, short_names| {
            connection.is_accepted = true;
            for message in self
                .health
                .iter()
                .chain(&self.problems)
                .chain(&self.settings_state)
            {
                channel.send(message)?;
            }
            io::Result::Ok(Event::Accepted(Accepted {
                proxy,
                short_names,
                keys: connection.keys.take(),
            }))
        };
        Ok(Some(match message {
            NodeMessage::Accepted { proxy } => accept(Some(proxy), Vec::new())?,
            NodeMessage::Attached { short_names, .. } => accept(None, short_names)?,
            NodeMessage::Keys(keys) => {
                connection.keys = Some(keys);
                return Ok(None);
            }
            NodeMessage::Settings(settings) if self.open.takes_settings => {
                self.has_settings = true;
                Event::Settings(settings)
            }
            NodeMessage::History(history) => Event::History(history),
            NodeMessage::RestartOrder(order) => Event::RestartOrder(order),
            NodeMessage::Verdict(verdict) => Event::Verdict(verdict),
            NodeMessage::Restart { version } => Event::Restart(version),
            NodeMessage::InstanceHealth { is_healthy } => Event::Health(is_healthy),
            NodeMessage::Refused(refusal) => return Err(SessionError::Refused(refusal)),
            NodeMessage::Waiting { reason } => Event::Waiting(reason),
            NodeMessage::Warning { message } => Event::Warning(message),
            NodeMessage::Exposed {
                address,
                is_restricted,
            } => Event::Exposed {
                address,
                is_restricted,
            },
            NodeMessage::Ready { is_pending } => Event::Ready { is_pending },
            NodeMessage::Drained if self.is_draining => {
                self.is_draining = false;
                Event::Drained
            }
            NodeMessage::FindSocket { id, inode } => {
                if let Identity::Descendants(tree) = &mut self.identity {
                    channel.send(&tree.respond(id, inode))?;
                }
                return Ok(None);
            }
            _ => return Ok(None),
        }))
    }

    async fn connect(&mut self) -> Result<(), SessionError> {
        sleep_until(self.next_attempt).await;
        self.next_attempt = Instant::now() + RECONNECT_INTERVAL;
        let mut channel = self.node.connect().await?;
        let descriptors = self.attachment().map(Attachment::descriptors).transpose()?;
        let open = RunMessage::Open(self.open.clone());
        channel.send_with(&open, descriptors.unwrap_or_default())?;
        // The node must know these before it chooses a version, or hosts the instance.
        let drain = self.is_suspended.then_some(RunMessage::Drain);
        for message in self.settings_state.iter().chain(&drain) {
            channel.send(message)?;
        }
        self.connection = Some(Connection {
            channel,
            is_accepted: false,
            keys: None,
        });
        Ok(())
    }

    fn on_error(&mut self, error: SessionError) -> SessionError {
        // A node that is shutting down is unavailable, and its successor follows at once.
        let is_unavailable =
            matches!(&error, SessionError::Refused(it) if it.kind == RefusalKind::Unavailable);
        if let (SessionError::Refused(_), Some(attachment)) = (&error, self.attachment())
            && !is_unavailable
        {
            attachment.reset_queued_calls();
        }
        let was_accepted = self.connection.as_ref().is_some_and(|it| it.is_accepted);
        if !(error.is_transient() || is_unavailable && was_accepted) {
            self.next_attempt = Instant::now() + RETRY_AFTER_REFUSAL;
        }
        self.disconnect();
        error
    }

    /// Sends a message if the session is accepted. If the node has stopped reading, the next
    /// session carries the state.
    fn send(&mut self, message: &RunMessage) {
        let connection = self.connection.as_mut().filter(|it| it.is_accepted);
        if connection.is_some_and(|it| it.channel.send(message).is_err()) {
            self.disconnect();
        }
    }

    fn disconnect(&mut self) {
        self.connection = None;
        if let Identity::Namespace(attachment) = &mut self.identity {
            attachment.disconnected();
        }
    }
}

impl Node {
    /// Connects to the node's service socket.
    pub(crate) async fn connect(&self) -> Result<Channel, SessionError> {
        let stream = self.socket.connect().await;
        let stream = stream.map_err(|error| SessionError::Connect(self.socket.clone(), error))?;
        // Any user can bind an abstract socket, and would then receive the command's requests.
        let uid = match &self.peer_users {
            Some(peer_users) => peer_users.uid(stream.as_fd())?,
            None => stream.peer_cred()?.uid(),
        };
        if !self.may_run_as(uid) {
            return Err(SessionError::Untrusted(self.socket.clone(), uid));
        }
        Ok(Channel::to_node(stream))
    }

    fn may_run_as(&self, uid: u32) -> bool {
        let by_name = || Some(User::from_name(&self.node_user).ok()??.uid.as_raw());
        uid == 0
            || uid == geteuid().as_raw()
            || self.node_user.parse().ok().or_else(by_name) == Some(uid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusts_root_this_user_and_the_nodes_user() {
        let node = |user: &str| Node {
            socket: SocketAddress::default(),
            node_user: user.to_owned(),
            peer_users: None,
        };
        let other = geteuid().as_raw() + 1;
        assert!(node("no-such-user").may_run_as(0));
        assert!(node("no-such-user").may_run_as(geteuid().as_raw()));
        assert!(!node("no-such-user").may_run_as(other));
        assert!(!node("root").may_run_as(other));
        assert!(node(&other.to_string()).may_run_as(other));
    }
}
