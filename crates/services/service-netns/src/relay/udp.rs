//! Relays UDP, with one connected socket on the machine for each flow.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tracing::Instrument as _;

use super::dialer::Dialer;
use super::link::Injector;
use crate::packet::{Flow, PACKET_BYTES_MAX, Packet};

/// The most flows. A further one replaces the one that has been idle longest.
const FLOWS_MAX: usize = 2048;
/// As RFC 4787 recommends for NAT.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a datagram waits for a full socket. After that, the flow drops instead of waiting.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Flows {
    dialer: Arc<Dialer>,
    injector: Arc<Injector>,
    open: HashMap<Flow, Mapping>,
}

#[derive(Debug)]
struct Mapping {
    socket: Arc<UdpSocket>,
    last_used: watch::Sender<Instant>,
    is_stalled: bool,
    /// Ends when the destination is no longer permitted.
    replies: JoinHandle<()>,
}

impl Flows {
    pub(super) fn new(dialer: Arc<Dialer>, injector: Arc<Injector>) -> Self {
        Self {
            dialer,
            injector,
            open: HashMap::new(),
        }
    }

    pub(super) async fn send(&mut self, packet: &Packet) {
        let mut mapping = match self.open.remove(&packet.flow) {
            Some(mapping) if !mapping.replies.is_finished() => mapping,
            _ => match self.map(packet.flow).await {
                Ok(mapping) => mapping,
                Err(error) => return self.injector.reject(packet, &error),
            },
        };
        if let Err(error) = mapping.send(packet.payload()).await {
            self.injector.reject(packet, &error);
            // The error may be an earlier datagram's. If it is not, the machine's address may have
            // changed, so the next datagram gets a new socket.
            if mapping.send(packet.payload()).await.is_err() {
                return;
            }
        }
        self.open.insert(packet.flow, mapping);
    }

    async fn map(&mut self, flow: Flow) -> io::Result<Mapping> {
        let socket = Arc::new(self.dialer.udp(flow.destination).await?);
        if self.open.len() >= FLOWS_MAX
            && let Some((&idlest, _)) = self
                .open
                .iter()
                .min_by_key(|(_, it)| *it.last_used.borrow())
        {
            self.open.remove(&idlest);
        }
        let last_used = watch::Sender::new(Instant::now());
        let (dialer, injector) = (Arc::clone(&self.dialer), Arc::clone(&self.injector));
        let (receiver, used) = (Arc::clone(&socket), last_used.clone());
        let replies = async move {
            tokio::select! {
                () = dialer.denied(flow.destination) => {}
                () = return_replies(flow, &receiver, &injector, &used) => {}
            }
        };
        Ok(Mapping {
            socket,
            last_used,
            is_stalled: false,
            replies: tokio::spawn(replies.in_current_span()),
        })
    }

    pub(super) fn expire(&mut self) {
        self.open
            .retain(|_, it| it.last_used.borrow().elapsed() < IDLE_TIMEOUT);
    }
}

impl Mapping {
    async fn send(&mut self, payload: &[u8]) -> io::Result<()> {
        self.last_used.send_replace(Instant::now());
        match SockRef::from(&self.socket).send(payload) {
            Ok(_) => self.is_stalled = false,
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) if self.is_stalled => {}
            Err(_) => match timeout(SEND_TIMEOUT, self.socket.send(payload)).await {
                Ok(sent) => return sent.map(drop),
                Err(_) => self.is_stalled = true,
            },
        }
        Ok(())
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

async fn return_replies(
    flow: Flow,
    socket: &UdpSocket,
    injector: &Injector,
    last_used: &watch::Sender<Instant>,
) {
    let receive = || {
        let mut payload = Vec::with_capacity(PACKET_BYTES_MAX);
        rustix::io::read(socket, rustix::buffer::spare_capacity(&mut payload))?;
        Ok(Packet::datagram(flow.reversed(), &payload))
    };
    loop {
        match socket
            .async_io(Interest::READABLE | Interest::ERROR, receive)
            .await
        {
            Ok(reply) => {
                last_used.send_replace(Instant::now());
                injector.send(&reply);
            }
            Err(error) => injector.reject(&Packet::datagram(flow, &[]), &error),
        }
        tokio::task::coop::consume_budget().await;
    }
}
