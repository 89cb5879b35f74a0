//! The failure detector. Does no I/O and reads no clock.
//!
//! In each round a node checks its successor on a ring of its cell, and one further member in turn.
//! A server also checks one member of every other cell. If a peer stays silent, the node checks that
//! whole cell, and reports its suspects to its own. Every node then pings the suspects itself,
//! directly and through helpers, and declares one down only on its own evidence.
//!
//! Time is counted in ticks, so a pause of this process does not count as a peer's silence.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::cell::CellId;
use crate::transport::ping::{IncarnationId, PingMessage, SUSPECTS_MAX};

/// While a check is open, the detector is advanced this many times per gossip interval.
pub(crate) const TICKS_PER_INTERVAL: u32 = 3;

/// The gossip intervals between two rounds.
pub(crate) const INTERVALS_PER_ROUND: u32 = 3;

/// A peer that has been silent for this many ticks of a check is a suspect.
const SUSPECT_TICKS: u32 = 6;

/// After this many ticks it is down, if it has been pinged at least [`PINGS_MIN`] times.
const TIMEOUT_TICKS: u32 = 21;
const PINGS_MIN: u32 = 8;

/// Helpers are asked, and suspects reported, once in this many ticks.
const REPEAT_TICKS: u32 = 3;
const HELPERS: usize = 3;

/// The checks that send a ping in one tick, so that the pongs fit the socket's buffer. Further
/// checks take turns.
const PINGS_PER_TICK_MAX: usize = 256;

/// The other cells that are checked in one round, which leaves most pings for the checks that fail.
/// Further cells take turns.
const CELLS_PER_ROUND_MAX: usize = 1024;

/// Messages with their destinations.
pub(crate) type Outgoing = Vec<(SocketAddr, PingMessage)>;

/// A peer to watch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    pub(crate) id: IncarnationId,
    pub(crate) address: SocketAddr,
    pub(crate) cell: CellId,
    /// Its highest heartbeat in any digest.
    pub(crate) heartbeat: u64,
}

#[derive(Debug)]
pub(crate) struct Detector {
    local: IncarnationId,
    cell: CellId,
    /// The servers outside this cell, which also receive its suspects.
    observers: Vec<SocketAddr>,
    peers: BTreeMap<IncarnationId, Watched>,
    cells: BTreeMap<CellId, BTreeSet<IncarnationId>>,
    checks: BTreeMap<IncarnationId, Check>,
    /// Selects members in turn. It starts at a different value on each node.
    turn: usize,
    changed: BTreeSet<IncarnationId>,
}

#[derive(Debug)]
struct Watched {
    target: Target,
    /// `None` until its first check has ended.
    is_alive: Option<bool>,
}

/// A wait for a pong.
#[derive(Debug, Clone, Copy)]
struct Check {
    cause: Cause,
    ticks: u32,
    pings: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// It is the peer's turn, or the peer is new.
    Routine,
    /// Another member of its cell has failed or returned.
    Sweep,
    /// It is already a suspect. No other node needs to be informed.
    Suspicion,
}

impl Detector {
    pub(crate) fn new(local: IncarnationId, cell: CellId) -> Self {
        Self {
            local,
            cell,
            observers: Vec::new(),
            peers: BTreeMap::new(),
            cells: BTreeMap::new(),
            checks: BTreeMap::new(),
            turn: usize::from(local.node.0 as u16),
            changed: BTreeSet::new(),
        }
    }

    /// Continues as another incarnation, without the members of the previous cell.
    pub(crate) fn move_to(&mut self, local: IncarnationId, cell: CellId) {
        self.set_members([]);
        (self.local, self.cell) = (local, cell);
    }

    pub(crate) fn set_observers(&mut self, observers: Vec<SocketAddr>) {
        self.observers = observers;
    }

    /// Replaces the other members of this node's cell.
    pub(crate) fn set_members(&mut self, members: impl IntoIterator<Item = Target>) {
        let mut gone = self.cells.get(&self.cell).cloned().unwrap_or_default();
        for target in members {
            gone.remove(&target.id);
            self.watch(target);
        }
        gone.into_iter().for_each(|id| self.forget(id));
    }

