//! Fails over a service's request for keys over HTTP, so that the application needs no retry.
//!
//! A read is repeated on the next server, with what is left of its wait. A write whose response is
//! lost is first settled by its id (see [`store_api::write_id`]), and sent again only if that
//! cancelled it. A read of a document also passes through the node's [copy](super::copies).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::maybe_done;
use http_body_util::{BodyExt as _, Full, Limited};
use lifecycle::Backoff;
use mesh_link::{Connection, RelayedCall, Session};
use rpc::Call;
use store_api::errors;
use store_api::verdict::{PROPOSED_KEY, Proposed};
use store_api::write_id::{ID_KEY, WriteId};
use store_server::{JSON_BYTES_MAX, KeyQuery, KeyRead, check_browser, key_error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderValue, Method, Response, StatusCode, Uri, header};
use tonic::{Code, Status};

use super::copies::{Origin, Rejection, Slot};
use super::followers::Follower;
use super::relay::{CONNECT_TIMEOUT, Relay, SILENCE_MAX, lost, unreachable};

/// How long a request looks for a server with a quorum.
const FAILOVER_MAX: Duration = Duration::from_secs(10);
/// The pause between two rounds over the servers.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// How long a read waits at a server without a quorum, before the others are tried again.
const STALE_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long silent servers delay a read that the node's copy can serve.
const COPY_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a read's first server has to respond, before it is probed.
const PROBE_DELAY: Duration = Duration::from_millis(100);

const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const ERROR_BYTES_MAX: usize = RelayedCall::PERMIT_BYTES;
const CANCELLED_HEADER: &str = "skein-write-cancelled";

/// Responds to `call`, whose path is that of a key or prefix.
pub(crate) async fn forward(relay: &Relay, call: Call) -> Response<Body> {
    let (head, body) = call.into_parts();
    let follower = relay
        .follower
        .as_ref()
        .filter(|_| head.method == Method::GET);
    let read = KeyRead::parse(&head);
    if let (Some(follower), Some(read)) = (follower, &read) {
        follower.requested(read, std::time::Instant::now());
    }
    let slot = (read.as_ref()).and_then(|it| relay.copies.slot(&relay.service, it));
    let response = match Request::admit(relay, slot.as_ref(), Call::from_parts(head, body)).await {
        Ok(request) => {
            let response = Box::pin(request.run()).await;
            let is_denied = response.status() == StatusCode::FORBIDDEN;
            slot.filter(|_| is_denied).inspect(Slot::remove);
            response
        }
        Err(status) => slot
            .filter(|it| it.read.query.allows_stale && status.code() == Code::Unavailable)
            .and_then(|it| it.respond_stale())
            .unwrap_or_else(|| key_error(&Proposed::No.mark(status))),
    };
    match follower {
        Some(follower) => record(follower, read.as_ref(), response).await,
        None => response,
    }
}

/// Notes the outcome of a GET. Only errors have no tag.
async fn record(
    follower: &Follower,
    read: Option<&KeyRead>,
    response: Response<Body>,
) -> Response<Body> {
    if let Some(tag) = response.headers().get(header::ETAG) {
        read.inspect(|it| follower.responded(it, tag));
        return response;
    }
    let (mut head, body) = response.into_parts();
    let body = error_body(body).await;
    follower.failed(head.status, &message(head.status, &body));
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, Body::new(Full::new(body)))
}

/// A request that can be sent more than once.
struct Request<'a> {
    relay: &'a Relay,
    /// Set for a read of a document that the node keeps.
    slot: Option<&'a Slot<'a>>,
    permit: Arc<RelayedCall>,
    head: Parts,
    body: Bytes,
    _body_permits: Vec<OwnedSemaphorePermit>,
    allows_stale: bool,
    wait_end: Instant,
    /// When it stops looking for a server with a quorum, and the latest time that extends that.
    deadline: Instant,
    horizon: Instant,
    /// The attempt of a write that may have been applied.
    unsettled: Option<WriteId>,
    /// Whether the next attempt precedes its probe. That holds for the first of a read without a wait.
    is_eager: bool,
}

/// The response for the client, or the reason to try another server.
type Attempt = Result<Response<Body>, String>;

/// Why a server has not served a request.
enum Setback {
    /// It has no leader, and has applied this revision.
    Leaderless(u64),
    Probe(String),
    Attempt(String),
}

/// A pass in which no server with a quorum has responded.
struct NoQuorum {
    cause: String,
    /// The server with the newest state, and its revision.
    newest: Option<(u64, Connection)>,
}

