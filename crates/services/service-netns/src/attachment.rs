//! An attached workload, and its part of the holder's session with the node.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use proxy_dns::server::{Answer, Server};
use rustix::event::PollFlags;
use service_local::Channel;
use service_local::protocol::{MAX_DESCRIPTORS, NodeMessage, RunMessage};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::Instrument as _;

use crate::dns::{Directory, Question, Responder};
use crate::namespace::Namespace;
use crate::setup::{self, Network, Workload};
use crate::{socket_table, sockets};

/// The most batches of sockets that are being made. The session is not read at the limit.
const BATCHES_MAX: usize = 64;
/// The most calls that are reset at once, so that a workload cannot keep its holder busy.
const RESETS_MAX: usize = 8192;
/// How often the application's listeners are looked up while one is missing, and otherwise.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const FLUSH_INTERVAL: Duration = Duration::from_millis(10);

/// Serves a workload's DNS and outside traffic, with or without a session. Dropping it leaves the
/// rules in place, so the workload stays closed.
#[derive(Debug)]
pub struct Attachment {
    namespace: Namespace,
    workload: Workload,
    directory: Arc<Directory>,
    questions: mpsc::Receiver<Question>,
    /// The questions that the node has not answered, by id.
    asked: HashMap<u64, Question>,
    last_id: u64,
    listening: watch::Receiver<Vec<SocketAddr>>,
    found: watch::Sender<Vec<SocketAddr>>,
    batches: JoinSet<(RunMessage, Vec<OwnedFd>)>,
}

impl Attachment {
    /// Loads the rules, in place of any earlier holder's. `offered_ports` are the instance's.
    ///
    /// It needs CAP_NET_ADMIN and CAP_NET_RAW on the namespace's thread. For [`Network::Relayed`],
    /// they can be dropped once it returns.
    pub async fn attach(
        namespace: Namespace,
        network: Network,
        offered_ports: Vec<u16>,
    ) -> io::Result<Self> {
        let ports = offered_ports.clone();
        let mut workload = match network {
            Network::Relayed(host_ports) => setup::relayed(&namespace, host_ports, ports).await?,
            Network::Container(container) => setup::container(&namespace, container, ports).await?,
        };
        let (directory, questions) = Directory::new();
        let responder = Responder {
            directory: Arc::new(directory),
            outside: Arc::clone(&workload.resolver),
        };
        for dns in &workload.listeners.dns {
            let (udp, tcp) = (dns.udp.socket.try_clone()?, dns.tcp.socket.try_clone()?);
            let (server, responder) =
                (Server::from_std(udp.into(), tcp.into())?, responder.clone());
            let serve = async move { match server.run(&responder).await {} };
            workload.tasks.spawn(serve.in_current_span());
        }
        // A resumed session must not begin by reporting that nothing listens.
        let (found, listening) = watch::channel(find_listeners(&namespace, &offered_ports).await?);
        let search = watch_listeners(namespace.clone(), offered_ports, found.clone());
        workload.tasks.spawn(search.in_current_span());
        Ok(Self {
            namespace,
            workload,
            directory: responder.directory,
            questions,
            asked: HashMap::new(),
            last_id: 0,
            listening,
            found,
            batches: JoinSet::new(),
        })
    }

    /// The descriptors with which each session is opened.
    pub fn descriptors(&self) -> io::Result<Vec<OwnedFd>> {
        self.workload.listeners.descriptors()
    }

    /// Like [`Channel::receive`], but handles the messages about sockets, names and egress itself.
    /// It also returns [`NodeMessage::Attached`]. It is cancel safe.
    pub async fn receive(&mut self, channel: &mut Channel) -> io::Result<NodeMessage> {
        loop {
            let is_attached = self.directory.is_connected();
            tokio::select! {
                message = channel.receive(), if self.batches.len() < BATCHES_MAX => {
                    if let Some(message) = self.handle(message?) {
                        return Ok(message);
                    }
                }
                Some(batch) = self.batches.join_next() => {
                    let (message, sockets) = batch?;
                    channel.send_with(&message, sockets)?;
                }
                Some(question) = self.questions.recv(), if is_attached => {
                    self.ask(question, channel)?;
                }
                Ok(()) = self.listening.changed(), if is_attached => {
                    let addresses = self.listening.borrow_and_update().clone();
                    channel.send(&RunMessage::Listening { addresses })?;
                }
            }
        }
    }

