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
use proxy_config::compiled::{Endpoint, Labels, Origin, Source};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::name_state::{Known, Times};
use crate::resolver::{Answer, Found, Resolver, Unanswered};

/// So many names are asked at a time; the others wait for their turn.
const ASKED_MAX: usize = 64;
/// There is always something due by then.
const LONG: Duration = Duration::from_secs(3600);

/// What is found for each name that changed.
type Told = dyn Fn(Vec<(Origin, Arc<[Endpoint]>)>) + Send + Sync;

/// What is known of a name, for a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// The name, as the config has it.
    pub name: String,
    /// Where it led.
    pub found: Vec<Found>,
    /// As which whole name, if a domain of the search list was added to it, say.
    #[serde(default)]
    pub whole: Box<str>,
}

/// How it stands with a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    /// The name.
    pub name: DnsName,
    /// How many endpoints it leads to.
    pub endpoints: usize,
    /// Since when something is wrong, and what; those endpoints are older then.
    pub fault: Option<(SystemTime, String)>,
}

/// The names, and what DNS says to them.
pub struct Names {
    resolver: Resolver,
    times: Times,
    told: Box<Told>,
    book: Mutex<Book>,
    /// Others are wanted.
    wanted: Notify,
    /// Counts the answers and failures.
    answered: watch::Sender<u64>,
    /// Counts what changed by them.
    changed: watch::Sender<u64>,
}

/// All names. What is done to one costs that one, however many there are.
#[derive(Default)]
struct Book {
    entries: BTreeMap<DnsName, Entry>,
    /// By when they are asked, but for those that are being asked.
    schedule: BTreeSet<(Instant, DnsName)>,
    /// Those with something wrong.
    failing: BTreeSet<DnsName>,
    /// Those of before that nobody wants yet.
    spare: BTreeSet<DnsName>,
}

struct Entry {
    known: Known,
    /// How many want it.
    users: usize,
    /// By the clock that people read.
    failing_since: Option<SystemTime>,
    /// When it is asked; `None`: it is being asked.
    due: Option<Instant>,
}

impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Names")
            .field("resolver", &self.resolver)
            .finish_non_exhaustive()
    }
}

impl Names {
    /// Begins with what was known before. `told` hears of all names whose endpoints change, and of
    /// those of before at once.
    pub fn new(
        resolver: Resolver,
        times: Times,
        before: Vec<Kept>,
        told: impl Fn(Vec<(Origin, Arc<[Endpoint]>)>) + Send + Sync + 'static,
    ) -> Self {
        let mut book = Book::default();
        for kept in before {
            if let Ok(name) = kept.name.parse::<DnsName>() {
                book.add(&name, Known::of_before(kept.found, kept.whole));
                book.spare.insert(name);
            }
        }
        told(
            book.entries
                .iter()
                .map(|(name, it)| it.told(name))
                .collect(),
        );
        Self {
            resolver,
            times,
            told: Box::new(told),
            book: Mutex::new(book),
            wanted: Notify::new(),
            answered: watch::Sender::new(0),
            changed: watch::Sender::new(0),
        }
    }

    /// Whoever panicked with it left whole entries: each is changed by itself.
    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks for these names from now on, until each was forgotten as often as it was added.
    pub fn add(&self, names: &[DnsName]) {
        let mut book = self.book();
        for name in names {
            if !book.entries.contains_key(name) {
                book.add(name, Known::default());
            }
            if let Some(entry) = book.entries.get_mut(name) {
                entry.users += 1;
            }
            book.spare.remove(name);
        }
        drop(book);
        self.wanted.notify_one();
    }

    /// The same, and waits until something is known of each, or that it fails; for `limit` at most.
    pub async fn want(&self, names: &[DnsName], limit: Duration) {
        self.add(names);
        let mut answered = self.answered.subscribe();
        let all = answered.wait_for(|_| {
            let book = self.book();
            let mut wanted = names.iter().filter_map(|name| book.entries.get(name));
            wanted.all(|entry| entry.known.was_asked || !entry.known.found.is_empty())
        });
        let _ = tokio::time::timeout(limit, all).await;
    }