    /// Adds a peer, or takes its latest heartbeat.
    pub(crate) fn watch(&mut self, target: Target) {
        let id = target.id;
        if (self.peers.get(&id)).is_some_and(|it| it.target.cell != target.cell) {
            self.forget(id);
        }
        let Some(peer) = self.peers.get_mut(&id) else {
            let peer = Watched {
                target,
                is_alive: None,
            };
            self.peers.insert(id, peer);
            self.cells.entry(target.cell).or_default().insert(id);
            return self.check(id, Cause::Routine);
        };
        let before = std::mem::replace(&mut peer.target, target);
        if target.heartbeat > before.heartbeat && peer.is_alive != Some(true) {
            self.check(id, Cause::Routine);
        }
    }

    pub(crate) fn forget(&mut self, id: IncarnationId) {
        let Some(peer) = self.peers.remove(&id) else {
            return;
        };
        self.checks.remove(&id);
        let members = self.cells.entry(peer.target.cell).or_default();
        members.remove(&id);
        if members.is_empty() {
            self.cells.remove(&peer.target.cell);
        }
    }

    /// `None` for a peer that is unknown, or whose first check has not ended.
    pub(crate) fn is_alive(&self, id: IncarnationId) -> Option<bool> {
        self.peers.get(&id)?.is_alive
    }

