//! Passes the calls of one local connection to a server, without decoding or repeating them.
//!
//! The calls are streams on the node's link. Each local connection stays with its server until a
//! call fails there, or the server stops responding.

use std::sync::Arc;
use std::time::Duration;

use mesh_link::{Connection, RelayedCall, Round, ServerLink, Session};
use model::HostPort;
use node_trust::identity::local::LocalIdentity;
use proxy_config::compiled::ResourceName;
use rpc::Call;
use store_api::verdict::Proposed;
use store_api::write_id::POSITION_KEY;
use store_server::rejection;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::{Request, Response, header};
use tonic::{Code, Status};

use super::copies::Copies;
use super::followers::Follower;
use super::{account, body, envelope, unread};

/// How long a server may take to accept a connection, and to respond to the probe.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a call that requires a leader waits for a server with one. etcd's clients give up a watch
/// that is refused while it resumes, which would otherwise happen during an election.
const ELECTION_WAIT: Duration = Duration::from_secs(4);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A silent server is pinged after this long, and given up after as long again.
const PING_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const SILENCE_MAX: Duration = PING_INTERVAL.saturating_mul(2);
/// How long the server of an idle connection has to respond to a ping before another is selected.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Far below the size at which a server closes the connection, which the whole node shares.
const HEAD_BYTES_MAX: usize = 64 << 10;

const STARTING: &str = "it is still starting";

/// The node's identity, once its control plane has started.
pub(crate) type NodeIdentity = watch::Receiver<Option<LocalIdentity>>;

/// The relay of one local connection.
pub(crate) struct Relay {
    pub(crate) service: ResourceName,
    pub(super) copies: Copies,
    /// The instance that has opened the connection, unless that has ended.
    pub(super) follower: Option<Arc<Follower>>,
    identity: NodeIdentity,
    server: Mutex<Option<Connection>>,
}

/// One pass over the servers, which starts with the node's own store if it has one.
pub(super) struct Servers {
    identity: NodeIdentity,
    /// `None` until the node has its identity.
    round: Option<Round>,
}

/// A server's response to the probe.
pub(super) struct Health {
    pub(super) has_leader: bool,
    /// The position for a write's id, if all servers support ids.
    pub(super) position: Option<u64>,
    /// The revision that it has applied. Servers before 0.6 send none.
    pub(super) revision: Option<u64>,
}

impl Relay {
    pub(crate) fn new(
        service: ResourceName,
        identity: NodeIdentity,
        copies: Copies,
        follower: Option<Arc<Follower>>,
    ) -> Self {
        Self {
            service,
            copies,
            follower,
            identity,
            server: Mutex::default(),
        }
    }

    pub(crate) async fn forward(&self, call: Call) -> Response<Body> {
        let needs_leader =
            call.headers().contains_key("hasleader") && call.uri().path() != envelope::PROBE_PATH;
        let (link, connection) = match self.server(needs_leader).await {
            Ok(selected) => selected,
            Err(cause) => return rejection(&call, unreachable(&cause)),
        };
        let permit = match self.admit(&link, &call) {
            Ok(permit) => permit,
            Err(status) => return rejection(&call, Proposed::No.mark(status)),
        };
        let mut blank = Call::default();
        blank.headers_mut().clone_from(call.headers());
        let response = self.send(connection.session, call, &permit).await;
        let response = response.unwrap_or_else(|| rejection(&blank, lost()));
        let code = Status::from_header_map(response.headers()).map(|it| it.code());
        let has_failed = response.status().is_server_error()
            || matches!(
                code,
                Some(Code::Unavailable | Code::DeadlineExceeded | Code::DataLoss)
            );
        // The next call selects a server again, unless one is doing so now. Open streams continue.
        if has_failed && let Ok(mut server) = self.server.try_lock() {
            *server = None;
            link.demote(&connection.server);
        }
        response
    }

    pub(super) async fn link(&self) -> Result<ServerLink, String> {
        let mut identity = self.identity.clone();
        drop(timeout(CONNECT_TIMEOUT, identity.wait_for(Option::is_some)).await);
        let link = identity.borrow().as_ref().map(|it| it.link().clone());
        link.ok_or_else(|| STARTING.to_owned())
    }

    pub(super) fn servers(&self) -> Servers {
        let mut identity = self.identity.clone();
        let round = identity.borrow_and_update().as_ref().map(round_of);
        Servers { identity, round }
    }

    /// Applies the limits that protect the link.
    pub(super) fn admit(&self, link: &ServerLink, call: &Call) -> Result<Arc<RelayedCall>, Status> {
        let refusal = |message| Status::resource_exhausted(format!("skein: {message}"));
        if head_bytes(call) > HEAD_BYTES_MAX {
            return Err(refusal("the request's headers are too large"));
        }
        let permit = link.admit_relayed_call(&account::name(&self.service));
        (permit.map(Arc::new)).ok_or_else(|| refusal("this service has too many open calls"))
    }

