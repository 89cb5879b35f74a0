//! Acquires a connection to an endpoint: an idle one, a new one, or the next to become free.
//!
//! Enforces the connect timeout, and queues requests at the connection limit.

use std::borrow::Cow;
use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use proxy_config::compiled::UpstreamHttp;
use proxy_config::normalize_host;
use tls::TlsErrorKind;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::abandon::PendingConnect;
use super::connect_error::{ConnectDeadline, ConnectError};
use super::{Upstream, service};
use crate::cluster::contact::{Contact, set_keepalive};
use crate::cluster::dialer::Access;
use crate::cluster::pool::service_link::ServiceLink;
use crate::cluster::pool::{
    Connection, ConnectionScope, Endpoint, Lifetime, OpenConnection, PoolKey,
};
use crate::cluster::reachability::Reach;
use crate::cluster::shared::Permit;
use crate::net::io::{Alpn, HandshakeError, Stream};
use crate::net::proxy_protocol::encode_header;
use crate::net::timer::{Elapsed, Timer, earlier};

/// How often a request waiting at the connection limit checks whether another worker has freed a
/// permit. A permit freed by its own worker wakes it immediately.
pub(crate) const WAIT_TICK: Duration = Duration::from_millis(10);
/// A connect that takes longer has lost a packet, which makes its endpoint a suspect.
const SLOW_CONNECT: Duration = Duration::from_secs(1);
/// The descriptors that upstream connections leave to the store. One HTTP/2 client can cause a
/// thousand connections, so the limit on clients does not ensure this.
const RESERVED_FDS: u64 = 128;

/// Whether a pooled connection may be used, and the connection's scope.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reuse<'a> {
    /// A pooled connection may be used.
    Allowed(ConnectionScope<'a>),
    /// A new connection is required: the exchange lasts until the connection closes, or the request
    /// has already failed on a pooled one.
    Never(ConnectionScope<'a>),
}

impl<'a> Reuse<'a> {
    pub(crate) fn scope(self) -> ConnectionScope<'a> {
        match self {
            Self::Allowed(scope) | Self::Never(scope) => scope,
        }
    }

    /// Takes a matching idle connection from the pool, if reuse is allowed.
    #[inline(always)]
    pub(crate) fn take_idle(self, upstream: &Upstream, endpoint: usize) -> Option<Box<Connection>> {
        let Self::Allowed(scope) = self else {
            return None;
        };
        let proxied = upstream.cluster.proxy_protocol.and(scope.addresses);
        let key = PoolKey {
            proxied_client: proxied.map(|addresses| addresses.client),
            sni: scope.host,
            owner: scope.owner,
        };
        upstream.endpoints[endpoint].take(key, upstream.cluster.idle_timeout)
    }
}

/// The TLS server name for a host: without the port, and without the brackets of an IPv6 address.
pub(crate) fn server_name(host: &str) -> Option<Cow<'_, str>> {
    let name = normalize_host(host).ok()?;
    let address = name.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let address = address.map(str::to_owned);
    Some(address.map_or(name, Cow::Owned))
}

impl Upstream {
    /// The server name for a request with this host, if the cluster has `auto_sni`.
    pub(crate) fn auto_sni<'a>(&self, host: &'a str) -> Option<Cow<'a, str>> {
        let tls = self.cluster.tls.as_ref();
        tls.filter(|tls| tls.auto_sni)?;
        server_name(host)
    }

    /// Records the cause of a failed connect, unless a client may have provoked it.
    #[cold]
    pub(super) fn note_connect_error(&self, endpoint: usize, error: &ConnectError) {
        if let Some(cause) = error.cause(&self.cluster)
            && !matches!(error, ConnectError::SniMismatch(_))
        {
            self.note_cause(endpoint, cause);
        }
    }

    /// Whether a handshake failure may only mean that a healthy endpoint does not serve this name.
    ///
    /// Clients can invent names, so the endpoint is blamed only if another endpoint has a
    /// connection for the name, and this one has served it too or is not known to serve another.
    /// `is_rejected` is whether the error is one that an unknown name causes.
    fn may_be_sni_mismatch(&self, endpoint: usize, sni: Option<&str>, is_rejected: bool) -> bool {
        if sni.is_none() {
            return false;
        }
        let target = &self.endpoints[endpoint];
        let last_sni = target.last_sni.borrow();
        let has_sni = |endpoint: &Rc<Endpoint>| endpoint.has_connection(|name| name == sni);
        let has_served = last_sni.as_deref() == sni || has_sni(target);
        let is_working = target.has_connection(|_| true) || (is_rejected && last_sni.is_some());
        let mut others = self.endpoints.iter().filter(|it| !Rc::ptr_eq(it, target));
        (is_working && !has_served) || !others.any(has_sni)
    }
}

