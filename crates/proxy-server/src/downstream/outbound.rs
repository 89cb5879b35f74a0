//! A connection from a local caller, to the proxy port or to a service's address.
//!
//! The caller is identified once. The connection is then served like one to an edge listener, with
//! the routes of the services, until it closes or loses its identity.

mod tcp_service;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use proxy_config::compiled::{ResourceName, Service, ServiceProtocol};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use crate::context::{ConnectionPermit, OutboundListener, Worker, WorkerListener};
use crate::downstream::http1;
use crate::downstream::report::Opening;
use crate::http::request::local_client::LocalClient;
use crate::net::io::{Stream, reset};
use crate::outbound::callers::Identified;

/// How long the node may take to identify a caller.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client without an identity may stay to read its 403. An HTTP/2 client would otherwise
/// keep its connection, and never be identified again.
const UNIDENTIFIED_LIFETIME: Duration = Duration::from_secs(2);

/// Serves a connection until it closes.
pub(super) async fn serve(
    permit: ConnectionPermit,
    listener: Rc<WorkerListener>,
    outbound: Arc<OutboundListener>,
    stream: TcpStream,
    peer: SocketAddr,
) {
    let identifying = (outbound.options.callers).identify(peer, listener.active().address);
    let identity = timeout(IDENTIFY_TIMEOUT, identifying).await;
    let identity = identity.unwrap_or_else(|_| Err("identifying the caller timed out".to_owned()));
    // After a reset another process can take the client's address, and would have been identified
    // in its place.
    if stream.peer_addr().is_err() {
        return;
    }
    let connection = LocalConnection {
        permit,
        listener,
        stream: Stream::from(stream),
        peer,
    };
    let client = |caller| LocalClient {
        caller,
        service: outbound.service.clone().map(Into::into),
        egress: outbound.options.egress.clone(),
    };
    match identity {
        Ok(Identified { service, revoked }) => {
            let serving = Box::pin(connection.serve(client(Ok(service))));
            until_revoked(revoked, serving).await;
        }
        Err(reason) => {
            let rejecting = Box::pin(connection.serve(client(Err(reason))));
            let _ = timeout(UNIDENTIFIED_LIFETIME, rejecting).await;
        }
    }
}

/// Whether the clients of this listener speak HTTP.
pub(super) fn speaks_http(worker: &Worker, outbound: &OutboundListener) -> bool {
    let service = outbound.service.as_ref();
    service.is_none_or(|name| tcp_service(worker, name).is_none())
}

/// The Service of this name, if it exists and its protocol is TCP.
fn tcp_service(worker: &Worker, name: &ResourceName) -> Option<Arc<Service>> {
    let routing = worker.routing();
    let service = routing.config.services.get(name)?;
    (service.protocol == ServiceProtocol::Tcp).then(|| service.clone())
}

/// An accepted connection, before its protocol starts.
struct LocalConnection {
    permit: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: Stream,
    peer: SocketAddr,
}

impl LocalConnection {
    /// Serves the connection. After `CONNECT` to a service it starts again, as if the client had
    /// dialled that service's address.
    async fn serve(mut self, mut client: LocalClient) {
        let worker = Rc::clone(&self.permit);
        loop {
            let name = client.service.as_ref().map(|service| &service.name);
            if let Some(service) = name.and_then(|name| tcp_service(&worker, name)) {
                return Box::pin(self.serve_tcp(&client, &service)).await;
            }
            let (listener, local) = (self.listener.clone(), Some(Rc::new(client.clone())));
            let serving = http1::serve_client(self.permit, listener, self.stream, self.peer, local);
            let Some(connected) = serving.await else {
                return;
            };
            self.permit = worker.connection_permit();
            self.stream = connected.stream;
            client.service = Some(connected.service.into());
        }
    }

    async fn serve_tcp(self, client: &LocalClient, service: &Service) {
        match &client.caller {
            Ok(caller) => {
                let (permit, listener) = (self.permit, &self.listener);
                tcp_service::serve(permit, listener, self.stream, self.peer, caller, service).await;
            }
            Err(reason) => {
                let details =
                    format_args!("a caller of {} has no identity: {reason}", service.name);
                Opening::new(&self.permit, &self.listener.active(), self.peer).rejected(&details);
                let (reader, writer) = self.stream.split();
                reset(reader, writer);
            }
        }
    }
}

/// Runs `work` until it ends or `revoked` becomes true.
async fn until_revoked(
    mut revoked: watch::Receiver<bool>,
    mut work: Pin<Box<impl Future<Output = ()>>>,
) {
    loop {
        if *revoked.borrow_and_update() {
            return;
        }
        // Polling a `watch` takes a lock that the workers share. So it is polled once, to register
        // this task, and from then on only its version is read.
        let mut waking = revoked.clone();
        let mut changed = pin!(unconstrained(waking.changed()));
        let mut is_registered = false;
        let ended = poll_fn(|cx| {
            let is_first_poll = !std::mem::replace(&mut is_registered, true);
            if (is_first_poll && changed.as_mut().poll(cx).is_ready())
                || !matches!(revoked.has_changed(), Ok(false))
            {
                return Poll::Ready(false);
            }
            work.as_mut().poll(cx).map(|()| true)
        });
        if ended.await {
            return;
        }
        let is_abandoned = revoked.has_changed().is_err();
        if is_abandoned && !*revoked.borrow() {
            return work.await;
        }
    }
}