impl<'a> Request<'a> {
    async fn admit(
        relay: &'a Relay,
        slot: Option<&'a Slot<'a>>,
        call: Call,
    ) -> Result<Self, Status> {
        check_browser(call.headers(), call.uri())?;
        if call.headers().contains_key(ID_KEY) {
            return Err(Status::invalid_argument(format!(
                "skein: the node gives each write its id; remove the header {ID_KEY}"
            )));
        }
        let query = KeyQuery::parse(call.uri().query())?;
        let link = relay.link().await.map_err(|cause| unreachable(&cause))?;
        let permit = relay.admit(&link, &call)?;
        let (head, body) = call.into_parts();
        let is_read = head.method.is_safe();
        let (body, _body_permits) = timeout(BODY_TIMEOUT, buffer(body, permit.unread_permits()))
            .await
            .map_err(|_| Status::invalid_argument("skein: the request's body timed out"))??;
        let now = Instant::now();
        let wait_end = now + if is_read { query.wait } else { Duration::ZERO };
        Ok(Self {
            relay,
            slot,
            permit,
            head,
            body,
            _body_permits,
            allows_stale: is_read && query.allows_stale,
            wait_end,
            deadline: now + FAILOVER_MAX,
            horizon: wait_end.max(now + SILENCE_MAX),
            unsettled: None,
            is_eager: is_read && query.wait.is_zero(),
        })
    }

    async fn run(mut self) -> Response<Body> {
        let mut backoff = BACKOFF;
        loop {
            let NoQuorum { cause, newest } = match self.try_servers().await {
                Ok(response) => return response,
                Err(outcome) => outcome,
            };
            let is_usable = |revision: u64| match self.slot.and_then(Slot::get) {
                Some(copy) => copy.revision.is_some_and(|it| revision.cast_signed() >= it),
                None => true,
            };
            let newest = newest.filter(|(revision, _)| self.allows_stale && is_usable(*revision));
            if let Some((_, connection)) = newest {
                let is_last = self.remaining_wait() <= STALE_WAIT_MAX;
                if let Ok(response) = self.read(connection.session, true).await {
                    if is_last || response.status() != StatusCode::NOT_MODIFIED {
                        return response;
                    }
                    self.extend_deadline();
                    continue;
                }
            }
            match self
                .slot
                .filter(|_| self.allows_stale)
                .and_then(Slot::respond_stale)
            {
                Some(copy) if copy.status() == StatusCode::OK => return copy,
                Some(unchanged) if self.remaining_wait().is_zero() => return unchanged,
                None if Instant::now() >= self.deadline => {
                    return match self.unsettled {
                        Some(_) => outcome_unknown(&cause),
                        None => key_error(&Proposed::No.mark(Status::unavailable(format!(
                            "skein: the node finds no server with a quorum: {cause}"
                        )))),
                    };
                }
                Some(_) | None => backoff.wait().await,
            }
        }
    }

    /// Tries each server with a quorum once.
    async fn try_servers(&mut self) -> Result<Response<Body>, NoQuorum> {
        let has_copy = self.allows_stale && self.slot.and_then(Slot::get).is_some();
        let limit = if has_copy {
            COPY_CONNECT_TIMEOUT
        } else {
            CONNECT_TIMEOUT
        };
        let (mut servers, mut leaderless) = (self.relay.servers(), Vec::new());
        let cause = loop {
            let connection = match servers.select(limit).await {
                Ok(connection) => connection,
                Err(cause) => break cause,
            };
            let error = match self.try_server(&connection).await {
                Ok(response) => return Ok(response),
                Err(Setback::Leaderless(revision)) => {
                    servers.lacks_quorum(&connection.server);
                    leaderless.push((revision, connection));
                    continue;
                }
                Err(Setback::Probe(error)) => error,
                Err(Setback::Attempt(error)) => {
                    self.extend_deadline();
                    error
                }
            };
            servers.failed(&connection.server, &error);
        };
        // Always the same server, or a client would alternate between their states.
        let newest = (leaderless.into_iter())
            .max_by_key(|(revision, connection)| (*revision, connection.server.clone()));
        Err(NoQuorum { cause, newest })
    }

    async fn try_server(&mut self, connection: &Connection) -> Result<Response<Body>, Setback> {
        if !self.head.method.is_safe() {
            let position = self.probe(connection).await?;
            return (self.attempt_write(connection, position).await).map_err(Setback::Attempt);
        }
        let is_eager = std::mem::take(&mut self.is_eager);
        // A server that loses its quorum must end the wait, because the others may have one.
        let mut read = pin!(maybe_done(self.read(connection.session.clone(), false)));
        if is_eager {
            drop(timeout(PROBE_DELAY, &mut read).await);
        }
        // Only a server with a quorum sends a tag, which is more than the probe would show.
        let is_served = matches!(
            read.as_mut().output_mut(),
            Some(Ok(response)) if response.headers().contains_key(header::ETAG)
        );
        if !is_served {
            self.probe(connection).await?;
            read.as_mut().await;
        }
        let attempt = read.take_output().expect("the read has finished");
        attempt.map_err(Setback::Attempt)
    }

