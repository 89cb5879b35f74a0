//! The wait queues behind locks and elections.
//!
//! This is etcd's algorithm, so these locks and the ones in etcd's client library exclude each
//! other. Each waiter has a key `NAME/LEASE-IN-HEX` attached to its lease, and the key with the
//! lowest create revision holds the lock. A waiter watches only its predecessor, so one release
//! wakes one waiter.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use store_api::etcdserverpb as pb;
use store_mvcc::{
    Caller, Command, Compare, CompareResult, CompareTarget, DeleteOp, GrantOp, Image, KeyRange, Op,
    PutOp, SharedKeyValue, TxnOp,
};
use tonic::{Request, Status};

use crate::limits::Limits;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::header::HeaderBuilder;
use crate::request::response::{CommandResponse, auth_error, unexpected_response};
use crate::watch::batch::WatchFilter;
use crate::watch::hub::WatchHub;
use crate::write::Writer;

/// The TTL in seconds of the lease that is granted to a caller without one, as in etcd.
const IMPLICIT_LEASE_TTL: i64 = 60;

/// Operations on the wait queues in the store. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WaitQueues {
    pub(crate) writer: Writer,
    pub(crate) reader: Reader,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) headers: HeaderBuilder,
    pub(crate) limits: Limits,
    pub(crate) waiters: LocalWaiters,
}

/// A request to acquire a lock or win an election.
#[derive(Debug, Clone)]
pub(crate) struct WaitRequest {
    /// The name of the lock or election.
    pub(crate) name: Bytes,
    /// The lease to attach the key to; 0 grants a new one.
    pub(crate) lease: i64,
    /// The value of the key. `None` leaves it empty, or keeps an existing value.
    pub(crate) value: Option<Bytes>,
}

/// A waiter's key in a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct QueueEntry {
    pub(crate) key: Bytes,
    /// The revision that created the key. The lowest is first in the queue.
    pub(crate) created: i64,
    /// The revision at which this call wrote the key. Greater than `created` if the key already
    /// existed.
    written: i64,
    pub(crate) lease: i64,
}

/// The calls on this node that are waiting on each queue entry, by key.
#[derive(Clone, Default)]
pub(crate) struct LocalWaiters(Arc<Mutex<HashMap<Bytes, Waiters>>>);

struct Waiters {
    calls: usize,
    /// One of the calls acquired the lock.
    acquired: bool,
    /// The entry as the most recent call wrote it.
    entry: QueueEntry,
}

impl LocalWaiters {
    fn enter(&self, entry: &QueueEntry) {
        let mut entries = self.0.lock();
        let waiters = entries.entry(entry.key.clone()).or_insert(Waiters {
            calls: 0,
            acquired: false,
            entry: entry.clone(),
        });
        waiters.calls += 1;
        if waiters.entry.written < entry.written {
            waiters.entry = entry.clone();
        }
    }

    /// Returns the entry if it should be deleted: this was the last call, and none acquired the
    /// lock.
    fn leave(&self, key: &Bytes, acquired: bool) -> Option<QueueEntry> {
        let mut entries = self.0.lock();
        let Entry::Occupied(mut waiters) = entries.entry(key.clone()) else {
            return None;
        };
        let left = waiters.get_mut();
        left.calls -= 1;
        left.acquired |= acquired;
        if left.calls > 0 {
            return None;
        }
        let left = waiters.remove();
        (!left.acquired).then_some(left.entry)
    }
}

/// A waiting call. If the last call on an entry is dropped before it acquires the lock, the entry
/// is deleted.
struct WaitGuard {
    queues: WaitQueues,
    caller: Caller,
    queue: KeyRange,
    entry: QueueEntry,
    acquired: bool,
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        if let Some(entry) = self.queues.waiters.leave(&self.entry.key, self.acquired) {
            let (queues, caller) = (self.queues.clone(), self.caller.clone());
            let queue = self.queue.clone();
            // If this fails, the entry is deleted when its lease expires.
            tokio::spawn(async move { queues.abandon(&caller, &queue, &entry).await });
        }
    }
}

/// The key range of the queue `name`.
pub(crate) fn queue_range(name: &Bytes) -> KeyRange {
    KeyRange::prefix([&name[..], b"/"].concat())
}

/// What follows the name in a waiter's key.
pub(crate) fn entry_suffix(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("/{sign}{:x}", lease.unsigned_abs())
}

/// The key-value that was created first, whose owner holds the lock.
pub(crate) fn holder<'a>(image: &'a Image, queue: &KeyRange) -> Option<&'a SharedKeyValue> {
    image.live(queue).min_by_key(|kv| kv.create_revision)
}

