//! How long a client that went over to another protocol may stay, as the config changes.
//!
//! Owns what ends it: a config in which a request like its first would not lead there any more. Whatever else
//! changes leaves it alone, an endpoint that left its cluster too: who stops that one ends what it carries.
//! The ends that all requests have are `Job`'s.

use std::cell::Cell;
use std::convert::Infallible;
use std::ptr;
use std::sync::Arc;

use proxy_config::compiled::{Listener, Route, Split};
use tokio::time::Instant;

use super::Upgrade;
use crate::http::request::deadlines::Job;

/// A stay in a cluster.
#[derive(Debug)]
pub(super) struct Stay<'a> {
    job: &'a Job<'a>,
    /// The cluster's key.
    cluster: &'a str,
    to: Upgrade<'a>,
    /// When it is over, while nothing leads there any more.
    ends: Cell<Option<Instant>>,
}

impl<'a> Stay<'a> {
    pub(super) fn new(job: &'a Job<'a>, cluster: &'a str, to: Upgrade<'a>) -> Self {
        Self {
            job,
            cluster,
            to,
            ends: Cell::new(None),
        }
    }

    /// When it is over, as far as that is known.
    pub(super) fn ends(&self) -> Option<Instant> {
        self.ends.get()
    }

    /// Sees to the end.
    pub(super) async fn watch(&self) -> Infallible {
        let worker = self.job.worker;
        let mut judged: Option<Arc<Listener>> = None;
        loop {
            let listener = self.job.slot.active().config.clone();
            // Most changes are of other listeners.
            if !judged.as_ref().is_some_and(|it| Arc::ptr_eq(it, &listener)) {
                self.ends.set(match self.is_wanted(&listener) {
                    true => None,
                    false => {
                        let drain = worker.routing().config.defaults.drain_timeout;
                        let ends = || Instant::now().checked_add(drain);
                        self.ends.get().or_else(ends)
                    }
                });
                judged = Some(listener);
            }
            worker.config_changed.notified().await;
        }
    }

    /// Whether a request like the first one would lead there still.
    fn is_wanted(&self, listener: &Listener) -> bool {
        let edits = &self.job.edits;
        let route = edits.route_in(listener);
        route.is_some_and(|route| ptr::eq(route, edits.route) || self.leads_there(route))
    }

    fn leads_there(&self, route: &Route) -> bool {
        let is_taken = match self.to {
            Upgrade::Protocol(name) => route.upgrades.protocol(name).is_some(),
            Upgrade::Connect => route.upgrades.connect(),
        };
        let leads_there = |to: &Split| to.references_cluster(self.cluster);
        is_taken && route.action.split().is_some_and(leads_there)
    }
}
