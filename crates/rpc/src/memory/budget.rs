//! What clients were answered and did not read yet.
//!
//! Owns how much of that one connection may have, and how much all of a port together. An answer is encoded
//! when there is room for it: until then it is rows that the store has anyway. So clients that ask for much
//! and never read fill no memory. One alone holds up nobody but itself; where several take all the room,
//! those that do not read on are ended. So are they where too much waits for clients that nothing holds back
//! (`backlog`), those with the most first. Owns the number of calls that a port has open, too: past the limit the
//! client with the most is ended.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

/// Bytes of answers that may wait for the client of one connection. At the limit further ones wait until
/// it has read; one that is larger than this goes alone.
const UNREAD_BYTES_MAX: u32 = 64 << 20;

/// The same for all clients of a port together.
const ALL_UNREAD_BYTES_MAX: u32 = 8 * UNREAD_BYTES_MAX;

/// Smaller answers than this do not count here.
const COUNTED_BYTES: usize = 16 << 10;

/// Bytes that may wait for all clients of a port where nothing holds them back. From then on those that do not go on
/// are ended, …
const WAITING_BYTES_MAX: usize = 256 << 20;
/// … and from here on the client with the most, at once: one value may be on its way to many hundreds that watch it.
const WAITING_BYTES_CEILING: usize = 3 * WAITING_BYTES_MAX;

/// Calls that all clients of a port may have open together. An idle watch takes 9 KiB.
const ALL_CALLS_MAX: usize = 1 << 17;

/// Between two looks at who goes on, while others need room.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Who has read or sent less than this since the last look did not go on, …
const READ_BYTES: u64 = 16 << 10;
/// … nor who has read less than such a part of what waits for it.
const READ_PART: u64 = 256;
/// After so many looks at which it did not, it is ended.
const LOOKS: u32 = 3;

tokio::task_local! {
    /// Of the connection whose call is polled: a connection and its calls are one task.
    pub(crate) static CONNECTION: Unread;
}

/// The room of one connection. A clone is the same.
#[derive(Debug, Clone)]
pub(crate) struct Unread(Arc<OneUnread>);

#[derive(Debug)]
struct OneUnread {
    number: u64,
    room: Arc<Semaphore>,
    all: Arc<AllUnread>,
    /// Bytes of answers that were made for the client and are not read, or wait for the room of all.
    held: AtomicUsize,
    /// Some of them were read.
    freed: Notify,
    /// Bytes of answers that were made for the client and are not read, without those that wait.
    unread: AtomicUsize,
    /// Bytes that wait for it where nothing holds them back.
    waiting: AtomicUsize,
    /// Bytes that the client took, or sent though it was late, since the last look.
    gone: AtomicU64,
    /// How many looks ago it went on.
    still: AtomicU32,
    /// Calls that it has open.
    calls: AtomicUsize,
    /// It is to end, and what waits for it is as good as free.
    is_ending: AtomicBool,
    end: Notify,
}

/// The room of all connections of a port.
#[derive(Debug)]
pub(crate) struct AllUnread {
    room: Arc<Semaphore>,
    looks: Mutex<Looks>,
    calls: AtomicUsize,
    waiting: AtomicUsize,
    /// One client is ended at a time: that may be enough.
    ending: Mutex<()>,
}

#[derive(Debug, Default)]
struct Looks {
    last: Option<Instant>,
    /// Somebody waits for the room of all.
    wants_room: bool,
    /// When the log was told of a client that was ended.
    told: Option<Instant>,
    /// How many connections there were.
    count: u64,
    connections: BTreeMap<u64, Weak<OneUnread>>,
}

/// Room that an answer takes until it was read. It is given back with the last clone, and is among the
/// extensions of the response for whoever gives the answer another form.
#[derive(Debug, Clone)]
pub struct Room(Arc<Taken>);

#[derive(Debug)]
struct Taken {
    _room: [OwnedSemaphorePermit; 2],
    share: Share,
}

/// What a client has of the room of all, or waits for.
#[derive(Debug)]
struct Share {
    bytes: usize,
    connection: Unread,
}

impl Share {
    fn new(bytes: u32, connection: Unread) -> Self {
        let bytes = bytes as usize;
        connection.0.held.fetch_add(bytes, Ordering::Relaxed);
        Self { bytes, connection }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let connection = &self.connection.0;
        connection.held.fetch_sub(self.bytes, Ordering::Relaxed);
        connection.freed.notify_one();
    }
}

/// Bytes with the room that they take, which wait for their client.
struct Held<T> {
    bytes: T,
    room: Room,
}

