//! A local caller's connection to a TCP service.
//!
//! The TCP proxy takes its target and its drain from a listener, but the proxy port leads to every
//! service. So each connection gets a listener of its own, which follows the one that accepted it.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;

use proxy_config::compiled::{
    Caller, Cluster, Listener, Protocol, Split, SplitTarget, TcpListener,
};
use tokio::time::Instant;

use super::LocalConnection;
use crate::context::{ActiveListener, Worker, WorkerListener};
use crate::downstream::tcp::{self, ServiceCall};
use crate::http::request::local_client::{DialledService, LocalClient};

impl LocalConnection {
    /// Relays the connection to an instance in `cluster`, which is that of the dialled port.
    pub(super) async fn serve_tcp(
        self,
        client: &LocalClient,
        service: &DialledService,
        cluster: Arc<Cluster>,
    ) {
        let call = match &client.caller {
            Ok(caller) => Box::new(ServiceCall {
                caller: Caller::Service(caller.clone()),
                instance_name: service.callee.instance.clone(),
            }),
            Err(reason) => {
                let name = &service.callee.service;
                return self.reject(&format!("a caller of {name} has no identity: {reason}"));
            }
        };
        let worker = Rc::clone(&self.permit);
        let active = ActiveListener {
            address: client.destination,
            ..listener_for(&self.listener.active(), cluster)
        };
        let own = Rc::new(WorkerListener::new(worker.index, active));
        tokio::select! {
            () = tcp::serve_as(Some(call), self.permit, own.clone(), self.stream, self.peer) => {}
            never = follow_drain(&worker, &self.listener, &own, service) => match never {},
        }
    }
}

fn listener_for(accepted_by: &ActiveListener, cluster: Arc<Cluster>) -> ActiveListener {
    let target = SplitTarget {
        cumulative_weight: 1,
        cluster,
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
        connections_per_client: None,
    };
    ActiveListener {
        config: Arc::new(config),
        ..accepted_by.clone()
    }
}

/// Drains `own` while `accepted_by` drains or the service's port does not exist.
async fn follow_drain(
    worker: &Worker,
    accepted_by: &WorkerListener,
    own: &WorkerListener,
    service: &DialledService,
) -> Infallible {
    loop {
        let remaining = accepted_by.drain_deadline().map(|end| end - Instant::now());
        let timeout = remaining.or_else(|| {
            let config = &worker.routing().config;
            let is_removed = service.port(&config.services).is_err();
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
