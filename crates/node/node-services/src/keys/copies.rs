//! This node's copies of the documents that its Services have read, for reads without a quorum.
//!
//! Every response for a document passes through its copy, and is sent once that is on disk. So a
//! stale response is never older than an earlier one for the same URL, even after a reboot.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use node_base::blocking;
use node_base::options::NodeOptions;
use node_base::state::active_config::ActiveConfig;
use node_trust::secrets::data_keys::DataKeys;
use parking_lot::Mutex;
use proxy_config::compiled::ResourceName;
use store_server::{KeyRead, KeyTarget};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Response, header};

use super::followers::IDLE_MAX;
use super::saved::{Document, Record, Saved};
use crate::permission::{self, Candidate, LocalUser};

/// The copies of one Service. At these limits, a new one replaces only those that are no longer read.
/// Otherwise a Service that reads many prefixes in turn would write its file for each request.
const COPIES_MAX: usize = 16;
const COPY_BYTES_MAX: usize = 32 << 20;
/// Those, and the earlier versions that its clients have not finished reading.
const BUFFERED_BYTES_MAX: usize = 4 * COPY_BYTES_MAX;

/// How long a slow disk may delay a change.
const SAVE_WAIT: Duration = Duration::from_secs(1);
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The copies of all local Services. Clones share them.
#[derive(Clone)]
pub(crate) struct Copies(Arc<Shared>);

struct Shared {
    node: Candidate,
    active: watch::Receiver<Arc<ActiveConfig>>,
    saved: Saved,
    state: Mutex<State>,
    /// The number of changes so far, and how many of them the disk has had.
    changes: watch::Sender<u64>,
    written: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    services: BTreeMap<ResourceName, ServiceCopies>,
    /// The Services whose file is out of date.
    unsaved: BTreeSet<ResourceName>,
}

struct ServiceCopies {
    home: String,
    /// The most recently read is last.
    entries: Vec<Entry>,
    buffers: Arc<Buffers>,
    /// The number of its last change, and until when a response waits for that to be written.
    change: u64,
    save_deadline: Instant,
}

struct Entry {
    target: KeyTarget,
    document: Document,
    /// When a server last confirmed it. `None` if it is from disk.
    received: Option<Instant>,
}

/// Bounds the memory for one Service's documents.
struct Buffers {
    /// Held while a body arrives, so that its other readers share it.
    receiving: tokio::sync::Mutex<()>,
    bytes: Arc<Semaphore>,
}

struct Buffered {
    body: Bytes,
    _permit: OwnedSemaphorePermit,
}

/// How a document was read.
#[derive(Debug, Clone, Copy)]
pub(super) enum Origin {
    /// With a quorum, by a request that was sent at this time.
    Quorum(Instant),
    Stale,
}

/// Why a server's document is not passed on.
pub(super) enum Rejection {
    /// Another server may do better.
    Server(&'static str),
    /// The error for the client.
    Client(Status),
}

/// The place of one document's copy.
pub(super) struct Slot<'a> {
    copies: &'a Copies,
    service: &'a ResourceName,
    pub(super) read: &'a KeyRead,
    buffers: Arc<Buffers>,
}

impl Copies {
    pub(crate) fn new(
        options: &NodeOptions,
        active: watch::Receiver<Arc<ActiveConfig>>,
        keys: DataKeys,
    ) -> Self {
        Self(Arc::new(Shared {
            node: Candidate {
                name: options.name.clone(),
                labels: options.target().labels,
            },
            active,
            saved: Saved::new(&options.data_dir, keys),
            state: Mutex::default(),
            changes: watch::Sender::default(),
            written: watch::Sender::default(),
        }))
    }

    /// Reads the copies from disk. No request may precede this.
    pub(crate) async fn load(&self) {
        let saved = self.0.saved.clone();
        for (service, record) in blocking::run(move || saved.load()).await {
            let mut copies = ServiceCopies::new(record.home);
            for (target, document) in record.documents {
                copies.entries.push(Entry {
                    target,
                    document,
                    received: None,
                });
            }
            self.0.state.lock().services.insert(service, copies);
        }
    }

    /// Follows the config, and keeps the files up to date. Never returns.
    pub(crate) async fn run(&self) {
        let prune = async {
            let mut active = self.0.active.clone();
            active.mark_changed();
            while active.changed().await.is_ok() {
                // A node that has lost its config does not know yet what is gone.
                if active.borrow().mesh_id.is_some() {
                    let state = &mut *self.0.state.lock();
                    for service in Vec::from_iter(state.services.keys().cloned()) {
                        self.prune(state, &service);
                    }
                }
            }
        };
        tokio::join!(prune, self.save());
    }

