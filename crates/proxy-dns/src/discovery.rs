//! All names that the config asks for, each asked again when its time comes.
//!
//! Owns what is known of them, how many are asked at a time, and the telling of what changed. Never
//! waits for a slow name with the others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use proxy_config::DnsName;
use proxy_config::compiled::{DiscoveryTarget, Endpoint, EndpointSource, Labels};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::name_state::{NameState, RefreshTimings};
use crate::resolver::{Resolution, ResolveError, ResolvedEndpoint, Resolver};

/// So many names are asked at a time; the others wait for their turn.
const LOOKUPS_MAX: usize = 64;
/// There is always something due by then.
const IDLE_WAKEUP: Duration = Duration::from_secs(3600);

/// What is found for each name that changed.
type UpdateCallback = dyn Fn(Vec<(DiscoveryTarget, Arc<[Endpoint]>)>) + Send + Sync;

/// What is known of a name, for a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedName {
    /// The name, as the config has it.
    pub name: String,
    /// Where it led.
    pub found: Vec<ResolvedEndpoint>,
    /// As which whole name, if a domain of the search list was added to it, say.
    #[serde(default)]
    pub whole: Box<str>,
}

/// How it stands with a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameStatus {
    /// The name.
    pub name: DnsName,
    /// How many endpoints it leads to.
    pub endpoints: usize,
    /// Since when something is wrong, and what; those endpoints are older then.
    pub error: Option<(SystemTime, String)>,
}

/// The names, and what DNS says to them.
pub struct DnsDiscovery {
    resolver: Resolver,
    times: RefreshTimings,
    on_update: Box<UpdateCallback>,
    table: Mutex<NameTable>,
    /// Others are wanted.
    added: Notify,
    /// Counts the answers and failures.
    lookups: watch::Sender<u64>,
    /// Counts what changed by them.
    changed: watch::Sender<u64>,
}

/// All names. What is done to one costs that one, however many there are.
#[derive(Default)]
struct NameTable {
    entries: BTreeMap<DnsName, Entry>,
    /// By when they are asked, but for those that are being asked.
    schedule: BTreeSet<(Instant, DnsName)>,
    /// Those with something wrong.
    failing: BTreeSet<DnsName>,
    /// Those of before that nobody wants yet.
    unclaimed: BTreeSet<DnsName>,
}

struct Entry {
    state: NameState,
    /// How many want it.
    users: usize,
    /// By the clock that people read.
    failing_since: Option<SystemTime>,
    /// When it is asked; `None`: it is being asked.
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
    /// Begins with what was known before. `told` hears of all names whose endpoints change, and of
    /// those of before at once.
    pub fn new(
        resolver: Resolver,
        times: RefreshTimings,
        saved: Vec<SavedName>,
        on_update: impl Fn(Vec<(DiscoveryTarget, Arc<[Endpoint]>)>) + Send + Sync + 'static,
    ) -> Self {
        let mut table = NameTable::default();
        for entry in saved {
            if let Ok(name) = entry.name.parse::<DnsName>() {
                table.add(&name, NameState::restored(entry.found, entry.whole));
                table.unclaimed.insert(name);
            }
        }
        on_update(
            table
                .entries
                .iter()
                .map(|(name, it)| it.endpoints(name))
                .collect(),
        );
        Self {
            resolver,
            times,
            on_update: Box::new(on_update),
            table: Mutex::new(table),
            added: Notify::new(),
            lookups: watch::Sender::new(0),
            changed: watch::Sender::new(0),
        }
    }

    /// Whoever panicked with it left whole entries: each is changed by itself.
    fn table(&self) -> MutexGuard<'_, NameTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks for these names from now on, until each was forgotten as often as it was added.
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

    /// The same, and waits until something is known of each, or that it fails; for `limit` at most.
    pub async fn add_and_wait(&self, names: &[DnsName], timeout: Duration) {
        self.add(names);
        let mut lookups = self.lookups.subscribe();
        let all = lookups.wait_for(|_| {
            let table = self.table();
            let mut wanted = names.iter().filter_map(|name| table.entries.get(name));
            wanted.all(|entry| entry.state.was_queried || !entry.state.endpoints.is_empty())
        });
        let _ = tokio::time::timeout(timeout, all).await;
    }

    /// One less wants each of these names. Those that nobody wants are forgotten, and so are those of
    /// before that nobody wanted until now.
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