/// Acquires a connection to the endpoint at this index. At the connection limit, waits in a bounded
/// queue for up to the connect timeout.
pub(crate) async fn connect(
    upstream: &Upstream,
    endpoint: usize,
    reuse: Reuse<'_>,
    timer: &mut Timer,
    deadline: ConnectDeadline<'_>,
) -> Result<Box<Connection>, ConnectError> {
    if let Some(connection) = reuse.take_idle(upstream, endpoint) {
        return Ok(connection);
    }
    // Boxed to keep the request's future small: most requests find an idle connection.
    let slow_path = Box::pin(async move {
        let permit = match upstream.shared.connection_permit(&upstream.cluster.limits) {
            Some(permit) => permit,
            None => match wait_for_capacity(upstream, endpoint, reuse, timer, deadline).await? {
                Acquired::Idle(connection) => return Ok(connection),
                Acquired::New(permit) => permit,
            },
        };
        let opened = open(upstream, endpoint, reuse.scope(), permit, timer, deadline).await;
        opened.inspect_err(|error| upstream.note_connect_error(endpoint, error))
    });
    slow_path.await
}

/// What a waiting request was given.
enum Acquired {
    Idle(Box<Connection>),
    New(Permit),
}

async fn wait_for_capacity(
    upstream: &Upstream,
    endpoint: usize,
    reuse: Reuse<'_>,
    timer: &mut Timer,
    deadline: ConnectDeadline<'_>,
) -> Result<Acquired, ConnectError> {
    let limits = &upstream.cluster.limits;
    upstream.counters().connection_overflows.increment();
    let Some(_pending) = upstream.shared.pending_permit(limits) else {
        upstream.counters().pending_overflows.increment();
        return Err(ConnectError::Overflow);
    };
    let _waiting = Waiting::new(upstream);
    let connect_deadline = Instant::now() + upstream.cluster.connect_timeout;
    let due = || deadline.or(connect_deadline);
    let acquire = async {
        loop {
            if let Some(connection) = reuse.take_idle(upstream, endpoint) {
                return Acquired::Idle(connection);
            }
            if let Some(permit) = upstream.shared.connection_permit(limits) {
                return Acquired::New(permit);
            }
            // Close an idle connection to another endpoint to free its permit. An HTTP/2 connection
            // frees it a moment later.
            if upstream.endpoints.iter().any(|other| other.close_oldest())
                && let Some(permit) = upstream.shared.connection_permit(limits)
            {
                return Acquired::New(permit);
            }
            tokio::select! {
                () = upstream.freed.notified() => {}
                () = sleep(WAIT_TICK) => {}
            }
        }
    };
    match timer.until(due, acquire).await {
        Ok(acquired) => Ok(acquired),
        Err(_) if deadline.is_before(connect_deadline) => Err(ConnectError::DeadlineExceeded),
        Err(_) => {
            upstream.counters().pending_overflows.increment();
            Err(ConnectError::Overflow)
        }
    }
}

impl Upstream {
    /// Whether any of this worker's requests are waiting at the connection limit.
    pub(crate) fn has_waiting(&self) -> bool {
        self.waiting.get() > 0
    }
}

/// Counts a request that is waiting at the connection limit. Other workers close idle connections
/// for it.
pub(crate) struct Waiting<'a> {
    upstream: &'a Upstream,
    _starving: Option<Permit>,
}

