//! The connection to one holder, shared by the tasks of its session.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use service_local::Channel;
use service_local::owner::Owner;
use service_local::protocol::{
    MAX_DESCRIPTORS, NodeMessage, RunMessage, Settings, SettingsPhase, SettingsState,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::warnings::one_line;

/// A process that takes longer to respond, as a suspended one does, is skipped until it has.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Further searches fail until some have a response.
const MAX_PENDING_SEARCHES: usize = 2048;
/// Further look-ups get no response, and their DNS clients repeat them.
const MAX_QUEUED_LOOKUPS: usize = 1024;
/// RFC 1035, section 2.3.4, with every byte escaped.
const MAX_NAME_BYTES: usize = 4 * 255;
const QUEUE_LENGTH: usize = 64;
/// A wait that takes longer is reported to the user.
const SLOW_WAIT: Duration = Duration::from_secs(3);
/// A warning is not repeated within this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Sends to the holder, and has its reports.
#[derive(Debug, Clone)]
pub(super) struct Peer {
    queue: mpsc::Sender<Outgoing>,
    pub(super) reported: watch::Receiver<Reported>,
}

/// The latest reports of the holder.
#[derive(Debug, Default)]
pub(super) struct Reported {
    pub(super) wants_drain: bool,
    /// How often it has asked to be hosted again after a drain.
    pub(super) resumes: u64,
    pub(super) settings: Option<SettingsState>,
    /// The connection has ended without [`RunMessage::Close`].
    pub(super) is_lost: bool,
    pub(super) listening: Vec<SocketAddr>,
    pub(super) problems: Vec<String>,
    pub(super) health: Option<Result<(), String>>,
}

/// Whether a command holds a socket.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Holding {
    Yes,
    No,
    /// A process of the socket's user could not be inspected.
    Hidden,
}

/// A name that a workload has looked up.
pub(super) struct Lookup {
    pub(super) id: u64,
    pub(super) name: String,
}

/// Does the I/O of a [`Peer`], on one connection after another.
pub(super) struct Driver {
    queue: mpsc::Receiver<Outgoing>,
    reported: watch::Sender<Reported>,
    lookups: Option<mpsc::Sender<Lookup>>,
    searches: BTreeMap<u64, Search>,
    next_id: u64,
    /// By whether they are for IPv6.
    socket_requests: BTreeMap<bool, oneshot::Sender<Vec<OwnedFd>>>,
    warned: BTreeMap<String, Instant>,
    /// These are repeated for a holder that resumes the session.
    settings: Option<Arc<Settings>>,
    history: Option<NodeMessage>,
    attached: Option<NodeMessage>,
    status: Option<NodeMessage>,
    health: Option<NodeMessage>,
}

#[derive(Debug)]
enum Outgoing {
    Message(NodeMessage),
    Settings(Arc<Settings>),
    Search(Search),
    Sockets {
        ipv6: bool,
        response: oneshot::Sender<Vec<OwnedFd>>,
    },
}

#[derive(Debug)]
struct Search {
    socket: Owner,
    started: Instant,
    response: oneshot::Sender<Holding>,
}

impl Reported {
    /// The address at which a workload's port is dialled.
    pub(super) fn address_of(&self, port: u16) -> Option<SocketAddr> {
        self.listening.iter().copied().find(|it| it.port() == port)
    }
}

impl Peer {
    pub(super) fn new() -> (Self, Driver) {
        let (sender, queue) = mpsc::channel(QUEUE_LENGTH);
        let driver = Driver {
            queue,
            reported: watch::Sender::default(),
            lookups: None,
            searches: BTreeMap::new(),
            next_id: 0,
            socket_requests: BTreeMap::new(),
            warned: BTreeMap::new(),
            settings: None,
            history: None,
            attached: None,
            status: None,
            health: None,
        };
        let peer = Self {
            queue: sender,
            reported: driver.reported.subscribe(),
        };
        (peer, driver)
    }

    /// Sends a message, unless the session has ended.
    pub(super) async fn send(&self, message: NodeMessage) {
        let _ = self.queue.send(Outgoing::Message(message)).await;
    }

