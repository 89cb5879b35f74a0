//! The settings, certificate and outcome of a QUIC handshake.

use std::net::SocketAddr;
use std::rc::Rc;

use proxy_config::compiled::Protocol;
use proxy_filters::CountPermit;
use proxy_http3::{ALPN, Config, Connection, Endpoint, Established, HandshakeError, Initial};
use tls::{QuicContext, TlsErrorKind};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::context::{ConnectionPermit, Worker, WorkerListener};
use crate::downstream::client_limit::admit_client;
use crate::downstream::handshake::report_tls_error;
use crate::downstream::report::Opening;
use crate::http::request::connection::ConnectionInfo;
use crate::net::proxy_protocol::AddressPair;
use crate::protocol::http2::settings;
use crate::stats::flags::ResponseFlag;
use crate::stats::handshake::HandshakeFailure;

/// Which limits a connection counts against.
pub(super) enum Admission {
    Unvalidated { _slot: OwnedSemaphorePermit },
    Validated(Permits),
}

pub(super) struct Permits {
    _worker: ConnectionPermit,
    _client: Option<CountPermit>,
}

impl Permits {
    /// `peer` must be validated. A rejection is counted.
    pub(super) fn acquire(
        worker: &Rc<Worker>,
        listener: &WorkerListener,
        peer: SocketAddr,
    ) -> Option<Self> {
        let _client = admit_client(worker, listener, peer).ok()?;
        if !worker.make_capacity() {
            let active = listener.active();
            active.counters(worker.index).flags[ResponseFlag::Overload.index()].increment();
            Opening::new(worker, &active, peer).failed(ResponseFlag::Overload);
            return None;
        }
        Some(Self {
            _worker: worker.connection_permit(),
            _client,
        })
    }
}

pub(super) struct Handshake {
    worker: Rc<Worker>,
    pub(super) listener: Rc<WorkerListener>,
    /// Requests keep these even if the client moves, because a new address may be forged.
    addresses: AddressPair,
    pub(super) started: Instant,
}

impl Handshake {
    pub(super) fn new(worker: Rc<Worker>, listener: Rc<WorkerListener>, initial: &Initial) -> Self {
        let mut local = listener.active().address;
        initial.local_ip().inspect(|ip| local.set_ip(*ip));
        Self {
            worker,
            listener,
            addresses: AddressPair {
                client: initial.peer(),
                local,
            },
            started: Instant::now(),
        }
    }

    pub(super) fn start(&self, endpoint: &Endpoint, initial: Initial) -> Option<Connection> {
        let Some((context, config)) = self.tls_context().zip(self.config()) else {
            endpoint.refuse(initial);
            return None;
        };
        let started = Connection::new(endpoint, initial, context, &config);
        started.map_err(|error| self.fail(Some(error))).ok()
    }

    fn tls_context(&self) -> Option<QuicContext> {
        let active = self.listener.active();
        let (acceptor, listener) = (active.acceptor.clone()?, active.config.clone());
        let (managed, local) = (
            self.worker.managed_certificates.clone(),
            self.addresses.local,
        );
        let choose = move |name: Option<&str>| match name {
            Some(name) if acceptor.has_certificate_for(name) => None,
            Some(name) => managed.for_name(&listener, name),
            None => managed.for_address(&listener, local.ip()),
        };
        Some(QuicContext::new(active.acceptor.as_ref()?, ALPN, choose))
    }

    fn config(&self) -> Option<Config> {
        let (active, routing) = (self.listener.active(), self.worker.routing());
        let Protocol::Http(http) = &active.config.protocol else {
            return None;
        };
        let (clients, defaults) = (&http.clients, &routing.config.defaults);
        Some(Config {
            limits: settings::for_client(http.http2, clients.head_size(defaults).bytes),
            idle_timeout: clients.timeouts(defaults).idle,
            keepalive: clients.keepalive.map(|it| (it.interval, it.timeout)),
        })
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        Some(
            self.started
                + self
                    .listener
                    .active()
                    .config
                    .tls
                    .as_ref()?
                    .handshake_timeout,
        )
    }

    /// Counts a failure; `None` is a timeout. Only rejections enter the node's reports, because
    /// forged packets cause the others.
    pub(super) fn fail(&self, error: Option<HandshakeError>) {
        let (active, peer) = (self.listener.active(), self.addresses.client);
        let opening = Opening::new(&self.worker, &active, peer);
        tracing::debug!(%peer, ?error, "QUIC handshake failed");
        let failure = match error.zip(active.acceptor.as_ref()) {
            Some((HandshakeError::Tls(cause), acceptor)) => {
                report_tls_error(&opening, acceptor, &cause)
            }
            Some((alert @ HandshakeError::Alert(_), _)) => {
                opening.handshake_rejected(&format_args!("the TLS handshake failed: {alert}"));
                HandshakeFailure::Tls(TlsErrorKind::Alert)
            }
            Some((HandshakeError::Closed, _)) => HandshakeFailure::Closed,
            None => HandshakeFailure::TimedOut,
        };
        active.counters(self.worker.index).handshake_failures[failure.index()].increment();
    }

    /// Counts a success.
    pub(super) fn finish(self, established: Established) -> ConnectionInfo {
        let Established {
            negotiated,
            peer,
            is_resumed,
        } = established;
        let active = self.listener.active();
        let counters = active.counters(self.worker.index);
        counters.handshakes.increment();
        counters.handshakes_resumed.add(is_resumed.into());
        Opening::new(&self.worker, &active, self.addresses.client).handshake_succeeded();
        ConnectionInfo::with_tls(self.worker, self.listener, self.addresses, negotiated, peer)
    }
}