    /// Must be called when a session ends. The last `egress` list stays applied.
    pub fn disconnected(&mut self) {
        self.directory.set_connected(false);
        self.asked.clear();
        self.batches = JoinSet::new();
    }

    /// Must be called when the command has been restarted, before the next look-up would show it.
    pub fn forget_listeners(&self) {
        self.found.send_replace(Vec::new());
    }

    /// Resets the calls that wait for the node, which has refused the workload. They would
    /// otherwise be delivered whenever it is permitted again.
    pub fn reset_queued_calls(&self) {
        let listener = &self.workload.listeners.calls.socket;
        for (call, _) in (0..RESETS_MAX).map_while(|_| listener.accept().ok()) {
            let _ = call.set_linger(Some(Duration::ZERO));
        }
    }

    /// Completes when what an exited command sent no longer depends on the holder: the relay has
    /// sent it, and the node has accepted its calls.
    pub fn flush(&self) -> impl Future<Output = ()> + Send + use<> {
        let relay = self.workload.relay.clone();
        let listeners = Arc::clone(&self.workload.listeners);
        async move {
            if let Some(relay) = relay {
                relay.flush().await;
            }
            while sockets::is_ready(&listeners.calls.socket, PollFlags::IN) {
                sleep(FLUSH_INTERVAL).await;
            }
        }
    }

    fn handle(&mut self, message: NodeMessage) -> Option<NodeMessage> {
        match message {
            NodeMessage::Attached {
                ref egress,
                ref short_names,
            } => {
                if let Some(names) = &self.workload.service_names {
                    names.replace(short_names);
                }
                self.workload.egress.set(egress.as_deref());
                self.directory.set_connected(true);
                self.listening.mark_changed();
                return Some(message);
            }
            NodeMessage::Egress { egress } => self.workload.egress.set(egress.as_deref()),
            NodeMessage::NeedSockets { ipv6, count } => {
                let batch = make_sockets(self.namespace.clone(), ipv6, count.min(MAX_DESCRIPTORS));
                self.batches.spawn(batch.in_current_span());
            }
            NodeMessage::Resolved { id, answer } => {
                let answer = serde_json::from_value(answer).unwrap_or(Answer::Unavailable);
                let Question { name, reply } = self.asked.remove(&id)?;
                if let Some(names) = &self.workload.service_names
                    && !matches!(answer, Answer::Unavailable)
                {
                    names.record(
                        name,
                        matches!(answer, Answer::Found(_) | Answer::Fallback(_)),
                    );
                }
                // The query may have timed out.
                drop(reply.send(answer));
            }
            other => return Some(other),
        }
        None
    }

    fn ask(&mut self, question: Question, channel: &mut Channel) -> io::Result<()> {
        if question.reply.is_closed() || channel.is_congested() {
            return Ok(());
        }
        self.asked.retain(|_, it| !it.reply.is_closed());
        self.last_id += 1;
        let (id, name) = (self.last_id, question.name.clone());
        self.asked.insert(id, question);
        channel.send(&RunMessage::Resolve { id, name })
    }
}

async fn make_sockets(
    namespace: Namespace,
    ipv6: bool,
    count: usize,
) -> (RunMessage, Vec<OwnedFd>) {
    let make = move || (0..count).map(|_| sockets::for_node(ipv6)).collect();
    let sockets = namespace.call(make).await.unwrap_or_else(|error| {
        tracing::warn!("failed to make sockets for calls to this instance: {error}");
        Vec::new()
    });
    (RunMessage::Sockets { ipv6 }, sockets)
}

async fn find_listeners(namespace: &Namespace, ports: &[u16]) -> io::Result<Vec<SocketAddr>> {
    let ports = ports.to_vec();
    let found = namespace
        .call(move || socket_table::listening(&ports))
        .await;
    found.map_err(crate::namespace::failed_to("list the workload's listeners"))
}

async fn watch_listeners(
    namespace: Namespace,
    ports: Vec<u16>,
    found: watch::Sender<Vec<SocketAddr>>,
) {
    while !ports.is_empty() {
        let is_complete = found.borrow().len() == ports.len();
        let interval = if is_complete {
            RECHECK_INTERVAL
        } else {
            SEARCH_INTERVAL
        };
        let _ = timeout(interval, found.subscribe().changed()).await;
        match find_listeners(&namespace, &ports).await {
            Ok(addresses) if addresses == *found.borrow() => {}
            Ok(addresses) => drop(found.send_replace(addresses)),
            Err(error) => tracing::debug!("{error}"),
        }
    }
}
