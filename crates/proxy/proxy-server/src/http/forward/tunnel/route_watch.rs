//! Drains a tunnel when the config would no longer route its request to its cluster.
//!
//! No other config change affects a tunnel, not even the removal of its endpoint: stopping the
//! endpoint is what closes its tunnels.

use std::cell::Cell;
use std::convert::Infallible;
use std::ptr;
use std::sync::Arc;

use proxy_config::compiled::{Cluster, Listener, Split};
use tokio::time::Instant;

use crate::http::request::context::RequestContext;
use crate::http::request::deadlines::{Deadline, Timeout};
use crate::net::timer::earlier;
use crate::protocol::message::Upgrade;

/// Follows config changes for one tunnel.
#[derive(Debug)]
pub(super) struct RouteWatch<'a> {
    context: &'a RequestContext<'a>,
    cluster: &'a Cluster,
    upgrade: Upgrade<'a>,
    drain_deadline: Cell<Option<Instant>>,
}

impl<'a> RouteWatch<'a> {
    pub(super) fn new(
        context: &'a RequestContext<'a>,
        cluster: &'a Cluster,
        upgrade: Upgrade<'a>,
    ) -> Self {
        Self {
            context,
            cluster,
            upgrade,
            drain_deadline: Cell::new(None),
        }
    }

    /// When the tunnel is closed, if it is draining.
    pub(super) fn deadline(&self) -> Option<Deadline> {
        Timeout::Drain.at(self.drain_deadline.get())
    }

    /// Starts and cancels the drain as the config changes.
    pub(super) async fn run(&self) -> Infallible {
        let worker = self.context.worker();
        let mut checked: Option<Arc<Listener>> = None;
        loop {
            let listener = self.context.connection.listener.active().config.clone();
            // Most changes concern other listeners.
            if !checked
                .as_ref()
                .is_some_and(|it| Arc::ptr_eq(it, &listener))
            {
                if self.is_routed(&listener) {
                    self.drain_deadline.set(None);
                } else {
                    let timeout = worker.routing().config.defaults.drain_timeout;
                    let end = Instant::now().checked_add(timeout);
                    self.drain_deadline.update(|current| earlier(current, end));
                }
                checked = Some(listener);
            }
            worker.config_changed.notified().await;
        }
    }

    /// Whether `listener` would allow the same upgrade, and could send it to the same cluster.
    fn is_routed(&self, listener: &Listener) -> bool {
        let Some(route) = self.context.route_in(listener) else {
            return false;
        };
        let is_allowed = match self.upgrade {
            Upgrade::Protocol(name) => route.upgrades.protocol(name).is_some(),
            Upgrade::Connect => route.upgrades.connect(),
        };
        let has_cluster = |split: &Split| split.leads_to(self.cluster);
        ptr::eq(route, &**self.context.route)
            || (is_allowed && route.action.split().is_some_and(has_cluster))
    }
}