    /// Sends settings, unless they are the last that were sent.
    pub(super) async fn send_settings(&self, settings: Arc<Settings>) {
        let _ = self.queue.send(Outgoing::Settings(settings)).await;
    }

    /// Sends a warning, unless the queue is full.
    pub(super) fn warn(&self, message: String) {
        let _ = self
            .queue
            .try_send(Outgoing::Message(NodeMessage::Warning { message }));
    }

    /// Whether the session has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Waits until the holder's reports meet `condition`.
    pub(super) async fn until(&self, condition: impl FnMut(&Reported) -> bool) {
        if self.reported.clone().wait_for(condition).await.is_err() {
            std::future::pending().await
        }
    }

    /// `None` if the process does not respond.
    pub(super) async fn holds_socket(&self, socket: Owner) -> Option<Holding> {
        let (response, receiver) = oneshot::channel();
        let search = Search {
            socket,
            started: Instant::now(),
            response,
        };
        let exchange = async {
            self.queue.send(Outgoing::Search(search)).await.ok()?;
            receiver.await.ok()
        };
        timeout(RESPONSE_TIMEOUT, exchange).await.ok()?
    }

    /// A batch of a workload's sockets, not yet validated. It is empty if the holder has changed.
    pub(super) async fn sockets(&self, ipv6: bool) -> Vec<OwnedFd> {
        let (response, receiver) = oneshot::channel();
        let _ = self.queue.send(Outgoing::Sockets { ipv6, response }).await;
        receiver.await.unwrap_or_default()
    }

    /// Awaits `wait`, and reports what it is waiting for if it is slow.
    pub(super) async fn report_if_slow<T>(
        &self,
        wait: impl Future<Output = T>,
        reason: impl Fn() -> String,
    ) -> T {
        let mut wait = pin!(wait);
        loop {
            tokio::select! {
                result = &mut wait => return result,
                () = sleep(SLOW_WAIT) => {}
            }
            let reason = reason();
            self.send(NodeMessage::Waiting { reason }).await;
        }
    }
}