    /// Whether [`Detector::tick`] has anything to do.
    pub(crate) fn needs_ticks(&self) -> bool {
        !self.checks.is_empty()
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The peers whose liveness has changed since the last call.
    pub(crate) fn take_changes(&mut self) -> BTreeSet<IncarnationId> {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn receive_pong(&mut self, id: IncarnationId) {
        let Some(peer) = self.peers.get(&id) else {
            return;
        };
        // A partition may have ended.
        if peer.is_alive == Some(false) {
            self.sweep(peer.target.cell, false);
        }
        self.conclude(id, true);
    }

    pub(crate) fn receive_suspect(&mut self, id: IncarnationId) {
        if self.is_alive(id) == Some(true) {
            self.check(id, Cause::Suspicion);
        }
    }

    /// Starts the routine checks, and pings one member of each cell that is down.
    pub(crate) fn start_round(&mut self) -> Outgoing {
        self.turn = self.turn.wrapping_add(1);
        let (mut due, mut outgoing) = (Vec::new(), Outgoing::new());
        let stride = self.cells.len().div_ceil(CELLS_PER_ROUND_MAX).max(1);
        let (phase, turn) = (self.turn % stride, self.turn / stride);
        for (index, &cell) in self.cells.keys().enumerate() {
            if index % stride != phase && cell != self.cell {
                continue;
            }
            let ring = Vec::from_iter(self.members(cell, true).map(|peer| peer.id));
            due.extend(in_turn(&ring, turn).next());
            if cell == self.cell {
                let successor = ring.partition_point(|id| *id < self.local);
                due.extend(in_turn(&ring, successor).next());
            }
            let down = Vec::from_iter(self.members(cell, false));
            let retry = in_turn(&down, turn).next();
            outgoing.extend(retry.map(|peer| (peer.address, PingMessage::Ping(peer.id))));
        }
        for id in due {
            self.check(id, Cause::Routine);
        }
        outgoing
    }

    /// Advances the open checks by one tick.
    pub(crate) fn tick(&mut self) -> Outgoing {
        let (mut suspects, mut failing) = (Vec::new(), BTreeSet::new());
        for (id, check) in Vec::from_iter(self.checks.iter().map(|(id, check)| (*id, *check))) {
            let peer = &self.peers[&id];
            if check.ticks >= TIMEOUT_TICKS && check.pings >= PINGS_MIN {
                self.conclude(id, false);
            } else if peer.is_alive == Some(true)
                && check.cause != Cause::Suspicion
                && check.pings >= SUSPECT_TICKS
                && check.ticks.is_multiple_of(REPEAT_TICKS)
            {
                let cell = peer.target.cell;
                suspects.extend((cell == self.cell).then_some(id));
                let is_first = check.pings < SUSPECT_TICKS + REPEAT_TICKS;
                failing.extend((is_first && check.cause == Cause::Routine).then_some(cell));
            }
        }
        failing.into_iter().for_each(|cell| self.sweep(cell, true));
        let mut outgoing = self.report(&suspects);
        self.ping(&mut outgoing);
        outgoing
    }

    fn ping(&mut self, outgoing: &mut Outgoing) {
        self.checks.values_mut().for_each(|check| check.ticks += 1);
        let mut due = Vec::from_iter(self.checks.iter().map(|(id, check)| (check.pings, *id)));
        due.sort_unstable();
        let mut helpers = BTreeMap::<CellId, Vec<SocketAddr>>::new();
        for (pings, id) in due.into_iter().take(PINGS_PER_TICK_MAX) {
            self.checks.entry(id).and_modify(|check| check.pings += 1);
            let target = self.peers[&id].target;
            outgoing.push((target.address, PingMessage::Ping(id)));
            if pings > 0 && pings.is_multiple_of(REPEAT_TICKS) {
                let helpers = helpers.entry(target.cell);
                let helpers = helpers.or_insert_with(|| self.responsive(target.cell).collect());
                let first = self.turn.wrapping_add(pings as usize);
                let request = PingMessage::PingRequest(id, target.address);
                let chosen = in_turn(helpers, first).take(HELPERS);
                outgoing.extend(chosen.map(|helper| (helper, request.clone())));
            }
        }
    }

    fn report(&self, suspects: &[IncarnationId]) -> Outgoing {
        let mut outgoing = Outgoing::new();
        for chunk in suspects.chunks(SUSPECTS_MAX) {
            let observers = self.observers.iter().copied();
            let all = self.responsive(self.cell).chain(observers);
            outgoing.extend(all.map(|address| (address, PingMessage::Suspects(chunk.to_vec()))));
        }
        outgoing
    }

    /// Opens a check, unless one is open.
    fn check(&mut self, id: IncarnationId, cause: Cause) {
        let ticks = match cause {
            Cause::Suspicion => SUSPECT_TICKS,
            Cause::Routine | Cause::Sweep => 0,
        };
        let pings = 0;
        self.checks.entry(id).or_insert(Check {
            cause,
            ticks,
            pings,
        });
    }

    /// Checks all members of `cell` that are alive, or all that are down.
    fn sweep(&mut self, cell: CellId, is_alive: bool) {
        for id in Vec::from_iter(self.members(cell, is_alive).map(|peer| peer.id)) {
            self.check(id, Cause::Sweep);
        }
    }

    fn conclude(&mut self, id: IncarnationId, is_alive: bool) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        self.checks.remove(&id);
        if peer.is_alive.replace(is_alive) != Some(is_alive) {
            self.changed.insert(id);
        }
    }

    fn members(&self, cell: CellId, is_alive: bool) -> impl Iterator<Item = Target> {
        let ids = self.cells.get(&cell).into_iter().flatten();
        let peers = ids.filter_map(|id| self.peers.get(id));
        peers.filter_map(move |peer| (peer.is_alive == Some(is_alive)).then_some(peer.target))
    }

    /// The members of the ring that have not missed several pings.
    fn responsive(&self, cell: CellId) -> impl Iterator<Item = SocketAddr> {
        let is_late = |id| (self.checks.get(&id)).is_some_and(|it| it.pings >= REPEAT_TICKS);
        let ring = self.members(cell, true);
        ring.filter_map(move |peer| (!is_late(peer.id)).then_some(peer.address))
    }
}

/// All of `items`, starting at `first` and wrapping around.
fn in_turn<T: Copy>(items: &[T], first: usize) -> impl Iterator<Item = T> {
    let (before, after) = items.split_at(first.checked_rem(items.len()).unwrap_or(0));
    after.iter().chain(before).copied()
}

#[cfg(test)]
mod tests;
