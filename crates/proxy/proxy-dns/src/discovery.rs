//! Schedules lookups for all names in the config and reports changed endpoints.
//!
//! Lookups run concurrently, so a slow name never delays the others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use proxy_config::DnsName;
use proxy_config::compiled::{AddressCounts, DiscoveryTarget, Endpoint, EndpointSource, Labels};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::name_state::{NameState, RefreshTimings};
use crate::resolver::{Resolution, ResolveError, ResolvedEndpoint, Resolver};

/// Maximum number of concurrent lookups.
const LOOKUPS_MAX: usize = 64;
/// How long the loop sleeps when nothing is scheduled.
const IDLE_WAKEUP: Duration = Duration::from_secs(3600);

/// Receives the new endpoints of each name that changed.
type UpdateCallback = dyn Fn(Vec<(DiscoveryTarget, Arc<[Endpoint]>)>) + Send + Sync;

/// A name's last good result, saved across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedName {
    /// The name as written in the config.
    pub name: String,
    /// Its endpoints.
    pub found: Vec<ResolvedEndpoint>,
    /// The fully qualified name that resolved, including any search domain. It is stored under the
    /// key that version 0.1 uses.
    #[serde(default, rename = "whole")]
    pub fqdn: Box<str>,
}

/// The resolution status of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameStatus {
    /// The name.
    pub name: DnsName,
    /// The number of endpoints.
    pub endpoints: usize,
    /// When resolution started failing, and why. The endpoints are then from an earlier lookup.
    pub error: Option<(SystemTime, String)>,
}

/// Collects the names whose endpoints have failed. Clones share them. Proxy workers use it, so it
/// never waits for the table of names.
#[derive(Debug, Clone, Default)]
pub struct Doubts(Arc<PendingDoubts>);

#[derive(Debug, Default)]
struct PendingDoubts {
    /// At most one entry for each name in the config.
    names: Mutex<BTreeSet<DnsName>>,
    added: Notify,
}

impl Doubts {
    /// Has `name` resolved again before its TTL expires, at a limited rate.
    pub fn insert(&self, name: &DnsName) {
        if self.0.names.lock().insert(name.clone()) {
            self.0.added.notify_one();
        }
    }
}

/// Keeps a set of DNS names resolved.
pub struct DnsDiscovery {
    resolver: Resolver,
    timings: RefreshTimings,
    on_update: Box<UpdateCallback>,
    table: Mutex<NameTable>,
    /// Notified when names are added.
    added: Notify,
    doubts: Doubts,
    /// Counts completed lookups, including failed ones.
    lookups: watch::Sender<u64>,
    /// Counts changes of endpoints.
    changed: watch::Sender<u64>,
}

/// All names, indexed so that an operation on one name never scans the others.
#[derive(Default)]
struct NameTable {
    entries: BTreeMap<DnsName, Entry>,
    /// Names by the time of their next lookup, except those with a lookup in flight.
    schedule: BTreeSet<(Instant, DnsName)>,
    /// Names that currently fail to resolve.
    failing: BTreeSet<DnsName>,
    /// Names restored from disk that no cluster uses yet.
    unclaimed: BTreeSet<DnsName>,
}

struct Entry {
    state: NameState,
    /// The reference count.
    users: usize,
    /// Wall-clock time, for status output.
    failing_since: Option<SystemTime>,
    /// The time of the next lookup; `None` while one is in flight.
    due: Option<Instant>,
}

impl fmt::Debug for DnsDiscovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Names")
            .field("resolver", &self.resolver)
            .finish_non_exhaustive()
    }
}

impl DnsDiscovery {
    /// Starts with the `saved` results. `on_update` is called with those immediately, and later
    /// with every name whose endpoints change.
    pub fn new(
        resolver: Resolver,
        timings: RefreshTimings,
        saved: Vec<SavedName>,
        on_update: impl Fn(Vec<(DiscoveryTarget, Arc<[Endpoint]>)>) + Send + Sync + 'static,
    ) -> Self {
        let mut table = NameTable::default();
        for entry in saved {
            if let Ok(name) = entry.name.parse::<DnsName>() {
                table.add(&name, NameState::restored(entry.found, entry.fqdn));
                table.unclaimed.insert(name);
            }
        }
        on_update(
            table
                .entries
                .iter()
                .map(|(name, entry)| entry.endpoints(name))
                .collect(),
        );
        Self {
            resolver,
            timings,
            on_update: Box::new(on_update),
            table: Mutex::new(table),
            added: Notify::new(),
            doubts: Doubts::default(),
            lookups: watch::Sender::new(0),
            changed: watch::Sender::new(0),
        }
    }