impl Driver {
    /// The holder's look-ups from now on.
    pub(super) fn lookups(&mut self) -> mpsc::Receiver<Lookup> {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_LOOKUPS);
        self.lookups = Some(sender);
        receiver
    }

    /// Exchanges messages until the holder ends the session, or the connection fails. It is cancel
    /// safe.
    pub(super) async fn run(&mut self, channel: &mut Channel) -> io::Result<()> {
        let result = self.exchange(channel).await;
        self.reported.send_modify(|it| it.is_lost = result.is_err());
        result
    }

    async fn exchange(&mut self, channel: &mut Channel) -> io::Result<()> {
        loop {
            tokio::select! {
                Some(outgoing) = self.queue.recv() => match self.message_for(outgoing) {
                    Some(NodeMessage::Resolved { .. }) if channel.is_congested() => {}
                    Some(message) => channel.send(&message)?,
                    None => {}
                },
                message = channel.receive() => match message? {
                    RunMessage::Close => return Ok(()),
                    message => self.handle(message, channel),
                },
            }
        }
    }

    /// Keeps the session's tasks running while it has no connection.
    pub(super) async fn run_disconnected(&mut self) -> Infallible {
        while let Some(outgoing) = self.queue.recv().await {
            self.message_for(outgoing);
        }
        std::future::pending().await
    }

    /// Brings a new holder up to date. A drain cannot be undone, so it must then start again.
    pub(super) fn resume(&mut self, channel: &mut Channel) -> io::Result<()> {
        if self.reported.borrow().wants_drain {
            return Err(io::Error::other("the instance has been drained"));
        }
        self.socket_requests.clear();
        self.reported.send_modify(|it| it.is_lost = false);
        let settings = self.settings.as_deref().cloned().map(NodeMessage::Settings);
        [
            &self.history,
            &settings,
            &self.attached,
            &self.status,
            &self.health,
        ]
        .into_iter()
        .flatten()
        .try_for_each(|it| channel.send(it))
    }

    fn handle(&mut self, message: RunMessage, channel: &mut Channel) {
        match message {
            RunMessage::SocketFound {
                id,
                found,
                hidden_users,
            } => {
                if let Some(search) = self.searches.remove(&id) {
                    let _ = search.response.send(match found {
                        true => Holding::Yes,
                        false if hidden_users.contains(&search.socket.uid) => Holding::Hidden,
                        false => Holding::No,
                    });
                }
            }
            RunMessage::Sockets { ipv6 } => {
                if let Some(response) = self.socket_requests.remove(&ipv6) {
                    let _ = response.send(channel.take_descriptors());
                }
            }
            RunMessage::Resolve { id, name } => {
                if let Some(lookups) = self
                    .lookups
                    .as_ref()
                    .filter(|_| name.len() <= MAX_NAME_BYTES)
                {
                    let _ = lookups.try_send(Lookup { id, name });
                }
            }
            RunMessage::Listening { addresses } => {
                self.reported.send_modify(|it| it.listening = addresses)
            }
            RunMessage::Health { problem } => {
                let health = problem.map_or(Ok(()), Err);
                self.reported.send_modify(|it| it.health = Some(health));
            }
            RunMessage::Problems { problems } => {
                self.reported.send_modify(|it| it.problems = problems)
            }
            RunMessage::Drain => self.reported.send_modify(|it| it.wants_drain = true),
            RunMessage::Resume => self.reported.send_modify(|it| {
                it.wants_drain = false;
                it.resumes += 1;
            }),
            RunMessage::SettingsState(mut state) => {
                if let SettingsPhase::Failed { reason } = &mut state.phase {
                    *reason = one_line(reason);
                }
                self.reported.send_modify(|it| it.settings = Some(state));
            }
            RunMessage::Open(_)
            | RunMessage::Reclaim { .. }
            | RunMessage::Close
            | RunMessage::Unknown => {}
        }
    }

    /// The message to write, if any. A search that is not sent fails at once.
    fn message_for(&mut self, outgoing: Outgoing) -> Option<NodeMessage> {
        match outgoing {
            Outgoing::Message(message) => self.record(&message).then_some(message),
            Outgoing::Settings(settings) => {
                let sent = self.settings.replace(Arc::clone(&settings));
                let is_new = sent.is_none_or(|it| it.version != settings.version);
                is_new.then(|| NodeMessage::Settings(Settings::clone(&settings)))
            }
            Outgoing::Sockets { ipv6, response } => {
                self.socket_requests.insert(ipv6, response);
                Some(NodeMessage::NeedSockets {
                    ipv6,
                    count: MAX_DESCRIPTORS,
                })
            }
            Outgoing::Search(search) => {
                let oldest = self.searches.values().next();
                let is_stalled = oldest.is_some_and(|it| it.started.elapsed() >= RESPONSE_TIMEOUT);
                if is_stalled || self.searches.len() >= MAX_PENDING_SEARCHES {
                    return None;
                }
                self.next_id += 1;
                let (id, inode) = (self.next_id, search.socket.inode);
                self.searches.insert(id, search);
                Some(NodeMessage::FindSocket { id, inode })
            }
        }
    }

    /// Returns whether to send the message.
    fn record(&mut self, sent: &NodeMessage) -> bool {
        match sent {
            NodeMessage::Attached { .. } => {
                (self.attached, self.status) = (Some(sent.clone()), None)
            }
            NodeMessage::Egress { egress: latest } => {
                if let Some(NodeMessage::Attached { egress, .. }) = &mut self.attached {
                    egress.clone_from(latest);
                }
            }
            NodeMessage::Waiting { .. } | NodeMessage::Ready { .. } => {
                self.status = Some(sent.clone())
            }
            // The holder continues the first one.
            NodeMessage::History(_) => return self.history.replace(sent.clone()).is_none(),
            NodeMessage::InstanceHealth { .. } => self.health = Some(sent.clone()),
            NodeMessage::Warning { message } => {
                self.warned
                    .retain(|_, time| time.elapsed() < WARNING_INTERVAL);
                if self.warned.contains_key(message) {
                    return false;
                }
                self.warned.insert(message.clone(), Instant::now());
            }
            _ => {}
        }
        true
    }
}
