//! GET and HEAD, which can wait for a change.
//!
//! A waiting request is only woken by the watch hub, and then compares tags on the newest image.
//! So it needs no history, and a client that repeats it misses no final state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderValue, Response, StatusCode, header};
use rpc::{HeldMemory, Reservation};
use store_api::errors;
use store_api::etcdserverpb::RangeRequest;
use store_mvcc::Caller;
use store_raft::Member;
use tokio::time::{Instant, sleep_until};
use tonic::body::Body;
use tonic::{Code, Status};

use super::cache::{Cache, Entry, Rendering, Selection, SharedBody};
use super::error::{Refusal, explain_denial, key_error, refusal_of, refuse};
use super::request::{KeyQuery, is_forced, range_of};
use super::slashes;
use super::tag::Tags;
use crate::auth::authorizer::{Authorizer, Login};
use crate::corruption;
use crate::document::failures::FailedReads;
use crate::gateway::error::full_response;
use crate::gateway::renderings::Renderings;
use crate::limits::{KEY_WAITER_BYTES, Limits};
use crate::methods::MethodPolicy;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::response::auth_error;
use crate::watch::batch::WatchFilter;
use crate::watch::hub::WatchHub;
use crate::write::quota::SERVICE_USER_PREFIX;

pub(super) const STALE: &str = "skein-stale";
/// With it, a node orders the responses of different servers.
pub(super) const REVISION: &str = "skein-revision";
/// A read is counted as this method, and is blocked like it by corruption.
pub(super) const RANGE_PATH: &str = "/etcdserverpb.KV/Range";

/// Serves reads.
pub(crate) struct KeyReader {
    pub(super) authorizer: Authorizer,
    pub(super) reader: Reader,
    pub(super) limits: Limits,
    pub(in crate::gateway) renderings: Renderings,
    hub: Arc<WatchHub>,
    cache: Cache,
    failures: FailedReads,
}

/// An authenticated read.
pub(super) struct Read {
    login: Login,
    entry: Arc<Entry>,
    query: KeyQuery,
    known: Option<Tags>,
    is_forced: bool,
    leader_deadline: LeaderDeadline,
    _memory: HeldMemory,
}

impl Read {
    /// Whether it follows the keys or is a Service's, which is not how a person browses.
    fn is_of_program(&self) -> bool {
        self.known.is_some()
            || !self.query.wait.is_zero()
            || matches!(&self.login.caller, Caller::User { name, .. } if name.starts_with(SERVICE_USER_PREFIX))
    }
}

/// The keys at one revision.
struct Current {
    revision: i64,
    rendering: Arc<Rendering>,
    reservation: Option<Reservation>,
}

impl KeyReader {
    pub(crate) fn new(
        authorizer: Authorizer,
        reader: Reader,
        hub: Arc<WatchHub>,
        limits: Limits,
        failures: FailedReads,
    ) -> Self {
        Self {
            authorizer,
            reader,
            limits,
            hub,
            renderings: Renderings::default(),
            cache: Cache::default(),
            failures,
        }
    }

    /// Whether a member advertises its client port under this name.
    pub(super) fn is_member(&self, host: &str) -> bool {
        let status = self.authorizer.store().status();
        let is_named = |member: &Member| {
            let address = member.client_addr.rsplit("://").next().unwrap_or_default();
            Authority::try_from(address).is_ok_and(|it| it.host().eq_ignore_ascii_case(host))
        };
        status.voters.iter().chain(&*status.learners).any(is_named)
    }

    pub(super) fn prepare(
        &self,
        head: &Parts,
        login: Login,
        key: Bytes,
        query: KeyQuery,
        known: Option<Tags>,
    ) -> Read {
        let tags = head.headers.get_all(header::IF_NONE_MATCH).into_iter();
        let bytes = KEY_WAITER_BYTES + key.len() + tags.map(HeaderValue::len).sum::<usize>();
        let encoding = query.encoding;
        Read {
            login,
            entry: self.cache.entry(Selection { key, encoding }),
            query,
            known,
            is_forced: is_forced(&head.headers),
            leader_deadline: LeaderDeadline::of_headers(&head.headers, &self.limits),
            _memory: HeldMemory::charge(bytes),
        }
    }

    /// Adds the time that the request spends waiting for a change to `waited`.
    pub(super) async fn serve(
        &self,
        read: &Read,
        waited: &mut Duration,
    ) -> Result<Response<Body>, Status> {
        self.read_or_wait(read, waited).await.map_err(|status| {
            let Selection { key, encoding } = &read.entry.selection;
            if let Some(Refusal::Document(defect)) = refusal_of(&status) {
                (self.failures).record(key, *encoding, defect, read.is_of_program());
            }
            explain_denial(status, &read.login.caller, "read", key)
        })
    }