    /// Checks that the server has a leader, and returns the position for a write's id.
    async fn probe(&self, connection: &Connection) -> Result<Option<u64>, Setback> {
        let health = self.relay.probe(connection.session.clone()).await;
        let health = health.map_err(Setback::Probe)?;
        match health.revision {
            None => Err(Setback::Probe(
                "it serves no keys over HTTP; upgrade it to 0.6".to_owned(),
            )),
            Some(_) if health.has_leader => Ok(health.position),
            Some(revision) => Err(Setback::Leaderless(revision)),
        }
    }

    /// The time at a server with a leader does not count, up to the end of the wait.
    fn extend_deadline(&mut self) {
        self.deadline = Instant::now().min(self.horizon) + FAILOVER_MAX;
    }

    async fn attempt_write(&mut self, connection: &Connection, position: Option<u64>) -> Attempt {
        if let Some(id) = self.unsettled {
            position.ok_or("it cannot settle a write")?;
            let settles = true;
            let response = self
                .write(connection, Some(WriteId { settles, ..id }))
                .await;
            let response = response.ok_or_else(lost_reason)?;
            let status = response.status();
            if status.is_success() || status == StatusCode::PRECONDITION_FAILED {
                return Ok(response);
            } else if has_failed(&response) || status == StatusCode::TOO_MANY_REQUESTS {
                return Err(reason(response).await);
            } else if !response.headers().contains_key(CANCELLED_HEADER) {
                return Ok(outcome_unknown(&reason(response).await));
            }
            self.unsettled = None;
        }
        let id = position.map(|position| WriteId {
            position,
            nonce: rand::random(),
            settles: false,
        });
        let error = match self.write(connection, id).await {
            // The id is new, so this server's position was out of date.
            Some(response) if response.status() == StatusCode::GONE => {
                return Err(reason(response).await);
            }
            Some(response) if !has_failed(&response) => return Ok(response),
            Some(response)
                if response
                    .headers()
                    .get(PROPOSED_KEY)
                    .is_some_and(|it| it == "no") =>
            {
                return Err(reason(response).await);
            }
            Some(response) => reason(response).await,
            None => lost_reason(),
        };
        self.unsettled = id;
        match id {
            Some(_) => Err(error),
            None => Ok(outcome_unknown(&error)),
        }
    }

    async fn read(&self, session: Session, allows_stale: bool) -> Attempt {
        let Some(slot) = self.slot else {
            let wait = self.remaining_wait();
            return (self.send_read(session, self.call(), wait, allows_stale)).await;
        };
        // The server sends only a document that differs from the copy. The node waits for a change
        // only once the client is known to have the same version.
        let mut known = slot.get();
        loop {
            let (mut call, sent) = (self.call(), Instant::now());
            let has_waited = known.as_ref().is_some_and(|it| slot.read.knows(&it.tag));
            let wait = if has_waited {
                self.remaining_wait()
            } else {
                Duration::ZERO
            };
            match &known {
                Some(it) => call
                    .headers_mut()
                    .insert(header::IF_NONE_MATCH, it.tag.clone()),
                None => call.headers_mut().remove(header::IF_NONE_MATCH),
            };
            let response = (self.send_read(session.clone(), call, wait, allows_stale)).await?;
            match response.status() {
                StatusCode::OK | StatusCode::NOT_MODIFIED => {}
                StatusCode::FORBIDDEN => return Ok(response),
                _ if allows_stale && slot.get().is_some() => return Err(reason(response).await),
                _ => return Ok(response),
            }
            let is_stale = KeyRead::is_stale(&response);
            let origin = if is_stale {
                Origin::Stale
            } else {
                Origin::Quorum(sent)
            };
            let document = match Box::pin(slot.receive(response, known, origin)).await {
                Ok(document) => document,
                Err(Rejection::Server(cause)) => return Err(cause.to_owned()),
                Err(Rejection::Client(status)) => return Ok(key_error(&status)),
            };
            if has_waited || !slot.read.knows(&document.tag) || self.remaining_wait().is_zero() {
                return Ok(slot.read.respond(document.tag, document.body, is_stale));
            }
            known = Some(document);
        }
    }

    async fn send_read(
        &self,
        session: Session,
        mut call: Call,
        wait: Duration,
        is_stale: bool,
    ) -> Attempt {
        let limit = if is_stale {
            STALE_WAIT_MAX
        } else {
            Duration::MAX
        };
        *call.uri_mut() =
            with_query(&self.head.uri, wait.min(limit), is_stale).ok_or("the URL is too long")?;
        match self.relay.send(session, call, &self.permit).await {
            Some(response) if has_failed(&response) => Err(reason(response).await),
            response => response.ok_or_else(lost_reason),
        }
    }

