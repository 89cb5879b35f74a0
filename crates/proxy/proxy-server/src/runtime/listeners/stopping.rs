//! One worker's part in a shutdown: which of its listeners still accept connections.

use std::time::Duration;

use tokio::time::Instant;

use super::{Kept, Listeners, OpenListener};
use crate::context::ListenerRole;
use crate::net::bind::BindAddress;
use crate::runtime::command::{Admission, DrainProgress, DrainStep};

/// The state of a worker that is shutting down.
pub(super) struct Stopping {
    admission: Admission,
    /// When `admission` was set.
    since: Instant,
    /// When the connections that were accepted during the shutdown are cut.
    limit: Instant,
    /// The sockets that are not accepted from. Their clients wait in the kernel's queue.
    paused: Vec<(BindAddress, Kept)>,
}

impl Listeners {
    pub(crate) async fn drain(&mut self, step: DrainStep) -> DrainProgress {
        match step {
            DrainStep::Start { deadline, limit } => self.start_stopping(deadline, limit).await,
            DrainStep::Admit(admission) => self.admit(admission).await,
            DrainStep::Report => {}
        }
        self.draining.retain(|it| !it.task.is_finished());
        let since = self.stopping.as_ref().map(|it| it.since);
        let starts = self.draining.iter().map(|it| it.listener.drain_started());
        DrainProgress {
            open: self.open.len(),
            draining: self.draining.len(),
            newly_draining: starts.filter(|started| *started >= since).count(),
            oldest_request: self.worker.flows.in_flight.oldest_waiting(),
        }
    }

    /// Cuts all connections. Those that are still queued are left to the next process.
    pub(crate) async fn stop(mut self) {
        self.pause(|_, _| true, Duration::ZERO).await;
        self.shorten_drains(Duration::ZERO);
        for draining in self.draining {
            let _ = draining.task.await;
        }
    }

    /// Pauses the listeners whose clients are no longer admitted.
    pub(super) async fn enforce_admission(&mut self) {
        let Some(&Stopping {
            admission, limit, ..
        }) = self.stopping.as_ref()
        else {
            return;
        };
        let is_excluded = |this: &Self, role: &ListenerRole| !this.admits(admission, role);
        let paused = self.pause(is_excluded, limit - Instant::now()).await;
        if let Some(stopping) = &mut self.stopping {
            stopping.paused.extend(paused);
        }
    }

    /// Accepts again on the chosen paused sockets.
    pub(super) fn resume(&mut self, is_chosen: impl Fn(&Self, BindAddress) -> bool) {
        let paused = (self.stopping.as_mut()).map(|it| std::mem::take(&mut it.paused));
        for (address, socket) in paused.unwrap_or_default() {
            if is_chosen(self, address) {
                self.reopen(address, socket);
            } else if let Some(stopping) = &mut self.stopping {
                stopping.paused.push((address, socket));
            }
        }
    }

    async fn start_stopping(&mut self, deadline: Instant, limit: Instant) {
        let since = Instant::now();
        let timeout = deadline - since;
        self.stopping = Some(Stopping {
            admission: Admission::All,
            since,
            limit,
            paused: Vec::new(),
        });
        // Listeners that closed earlier may have a later deadline.
        self.shorten_drains(timeout);
        // A refusal sends an edge client to another node, but a stored socket cannot refuse. UDP
        // sessions need their socket while they drain.
        let closes = |open: &&OpenListener| {
            matches!(open.listener.active().role, ListenerRole::Edge)
                && (open.listener.active().config.is_udp() || !socket_store::is_enabled())
        };
        let closing: Vec<_> = self
            .open
            .iter()
            .filter(closes)
            .map(|it| it.address)
            .collect();
        self.close(|address| closing.contains(&address), timeout)
            .await;
        self.renew(|_| true, timeout).await;
    }

    async fn admit(&mut self, admission: Admission) {
        let Some(stopping) = &mut self.stopping else {
            return;
        };
        (stopping.admission, stopping.since) = (admission, Instant::now());
        let timeout = stopping.limit - stopping.since;
        (self.worker.refuses_other_nodes).set(admission < Admission::Services);
        if admission == Admission::Local {
            self.renew(|role| matches!(role, ListenerRole::ServicePort), timeout)
                .await;
        }
        self.enforce_admission().await;
        self.resume(|this, address| {
            let active = this.snapshot.listeners.get(&address);
            active.is_some_and(|it| this.admits(admission, &it.role))
        });
    }

    fn admits(&self, admission: Admission, role: &ListenerRole) -> bool {
        match role {
            ListenerRole::ServicePort => true,
            ListenerRole::Outbound(_) if self.may_serve_calls(role) => {
                admission >= Admission::Local
            }
            ListenerRole::Outbound(_) | ListenerRole::Edge => admission == Admission::All,
        }
    }

    /// Whether the clients of an outbound listener may be instances on this node.
    fn may_serve_calls(&self, role: &ListenerRole) -> bool {
        let routing = self.worker.routing();
        let service = role
            .workload()
            .and_then(|it| routing.config.services.get(it));
        service.is_none_or(|service| {
            let ports = service.all_ports.iter();
            let mut upstreams = ports.filter_map(|port| routing.upstream(&port.local));
            upstreams.any(|it| !it.endpoints.is_empty())
        })
    }

    /// Drains the connections of the chosen listeners, which go on accepting new ones.
    async fn renew(&mut self, is_chosen: impl Fn(&ListenerRole) -> bool, timeout: Duration) {
        for (address, socket) in self.pause(|_, role| is_chosen(role), timeout).await {
            self.reopen(address, socket);
        }
    }

    /// Drains the chosen listeners, and returns their sockets.
    async fn pause(
        &mut self,
        is_chosen: impl Fn(&Self, &ListenerRole) -> bool,
        timeout: Duration,
    ) -> Vec<(BindAddress, Kept)> {
        let mut sockets = Vec::new();
        for open in std::mem::take(&mut self.open) {
            let address = open.address;
            if is_chosen(self, &open.listener.active().role) {
                let kept = self.retire(open, timeout, true).await;
                sockets.extend(kept.map(|socket| (address, socket)));
            } else {
                self.open.push(open);
            }
        }
        sockets
    }

    fn shorten_drains(&self, timeout: Duration) {
        for draining in &self.draining {
            draining.listener.shorten_drain(timeout);
        }
        self.worker.in_flight.wake_all();
    }
}