    /// One less wants each of these names. Those that nobody wants are forgotten, and so are those of
    /// before that nobody wanted until now.
    pub fn forget(&self, names: &[DnsName]) {
        let mut book = self.book();
        let mut gone = std::mem::take(&mut book.spare);
        for name in names {
            if let Some(entry) = book.entries.get_mut(name) {
                entry.users = entry.users.saturating_sub(1);
                if entry.users == 0 {
                    gone.insert(name.clone());
                }
            }
        }
        gone.iter().for_each(|name| book.remove(name));
        drop(book);
        if !gone.is_empty() {
            let nothing = |name| (Origin::Name(name), Arc::default());
            (self.told)(gone.into_iter().map(nothing).collect());
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Asks, for as long as this is polled.
    pub async fn run(&self) {
        let mut asking = FuturesUnordered::new();
        loop {
            let (due, next) = self.take_due(ASKED_MAX - asking.len());
            asking.extend(due.into_iter().map(|name| async move {
                let answer = self.resolver.ask(&name).await;
                (name, answer)
            }));
            let room = asking.len() < ASKED_MAX;
            tokio::select! {
                Some((name, answer)) = asking.next() => self.learn(&name, answer),
                () = self.wanted.notified() => {}
                () = tokio::time::sleep_until(next.into()), if room => {}
            }
        }
    }

    /// Takes at most so many names that are to be asked now, and tells when the next one is.
    fn take_due(&self, room: usize) -> (Vec<DnsName>, Instant) {
        let now = Instant::now();
        let (mut taken, mut book) = (Vec::new(), self.book());
        while let Some((due, name)) = book.schedule.pop_first() {
            if due > now || taken.len() == room {
                book.schedule.insert((due, name));
                return (taken, due);
            }
            if let Some(entry) = book.entries.get_mut(&name) {
                entry.due = None;
            }
            taken.push(name);
        }
        (taken, now + LONG)
    }

    fn learn(&self, name: &DnsName, answer: Result<Answer, Unanswered>) {
        let mut book = self.book();
        let Book {
            entries,
            schedule,
            failing,
            ..
        } = &mut *book;
        // Nobody may want it any more.
        let Some(entry) = entries.get_mut(name) else {
            return;
        };
        let known = &mut entry.known;
        let before = known.found.clone();
        let was_in_trouble = entry.failing_since.is_some();
        let now = Instant::now();
        let next = now + known.learn(answer, &self.times, (now, rand::random()));
        // It may have been forgotten and wanted again meanwhile.
        if let Some(due) = entry.due.replace(next) {
            schedule.remove(&(due, name.clone()));
        }
        schedule.insert((next, name.clone()));
        match &known.trouble {
            Some(trouble) if !was_in_trouble => {
                entry.failing_since = Some(SystemTime::now());
                failing.insert(name.clone());
                tell_trouble(name, &trouble.text, known.found.len());
            }
            None if was_in_trouble => {
                entry.failing_since = None;
                failing.remove(name);
                tracing::info!(%name, "a name is resolved again");
            }
            _ => {}
        }
        let moved = (known.found != before).then(|| entry.told(name));
        drop(book);
        if let Some(moved) = moved {
            match moved.1.len() {
                0 => {
                    tracing::warn!(%name, "a name leads nowhere any more; its last endpoints are dropped");
                }
                endpoints => tracing::info!(%name, endpoints, "a name leads to other endpoints"),
            }
            (self.told)(vec![moved]);
            self.changed.send_modify(|count| *count += 1);
        }
        self.answered.send_modify(|count| *count += 1);
    }

    /// How many names there are.
    pub fn count(&self) -> usize {
        self.book().entries.len()
    }

    /// How it stands with a name.
    pub fn standing(&self, name: &DnsName) -> Option<Standing> {
        let book = self.book();
        Some(book.entries.get(name)?.standing(name))
    }

    /// How it stands with those that fail, but for so many at most.
    pub fn failing(&self, most: usize) -> Vec<Standing> {
        let book = self.book();
        let failing = book.failing.iter().take(most);
        let standings = failing.filter_map(|name| Some(book.entries.get(name)?.standing(name)));
        standings.collect()
    }

    /// What is to be known after a restart.
    pub fn kept(&self) -> Vec<Kept> {
        let book = self.book();
        let good = book
            .entries
            .iter()
            .filter(|(_, it)| !it.known.found.is_empty());
        let kept = good.map(|(name, entry)| Kept {
            name: name.to_string(),
            found: entry.known.found.clone(),
            whole: entry.known.whole.clone(),
        });
        kept.collect()
    }

    /// Hears from now on when that is something else.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Hears from now on when anything was asked.
    pub fn answers(&self) -> watch::Receiver<u64> {
        self.answered.subscribe()
    }
}

/// Whether traffic goes on is what people want to know first.
fn tell_trouble(name: &DnsName, fault: &str, endpoints: usize) {
    if endpoints == 0 {
        tracing::warn!(%name, %fault, "a name is not resolved; it has no endpoints of before, and leads nowhere");
    } else {
        tracing::warn!(%name, %fault, endpoints, "a name is not resolved; its endpoints of before stay");
    }
}

impl Book {
    /// Adds a name that is not there, to be asked at once.
    fn add(&mut self, name: &DnsName, known: Known) {
        let now = Instant::now();
        let entry = Entry {
            known,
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
    fn standing(&self, name: &DnsName) -> Standing {
        let text = self.known.trouble.as_ref().map(|it| it.text.clone());
        Standing {
            name: name.clone(),
            endpoints: self.known.found.len(),
            fault: self.failing_since.zip(text),
        }
    }

    fn told(&self, name: &DnsName) -> (Origin, Arc<[Endpoint]>) {
        let hostname: Arc<str> = name.hostname().into();
        let mut addresses: BTreeMap<_, u32> = BTreeMap::new();
        for found in &self.known.found {
            *addresses.entry(found.record()).or_default() += 1;
        }
        let source = |found: &Found| match (name, addresses[&found.record()]) {
            (DnsName::Service(_), addresses @ 2..) => Source::SrvTarget {
                name: name.clone(),
                addresses,
            },
            _ => Source::Resolved(name.clone()),
        };
        let endpoint = |found: &Found| Endpoint {
            address: found.address,
            socket: None,
            weight: found.weight,
            zone: None,
            priority: found.priority,
            labels: Labels::default(),
            hostname: Some(hostname.clone()),
            source: source(found),
        };
        let endpoints = self.known.found.iter().map(endpoint).collect();
        (Origin::Name(name.clone()), endpoints)
    }
}