/// The key-value directly ahead of `entry`; `None` if `entry` holds the lock.
fn predecessor_of<'a>(
    image: &'a Image,
    queue: &KeyRange,
    entry: &QueueEntry,
) -> Option<&'a SharedKeyValue> {
    let earlier = image.live(queue);
    let earlier = earlier.filter(|kv| kv.create_revision < entry.created);
    earlier.max_by_key(|kv| kv.create_revision)
}

impl WaitQueues {
    pub(crate) fn leader_deadline<T>(&self, request: &Request<T>) -> LeaderDeadline {
        LeaderDeadline::of(request.metadata(), &self.limits)
    }

    /// Waits until the caller is first in the queue. Returns its entry and the response header.
    pub(crate) async fn acquire(
        &self,
        caller: &Caller,
        request: WaitRequest,
        leader_deadline: LeaderDeadline,
    ) -> Result<(QueueEntry, pb::ResponseHeader), Status> {
        // Waiting reveals the other entries, so it needs read permission.
        let queue = queue_range(&request.name);
        self.check_read(caller, &queue, leader_deadline).await?;
        let lease = match request.lease {
            0 => self.implicit_lease(caller, leader_deadline).await?,
            lease => lease,
        };
        let request = WaitRequest { lease, ..request };
        let mut guard = self
            .enqueue_guarded(caller.clone(), request, leader_deadline)
            .await?;
        let entry = guard.entry.clone();
        // After this, the local images include the entry.
        self.reader.linearizable(leader_deadline).await?;
        loop {
            let image = self.hub.image();
            let Some(predecessor) = predecessor_of(&image, &queue, &entry) else {
                break;
            };
            let filter = deletes(KeyRange::key(predecessor.shared_key()));
            self.hub.wait_after(&filter, image.revision()).await?;
        }
        // The lease may have expired while waiting, which deletes the entry.
        let image = self
            .reader
            .linearizable(LeaderDeadline::internal(&self.limits))
            .await?;
        guard.acquired = true;
        let holds = |kv: &SharedKeyValue| kv.create_revision == entry.created;
        if !image.get(&entry.key).is_some_and(holds) {
            return Err(Status::unknown("mutex: session is expired"));
        }
        Ok((entry, self.headers.at(image.revision())))
    }

    /// Deletes an entry's key. If `created` is set, only if the key has that create revision.
    pub(crate) async fn release(
        &self,
        caller: &Caller,
        key: &Bytes,
        created: Option<i64>,
    ) -> Result<(bool, pb::ResponseHeader), Status> {
        let delete = Op::Delete(DeleteOp::new(KeyRange::key(key.clone())));
        let leader_deadline = LeaderDeadline::internal(&self.limits);
        self.apply_if_created(caller, key, created, delete, leader_deadline)
            .await
    }

    /// Applies `op`. If `created` is set, only if `key` has that create revision. Returns whether
    /// it did.
    pub(crate) async fn apply_if_created(
        &self,
        caller: &Caller,
        key: &Bytes,
        created: Option<i64>,
        op: Op,
        leader_deadline: LeaderDeadline,
    ) -> Result<(bool, pb::ResponseHeader), Status> {
        let compares = created.map(|revision| is_created(key, revision));
        let compares = compares.into_iter().collect();
        self.apply_if(caller, compares, op, leader_deadline).await
    }

    /// Deletes an entry that no local call waits on any more. If a call through another node has
    /// rewritten the key since, the entry is left to that call. If the key existed before, an
    /// earlier call may hold the lock with it, so it is deleted only while it has a predecessor.
    async fn abandon(
        &self,
        caller: &Caller,
        queue: &KeyRange,
        entry: &QueueEntry,
    ) -> Result<(), Status> {
        loop {
            let leader_deadline = LeaderDeadline::internal(&self.limits);
            let mut compares = vec![Compare {
                target: CompareTarget::Mod(entry.written),
                ..is_created(&entry.key, entry.created)
            }];
            let existed = entry.written > entry.created;
            if existed {
                let image = self.reader.linearizable(leader_deadline).await?;
                let is_unchanged = |kv: &SharedKeyValue| kv.mod_revision == entry.written;
                let predecessor = predecessor_of(&image, queue, entry);
                let Some(predecessor) =
                    predecessor.filter(|_| image.get(&entry.key).is_some_and(is_unchanged))
                else {
                    return Ok(());
                };
                compares.push(is_created(
                    &predecessor.shared_key(),
                    predecessor.create_revision,
                ));
            }
            let delete = Op::Delete(DeleteOp::new(KeyRange::key(entry.key.clone())));
            let (is_deleted, _) = self
                .apply_if(caller, compares, delete, leader_deadline)
                .await?;
            // Otherwise the predecessor has just left. Retry, because there may be another one.
            if is_deleted || !existed {
                return Ok(());
            }
        }
    }

