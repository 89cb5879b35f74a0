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
    PutOp, Row, TxnOp,
};
use tonic::{Request, Status};

use crate::limits::Limits;
use crate::read::Reads;
use crate::request::deadline::Patience;
use crate::request::header::Headers;
use crate::request::response::{Answer, auth_error, misfit};
use crate::watch::{Wants, WatchHub};
use crate::write::Writes;

/// The time to live, in seconds, of the lease of a caller who named none; as in etcd.
const OWN_LEASE_TTL: i64 = 60;

/// The lines of this mesh. A clone is another handle.
#[derive(Clone)]
pub(crate) struct Turns {
    pub(crate) writes: Writes,
    pub(crate) reads: Reads,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) headers: Headers,
    pub(crate) limits: Limits,
    pub(crate) calls: Calls,
}

/// What a caller asks for.
#[derive(Debug, Clone)]
pub(crate) struct Asked {
    /// Of the line.
    pub(crate) name: Bytes,
    /// What the place hangs on; 0: one that is made for it.
    pub(crate) lease: i64,
    /// What the key of the place says. `None`: nothing, or what somebody wrote there.
    pub(crate) value: Option<Bytes>,
}

/// A place in a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) key: Bytes,
    /// The revision that created the key: who comes first has the least.
    pub(crate) created: i64,
    /// The revision by which this call wrote the key. Greater than `created` if the place was there before.
    taken: i64,
    pub(crate) lease: i64,
}

/// The calls of this node that wait at each place, by its key.
#[derive(Clone, Default)]
pub(crate) struct Calls(Arc<Mutex<HashMap<Bytes, Waiting>>>);

struct Waiting {
    calls: usize,
    /// One of them had the turn.
    had_turn: bool,
    /// As the last of them took it.
    place: Place,
}

impl Calls {
    fn enter(&self, place: &Place) {
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let waiting = places.entry(place.key.clone()).or_insert(Waiting {
            calls: 0,
            had_turn: false,
            place: place.clone(),
        });
        waiting.calls += 1;
        if waiting.place.taken < place.taken {
            waiting.place = place.clone();
        }
    }

    /// The place, if nobody is left who waits there, and nobody had the turn.
    fn leave(&self, key: &Bytes, had_turn: bool) -> Option<Place> {
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Entry::Occupied(mut waiting) = places.entry(key.clone()) else {
            return None;
        };
        let left = waiting.get_mut();
        left.calls -= 1;
        left.had_turn |= had_turn;
        if left.calls > 0 {
            return None;
        }
        let left = waiting.remove();
        (!left.had_turn).then_some(left.place)
    }
}

/// A call that waits at a place. The last one gives it up if it stops to wait for the turn.
struct Held {
    turns: Turns,
    caller: Caller,
    line: KeyRange,
    place: Place,
    had_turn: bool,
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(place) = self.turns.calls.leave(&self.place.key, self.had_turn) {
            let (turns, caller) = (self.turns.clone(), self.caller.clone());
            let line = self.line.clone();
            // Should it fail, the end of the lease frees the place.
            tokio::spawn(async move { turns.give_up(&caller, &line, &place).await });
        }
    }
}

/// All keys of the line `name`.
pub(crate) fn line(name: &Bytes) -> KeyRange {
    KeyRange::prefix([&name[..], b"/"].concat())
}

/// The row whose key was created first: its owner has the turn.
pub(crate) fn first<'a>(image: &'a Image, line: &KeyRange) -> Option<&'a Row> {
    image.live(line).min_by_key(|row| row.create_revision)
}

/// Whom a place is next behind, if it has not the turn.
fn before<'a>(image: &'a Image, line: &KeyRange, place: &Place) -> Option<&'a Row> {
    let earlier = image.live(line);
    let earlier = earlier.filter(|row| row.create_revision < place.created);
    earlier.max_by_key(|row| row.create_revision)
}

impl Turns {
    pub(crate) fn patience<T>(&self, request: &Request<T>) -> Patience {
        Patience::of(request.metadata(), &self.limits)
    }

    /// Waits in line until it is the caller's turn; tells its place and the header of the answer.
    pub(crate) async fn take_turn(
        &self,
        caller: &Caller,
        asked: Asked,
        patience: Patience,
    ) -> Result<(Place, pb::ResponseHeader), Status> {
        // To wait for others is to know of them.
        let line = line(&asked.name);
        self.check_read(caller, &line, patience).await?;
        let lease = match asked.lease {
            0 => self.own_lease(caller, patience).await?,
            lease => lease,
        };
        let asked = Asked { lease, ..asked };
        let mut held = self.hold(caller.clone(), asked, patience).await?;
        let place = held.place.clone();
        // From here on this node's images have the place.
        self.reads.linearizable(patience).await?;
        loop {
            let image = self.hub.image();
            let Some(predecessor) = before(&image, &line, &place) else {
                break;
            };
            let wants = deletes(KeyRange::key(predecessor.key.clone()));
            self.hub.wait_after(&wants, image.revision()).await?;
        }
        // The lease may have ended meanwhile, and the place with it.
        let image = self.reads.linearizable(Patience::own(&self.limits)).await?;
        held.had_turn = true;
        let holds = |row: &Row| row.create_revision == place.created;
        if !image.get(&place.key).is_some_and(holds) {
            return Err(Status::unknown("mutex: session is expired"));
        }
        Ok((place, self.headers.at(image.revision())))
    }

