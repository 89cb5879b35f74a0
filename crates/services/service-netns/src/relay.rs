//! Carries an isolated command's TCP and UDP to outside hosts, without the node.
//!
//! The relay reads SYNs and datagrams as packets, and repeats them with ordinary sockets in the
//! machine's network. Both ends of a TCP connection are the kernel's.

mod copy;
mod dialer;
mod link;
mod tcp;
mod udp;

use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use rustix::event::PollFlags;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::packet::{PACKET_BYTES_MAX, Packet, UDP};
use crate::sockets::is_ready;
pub(crate) use dialer::Dialer;
pub(crate) use link::Link;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a socket error, such as running out of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Relay {
    /// A packet socket, which is read like any datagram socket.
    packets: UdpSocket,
    listeners: Vec<TcpListener>,
    buffer: Vec<u8>,
    tcp: tcp::Connections,
    udp: udp::Flows,
    flushes: mpsc::Receiver<oneshot::Sender<()>>,
}

#[derive(Debug, Clone)]
pub(crate) struct Flusher {
    requests: mpsc::Sender<oneshot::Sender<()>>,
    sending: watch::Sender<()>,
}

impl Flusher {
    /// Waits until the workload has closed its connections, and all that it sent has left.
    pub(crate) async fn flush(&self) {
        let (request, done) = oneshot::channel();
        if self.requests.send(request).await.is_ok() && done.await.is_ok() {
            self.sending.closed().await;
        }
    }
}

impl Relay {
    pub(crate) fn new(link: Link, dialer: Dialer) -> io::Result<(Self, Flusher)> {
        let (dialer, injector) = (Arc::new(dialer), Arc::new(link.injector));
        let listeners = link.listeners.into_iter();
        let listeners = listeners.map(|it| TcpListener::from_std(it.socket.into()));
        let (requests, flushes) = mpsc::channel(1);
        let relay = Self {
            packets: UdpSocket::from_std(link.packets.into())?,
            listeners: listeners.collect::<io::Result<_>>()?,
            buffer: vec![0; PACKET_BYTES_MAX],
            tcp: tcp::Connections::new(Arc::clone(&dialer), Arc::clone(&injector)),
            udp: udp::Flows::new(dialer, injector),
            flushes,
        };
        let sending = relay.tcp.sending.clone();
        Ok((relay, Flusher { requests, sending }))
    }

    /// Never returns.
    pub(crate) async fn run(mut self) {
        let mut expiry = interval(EXPIRY_INTERVAL);
        expiry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let result = tokio::select! {
                length = self.packets.recv(&mut self.buffer) => self.handle_packet(length).await,
                accepted = accept(&self.listeners) => accepted.map(|it| self.tcp.join(it)),
                () = self.tcp.advance() => Ok(()),
                Some(request) = self.flushes.recv() => {
                    while self.drain().await.is_err() {
                        sleep(ERROR_PAUSE).await;
                    }
                    request.send(()).or(Ok(()))
                }
                _ = expiry.tick() => {
                    self.tcp.expire();
                    self.udp.expire();
                    Ok(())
                }
            };
            if let Err(error) = result {
                tracing::debug!(%error, "the relay could not read from the workload");
                sleep(ERROR_PAUSE).await;
            }
        }
    }

    async fn handle_packet(&mut self, length: io::Result<usize>) -> io::Result<()> {
        match Packet::parse(&self.buffer[..length?]) {
            Some(packet) if packet.is_syn() => self.tcp.connect(packet),
            Some(packet) if packet.protocol == UDP => self.udp.send(&packet).await,
            _ => {}
        }
        Ok(())
    }

    /// Takes all that is queued. It asks the kernel, because the runtime's readiness may lag.
    async fn drain(&mut self) -> io::Result<()> {
        while is_ready(&self.packets, PollFlags::IN) {
            let length = self.packets.recv(&mut self.buffer).await;
            self.handle_packet(length).await?;
        }
        while self.listeners.iter().any(|it| is_ready(it, PollFlags::IN)) {
            self.tcp.join(accept(&self.listeners).await?);
        }
        Ok(())
    }
}

async fn accept(listeners: &[TcpListener]) -> io::Result<TcpStream> {
    let accepted = std::future::poll_fn(|context| {
        let mut polls = listeners.iter().map(|it| it.poll_accept(context));
        polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
    });
    Ok(accepted.await?.0)
}