    /// Sends `call` once. Returns `None` if the server fails or falls silent before it responds.
    pub(super) async fn send(
        &self,
        mut session: Session,
        call: Call,
        permit: &Arc<RelayedCall>,
    ) -> Option<Response<Body>> {
        let (permits, permit) = (permit.unread_permits(), Arc::clone(permit));
        let sent = session.call(envelope::wrap(call, &self.service));
        let mut silence = Box::pin(async move {
            let _permit = permit;
            session.silence(PING_INTERVAL).await;
            lost()
        });
        let response = tokio::select! {
            response = sent => response.ok()?,
            _ = &mut silence => return None,
        };
        let response = response.map(|it| unread::limited(it, permits));
        Some(body::until(response, silence))
    }

    async fn server(&self, needs_leader: bool) -> Result<(ServerLink, Connection), String> {
        let deadline = Instant::now() + ELECTION_WAIT;
        let link = self.link().await?;
        let mut server = self.server.lock().await;
        if let Some(open) = server.as_ref()
            && open.session.is_usable()
            && (open.session.last_input().elapsed() < PING_INTERVAL
                || timeout(RECHECK_TIMEOUT, open.session.responds()).await == Ok(true))
        {
            return Ok((link, open.clone()));
        }
        *server = None;
        loop {
            let (selected, has_leader) = self.select().await?;
            if has_leader || !needs_leader || Instant::now() >= deadline {
                return Ok((link, server.insert(selected).clone()));
            }
            sleep(ELECTION_POLL_INTERVAL).await;
        }
    }

    /// The first server with a leader, or else one that can still serve stale reads.
    async fn select(&self) -> Result<(Connection, bool), String> {
        let (mut round, mut leaderless) = (self.servers(), None);
        loop {
            let connection = match round.select(CONNECT_TIMEOUT).await {
                Ok(connection) => connection,
                Err(error) => return leaderless.ok_or(error),
            };
            match self.probe(connection.session.clone()).await {
                Ok(health) if health.has_leader => return Ok((connection, true)),
                Ok(_) => leaderless = Some((connection, false)),
                Err(error) => round.failed(&connection.server, &error),
            }
        }
    }

    pub(super) async fn probe(&self, mut server: Session) -> Result<Health, String> {
        let empty_message = Body::new("\0".repeat(5));
        let probe = Request::post(envelope::PROBE_PATH)
            .header(header::CONTENT_TYPE, "application/grpc")
            .header("hasleader", "true")
            .body(empty_message)
            .expect("a constant request");
        let sent = server.call(envelope::wrap(probe, &self.service));
        let response = (timeout(CONNECT_TIMEOUT, sent).await)
            .map_err(|_| "timed out")?
            .map_err(|status| status.message().to_owned())?;
        let has_leader = match Status::from_header_map(response.headers()) {
            None => true,
            Some(status) if status.code() == Code::Unavailable => false,
            Some(status) => return Err(status.message().to_owned()),
        };
        let number = |name| response.headers().get(name)?.to_str().ok()?.parse().ok();
        Ok(Health {
            has_leader,
            position: number(POSITION_KEY),
            revision: number(envelope::REVISION_HEADER),
        })
    }
}

impl Servers {
    /// The next server that responds within `limit`. A restart of the node's store replaces its
    /// link, and the pass then starts over on the new one.
    pub(super) async fn select(&mut self, limit: Duration) -> Result<Connection, String> {
        loop {
            let round = self.round.as_mut().ok_or(STARTING)?;
            tokio::select! {
                biased;
                Ok(()) = self.identity.changed() => {}
                selected = round.select(limit) => return selected,
            }
            self.round = self.identity.borrow_and_update().as_ref().map(round_of);
        }
    }

    pub(super) fn failed(&mut self, server: &HostPort, error: &str) {
        self.round
            .iter_mut()
            .for_each(|it| it.failed(server, error));
    }

    pub(super) fn lacks_quorum(&mut self, server: &HostPort) {
        self.round
            .iter_mut()
            .for_each(|it| it.pass_over(server, "no quorum"));
    }
}

fn round_of(identity: &LocalIdentity) -> Round {
    let trust = identity.trust();
    let own = trust
        .servers
        .iter()
        .find(|it| it.id == identity.profile().id);
    (identity.link().round()).preferring(own.and_then(|it| it.addresses.client.clone()))
}

/// Counts as in RFC 9113, 6.5.2.
fn head_bytes(call: &Call) -> usize {
    let fields = call.headers().iter();
    let fields = fields.map(|(name, value)| name.as_str().len() + value.len() + 32);
    let path = call.uri().path_and_query().map(|it| it.as_str().len());
    fields.chain(path).sum()
}

pub(super) fn unreachable(cause: &str) -> Status {
    let message = format!("skein: the node reaches no server: {cause}");
    Proposed::No.mark(Status::unavailable(message))
}

pub(super) fn lost() -> Status {
    Status::unavailable("skein: the node lost its connection to a server")
}