    fn table(&self) -> MutexGuard<'_, NameTable> {
        self.table.lock()
    }

    /// Adds a reference to each name. A name is resolved until all its references are removed.
    pub fn add(&self, names: &[DnsName]) {
        let mut table = self.table();
        for name in names {
            if !table.entries.contains_key(name) {
                table.add(name, NameState::default());
            }
            if let Some(entry) = table.entries.get_mut(name) {
                entry.users += 1;
            }
            table.unclaimed.remove(name);
        }
        drop(table);
        self.added.notify_one();
    }

    /// Adds the names and waits, for at most `timeout`, until each has endpoints or a failed
    /// lookup.
    pub async fn add_and_wait(&self, names: &[DnsName], timeout: Duration) {
        self.add(names);
        let mut lookups = self.lookups.subscribe();
        let all = lookups.wait_for(|_| {
            let table = self.table();
            let mut wanted = names.iter().filter_map(|name| table.entries.get(name));
            wanted.all(|entry| entry.state.queried.is_some() || !entry.state.endpoints.is_empty())
        });
        let _ = tokio::time::timeout(timeout, all).await;
    }

    /// Removes a reference to each name. Drops the names without references, including restored
    /// ones that were never added.
    pub fn remove(&self, names: &[DnsName]) {
        let mut table = self.table();
        let mut gone = std::mem::take(&mut table.unclaimed);
        for name in names {
            if let Some(entry) = table.entries.get_mut(name) {
                entry.users = entry.users.saturating_sub(1);
                if entry.users == 0 {
                    gone.insert(name.clone());
                }
            }
        }
        gone.iter().for_each(|name| table.remove(name));
        drop(table);
        if !gone.is_empty() {
            let nothing = |name| (DiscoveryTarget::Name(name), Arc::default());
            (self.on_update)(gone.into_iter().map(nothing).collect());
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Runs lookups for as long as the future is polled.
    pub async fn run(&self) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            let (due, next) = self.take_due(LOOKUPS_MAX - in_flight.len());
            in_flight.extend(due.into_iter().map(|name| async move {
                let result = self.resolver.resolve(&name).await;
                (name, result)
            }));
            let has_capacity = in_flight.len() < LOOKUPS_MAX;
            tokio::select! {
                Some((name, result)) = in_flight.next() => self.record(&name, result),
                () = self.added.notified() => {}
                () = self.doubts.0.added.notified() => self.advance_doubted(),
                () = tokio::time::sleep_until(next.into()), if has_capacity => {}
            }
        }
    }

    /// The handle for reporting that an endpoint of a name has failed.
    pub fn doubts(&self) -> Doubts {
        self.doubts.clone()
    }

    /// Brings the lookups of the doubted names forward.
    fn advance_doubted(&self) {
        let names = std::mem::take(&mut *self.doubts.0.names.lock());
        let (now, table) = (Instant::now(), &mut *self.table());
        for name in names {
            let Some(entry) = table.entries.get_mut(&name) else {
                continue;
            };
            let latest = entry.state.doubt(&self.timings, now);
            if let Some(due) = entry.due.filter(|due| *due > latest) {
                entry.due = Some(latest);
                table.schedule.remove(&(due, name.clone()));
                table.schedule.insert((latest, name));
            }
        }
    }

    /// Takes up to `limit` names that are due, and returns when the next one is due.
    fn take_due(&self, limit: usize) -> (Vec<DnsName>, Instant) {
        let now = Instant::now();
        let (mut taken, mut table) = (Vec::new(), self.table());
        while let Some((due, name)) = table.schedule.pop_first() {
            if due > now || taken.len() == limit {
                table.schedule.insert((due, name));
                return (taken, due);
            }
            if let Some(entry) = table.entries.get_mut(&name) {
                entry.due = None;
            }
            taken.push(name);
        }
        (taken, now + IDLE_WAKEUP)
    }

    fn record(&self, name: &DnsName, result: Result<Resolution, ResolveError>) {
        let mut table = self.table();
        let NameTable {
            entries,
            schedule,
            failing,
            ..
        } = &mut *table;
        // The name may have been removed during the lookup.
        let Some(entry) = entries.get_mut(name) else {
            return;
        };
        let state = &mut entry.state;
        let before = state.endpoints.clone();
        let was_failing = entry.failing_since.is_some();
        let now = Instant::now();
        let next = now + state.update(result, &self.timings, now, rand::random());
        // It may have been removed and added again during the lookup.
        if let Some(due) = entry.due.replace(next) {
            schedule.remove(&(due, name.clone()));
        }
        schedule.insert((next, name.clone()));
        match &state.failure {
            Some(failure) if !was_failing => {
                entry.failing_since = Some(SystemTime::now());
                failing.insert(name.clone());
                log_failure(name, &failure.text, state.endpoints.len());
            }
            None if was_failing => {
                entry.failing_since = None;
                failing.remove(name);
                tracing::info!(%name, "a DNS name resolves again");
            }
            _ => {}
        }
        let update = (state.endpoints != before).then(|| entry.endpoints(name));
        drop(table);
        if let Some(update) = update {
            match update.1.len() {
                0 => {
                    tracing::warn!(%name, "a DNS name no longer has addresses; dropping its endpoints");
                }
                endpoints => {
                    tracing::info!(%name, endpoints, "the endpoints of a DNS name changed")
                }
            }
            (self.on_update)(vec![update]);
            self.changed.send_modify(|count| *count += 1);
        }
        self.lookups.send_modify(|count| *count += 1);
    }

    /// The number of names.
    pub fn count(&self) -> usize {
        self.table().entries.len()
    }

    /// The status of one name.
    pub fn status(&self, name: &DnsName) -> Option<NameStatus> {
        let table = self.table();
        Some(table.entries.get(name)?.status(name))
    }

    /// The status of up to `limit` failing names.
    pub fn failing(&self, limit: usize) -> Vec<NameStatus> {
        let table = self.table();
        let failing = table.failing.iter().take(limit);
        let statuses = failing.filter_map(|name| Some(table.entries.get(name)?.status(name)));
        statuses.collect()
    }

    /// The results to save for the next start.
    pub fn saved(&self) -> Vec<SavedName> {
        let table = self.table();
        let good = table
            .entries
            .iter()
            .filter(|(_, entry)| !entry.state.endpoints.is_empty());
        let saved = good.map(|(name, entry)| SavedName {
            name: name.to_string(),
            found: entry.state.endpoints.clone(),
            fqdn: entry.state.fqdn.clone(),
        });
        saved.collect()
    }

    /// Subscribes to changes of [`DnsDiscovery::saved`].
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Subscribes to completed lookups.
    pub fn lookups(&self) -> watch::Receiver<u64> {
        self.lookups.subscribe()
    }
}

