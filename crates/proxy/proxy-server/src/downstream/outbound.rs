//! A connection from a local caller: to the proxy port, to a service's address, or from a workload.
//!
//! The caller is identified once. The connection is then served like one to an edge listener, with
//! the routes of the services, until it closes or loses its identity.

mod tcp_service;

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use proxy_config::compiled::{Cluster, ServiceProtocol};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::coop::unconstrained;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::context::{ConnectionPermit, OutboundKind, OutboundListener, Worker, WorkerListener};
use crate::downstream::http1;
use crate::downstream::report::Opening;
use crate::http::request::local_client::{DialledService, LocalClient};
use crate::net::io::{Stream, reset};
use crate::outbound::callers::{Identified, TcpCallee, WORKLOAD_KEYS_ADDRESS};
use crate::outbound::network::from_workload;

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
    let bound = listener.active().address;
    let dialled = dialled(&permit, &outbound, &stream, bound);
    if let (Err(_), OutboundKind::Workload(caller)) = (&dialled, &outbound.kind)
        && original_destination(&stream) == Some(WORKLOAD_KEYS_ADDRESS)
    {
        if let Ok(stream) = stream.into_std() {
            outbound.options.callers.serve_keys(stream, caller.clone());
        }
        return;
    }
    let identity = match &outbound.kind {
        OutboundKind::Workload(caller) => Ok(caller.clone()),
        OutboundKind::ProxyPort | OutboundKind::Address => {
            let service = dialled.as_ref().ok().and_then(|(_, it)| it.as_ref());
            let callee = service.and_then(|it| tcp_callee(&permit, it));
            let identifying = outbound.options.callers.identify(peer, bound, callee);
            let identity = timeout(IDENTIFY_TIMEOUT, identifying).await;
            // After a reset another process can take the client's address, and would have been
            // identified in its place.
            match (identity, stream.peer_addr()) {
                (_, Err(_)) => Err("it reset the connection before it was identified".to_owned()),
                (Err(_), _) => Err("identifying the caller timed out".to_owned()),
                (Ok(identity), Ok(_)) => identity,
            }
        }
    };
    if matches!(outbound.kind, OutboundKind::Address) && has_closed(&stream) {
        let _turn = permit.closed_callers.lock().await;
        yield_now().await;
    }
    let connection = LocalConnection {
        permit,
        listener,
        stream: Stream::from(stream),
        peer,
    };
    let (destination, service) = match dialled {
        Ok(dialled) => dialled,
        Err(reason) => return connection.reject(&reason),
    };
    let client = |caller| LocalClient {
        caller,
        destination,
        service,
        listener: outbound,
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

/// Whether the client has sent its FIN.
pub(super) fn has_closed(stream: &TcpStream) -> bool {
    let mut closed = [PollFd::new(stream, PollFlags::RDHUP)];
    poll(&mut closed, Some(&Timespec::default())) == Ok(1)
}

/// Whether this client of the listener at `bound` speaks HTTP.
pub(super) fn speaks_http(
    worker: &Worker,
    outbound: &OutboundListener,
    stream: &TcpStream,
    bound: SocketAddr,
) -> bool {
    dialled(worker, outbound, stream, bound)
        .is_ok_and(|(_, service)| service.is_none_or(|it| tcp_cluster(worker, &it).is_none()))
}

/// The address that the client has dialled, and what it leads to unless it is the proxy port.
fn dialled(
    worker: &Worker,
    outbound: &OutboundListener,
    stream: &TcpStream,
    bound: SocketAddr,
) -> Result<(SocketAddr, Option<DialledService>), String> {
    let address = match outbound.kind {
        OutboundKind::ProxyPort => return Ok((bound, None)),
        OutboundKind::Address => bound,
        OutboundKind::Workload(_) => original_destination(stream).unwrap_or(bound),
    };
    let callee = match address.ip() {
        IpAddr::V4(ip) => {
            let ip = from_workload(ip).unwrap_or(ip);
            outbound.addresses.borrow().callee_at(ip).cloned()
        }
        IpAddr::V6(_) => None,
    };
    let callee = callee.ok_or_else(|| format!("no Service has the address {}", address.ip()))?;
    let service = DialledService::new(callee, address.port());
    match service.port(&worker.routing().config.services) {
        Ok(_) => Ok((address, Some(service))),
        Err(_) => Err(format!(
            "service {} has no port {}; add it to the Service's `ports`",
            service.callee.service, service.number
        )),
    }
}

/// Where the client connected to, before any redirection.
fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    match SockRef::from(stream).original_dst_v4() {
        Ok(address) => address.as_socket(),
        // The kernel does not track this connection.
        Err(_) => stream.local_addr().ok(),
    }
}

/// The instances behind the dialled port, if it exists and its protocol is TCP.
fn tcp_cluster(worker: &Worker, service: &DialledService) -> Option<Arc<Cluster>> {
    let routing = worker.routing();
    let port = service.port(&routing.config.services).ok()?;
    (port.protocol == ServiceProtocol::Tcp).then(|| port.outbound.clone())
}

fn tcp_callee(worker: &Worker, service: &DialledService) -> Option<TcpCallee> {
    tcp_cluster(worker, service).map(|_| TcpCallee {
        config: worker.routing().config.clone(),
        service: service.callee.service.clone(),
        port: service.number,
    })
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
            if let Some(service) = &client.service
                && let Some(cluster) = tcp_cluster(&worker, service)
            {
                return Box::pin(self.serve_tcp(&client, service, cluster)).await;
            }
            let (listener, local) = (self.listener.clone(), Some(Rc::new(client.clone())));
            let serving = http1::serve_client(self.permit, listener, self.stream, self.peer, local);
            let Some(connected) = serving.await else {
                return;
            };
            self.permit = worker.connection_permit();
            self.stream = connected.stream;
            client.service = Some(connected.service);
        }
    }

    /// Resets the connection, and reports why.
    fn reject(self, details: &str) {
        Opening::new(&self.permit, &self.listener.active(), self.peer).rejected(&details);
        let (reader, writer) = self.stream.split();
        reset(reader, writer);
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
