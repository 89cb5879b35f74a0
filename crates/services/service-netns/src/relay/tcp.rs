//! Relays TCP. A SYN is held until the outside host has accepted, so `connect` has the result that
//! it would have on the machine.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::{SockRef, Socket};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::Instrument as _;

use super::copy;
use super::dialer::Dialer;
use super::link::Injector;
use crate::packet::{Flow, Packet};

/// The most connections, including attempts. Further ones are refused.
const CONNECTIONS_MAX: usize = 32_768;
/// An outside connection is closed after this if the application has abandoned its attempt.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Connections {
    dialer: Arc<Dialer>,
    injector: Arc<Injector>,
    /// The latest SYN of each flow in `dials`.
    held: HashMap<Flow, Packet>,
    dials: JoinSet<(Flow, io::Result<TcpStream>)>,
    /// Outside connections whose SYN has been released.
    dialled: HashMap<Flow, (TcpStream, Instant)>,
    copies: JoinSet<()>,
    /// Has a receiver for each connection on which the workload may still send.
    pub(super) sending: watch::Sender<()>,
    has_reported_limit: bool,
}

impl Connections {
    pub(super) fn new(dialer: Arc<Dialer>, injector: Arc<Injector>) -> Self {
        Self {
            dialer,
            injector,
            held: HashMap::new(),
            dials: JoinSet::new(),
            dialled: HashMap::new(),
            copies: JoinSet::new(),
            sending: watch::Sender::default(),
            has_reported_limit: false,
        }
    }

    pub(super) fn connect(&mut self, syn: Packet) {
        let flow = syn.flow;
        if let Some((_, released)) = self.dialled.get_mut(&flow) {
            *released = Instant::now();
            self.injector.send(&syn);
        } else if let Some(held) = self.held.get_mut(&flow) {
            *held = syn;
        } else if self.held.len() + self.dialled.len() + self.copies.len() >= CONNECTIONS_MAX {
            self.report_limit(&format!("{CONNECTIONS_MAX} are open"));
            self.injector
                .reject(&syn, &io::ErrorKind::ConnectionRefused.into());
        } else {
            self.held.insert(flow, syn);
            let dialer = Arc::clone(&self.dialer);
            let dial = async move { (flow, dialer.tcp(flow.destination).await) };
            self.dials.spawn(dial.in_current_span());
        }
    }

    /// Handles the next finished dial or connection. It is cancel safe.
    pub(super) async fn advance(&mut self) {
        let (flow, result) = tokio::select! {
            Some(Ok(dial)) = self.dials.join_next() => dial,
            Some(_) = self.copies.join_next() => return,
            else => std::future::pending().await,
        };
        let Some(syn) = self.held.remove(&flow) else {
            return;
        };
        match result {
            Ok(stream) => {
                self.dialled.insert(flow, (stream, Instant::now()));
                self.injector.send(&syn);
            }
            Err(error) => {
                if error.raw_os_error() == Some(nix::libc::EMFILE) {
                    self.report_limit("too many open files; raise the hard limit");
                }
                self.injector.reject(&syn, &error);
            }
        }
    }

    /// Joins a redirected connection to its outside one.
    pub(super) fn join(&mut self, inside: TcpStream) {
        let Some(flow) = self.flow_of(&SockRef::from(&inside)) else {
            return copy::reset_on_close(&inside);
        };
        let (outside, _) = self.dialled.remove(&flow).expect("it was just found");
        let (dialer, sending) = (Arc::clone(&self.dialer), self.sending.subscribe());
        let relay = async move {
            tokio::select! {
                biased;
                () = dialer.denied(flow.destination) => {
                    copy::reset_on_close(&inside);
                    copy::reset_on_close(&outside);
                }
                () = copy::both_ways(&inside, &outside, sending) => {}
            }
        };
        self.copies.spawn(relay.in_current_span());
    }

    /// The redirect changes a source port that two destinations share, and a connection that was
    /// reset has no peer. Then the newest connection to the same destination serves as well.
    fn flow_of(&self, inside: &Socket) -> Option<Flow> {
        let original = inside
            .original_dst_v6()
            .or_else(|_| inside.original_dst_v4());
        let destination = original.ok()?.as_socket()?;
        let source = inside.peer_addr().ok().and_then(|it| it.as_socket());
        let exact = source.map(|source| Flow {
            source,
            destination,
        });
        exact
            .filter(|it| self.dialled.contains_key(it))
            .or_else(|| {
                let others = self
                    .dialled
                    .iter()
                    .filter(|(it, _)| it.destination == destination);
                Some(*others.max_by_key(|(_, (_, released))| *released)?.0)
            })
    }

    pub(super) fn expire(&mut self) {
        self.dialled
            .retain(|_, (_, released)| released.elapsed() < ACCEPT_TIMEOUT);
        self.has_reported_limit = false;
    }

    fn report_limit(&mut self, cause: &str) {
        if !std::mem::replace(&mut self.has_reported_limit, true) {
            tracing::warn!("refused a connection to an outside host: {cause}");
        }
    }
}
