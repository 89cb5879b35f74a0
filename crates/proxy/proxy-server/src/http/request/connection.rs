//! The properties of a downstream connection that all its requests share.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use proxy_config::access_log::TlsProperty;
use proxy_config::compiled::Caller;
use tls::{Negotiated, PeerIdentity, Session};

use super::local_client::{DialledService, LocalClient};
use crate::cluster::ClientSession;
use crate::context::{Worker, WorkerListener};
use crate::net::io::Stream;
use crate::net::properties::tls_property;
use crate::net::proxy_protocol::AddressPair;
use crate::protocol::message::RequestHead;
use crate::sample::shape::Ends;
use crate::stats::rejection::RejectReason;

/// A downstream HTTP connection, without its socket.
#[derive(Debug)]
pub(crate) struct ConnectionInfo {
    /// Unique in this process.
    pub(crate) id: u64,
    pub(crate) worker: Rc<Worker>,
    pub(crate) listener: Rc<WorkerListener>,
    /// `local` starts as the listener's address. Finding the actual one takes a system call, so
    /// HTTP/1 does that only if a cluster sends PROXY headers or an access log shows it.
    pub(crate) addresses: AddressPair,
    /// The addresses for the traffic sample.
    pub(crate) ends: Ends,
    /// The peer's IP address, formatted once for `X-Forwarded-For`.
    pub(crate) peer_ip: String,
    pub(crate) is_tls: bool,
    pub(crate) tls: Option<Rc<Negotiated>>,
    pub(crate) certificate: Option<Rc<ClientCertificate>>,
    /// Identifies the connection to upstream pools, for NTLM and Negotiate.
    pub(crate) session: ClientSession,
    /// The calling service. `None` on an edge listener, and for a client without an identity.
    pub(crate) caller: Option<Caller>,
    /// Set for a local caller of services.
    pub(crate) local: Option<Rc<LocalClient>>,
}

/// The verified certificate that a client presented.
#[derive(Debug)]
pub(crate) struct ClientCertificate {
    pub(crate) identity: PeerIdentity,
    /// `identity`, formatted once as an element of `X-Forwarded-Client-Cert`.
    pub(crate) xfcc_element: String,
}

impl ConnectionInfo {
    pub(crate) fn new(
        worker: Rc<Worker>,
        listener: Rc<WorkerListener>,
        stream: &Stream,
        peer: SocketAddr,
        session: ClientSession,
    ) -> Self {
        let addresses = AddressPair {
            client: peer,
            local: listener.active().address,
        };
        let negotiated = stream.session().and_then(Session::negotiated);
        let identity = stream.session().and_then(Session::peer);
        let mut info = Self::with_tls(worker, listener, addresses, negotiated, identity);
        (info.is_tls, info.session) = (stream.is_tls(), session);
        if info.worker.sampler.is_enabled() {
            info.ends = Ends::of(stream, &info.listener.active().config, addresses);
        }
        info
    }

    /// An encrypted connection, with the result of its handshake.
    pub(crate) fn with_tls(
        worker: Rc<Worker>,
        listener: Rc<WorkerListener>,
        addresses: AddressPair,
        negotiated: Option<Negotiated>,
        identity: Option<PeerIdentity>,
    ) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let certificate = identity.map(|identity| {
            Rc::new(ClientCertificate {
                xfcc_element: identity.xfcc_element(),
                identity,
            })
        });
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            addresses,
            ends: Ends::new(addresses),
            peer_ip: addresses.client.ip().to_canonical().to_string(),
            is_tls: true,
            tls: negotiated.map(Rc::new),
            certificate,
            session: ClientSession::default(),
            caller: None,
            local: None,
            worker,
            listener,
        }
    }

    /// A copy for a request that outlives the connection. It has a session of its own, so it never
    /// uses the client's private upstream connections.
    pub(crate) fn detached(&self) -> Self {
        Self {
            id: self.id,
            worker: self.worker.clone(),
            listener: self.listener.clone(),
            addresses: self.addresses,
            ends: self.ends,
            peer_ip: self.peer_ip.clone(),
            is_tls: self.is_tls,
            tls: self.tls.clone(),
            certificate: self.certificate.clone(),
            session: ClientSession::default(),
            caller: self.caller.clone(),
            local: self.local.clone(),
        }
    }

    /// Sets `local`, and the caller that it has been identified as.
    pub(crate) fn set_local(&mut self, local: Option<Rc<LocalClient>>) {
        let service = local.as_ref().and_then(|it| it.caller.as_ref().ok());
        self.caller = service.cloned().map(Caller::Service);
        if let Some(local) = &local {
            (self.addresses.local, self.ends.local) = (local.destination, local.destination);
        }
        self.local = local;
    }

    /// Why this local client has no identity, if it has none.
    pub(crate) fn missing_identity(&self) -> Option<&str> {
        self.local
            .as_ref()?
            .caller
            .as_ref()
            .err()
            .map(String::as_str)
    }

    /// The host that requests are routed by instead of their own: that of the service that a local
    /// client has dialled.
    pub(crate) fn dialled_host(&self) -> Option<&str> {
        Some(&self.dialled()?.host)
    }

    /// The service that a local client has dialled.
    pub(crate) fn dialled(&self) -> Option<&DialledService> {
        self.local.as_ref()?.service.as_ref()
    }

    /// The address of the client of a request on this connection. IPv4 is never mapped into IPv6.
    pub(crate) fn client_ip(&self, head: &RequestHead) -> IpAddr {
        (head.origin.client).unwrap_or_else(|| self.addresses.client.ip().to_canonical())
    }

    pub(crate) fn tls_property(&self, property: TlsProperty) -> Option<&str> {
        tls_property(self.tls.as_deref()?, property)
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    /// Counts a rejected request in the listener's metrics.
    pub(crate) fn count_rejection(&self, reason: RejectReason) {
        let active = self.listener.active();
        active.counters(self.listener.worker).rejected[reason.index()].increment();
    }
}