    async fn apply_if(
        &self,
        caller: &Caller,
        compares: Vec<Compare>,
        op: Op,
        leader_deadline: LeaderDeadline,
    ) -> Result<(bool, pb::ResponseHeader), Status> {
        let txn = TxnOp {
            compares,
            success: vec![op],
            failure: Vec::new(),
        };
        let outcome = self
            .writer
            .submit(caller, Command::Txn(txn), leader_deadline)
            .await?;
        let CommandResponse::Txn(response) = outcome.response else {
            return Err(unexpected_response());
        };
        Ok((response.succeeded, self.headers.at(outcome.revision)))
    }

    /// Checks that the caller may read the queue.
    pub(crate) async fn check_read(
        &self,
        caller: &Caller,
        queue: &KeyRange,
        leader_deadline: LeaderDeadline,
    ) -> Result<(), Status> {
        let image = self.reader.linearizable(leader_deadline).await?;
        image.auth().check_read(caller, queue).map_err(auth_error)
    }

    async fn implicit_lease(
        &self,
        caller: &Caller,
        leader_deadline: LeaderDeadline,
    ) -> Result<i64, Status> {
        let grant = GrantOp {
            ttl: IMPLICIT_LEASE_TTL,
            ..GrantOp::default()
        };
        match self
            .writer
            .submit(caller, Command::Grant(grant), leader_deadline)
            .await?
            .response
        {
            CommandResponse::Grant(granted) => Ok(granted.id),
            _ => Err(unexpected_response()),
        }
    }

    /// Enqueues and returns a guard for the entry. The caller may be dropped while the write is in
    /// flight, so a separate task makes sure that the entry always gets a guard to delete it.
    async fn enqueue_guarded(
        &self,
        caller: Caller,
        request: WaitRequest,
        leader_deadline: LeaderDeadline,
    ) -> Result<WaitGuard, Status> {
        let (queues, queue) = (self.clone(), queue_range(&request.name));
        let joining = tokio::spawn(async move {
            let entry = queues.enqueue(&caller, request, leader_deadline).await?;
            queues.waiters.enter(&entry);
            Ok(WaitGuard {
                queues,
                caller,
                queue,
                entry,
                acquired: false,
            })
        });
        let joined = joining.await;
        joined
            .map_err(|_| Status::internal("skein: internal error while joining the wait queue"))?
    }

    /// Creates an entry at the end of the queue, or reuses the one that the lease already has.
    async fn enqueue(
        &self,
        caller: &Caller,
        request: WaitRequest,
        leader_deadline: LeaderDeadline,
    ) -> Result<QueueEntry, Status> {
        use pb::response_op::Response as Part;
        let WaitRequest { name, lease, value } = request;
        let suffix = entry_suffix(lease);
        let key = Bytes::from([&name[..], suffix.as_bytes()].concat());
        let put = PutOp {
            lease,
            ..PutOp::new(key.clone(), value.clone().unwrap_or_default())
        };
        // Rewrite an existing key, so that a late cleanup by an earlier call sees the change and
        // leaves it.
        let again = PutOp {
            ignore_value: value.is_none(),
            prev_kv: true,
            ..put.clone()
        };
        let txn = TxnOp {
            compares: vec![is_created(&key, 0)],
            success: vec![Op::Put(put)],
            failure: vec![Op::Put(again)],
        };
        let outcome = self
            .writer
            .submit(caller, Command::Txn(txn), leader_deadline)
            .await?;
        let (written, CommandResponse::Txn(response)) = (outcome.revision, outcome.response) else {
            return Err(unexpected_response());
        };
        let part = response.responses.into_iter().next();
        let Some(Part::ResponsePut(put)) = part.and_then(|part| part.response) else {
            return Err(unexpected_response());
        };
        Ok(QueueEntry {
            key,
            created: put.prev_kv.map_or(written, |kv| kv.create_revision),
            written,
            lease,
        })
    }
}

fn deletes(range: KeyRange) -> WatchFilter {
    WatchFilter {
        range,
        puts: false,
        deletes: true,
        prev_kv: false,
    }
}

fn is_created(key: &Bytes, revision: i64) -> Compare {
    Compare {
        range: KeyRange::key(key.clone()),
        result: CompareResult::Equal,
        target: CompareTarget::Create(revision),
    }
}