    async fn write(&self, connection: &Connection, id: Option<WriteId>) -> Option<Response<Body>> {
        let mut call = self.call();
        if let Some(id) = id {
            let value = HeaderValue::try_from(id.to_string()).expect("an id is ASCII");
            call.headers_mut().insert(ID_KEY, value);
        }
        let session = connection.session.clone();
        self.relay.send(session, call, &self.permit).await
    }

    fn call(&self) -> Call {
        Call::from_parts(self.head.clone(), Body::new(Full::new(self.body.clone())))
    }

    fn remaining_wait(&self) -> Duration {
        self.wait_end.duration_since(Instant::now())
    }
}

/// Reads `body` into memory, where it counts like the service's unread responses.
async fn buffer(
    mut body: Body,
    budget: Arc<Semaphore>,
) -> Result<(Bytes, Vec<OwnedSemaphorePermit>), Status> {
    let (mut bytes, mut permits) = (Vec::new(), Vec::new());
    while let Some(frame) = body.frame().await {
        let interrupted = |_| Status::invalid_argument("skein: the request's body is incomplete");
        let data = frame.map_err(interrupted)?.into_data().unwrap_or_default();
        if bytes.len() + data.len() > JSON_BYTES_MAX {
            return Err(errors::request_too_large());
        }
        while permits.len() * RelayedCall::PERMIT_BYTES < bytes.len() + data.len() {
            permits.push(Arc::clone(&budget).try_acquire_owned().map_err(|_| {
                Status::resource_exhausted(
                    "skein: this service has too many writes in flight or unread responses; \
                     send fewer at once",
                )
            })?);
        }
        bytes.extend_from_slice(&data);
    }
    bytes.shrink_to_fit();
    Ok((bytes.into(), permits))
}

/// `uri` with other values of `wait` and `stale`.
fn with_query(uri: &Uri, wait: Duration, is_stale: bool) -> Option<Uri> {
    let mut target = format!(
        "{}?wait={}ms&stale={is_stale}",
        uri.path(),
        wait.as_millis()
    );
    for parameter in uri.query().unwrap_or_default().split('&') {
        if !matches!(parameter.split('=').next(), Some("" | "wait" | "stale")) {
            target.extend(["&", parameter]);
        }
    }
    target.parse().ok()
}

/// Whether another server may do better. A full store is full on all of them.
fn has_failed(response: &Response<Body>) -> bool {
    response.status().is_server_error() && response.status() != StatusCode::INSUFFICIENT_STORAGE
}

/// The message of an error response.
async fn reason(response: Response<Body>) -> String {
    let status = response.status();
    message(status, &error_body(response.into_body()).await)
}

async fn error_body(body: Body) -> Bytes {
    let body = Limited::new(body, ERROR_BYTES_MAX);
    body.collect().await.unwrap_or_default().to_bytes()
}

fn message(status: StatusCode, body: &[u8]) -> String {
    let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    (json["error"].as_str()).map_or_else(|| status.to_string(), str::to_owned)
}

fn lost_reason() -> String {
    lost().message().to_owned()
}

fn outcome_unknown(cause: &str) -> Response<Body> {
    key_error(&Proposed::Unknown.mark(Status::deadline_exceeded(format!(
        "skein: the write's outcome is unknown, and it may still be applied: {cause}; read the key \
         before you write it again"
    ))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn buffered_bodies_share_the_services_budget() {
        let read = |bytes, budget| buffer(Body::new("x".repeat(bytes)), Arc::clone(budget));
        let (small, large) = (Arc::new(Semaphore::new(2)), Arc::new(Semaphore::new(512)));
        let held = read(RelayedCall::PERMIT_BYTES + 1, &small).await.unwrap();
        let refusal = read(1, &small).await.unwrap_err();
        assert_eq!(refusal.code(), Code::ResourceExhausted);
        assert!(read(0, &small).await.is_ok(), "a read needs no permit");
        drop(held);
        assert_eq!(read(1, &small).await.unwrap().0, "x");

        let refusal = read(JSON_BYTES_MAX + 1, &large).await.unwrap_err();
        assert_eq!(refusal.message(), errors::request_too_large().message());
    }

    #[test]
    fn a_repeated_read_keeps_its_key_and_other_parameters() {
        for (sent, kept) in [
            ("", ""),
            ("?", ""),
            ("?stale=true&values=json&wait=1m", "&values=json"),
        ] {
            let uri = format!("/v1/keys//a/../%2F{sent}").parse().unwrap();
            let repeated = with_query(&uri, Duration::from_millis(1500), false).unwrap();
            let expected = format!("/v1/keys//a/../%2F?wait=1500ms&stale=false{kept}");
            assert_eq!(repeated.to_string(), expected);
            assert!(!KeyQuery::parse(repeated.query()).unwrap().allows_stale);
        }
    }
}
