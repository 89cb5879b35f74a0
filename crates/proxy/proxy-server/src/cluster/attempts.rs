//! Counts the attempts at each endpoint of a cluster, for the node's reports.
//!
//! An endpoint gets counters with its first attempt, so those without traffic cost nothing.

pub(super) mod datagrams;
mod hang;

use std::collections::HashMap;
use std::sync::Arc;

use mesh_report::cause::Cause;
use mesh_report::report::EndpointTraffic;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::datagrams::DatagramReplies;
use self::hang::Hang;
use crate::stats::counters::Counter;

/// One worker's counters for one endpoint.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(super) struct AttemptCounters {
    pub(super) responses: Counter,
    /// The responses with a 5xx status.
    pub(super) error_responses: Counter,
    /// The attempts that ended without a response.
    pub(super) failures: Counter,
}

/// What all workers have seen of one endpoint.
#[derive(Debug)]
pub(super) struct Attempts {
    /// By worker index.
    pub(super) workers: Box<[AttemptCounters]>,
    pub(super) hang: Hang,
    pub(super) datagrams: DatagramReplies,
    /// Why the latest failed attempt failed, and when. A success does not touch it.
    pub(super) last_failure: Mutex<Option<(Cause, Instant)>>,
}

/// How the attempts at one endpoint have failed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Trouble {
    pub(crate) cause: Cause,
    pub(crate) at: Instant,
    /// It hangs, or has stopped replying to datagrams.
    pub(crate) is_unresponsive: bool,
}

/// A worker's handle to an endpoint's [`Attempts`].
pub(super) type EndpointAttempts = Arc<Attempts>;

impl Attempts {
    fn sum(&self, counter: fn(&AttemptCounters) -> &Counter) -> u64 {
        let counts = self.workers.iter().map(|worker| counter(worker).read());
        counts.sum()
    }

    pub(super) fn responses(&self) -> u64 {
        self.sum(|worker| &worker.responses)
    }

    pub(super) fn is_hung(&self) -> bool {
        self.hang.is_confirmed(self.responses())
    }

    fn trouble(&self, now: Instant) -> Option<Trouble> {
        let is_unresponsive = self.is_hung() || self.datagrams.has_stopped(now);
        let (cause, at) = if is_unresponsive {
            (Cause::ResponseTimeout, now)
        } else {
            (*self.last_failure.lock())?
        };
        Some(Trouble {
            cause,
            at,
            is_unresponsive,
        })
    }
}

/// The counters of a cluster's endpoints, by label. A worker takes the lock once per endpoint.
#[derive(Debug, Default)]
pub(crate) struct AttemptTable(Mutex<HashMap<Arc<str>, EndpointAttempts>>);

impl AttemptTable {
    #[cold]
    pub(super) fn counters(&self, label: &str, workers: usize) -> EndpointAttempts {
        let zeros = || {
            Arc::new(Attempts {
                workers: (0..workers).map(|_| AttemptCounters::default()).collect(),
                hang: Hang::default(),
                last_failure: Mutex::default(),
                datagrams: DatagramReplies::new(workers, Instant::now()),
            })
        };
        self.0
            .lock()
            .entry(label.into())
            .or_insert_with(zeros)
            .clone()
    }

    /// Appends the counts to `all`, and forgets the endpoints that no worker holds any more.
    pub(crate) fn read(&self, cluster: &Arc<str>, all: &mut Vec<EndpointTraffic>) {
        self.0.lock().retain(|address, attempts| {
            let failures = attempts.sum(|worker| &worker.failures);
            let error_responses = attempts.sum(|worker| &worker.error_responses);
            all.push(EndpointTraffic {
                cluster: cluster.clone(),
                address: address.clone(),
                requests: attempts.responses() + failures,
                errors: error_responses + failures,
            });
            Arc::strong_count(attempts) > 1
        });
    }

    /// The endpoints at which an attempt has ever failed, by label.
    pub(crate) fn troubles(&self, now: Instant) -> HashMap<Arc<str>, Trouble> {
        let table = self.0.lock();
        let entries = table.iter();
        let entries = entries.filter_map(|(label, it)| Some((it.trouble(now)?, label)));
        entries.map(|(it, label)| (label.clone(), it)).collect()
    }
}