    /// `None` unless `read` is of the Service's prefix, or of one below it.
    pub(super) fn slot<'a>(
        &'a self,
        service: &'a ResourceName,
        read: &'a KeyRead,
    ) -> Option<Slot<'a>> {
        let (state, key) = (&mut *self.0.state.lock(), &read.target.key);
        let home = self.prune(state, service)?;
        if !key.starts_with(&home) || !key.ends_with('/') {
            return None;
        }
        let copies = state.services.entry(service.clone());
        let buffers = Arc::clone(&copies.or_insert_with(|| ServiceCopies::new(home)).buffers);
        Some(Slot {
            copies: self,
            service,
            read,
            buffers,
        })
    }

    /// Drops the Service's copies unless it still has their prefix on this node. Returns its prefix.
    fn prune(&self, state: &mut State, service: &ResourceName) -> Option<String> {
        let config = Arc::clone(&self.0.active.borrow().compiled.config);
        let may_run = permission::check(&config, service, &self.0.node, &LocalUser::root()).is_ok();
        let home = config.services.get(service).filter(|_| may_run);
        let home = home.and_then(|it| Some(it.keys.as_ref()?.prefix.clone()));
        if (state.services.get(service)).is_some_and(|it| Some(&it.home) != home.as_ref()) {
            state.services.remove(service);
            self.mark_unsaved(state, service);
        }
        home
    }

    fn mark_unsaved(&self, state: &mut State, service: &ResourceName) {
        state.unsaved.insert(service.clone());
        self.0.changes.send_modify(|count| *count += 1);
        if let Some(copies) = state.services.get_mut(service) {
            copies.change = *self.0.changes.borrow();
            copies.save_deadline = Instant::now() + SAVE_WAIT;
        }
    }

    async fn save(&self) {
        let (mut changes, mut key_changes) =
            (self.0.changes.subscribe(), self.0.saved.keys.changes());
        let mut is_failing = false;
        loop {
            let (count, saved) = (*changes.borrow_and_update(), self.0.saved.clone());
            let records = self.0.state.lock().take_unsaved();
            let write = move || {
                let failure = |(service, record): (ResourceName, Option<Record>)| {
                    Some((saved.save(&service, record.as_ref()).err()?, service))
                };
                Vec::from_iter(records.into_iter().filter_map(failure))
            };
            let failures = blocking::run(write).await;
            self.0.written.send_replace(count);
            if let (Some((error, service)), false) = (failures.first(), is_failing) {
                tracing::error!(%service, %error, "failed to save the copy of a service's keys");
            }
            is_failing = !failures.is_empty();
            let failed = failures.into_iter().map(|(_, service)| service);
            self.0.state.lock().unsaved.extend(failed);
            tokio::select! {
                _ = changes.changed() => {}
                Ok(()) = key_changes.changed() => {
                    let state = &mut *self.0.state.lock();
                    state.unsaved.extend(state.services.keys().cloned());
                }
                () = sleep(SAVE_RETRY_INTERVAL), if is_failing => {}
            }
        }
    }
}

impl State {
    fn take_unsaved(&mut self) -> Vec<(ResourceName, Option<Record>)> {
        let record = |copies: &ServiceCopies| Record {
            home: copies.home.clone(),
            documents: Vec::from_iter(
                copies
                    .entries
                    .iter()
                    .map(|it| (it.target.clone(), it.document.clone())),
            ),
        };
        let with_record = |service| {
            let copies = self
                .services
                .get(&service)
                .filter(|it| !it.entries.is_empty());
            (service, copies.map(record))
        };
        Vec::from_iter(
            std::mem::take(&mut self.unsaved)
                .into_iter()
                .map(with_record),
        )
    }
}

impl Slot<'_> {
    pub(super) fn get(&self) -> Option<Document> {
        self.with(|copies| Some(copies.find(&self.read.target)?.document.clone()))
    }

    /// The response from the copy, when no server has anything newer.
    pub(super) fn respond_stale(&self) -> Option<Response<Body>> {
        self.get()
            .map(|it| self.read.respond(it.tag, it.body, true))
    }

    pub(super) fn remove(&self) {
        self.change(|copies| {
            let count = copies.entries.len();
            copies.entries.retain(|it| it.target != self.read.target);
            copies.entries.len() < count
        });
    }

    /// Takes the document from a 200, or `known` for a 304, and returns it once it is saved.
    pub(super) async fn receive(
        &self,
        response: Response<Body>,
        known: Option<Document>,
        origin: Origin,
    ) -> Result<Document, Rejection> {
        let revision = KeyRead::revision(&response);
        let (mut head, mut body) = response.into_parts();
        let tag =
            (head.headers.remove(header::ETAG)).ok_or(Rejection::Server("it sent no ETag"))?;
        let mut document = known.filter(|it| it.tag == tag);
        let mut receiving = None;
        if document.is_none() {
            receiving = Some(self.buffers.receiving.lock().await);
            document = self.get().filter(|it| it.tag == tag);
        }
        let bytes = match document {
            Some(document) => document.body,
            None => self.buffers.collect(std::mem::take(&mut body)).await?,
        };
        let document = Document {
            tag,
            body: bytes,
            revision,
        };
        let is_older =
            self.with(|it| Some(!it.find(&self.read.target)?.gives_way(revision, origin)));
        self.change(|it| it.offer(&self.read.target, document.clone(), origin));
        drop(receiving);
        // A reset for each reader of a change would look like an attack to the server.
        while let Some(Ok(_)) = body.frame().await {}
        if is_older == Some(true) && matches!(origin, Origin::Stale) {
            return Err(Rejection::Server(
                "its keys are older than this node's copy",
            ));
        }
        if let Some((change, deadline)) = self.with(|it| Some((it.change, it.save_deadline))) {
            let mut written = self.copies.0.written.subscribe();
            drop(timeout_at(deadline, written.wait_for(|it| *it >= change)).await);
        }
        Ok(document)
    }

    /// `None` also if the Service has lost the prefix since the request began.
    fn with<T>(&self, work: impl FnOnce(&mut ServiceCopies) -> Option<T>) -> Option<T> {
        let mut state = self.copies.0.state.lock();
        let copies = state.services.get_mut(self.service);
        work(copies.filter(|it| Arc::ptr_eq(&it.buffers, &self.buffers))?)
    }

    /// `edit` returns whether the file must change.
    fn change(&self, edit: impl FnOnce(&mut ServiceCopies) -> bool) {
        if self.with(|it| Some(edit(it))) == Some(true) {
            (self.copies).mark_unsaved(&mut self.copies.0.state.lock(), self.service);
        }
    }
}