    /// Asks, for as long as this is polled.
    pub async fn run(&self) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            let (due, next) = self.take_due(LOOKUPS_MAX - in_flight.len());
            in_flight.extend(due.into_iter().map(|name| async move {
                let response = self.resolver.resolve(&name).await;
                (name, response)
            }));
            let has_capacity = in_flight.len() < LOOKUPS_MAX;
            tokio::select! {
                Some((name, response)) = in_flight.next() => self.record(&name, response),
                () = self.added.notified() => {}
                () = tokio::time::sleep_until(next.into()), if has_capacity => {}
            }
        }
    }

    /// Takes at most so many names that are to be asked now, and tells when the next one is.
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

    fn record(&self, name: &DnsName, response: Result<Resolution, ResolveError>) {
        let mut table = self.table();
        let NameTable {
            entries,
            schedule,
            failing,
            ..
        } = &mut *table;
        // Nobody may want it any more.
        let Some(entry) = entries.get_mut(name) else {
            return;
        };
        let state = &mut entry.state;
        let before = state.endpoints.clone();
        let was_failing = entry.failing_since.is_some();
        let now = Instant::now();
        let next = now + state.update(response, &self.times, (now, rand::random()));
        // It may have been forgotten and wanted again meanwhile.
        if let Some(due) = entry.due.replace(next) {
            schedule.remove(&(due, name.clone()));
        }
        schedule.insert((next, name.clone()));
        match &state.failure {
            Some(trouble) if !was_failing => {
                entry.failing_since = Some(SystemTime::now());
                failing.insert(name.clone());
                log_failure(name, &trouble.text, state.endpoints.len());
            }
            None if was_failing => {
                entry.failing_since = None;
                failing.remove(name);
                tracing::info!(%name, "a name is resolved again");
            }
            _ => {}
        }
        let update = (state.endpoints != before).then(|| entry.endpoints(name));
        drop(table);
        if let Some(update) = update {
            match update.1.len() {
                0 => {
                    tracing::warn!(%name, "a name leads nowhere any more; its last endpoints are dropped");
                }
                endpoints => tracing::info!(%name, endpoints, "a name leads to other endpoints"),
            }
            (self.on_update)(vec![update]);
            self.changed.send_modify(|count| *count += 1);
        }
        self.lookups.send_modify(|count| *count += 1);
    }

    /// How many names there are.
    pub fn count(&self) -> usize {
        self.table().entries.len()
    }

    /// How it stands with a name.
    pub fn status(&self, name: &DnsName) -> Option<NameStatus> {
        let table = self.table();
        Some(table.entries.get(name)?.status(name))
    }

    /// How it stands with those that fail, but for so many at most.
    pub fn failing(&self, limit: usize) -> Vec<NameStatus> {
        let table = self.table();
        let failing = table.failing.iter().take(limit);
        let statuses = failing.filter_map(|name| Some(table.entries.get(name)?.status(name)));
        statuses.collect()
    }

    /// What is to be known after a restart.
    pub fn saved(&self) -> Vec<SavedName> {
        let table = self.table();
        let good = table
            .entries
            .iter()
            .filter(|(_, it)| !it.state.endpoints.is_empty());
        let saved = good.map(|(name, entry)| SavedName {
            name: name.to_string(),
            found: entry.state.endpoints.clone(),
            whole: entry.state.fqdn.clone(),
        });
        saved.collect()
    }

    /// Hears from now on when that is something else.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Hears from now on when anything was asked.
    pub fn lookups(&self) -> watch::Receiver<u64> {
        self.lookups.subscribe()
    }
}

/// Whether traffic goes on is what people want to know first.
fn log_failure(name: &DnsName, error: &str, endpoints: usize) {
    if endpoints == 0 {
        tracing::warn!(%name, fault = %error, "a name is not resolved; it has no endpoints of before, and leads nowhere");
    } else {
        tracing::warn!(%name, fault = %error, endpoints, "a name is not resolved; its endpoints of before stay");
    }
}

impl NameTable {
    /// Adds a name that is not there, to be asked at once.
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
        let text = self.state.failure.as_ref().map(|it| it.text.clone());
        NameStatus {
            name: name.clone(),
            endpoints: self.state.endpoints.len(),
            error: self.failing_since.zip(text),
        }
    }

    fn endpoints(&self, name: &DnsName) -> (DiscoveryTarget, Arc<[Endpoint]>) {
        let hostname: Arc<str> = name.hostname().into();
        let mut addresses: BTreeMap<_, u32> = BTreeMap::new();
        for found in &self.state.endpoints {
            *addresses.entry(found.record()).or_default() += 1;
        }
        let source = |found: &ResolvedEndpoint| match (name, addresses[&found.record()]) {
            (DnsName::Service(_), addresses @ 2..) => EndpointSource::SrvTarget {
                name: name.clone(),
                addresses,
            },
            _ => EndpointSource::Resolved(name.clone()),
        };
        let endpoint = |found: &ResolvedEndpoint| Endpoint {
            address: found.address,
            socket: None,
            weight: found.weight,
            zone: None,
            priority: found.priority,
            labels: Labels::default(),
            hostname: Some(hostname.clone()),
            source: source(found),
        };
        let endpoints = self.state.endpoints.iter().map(endpoint).collect();
        (DiscoveryTarget::Name(name.clone()), endpoints)
    }
}