impl<'a> Waiting<'a> {
    pub(crate) fn new(upstream: &'a Upstream) -> Self {
        upstream.waiting.set(upstream.waiting.get() + 1);
        Self {
            upstream,
            _starving: upstream.shared.starve(),
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.upstream.waiting.set(self.upstream.waiting.get() - 1);
    }
}

async fn open(
    upstream: &Upstream,
    endpoint: usize,
    scope: ConnectionScope<'_>,
    permit: Permit,
    timer: &mut Timer,
    deadline: ConnectDeadline<'_>,
) -> Result<Box<Connection>, ConnectError> {
    let counters = upstream.counters();
    counters.connections.increment();
    let started = Instant::now();
    let connect_deadline = started + upstream.cluster.connect_timeout;
    let due = || deadline.or(connect_deadline);
    let is_connected = Cell::new(false);
    let target = &upstream.endpoints[endpoint];
    let access = target.update_access(&upstream.shared.dialer);
    let established = async {
        if upstream.cluster.service.is_none() {
            let stream = establish(upstream, target, access, scope, &is_connected).await?;
            return Ok((stream, None));
        }
        // Boxed, so that it does not enlarge the future of every other connection.
        let establishing = service::establish(upstream, target, scope.identity, &is_connected);
        let (stream, link) = Box::pin(establishing).await?;
        Ok((stream, Some(Rc::new(link))))
    };
    let record = |reached| upstream.record_connect(endpoint, reached);
    let may_be_mismatch = |rejected| {
        is_connected.get() && upstream.may_be_sni_mismatch(endpoint, scope.host, rejected)
    };
    let established = pin!(established);
    let result = await_established(upstream, endpoint, timer, due, established, &is_connected);
    let (stream, link) = match result.await {
        Ok(Ok(established)) => established,
        Ok(Err(error @ ConnectError::NoCertificate)) => return Err(error),
        Ok(Err(ConnectError::Failed(error))) if lifecycle::is_exhausted(&error) => {
            counters.connection_overflows.increment();
            return Err(ConnectError::Overflow);
        }
        Ok(Err(error)) => {
            counters.connect_failures.increment();
            let is_tls = matches!(error, ConnectError::Tls(_));
            if is_tls {
                counters.tls_failures.increment();
            }
            let is_mismatch = is_tls && may_be_mismatch(error.is_name_rejection());
            record(is_mismatch);
            return Err(match is_mismatch {
                true => ConnectError::SniMismatch(error.into()),
                false => error,
            });
        }
        Err(_) if deadline.is_before(connect_deadline) => {
            return Err(match may_be_mismatch(false) {
                true => ConnectError::DeadlineExceeded,
                false => ConnectError::DeadlineWhileConnecting(started),
            });
        }
        Err(_) => {
            counters.connect_failures.increment();
            counters.connect_timeouts.increment();
            if may_be_mismatch(false) {
                return Err(ConnectError::SniMismatch(ConnectError::TimedOut.into()));
            }
            record(false);
            return Err(ConnectError::TimedOut);
        }
    };
    record(true);
    target.last_sni.replace(scope.host.map(Into::into));
    let connection = new_connection(upstream, scope, permit, stream, link, access);
    if let Some(address) = upstream.remote_address(endpoint) {
        upstream.watch(target, address, &connection.contact);
    }
    Ok(connection)
}

/// Waits until `due`, and makes the endpoint a suspect if its machine is slow to respond or absent.
async fn await_established<T>(
    upstream: &Upstream,
    endpoint: usize,
    timer: &mut Timer,
    due: impl Fn() -> Option<Instant>,
    mut established: impl Future<Output = Result<T, ConnectError>> + Unpin,
    is_connected: &Cell<bool>,
) -> Result<Result<T, ConnectError>, Elapsed> {
    let suspect = || {
        if let Some(address) = upstream
            .remote_address(endpoint)
            .filter(|_| !is_connected.get())
        {
            upstream.reachability().suspect(address);
            upstream.endpoints[endpoint].note_stall();
        }
    };
    let started = Instant::now();
    let pending = PendingConnect {
        upstream,
        endpoint,
        started,
    };
    let slow = started + SLOW_CONNECT;
    let mut result = timer
        .until(|| earlier(due(), Some(slow)), &mut established)
        .await;
    match &result {
        Ok(Err(ConnectError::Failed(error)))
            if Reach::after_connect(Some(error)) == Some(Reach::Unreachable) =>
        {
            suspect()
        }
        Ok(_) => {}
        Err(Elapsed) => {
            suspect();
            result = timer.until(due, established).await;
        }
    }
    pending.finish();
    result
}

fn new_connection(
    upstream: &Upstream,
    scope: ConnectionScope<'_>,
    permit: Permit,
    stream: Stream,
    link: Option<Rc<ServiceLink>>,
    access: Access,
) -> Box<Connection> {
    let (reader, writer) = stream.split();
    Box::new(Connection {
        contact: Rc::new(Contact::new(reader.socket_owner(), &upstream.cluster)),
        reader,
        writer,
        reused: false,
        proxied_client: upstream
            .cluster
            .proxy_protocol
            .and_then(|_| scope.addresses.map(|addresses| addresses.client)),
        sni: scope.host.map(Into::into),
        owner: scope.owner.cloned(),
        link,
        access,
        reusable_until: None,
        lifetime: Lifetime::new(&upstream.cluster.connections),
        _permit: permit,
        _active: OpenConnection::new(upstream.shared.clone(), upstream.worker),
    })
}

/// Connects, sends the PROXY header and completes the TLS handshake. Sets `is_connected` once the
/// socket is connected.
async fn establish(
    upstream: &Upstream,
    endpoint: &Endpoint,
    access: Access,
    scope: ConnectionScope<'_>,
    is_connected: &Cell<bool>,
) -> Result<Stream, ConnectError> {
    let stream = connect_socket(upstream, endpoint, access).await;
    let mut stream = stream.map_err(ConnectError::Failed)?;
    is_connected.set(true);
    if let Some(version) = upstream.cluster.proxy_protocol {
        // Sent in its own write, because the upstream may speak first.
        let header = encode_header(version, scope.addresses);
        let written = stream.write_all(&header).await;
        written.map_err(ConnectError::Failed)?;
    }
    let Some(tls) = &upstream.cluster.tls else {
        return Ok(stream.into());
    };
    let Some(connector) = upstream.shared.connector() else {
        // The load failure was logged when the config was applied.
        return Err(ConnectError::Tls(None));
    };
    let handshake = async {
        let host = scope.host.or(tls.sni.as_deref());
        let host = host.or(endpoint.hostname.as_deref());
        let session = match scope.http1_only {
            true => connector.session_http1(host, endpoint.address.ip())?,
            false => connector.session(host, endpoint.address.ip())?,
        };
        Stream::handshake(stream, &[], session).await
    };
    let tls_stream = handshake.await.map_err(|error| {
        tracing::debug!(
            endpoint = &*endpoint.label,
            %error,
            "upstream TLS handshake failed"
        );
        ConnectError::Tls(match error {
            HandshakeError::Tls(error) => Some(error.kind()),
            HandshakeError::ClosedBeforeStart | HandshakeError::Closed(_) => None,
        })
    })?;
    // An endpoint that did not negotiate HTTP/2 would take its preface for a bad request.
    let wants_http2 = upstream.cluster.http == UpstreamHttp::H2;
    if wants_http2 && tls_stream.alpn() != Some(Alpn::Http2) {
        return Err(ConnectError::Tls(Some(TlsErrorKind::Alpn)));
    }
    Ok(tls_stream)
}

async fn connect_socket(
    upstream: &Upstream,
    endpoint: &Endpoint,
    access: Access,
) -> io::Result<TcpStream> {
    let (dialer, path) = (&upstream.shared.dialer, endpoint.socket.as_deref());
    let stream = dialer.connect_by(access, endpoint.address, path).await?;
    lifecycle::leave_descriptors(&stream, RESERVED_FDS)?;
    if path.is_some() {
        return Ok(stream);
    }
    // Otherwise small body writes would wait for acknowledgements.
    stream.set_nodelay(true)?;
    set_keepalive(&stream, upstream.cluster.connections.tcp_keepalive.as_ref())?;
    Ok(stream)
}