impl<T> Drop for Held<T> {
    fn drop(&mut self) {
        let share = &self.room.0.share;
        let connection = &share.connection.0;
        connection.unread.fetch_sub(share.bytes, Ordering::Relaxed);
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Held<T> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

impl Room {
    /// The same bytes, which take this room while they exist: HTTP/2 has them in its buffers, long after
    /// it asked a body for them, until they are written or nobody wants them.
    pub fn held_by(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        let share = &self.0.share;
        share
            .connection
            .0
            .begins_to_wait(|one| &one.unread, share.bytes);
        Bytes::from_owner(Held { bytes, room: self })
    }
}

impl Default for AllUnread {
    fn default() -> Self {
        Self {
            room: Arc::new(Semaphore::new(ALL_UNREAD_BYTES_MAX as usize)),
            looks: Mutex::default(),
            calls: AtomicUsize::default(),
            waiting: AtomicUsize::default(),
            ending: Mutex::default(),
        }
    }
}

impl AllUnread {
    fn looks(&self) -> MutexGuard<'_, Looks> {
        self.looks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes room, and meanwhile ends those who keep it from others.
    async fn take(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        if let Ok(taken) = Arc::clone(&self.room).try_acquire_many_owned(bytes) {
            return Some(taken);
        }
        let mut taking = pin!(Arc::clone(&self.room).acquire_many_owned(bytes));
        loop {
            tokio::select! {
                biased;
                taken = &mut taking => return taken.ok(),
                () = sleep(LOOK_EVERY) => self.look(true),
            }
        }
    }

    /// Ends those who did not go on for several looks, and keep from others what these need. However many do, one
    /// of them looks at a time.
    fn look(&self, wants_room: bool) {
        let mut looks = self.looks();
        looks.wants_room |= wants_room;
        let now = Instant::now();
        if looks
            .last
            .is_some_and(|last| now - last < LOOK_EVERY * 9 / 10)
        {
            return;
        }
        looks.last = Some(now);
        let wants_room = std::mem::take(&mut looks.wants_room);
        drop(looks);
        let mut still = self.known();
        still.retain(|one| one.is_still());
        still.sort_by_key(|one| Reverse(one.waiting.load(Ordering::Relaxed)));
        let mut over = self
            .waiting
            .load(Ordering::Relaxed)
            .saturating_sub(WAITING_BYTES_MAX);
        for one in still {
            let waiting = one.waiting.load(Ordering::Relaxed);
            let keeps_room = wants_room && one.unread.load(Ordering::Relaxed) > 0;
            if keeps_room || (over > 0 && waiting > 0) {
                one.end();
                over = over.saturating_sub(waiting);
            }
        }
    }

    /// All connections that go on. The last handle of one takes the lock, so none is dropped under it.
    fn known(&self) -> Vec<Arc<OneUnread>> {
        let upgraded = |looks: &Looks| {
            let known = looks.connections.values();
            known.filter_map(Weak::upgrade).collect()
        };
        let mut known: Vec<Arc<OneUnread>> = upgraded(&self.looks());
        known.retain(|one| !one.is_ending.load(Ordering::Relaxed));
        known
    }

    /// Ends the client that ranks highest, if all together have more than that: of equals the one that came first.
    fn end_greatest(
        &self,
        limit: usize,
        count: impl Fn(&OneUnread) -> usize,
        rank: impl Fn(&OneUnread) -> usize,
    ) {
        let _turn = self.ending.lock().unwrap_or_else(PoisonError::into_inner);
        let known = self.known();
        if known.iter().map(|one| count(one)).sum::<usize>() > limit
            && let Some(greatest) = known.iter().rev().max_by_key(|one| rank(one))
        {
            greatest.end();
        }
    }
}

impl OneUnread {
    /// Waits while this client has more than is left for all. So those who read slowly, and ask for ever more, leave
    /// room to others; who has read everything never waits here.
    async fn leave_room(&self) {
        while self.held.load(Ordering::Relaxed) > self.all.room.available_permits() {
            tokio::select! {
                () = self.freed.notified() => {}
                () = sleep(LOOK_EVERY) => self.all.look(true),
            }
        }
    }

    /// So many bytes more are there for it.
    fn begins_to_wait(&self, which: impl Fn(&Self) -> &AtomicUsize, bytes: usize) {
        let left = self.unread.load(Ordering::Relaxed) + self.waiting.load(Ordering::Relaxed);
        if left == 0 {
            self.still.store(0, Ordering::Relaxed);
        }
        which(self).fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether something waits for it, and it did not go on for several looks.
    fn is_still(&self) -> bool {
        let left = self.unread.load(Ordering::Relaxed) + self.waiting.load(Ordering::Relaxed);
        let gone = self.gone.swap(0, Ordering::Relaxed);
        if left == 0 || gone >= READ_BYTES.max(left as u64 / READ_PART) {
            self.still.store(0, Ordering::Relaxed);
            return false;
        }
        self.still.fetch_add(1, Ordering::Relaxed) + 1 >= LOOKS
    }

    fn end(&self) {
        self.is_ending.store(true, Ordering::Relaxed);
        self.end.notify_one();
    }

    /// Answers with how many calls there are now on the whole port.
    fn has_calls(&self, count: usize) -> usize {
        let before = self.calls.swap(count, Ordering::Relaxed);
        let change = count.wrapping_sub(before);
        let all = self.all.calls.fetch_add(change, Ordering::Relaxed);
        all.wrapping_add(change)
    }
}

impl Drop for OneUnread {
    fn drop(&mut self) {
        self.has_calls(0);
        self.all.looks().connections.remove(&self.number);
    }
}

impl Unread {
    /// Of a new connection.
    pub(crate) fn new(all: &Arc<AllUnread>) -> Self {
        let mut looks = all.looks();
        looks.count += 1;
        let one = Arc::new(OneUnread {
            number: looks.count,
            room: Arc::new(Semaphore::new(UNREAD_BYTES_MAX as usize)),
            all: Arc::clone(all),
            held: AtomicUsize::default(),
            freed: Notify::new(),
            unread: AtomicUsize::default(),
            waiting: AtomicUsize::default(),
            gone: AtomicU64::default(),
            still: AtomicU32::default(),
            calls: AtomicUsize::default(),
            is_ending: AtomicBool::default(),
            end: Notify::new(),
        });
        looks.connections.insert(one.number, Arc::downgrade(&one));
        Self(one)
    }

    /// Polls calls of this connection.
    #[cfg(test)]
    pub(crate) fn polling<T>(&self, poll: impl FnOnce() -> T) -> T {
        CONNECTION.sync_scope(self.clone(), poll)
    }

    /// The client took so many bytes, or sent them though it was late.
    pub(crate) fn went_on(&self, bytes: usize) {
        self.0.gone.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// So many bytes more wait for the client, whatever becomes of them.
    pub(crate) fn waits_for(&self, bytes: usize) {
        self.0.begins_to_wait(|one| &one.waiting, bytes);
        let all = &self.0.all;
        let waiting = all.waiting.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if waiting > WAITING_BYTES_MAX {
            all.look(false);
        }
        if waiting > WAITING_BYTES_CEILING {
            let waiting = |one: &OneUnread| one.waiting.load(Ordering::Relaxed);
            let rank = |one: &OneUnread| {
                let looks = one.still.load(Ordering::Relaxed) as usize;
                waiting(one).saturating_mul(1 + looks)
            };
            all.end_greatest(WAITING_BYTES_CEILING, waiting, rank);
        }
    }

    /// They do not wait any more.
    pub(crate) fn waited_for(&self, bytes: usize) {
        self.0.waiting.fetch_sub(bytes, Ordering::Relaxed);
        self.0.all.waiting.fetch_sub(bytes, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(crate) fn waiting(&self) -> usize {
        self.0.waiting.load(Ordering::Relaxed)
    }

    /// Looks whether the client goes on.
    #[cfg(test)]
    pub(crate) fn is_still(&self) -> bool {
        self.0.is_still()
    }

    /// So many calls are open.
    pub(crate) fn has_calls(&self, count: usize) {
        let before = self.0.calls.load(Ordering::Relaxed);
        if count != before && self.0.has_calls(count) > ALL_CALLS_MAX && count > before {
            let calls = |one: &OneUnread| one.calls.load(Ordering::Relaxed);
            self.0.all.end_greatest(ALL_CALLS_MAX, calls, calls);
        }
    }

    /// Whether the end of this connection may be logged. The port logs one a second: thousands of
    /// clients may come back at once.
    pub(crate) fn may_log(&self) -> bool {
        let now = Instant::now();
        let mut looks = self.0.all.looks();
        let is_due = looks.told.is_none_or(|told| now - told >= LOOK_EVERY);
        if is_due {
            looks.told = Some(now);
        }
        is_due
    }

    /// Returns when this connection is to end, for the sake of others.
    pub(crate) async fn ended(&self) {
        self.0.end.notified().await;
    }
}

/// Waits until there is room for an answer of so many bytes. `None`: it needs none.
pub(crate) async fn room_for(bytes: usize) -> Option<Room> {
    if bytes < COUNTED_BYTES {
        return None;
    }
    // What this process asks of itself has no connection.
    let connection = CONNECTION.try_with(Unread::clone).ok()?;
    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    let bytes = bytes.min(UNREAD_BYTES_MAX);
    let own = Arc::clone(&connection.0.room).acquire_many_owned(bytes);
    let own = own.await.ok()?;
    connection.0.leave_room().await;
    let share = Share::new(bytes, connection);
    let all = share.connection.0.all.take(bytes).await?;
    Some(Room(Arc::new(Taken {
        _room: [own, all],
        share,
    })))
}

#[cfg(test)]
mod tests;