    async fn read_or_wait(
        &self,
        read: &Read,
        waited: &mut Duration,
    ) -> Result<Response<Body>, Status> {
        let end = Instant::now() + read.query.wait;
        let mut is_stale = Box::pin(self.catch_up(read, read.leader_deadline)).await?;
        let mut is_final = read.query.wait.is_zero();
        let (mut auth_versions, mut leaderless) = (self.hub.auth_versions(), self.hub.leaderless());
        let mut json_prefixes = self.hub.json_prefixes();
        let filter = WatchFilter {
            range: read.entry.range.clone(),
            puts: true,
            deletes: true,
            prev_kv: false,
        };
        loop {
            let current = Box::pin(self.current(read)).await?;
            let (revision, tag) = (current.revision, &current.rendering.tag);
            let is_known = (read.known.as_ref()).is_some_and(|it| it.matches(tag));
            if is_final || !is_known {
                return Ok(respond(current, is_known, is_stale));
            }
            drop(current);
            let (_counted, began) = (self.hub.count_watcher(), Instant::now());
            let woken = tokio::select! {
                biased;
                () = sleep_until(end) => Ok(true),
                woken = self.hub.wait_after(&filter, revision) => woken.map(|()| false),
                Ok(()) = auth_versions.changed() => Ok(false),
                Ok(()) = json_prefixes.changed() => Ok(false),
                // The client may find the change on another server.
                true = async { leaderless.wait_for(|it| *it).await.is_ok() }, if !is_stale => Ok(true),
                refusal = rpc::wait_until_refused() => Err(refusal),
            };
            *waited += began.elapsed();
            is_final = woken?;
            // This server's silence does not show that nothing has changed.
            if is_final || is_stale {
                let deadline = LeaderDeadline::internal(&self.limits);
                is_stale = Box::pin(self.catch_up(read, deadline)).await?;
            }
        }
    }

    /// Waits until this server has every acknowledged write. Returns true if it cannot, and the
    /// request allows that.
    async fn catch_up(&self, read: &Read, deadline: LeaderDeadline) -> Result<bool, Status> {
        let is_leaderless = *self.hub.leaderless().borrow();
        let result = match is_leaderless {
            true => Err(errors::no_leader()),
            false => self.reader.read(deadline, |_| ()).await,
        };
        match result {
            Err(status) if read.query.allows_stale && status.code() == Code::Unavailable => {
                Ok(true)
            }
            result => result.map(|()| false),
        }
    }

    /// The newest state of the keys, if the caller may read that. A request keeps a large rendering
    /// only once it has a reservation.
    async fn current(&self, read: &Read) -> Result<Current, Status> {
        let (store, entry) = (self.authorizer.store(), &read.entry);
        let (mut reservation, mut has_reserved) = (None, false);
        loop {
            let mut locked = entry.latest.lock().await;
            // In this order, an image from before a repair is never paired with a later epoch.
            let epoch = *self.hub.epochs().borrow();
            let (revision, latest) = {
                let image = store.image();
                corruption::check_method(store, MethodPolicy::at(RANGE_PATH))?;
                if self.hub.is_suspended() {
                    return Err(errors::stopped());
                }
                let authorized = image.auth().check_read(&read.login.caller, &entry.range);
                authorized.map_err(auth_error)?;
                if !read.is_forced {
                    slashes::check(&image, &read.login.caller, &entry.selection.key)?;
                }
                (image.revision(), entry.refresh(&mut locked, &image, epoch)?)
            };
            if read.known.is_some() {
                // A 304 needs no reservation. The entry keeps one rendering for all that wait.
                let _permit = self.renderings.admit(latest.unrendered_bytes()).await;
                entry.render(latest)?;
            }
            let bytes = latest.response_bytes(read.known.as_ref());
            if has_reserved || bytes < rpc::RESERVED_BYTES_MIN {
                let _permit = self.renderings.admit(latest.unrendered_bytes()).await;
                let rendering = entry.render(latest)?;
                return Ok(Current {
                    revision,
                    rendering,
                    reservation,
                });
            }
            // Other clients may read these keys meanwhile, and the keys may change.
            drop(locked);
            (reservation, has_reserved) = (rpc::reserve_or_refuse(bytes).await?, true);
        }
    }
}

fn respond(current: Current, is_known: bool, is_stale: bool) -> Response<Body> {
    let rendering = current.rendering;
    let tag = rendering.tag.clone();
    let response = (!is_known).then(|| match rendering.content_type {
        None => key_error(&refuse(Refusal::Missing)),
        Some(content_type) => {
            let body = SharedBody(rendering);
            let body = match current.reservation {
                Some(reservation) => reservation.attach(body),
                None => rpc::tracked(Bytes::from_owner(body)),
            };
            full_response(StatusCode::OK, content_type, body)
        }
    });
    let mut response = tagged(response, tag, is_stale);
    response
        .headers_mut()
        .insert(REVISION, current.revision.into());
    response
}

/// Completes `response`, or else a 304.
pub(super) fn tagged(
    response: Option<Response<Body>>,
    tag: HeaderValue,
    is_stale: bool,
) -> Response<Body> {
    let mut response = response.unwrap_or_else(|| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    });
    let headers = response.headers_mut();
    headers.insert(header::ETAG, tag);
    if is_stale {
        headers.insert(STALE, HeaderValue::from_static("true"));
    }
    response
}

pub(super) fn range_request(key: Bytes) -> RangeRequest {
    let (key, range_end) = range_of(key).to_etcd();
    RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
    }
}
