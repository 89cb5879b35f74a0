//! Decides which connection a full port closes. Takes the time as an argument.
//!
//! A connection is *new* at first, so that its client can identify itself. It is *established* once
//! it waits for a change or has been open for [`NEW_FOR`]. Only those count towards the limit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// A flood of idle connections delays every other one by this long for each full headroom.
const NEW_FOR: Duration = Duration::from_millis(250);

/// The connections that count as one client.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClientKey {
    pub(super) owner: Owner,
    /// Tells Skein's commands from HTTP clients with the same owner. `None` during the handshake.
    pub(super) is_http2: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    User(Arc<str>),
    Address(IpAddr),
}

/// The order in which a client loses its connections. Those that wait can get an error, and keep
/// their seniority. Of the others, the oldest is the most likely to have been leaked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Position {
    Waiting(Reverse<u64>),
    Other(u64),
}

impl Position {
    fn id(self) -> u64 {
        let (Self::Waiting(Reverse(id)) | Self::Other(id)) = self;
        id
    }
}

#[derive(Debug)]
struct Entry<T> {
    key: ClientKey,
    /// `None` while the connection is new.
    position: Option<Position>,
    connection: T,
}

/// The connections of a port that are not closing. Their ids increase with time.
#[derive(Debug)]
pub(super) struct Table<T> {
    limit: usize,
    entries: BTreeMap<u64, Entry<T>>,
    /// When each new connection was opened.
    new: BTreeMap<u64, Instant>,
    established: BTreeMap<ClientKey, BTreeSet<Position>>,
}

impl<T> Table<T> {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            entries: BTreeMap::new(),
            new: BTreeMap::new(),
            established: BTreeMap::new(),
        }
    }

    pub(super) fn insert(&mut self, id: u64, key: ClientKey, connection: T, now: Instant) {
        let position = None;
        self.attach(
            id,
            Entry {
                key,
                position,
                connection,
            },
        );
        self.new.insert(id, now);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<T> {
        self.new.remove(&id);
        self.detach(id).map(|entry| entry.connection)
    }

    pub(super) fn set_key(&mut self, id: u64, key: ClientKey) {
        if let Some(entry) = self.detach(id) {
            self.attach(id, Entry { key, ..entry });
        }
    }

    /// Records that a connection waits for a change. Removes and returns the one that must close
    /// for that, which is this one if no client has more.
    pub(super) fn start_waiting(&mut self, id: u64, now: Instant) -> Option<T> {
        self.age(now);
        self.establish(Position::Waiting(Reverse(id)));
        let own = self.established.get(&self.entries.get(&id)?.key)?.len();
        let largest = self.largest_above_limit()?;
        let victim = if own == largest.len() {
            id
        } else {
            largest.first()?.id()
        };
        self.remove(victim)
    }

    /// Removes and returns the connections that exceed the limit.
    pub(super) fn take_excess(&mut self, now: Instant) -> Vec<T> {
        self.age(now);
        let next = || self.remove(self.largest_above_limit()?.first()?.id());
        std::iter::from_fn(next).collect()
    }

    /// The connections of the client that has the most, if there are too many. Of equal clients,
    /// the latest loses, so that a port full of agents does not rotate them.
    fn largest_above_limit(&self) -> Option<&BTreeSet<Position>> {
        if self.entries.len() - self.new.len() <= self.limit {
            return None;
        }
        let clients = self.established.values();
        clients.max_by_key(|positions| (positions.len(), positions.first().map(|it| it.id())))
    }

    fn age(&mut self, now: Instant) {
        while let Some((&id, &opened)) = self.new.first_key_value()
            && now.saturating_duration_since(opened) >= NEW_FOR
        {
            self.establish(Position::Other(id));
        }
    }

    fn establish(&mut self, position: Position) {
        let (id, position) = (position.id(), Some(position));
        self.new.remove(&id);
        if let Some(entry) = self.detach(id) {
            self.attach(id, Entry { position, ..entry });
        }
    }

    fn attach(&mut self, id: u64, entry: Entry<T>) {
        if let Some(position) = entry.position {
            let positions = self.established.entry(entry.key.clone()).or_default();
            positions.insert(position);
        }
        self.entries.insert(id, entry);
    }

    fn detach(&mut self, id: u64) -> Option<Entry<T>> {
        let entry = self.entries.remove(&id)?;
        if let Some(position) = entry.position
            && let Some(positions) = self.established.get_mut(&entry.key)
        {
            positions.remove(&position);
            if positions.is_empty() {
                self.established.remove(&entry.key);
            }
        }
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn user(name: &str) -> ClientKey {
        ClientKey {
            owner: Owner::User(name.into()),
            is_http2: Some(false),
        }
    }

    #[test]
    fn the_largest_client_is_refused_and_makes_space_for_others() {
        let (mut table, now) = (Table::new(3), Instant::now());
        let mut wait = |id, name| {
            table.insert(id, user("unidentified"), id, now);
            table.set_key(id, user(name));
            table.start_waiting(id, now)
        };
        assert_eq!(
            [1, 2, 3, 4].map(|id| wait(id, "a")),
            [None, None, None, Some(4)]
        );
        assert_eq!(wait(5, "b"), Some(3));
        assert_eq!(wait(6, "b"), Some(6), "it would have as many");
    }

    #[test]
    fn idle_connections_close_oldest_first_and_new_ones_never() {
        let (mut table, now) = (Table::new(3), Instant::now());
        for (id, name) in (1..).zip(["b", "a", "a", "a", "a"]) {
            table.insert(id, user(name), id, now);
        }
        assert!(table.take_excess(now).is_empty());
        table.insert(6, user("a"), 6, now + NEW_FOR);
        assert_eq!(table.take_excess(now + NEW_FOR), [2, 3]);
    }

    #[test]
    fn a_client_within_an_equal_share_loses_nothing() {
        const SHARE: usize = 4;
        let names = ["modest", "a", "b"];
        for seed in 0..100 {
            let (mut rng, mut now) = (StdRng::seed_from_u64(seed), Instant::now());
            let (mut table, mut open) = (Table::new(SHARE * names.len()), BTreeMap::new());
            for id in 0..300 {
                now += NEW_FOR / rng.random_range(1..20);
                let name = names[rng.random_range(0..names.len())];
                if name != "modest" || open.values().filter(|it| **it == name).count() < SHARE {
                    table.insert(id, user(name), id, now);
                    open.insert(id, name);
                }
                let other = rng.random_range(id.saturating_sub(20)..=id);
                let closed = match rng.random_range(0..4) {
                    0 => {
                        assert_eq!(table.remove(other).is_some(), open.remove(&other).is_some());
                        continue;
                    }
                    1 => table.take_excess(now),
                    _ => Vec::from_iter(table.start_waiting(other, now)),
                };
                for id in closed {
                    assert_ne!(open.remove(&id).unwrap(), "modest", "seed {seed}");
                }
            }
            let excess = table.take_excess(now + NEW_FOR).len();
            assert_eq!(
                excess,
                open.len().saturating_sub(table.limit),
                "seed {seed}"
            );
            for id in open.into_keys() {
                table.remove(id);
            }
            assert!(
                table.established.is_empty() && table.entries.is_empty(),
                "seed {seed}"
            );
        }
    }
}