impl ServiceCopies {
    fn new(home: String) -> Self {
        Self {
            home,
            entries: Vec::new(),
            buffers: Arc::new(Buffers {
                receiving: tokio::sync::Mutex::default(),
                bytes: Arc::new(Semaphore::new(BUFFERED_BYTES_MAX)),
            }),
            change: 0,
            save_deadline: Instant::now(),
        }
    }

    fn find(&self, target: &KeyTarget) -> Option<&Entry> {
        self.entries.iter().find(|it| it.target == *target)
    }

    /// Keeps `document` unless the copy is newer. Returns whether the file must change.
    fn offer(&mut self, target: &KeyTarget, document: Document, origin: Origin) -> bool {
        let copy = self.find(target);
        if copy.is_some_and(|it| !it.gives_way(document.revision, origin)) {
            return false;
        }
        // The revision alone is worth a write only when it has gone back.
        let is_same = copy
            .map(|it| &it.document)
            .is_some_and(|it| it.tag == document.tag && it.revision <= document.revision);
        let had_copy = copy.is_some();
        self.entries.retain(|it| it.target != *target);
        // The whole document is what an application starts from.
        let is_whole = |target: &KeyTarget| target.key == self.home;
        let may_drop = |it: &Entry| match is_whole(&it.target).cmp(&is_whole(target)) {
            Ordering::Less => true,
            Ordering::Equal => it.received.is_none_or(|it| it.elapsed() >= IDLE_MAX),
            Ordering::Greater => false,
        };
        if !has_capacity(self.entries.iter().filter(|it| !may_drop(it)), &document) {
            return had_copy;
        }
        while !has_capacity(self.entries.iter(), &document) {
            let index = self.entries.iter().position(may_drop);
            self.entries.remove(index.expect("the others leave space"));
        }
        self.entries.push(Entry {
            target: target.clone(),
            document,
            received: Some(Instant::now()),
        });
        !is_same
    }
}

fn has_capacity<'a>(entries: impl Iterator<Item = &'a Entry> + Clone, new: &Document) -> bool {
    let bytes: usize = entries.clone().map(|it| it.document.body.len()).sum();
    entries.count() < COPIES_MAX && bytes + new.body.len() <= COPY_BYTES_MAX
}

impl Entry {
    /// Whether a document of this revision is at least as new. A read with a quorum that began later
    /// always is, which covers a restore to an earlier revision.
    fn gives_way(&self, revision: Option<i64>, origin: Origin) -> bool {
        let is_newer = revision
            .zip(self.document.revision)
            .map(|(new, old)| new >= old);
        match origin {
            Origin::Quorum(sent) => Some(sent) >= self.received || is_newer != Some(false),
            Origin::Stale => is_newer == Some(true),
        }
    }
}

impl Buffers {
    async fn collect(&self, body: Body) -> Result<Bytes, Rejection> {
        let body = body.collect().await;
        let body = body
            .map_err(|_| Rejection::Server("its response broke off"))?
            .to_bytes();
        // A slice of the connection's buffer would keep all of that.
        let body = Bytes::copy_from_slice(&body);
        let permits = u32::try_from(body.len().min(COPY_BYTES_MAX)).expect("the limit is small");
        let _permit = Arc::clone(&self.bytes)
            .try_acquire_many_owned(permits)
            .map_err(|_| {
                Rejection::Client(Status::resource_exhausted(
                    "skein: this service has too many unread responses; read or close them",
                ))
            })?;
        Ok(Bytes::from_owner(Buffered { body, _permit }))
    }
}

impl AsRef<[u8]> for Buffered {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

#[cfg(test)]
mod tests;