    /// Deletes the key of a place, if it was created by `created`, when that is given.
    pub(crate) async fn leave(
        &self,
        caller: &Caller,
        key: &Bytes,
        created: Option<i64>,
    ) -> Result<(bool, pb::ResponseHeader), Status> {
        let delete = Op::Delete(DeleteOp::new(KeyRange::key(key.clone())));
        let patience = Patience::own(&self.limits);
        self.change(caller, key, created, delete, patience).await
    }

    /// Does `op` if `key` was created by `created`, when that is given; tells whether it was.
    pub(crate) async fn change(
        &self,
        caller: &Caller,
        key: &Bytes,
        created: Option<i64>,
        op: Op,
        patience: Patience,
    ) -> Result<(bool, pb::ResponseHeader), Status> {
        let compares = created.map(|revision| is_created(key, revision));
        let compares = compares.into_iter().collect();
        self.change_if(caller, compares, op, patience).await
    }

    /// Deletes a place that nobody waits at any more. One that was taken again since then, through another node, is
    /// left to the call that did. One that was there before may have the turn, by a call that ended well: it stays
    /// unless somebody is before it.
    async fn give_up(&self, caller: &Caller, line: &KeyRange, place: &Place) -> Result<(), Status> {
        loop {
            let patience = Patience::own(&self.limits);
            let mut compares = vec![Compare {
                target: CompareTarget::Mod(place.taken),
                ..is_created(&place.key, place.created)
            }];
            let was_there = place.taken > place.created;
            if was_there {
                let image = self.reads.linearizable(patience).await?;
                let stands = |row: &Row| row.mod_revision == place.taken;
                let before = before(&image, line, place);
                let Some(before) = before.filter(|_| image.get(&place.key).is_some_and(stands))
                else {
                    return Ok(());
                };
                compares.push(is_created(&before.key, before.create_revision));
            }
            let delete = Op::Delete(DeleteOp::new(KeyRange::key(place.key.clone())));
            let (is_gone, _) = self.change_if(caller, compares, delete, patience).await?;
            // Else the one before it left just now, and another one may be there.
            if is_gone || !was_there {
                return Ok(());
            }
        }
    }

    async fn change_if(
        &self,
        caller: &Caller,
        compares: Vec<Compare>,
        op: Op,
        patience: Patience,
    ) -> Result<(bool, pb::ResponseHeader), Status> {
        let txn = TxnOp {
            compares,
            success: vec![op],
            failure: Vec::new(),
        };
        let written = self
            .writes
            .submit(caller, Command::Txn(txn), patience)
            .await?;
        let Answer::Txn(answer) = written.answer else {
            return Err(misfit());
        };
        Ok((answer.succeeded, self.headers.at(written.revision)))
    }

    /// Whether the caller may see who is in a line.
    pub(crate) async fn check_read(
        &self,
        caller: &Caller,
        line: &KeyRange,
        patience: Patience,
    ) -> Result<(), Status> {
        let image = self.reads.linearizable(patience).await?;
        image.auth().check_read(caller, line).map_err(auth_error)
    }

    async fn own_lease(&self, caller: &Caller, patience: Patience) -> Result<i64, Status> {
        let grant = GrantOp {
            ttl: OWN_LEASE_TTL,
            ..GrantOp::default()
        };
        match self
            .writes
            .submit(caller, Command::Grant(grant), patience)
            .await?
            .answer
        {
            Answer::Grant(granted) => Ok(granted.id),
            _ => Err(misfit()),
        }
    }

    /// Gets a place that is given up unless its owner waits for the turn. The caller may go away
    /// while the place is on its way, so a task of its own sees to that it comes into hands that
    /// give it up.
    async fn hold(&self, caller: Caller, asked: Asked, patience: Patience) -> Result<Held, Status> {
        let (turns, line) = (self.clone(), line(&asked.name));
        let joining = tokio::spawn(async move {
            let place = turns.join(&caller, asked, patience).await?;
            turns.calls.enter(&place);
            Ok(Held {
                turns,
                caller,
                line,
                place,
                had_turn: false,
            })
        });
        let joined = joining.await;
        joined.map_err(|_| Status::internal("skein: this node failed while it got a place"))?
    }

    /// Gets a place: a new one at the end, or the one that the lease has already.
    async fn join(
        &self,
        caller: &Caller,
        asked: Asked,
        patience: Patience,
    ) -> Result<Place, Status> {
        use pb::response_op::Response as Part;
        let Asked { name, lease, value } = asked;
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
        let written = self
            .writes
            .submit(caller, Command::Txn(txn), patience)
            .await?;
        let (taken, Answer::Txn(answer)) = (written.revision, written.answer) else {
            return Err(misfit());
        };
        let part = answer.responses.into_iter().next();
        let Some(Part::ResponsePut(put)) = part.and_then(|part| part.response) else {
            return Err(misfit());
        };
        Ok(Place {
            key,
            created: put.prev_kv.map_or(taken, |row| row.create_revision),
            taken,
            lease,
        })
    }
}

fn deletes(range: KeyRange) -> Wants {
    Wants {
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
