//! Taking turns: what locks and elections have in common.
//!
//! Owns etcd's algorithm, so that its clients' own locks and these ones exclude each other: each
//! who waits has a key `NAME/LEASE-IN-HEX` on its lease, and the one whose key was created first
//! has the turn. Everybody waits for its predecessor only, so one end wakes one waiter.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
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
use crate::watch::{WatchFilter, WatchHub};
use crate::write::Writer;

/// The time to live, in seconds, of the lease of a caller who named none; as in etcd.
const IMPLICIT_LEASE_TTL: i64 = 60;

/// The lines of this mesh. A clone is another handle.
#[derive(Clone)]
pub(crate) struct WaitQueues {
    pub(crate) writer: Writer,
    pub(crate) reader: Reader,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) headers: HeaderBuilder,
    pub(crate) limits: Limits,
    pub(crate) waiters: LocalWaiters,
}

/// What a caller asks for.
#[derive(Debug, Clone)]
pub(crate) struct WaitRequest {
    /// Of the line.
    pub(crate) name: Bytes,
    /// What the place hangs on; 0: one that is made for it.
    pub(crate) lease: i64,
    /// What the key of the place says. `None`: nothing, or what somebody wrote there.
    pub(crate) value: Option<Bytes>,
}

/// A place in a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct QueueEntry {
    pub(crate) key: Bytes,
    /// The revision that created the key: who comes first has the least.
    pub(crate) created: i64,
    /// The revision by which this call wrote the key. Greater than `created` if the place was there before.
    written: i64,
    pub(crate) lease: i64,
}

/// The calls of this node that wait at each place, by its key.
#[derive(Clone, Default)]
pub(crate) struct LocalWaiters(Arc<Mutex<HashMap<Bytes, Waiters>>>);

struct Waiters {
    calls: usize,
    /// One of them had the turn.
    acquired: bool,
    /// As the last of them took it.
    entry: QueueEntry,
}

impl LocalWaiters {
    fn enter(&self, entry: &QueueEntry) {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// The place, if nobody is left who waits there, and nobody had the turn.
    fn leave(&self, key: &Bytes, acquired: bool) -> Option<QueueEntry> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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

/// A call that waits at a place. The last one gives it up if it stops to wait for the turn.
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
            // Should it fail, the end of the lease frees the place.
            tokio::spawn(async move { queues.abandon(&caller, &queue, &entry).await });
        }
    }
}

/// All keys of the line `name`.
pub(crate) fn queue_range(name: &Bytes) -> KeyRange {
    KeyRange::prefix([&name[..], b"/"].concat())
}

/// The row whose key was created first: its owner has the turn.
pub(crate) fn holder<'a>(image: &'a Image, queue: &KeyRange) -> Option<&'a SharedKeyValue> {
    image.live(queue).min_by_key(|kv| kv.create_revision)
}

/// Whom a place is next behind, if it has not the turn.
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

    /// Waits in line until it is the caller's turn; tells its place and the header of the answer.
    pub(crate) async fn acquire(
        &self,
        caller: &Caller,
        request: WaitRequest,
        leader_deadline: LeaderDeadline,
    ) -> Result<(QueueEntry, pb::ResponseHeader), Status> {
        // To wait for others is to know of them.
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
        // From here on this node's images have the place.
        self.reader.linearizable(leader_deadline).await?;
        loop {
            let image = self.hub.image();
            let Some(predecessor) = predecessor_of(&image, &queue, &entry) else {
                break;
            };
            let filter = deletes(KeyRange::key(predecessor.key.clone()));
            self.hub.wait_after(&filter, image.revision()).await?;
        }
        // The lease may have ended meanwhile, and the place with it.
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

    /// Deletes the key of a place, if it was created by `created`, when that is given.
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

    /// Does `op` if `key` was created by `created`, when that is given; tells whether it was.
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

    /// Deletes a place that nobody waits at any more. One that was taken again since then, through another node, is
    /// left to the call that did. One that was there before may have the turn, by a call that ended well: it stays
    /// unless somebody is before it.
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
                compares.push(is_created(&predecessor.key, predecessor.create_revision));
            }
            let delete = Op::Delete(DeleteOp::new(KeyRange::key(entry.key.clone())));
            let (is_deleted, _) = self
                .apply_if(caller, compares, delete, leader_deadline)
                .await?;
            // Else the one before it left just now, and another one may be there.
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

    /// Whether the caller may see who is in a line.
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

    /// Gets a place that is given up unless its owner waits for the turn. The caller may go away
    /// while the place is on its way, so a task of its own sees to that it comes into hands that
    /// give it up.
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
        joined.map_err(|_| Status::internal("skein: this node failed while it got a place"))?
    }

    /// Gets a place: a new one at the end, or the one that the lease has already.
    async fn enqueue(
        &self,
        caller: &Caller,
        request: WaitRequest,
        leader_deadline: LeaderDeadline,
    ) -> Result<QueueEntry, Status> {
        use pb::response_op::Response as Part;
        let WaitRequest { name, lease, value } = request;
        let key = Bytes::from([&name[..], b"/", format!("{lease:x}").as_bytes()].concat());
        let put = PutOp {
            lease,
            ..PutOp::new(key.clone(), value.clone().unwrap_or_default())
        };
        // Whoever took the place before sees by this that it is not theirs to give up any more, however late they come.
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
