//! A local caller's connection to a TCP service.
//!
//! The TCP proxy takes its target and its drain from a listener, but the proxy port leads to every
//! service. So each connection gets a listener of its own, which follows the one that accepted it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use proxy_config::compiled::{
    Caller, Listener, Protocol, ResourceName, Service, Split, SplitTarget, TcpListener,
};
use tokio::time::Instant;

use crate::context::{ActiveListener, ConnectionPermit, Worker, WorkerListener};
use crate::downstream::tcp;
use crate::net::io::Stream;

/// Relays the connection to an instance of `service`.
pub(super) async fn serve(
    permit: ConnectionPermit,
    accepted_by: &WorkerListener,
    stream: Stream,
    peer: SocketAddr,
    caller: &ResourceName,
    service: &Service,
) {
    let worker = Rc::clone(&permit);
    let active = listener_for(&accepted_by.active(), service);
    let own = Rc::new(WorkerListener::new(worker.index, active));
    let caller = Some(Caller::Service(caller.clone()));
    tokio::select! {
        () = tcp::serve_as(caller, permit, own.clone(), stream, peer) => {}
        never = follow_drain(&worker, accepted_by, &own, &service.name) => match never {},
    }
}

fn listener_for(accepted_by: &ActiveListener, service: &Service) -> ActiveListener {
    let target = SplitTarget {
        cumulative_weight: 1,
        cluster: service.outbound.clone(),
        subset: None,
    };
    let tcp = TcpListener {
        to: Split {
            targets: Box::new([target]),
            total: 1,
            zero_weight: Box::default(),
        },
        filters: Arc::default(),
        // Database pools and subscriptions are idle for hours. A local client cannot vanish
        // unnoticed, and PING watches the other node.
        idle_timeout: None,
    };
    let config = Listener {
        name: accepted_by.config.name.clone(),
        bind: accepted_by.address,
        is_any_family: false,
        protocol: Protocol::Tcp(tcp),
        tls: None,
        proxy_protocol: None,
    };
    ActiveListener {
        config: Arc::new(config),
        ..accepted_by.clone()
    }
}

/// Drains `own` while `accepted_by` drains or the service does not exist.
async fn follow_drain(
    worker: &Worker,
    accepted_by: &WorkerListener,
    own: &WorkerListener,
    service: &ResourceName,
) -> Infallible {
    loop {
        let remaining = accepted_by.drain_deadline().map(|end| end - Instant::now());
        let timeout = remaining.or_else(|| {
            let config = &worker.routing().config;
            let is_removed = config.services.get(service).is_none();
            is_removed.then_some(config.defaults.drain_timeout)
        });
        match timeout {
            Some(timeout) => own.shorten_drain(timeout),
            None if own.drain_deadline().is_some() => _ = own.cancel_drain(&own.active()),
            None => {}
        }
        tokio::select! {
            () = worker.config_changed.notified() => {}
            () = accepted_by.drain_changed.notified() => {}
        }
    }
}