/// Logs a failure, saying whether the name still has endpoints to serve traffic.
fn log_failure(name: &DnsName, error: &str, endpoints: usize) {
    if endpoints == 0 {
        tracing::warn!(%name, %error, "failed to resolve a DNS name; it has no endpoints");
    } else {
        tracing::warn!(%name, %error, endpoints, "failed to resolve a DNS name; keeping its previous endpoints");
    }
}

impl NameTable {
    /// Adds a new name and schedules an immediate lookup.
    fn add(&mut self, name: &DnsName, state: NameState) {
        let now = Instant::now();
        let entry = Entry {
            state,
            users: 0,
            failing_since: None,
            due: Some(now),
        };
        self.entries.insert(name.clone(), entry);
        self.schedule.insert((now, name.clone()));
    }

    fn remove(&mut self, name: &DnsName) {
        let due = self.entries.remove(name).and_then(|entry| entry.due);
        if let Some(due) = due {
            self.schedule.remove(&(due, name.clone()));
        }
        self.failing.remove(name);
    }
}

impl Entry {
    fn status(&self, name: &DnsName) -> NameStatus {
        let text = self.state.failure.as_ref().map(|entry| entry.text.clone());
        NameStatus {
            name: name.clone(),
            endpoints: self.state.endpoints.len(),
            error: self.failing_since.zip(text),
        }
    }

    fn endpoints(&self, name: &DnsName) -> (DiscoveryTarget, Arc<[Endpoint]>) {
        let hostname: Arc<str> = name.hostname().into();
        let mut addresses: BTreeMap<_, AddressCounts> = BTreeMap::new();
        for found in &self.state.endpoints {
            let counts = addresses.entry(found.record()).or_default();
            *counts = counts.with(found.address);
        }
        let source = |found: &ResolvedEndpoint| match name {
            DnsName::Service(_) => EndpointSource::SrvTarget {
                name: name.clone(),
                addresses: addresses[&found.record()],
            },
            DnsName::Host { .. } => EndpointSource::Resolved(name.clone()),
        };
        let endpoint = |found: &ResolvedEndpoint| Endpoint {
            address: found.address,
            socket: None,
            weight: found.weight,
            zone: None,
            priority: found.priority,
            labels: Labels::default(),
            hostname: Some(hostname.clone()),
            instance: None,
            source: source(found),
        };
        let endpoints = self.state.endpoints.iter().map(endpoint).collect();
        (DiscoveryTarget::Name(name.clone()), endpoints)
    }
}
