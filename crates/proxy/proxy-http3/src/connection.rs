//! A connection, as its task drives it: packets in, requests, packets out.

use std::cell::RefCell;
use std::mem;
use std::rc::{Rc, Weak};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use http2_proto::{Reason, Request, StreamError, Wakeup, WindowBudget};
use quinn_proto::{ConnectionError, ConnectionHandle, EndpointEvent, ServerConfig, Transmit};
use tls::{QuicContext, TlsError};

use crate::config::{Config, PING_INTERVAL};
use crate::control::{REQUEST_ID_MAX, write_goaway};
use crate::crypto::{Established, Handshake};
use crate::endpoint::{Endpoint, Inbox, Initial, Shared};
use crate::error::{HandshakeError, code_for};
use crate::socket::BATCH;
use crate::state::State;
use crate::stream::Stream;

/// After this many send calls, the task lets others run.
const SENDS_MAX: usize = 4;
/// The pause after the socket's buffer was full.
const SEND_PAUSE: Duration = Duration::from_millis(1);
/// How long the ACK of a request waits for the response, to share its packet. Clients allow 25 ms.
const ACK_DELAY: Duration = Duration::from_millis(10);
/// The unacknowledged output that any connection may have. Beyond that, it is limited to twice the
/// congestion window, so only a client that keeps reading gets more.
const SEND_WINDOW_MIN: u64 = 128 << 10;
/// QUIC's error code for the TLS alert 0 (RFC 9001, 4.8).
const CRYPTO_ERROR: u64 = 0x100;

/// A stream that the client has opened.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are requests")]
pub enum Incoming {
    /// A request to serve.
    Request(Request, Stream),
    /// It was reset, because its request is malformed.
    Malformed,
    /// It was reset, because its head did not arrive in time.
    TimedOut,
    /// The client has cancelled it.
    Cancelled,
}

/// An HTTP/3 connection. Dropping it closes it.
#[derive(Debug)]
pub struct Connection {
    state: Rc<RefCell<State>>,
    endpoint: Weak<RefCell<Shared>>,
    handle: ConnectionHandle,
    tls_failure: Arc<OnceLock<TlsError>>,
    send_window_max: u64,
    /// What did not fit into the socket's buffer.
    unsent: Option<(Transmit, Vec<u8>)>,
    /// An estimate of the output that QUIC has yet to send.
    backlog: usize,
    /// While there is no backlog, nothing is sent before this time.
    paused_until: Option<Instant>,
    /// Whether the latest input was a complete request; `None` if there was no input.
    expects_response: Option<bool>,
    next_ping: Instant,
    has_sent_goaway: bool,
}

impl Connection {
    /// Starts the handshake with a new client.
    pub fn new(
        endpoint: &Endpoint,
        initial: Initial,
        context: QuicContext,
        config: &Config,
    ) -> Result<Self, HandshakeError> {
        let (shared, now) = (&mut *endpoint.shared.borrow_mut(), Instant::now());
        let tls_failure = Arc::<OnceLock<TlsError>>::default();
        let mut server_config = ServerConfig::clone(&shared.server_config);
        server_config.transport = Arc::new(config.transport());
        server_config.crypto = Arc::new(Handshake {
            context,
            failure: tls_failure.clone(),
        });
        let server_config = Some(Arc::new(server_config));
        let accepted = shared
            .quic
            .accept(*initial.0, now, &mut shared.buffer, server_config);
        let (handle, quic) = accepted.map_err(|error| {
            error.response.inspect(|transmit| shared.respond(transmit));
            handshake_error(&tls_failure, None)
        })?;
        let state = Rc::new(RefCell::new(State::new(quic, config.limits)));
        let inbox = Inbox {
            state: state.clone(),
            received: Vec::new(),
            wakeup: Wakeup::default(),
        };
        shared.connections.insert(handle, inbox);
        Ok(Self {
            state,
            endpoint: Rc::downgrade(&endpoint.shared),
            handle,
            tls_failure,
            send_window_max: config.limits.connection_window.into(),
            unsent: None,
            backlog: 0,
            paused_until: None,
            expects_response: None,
            next_ping: now + PING_INTERVAL,
            has_sent_goaway: false,
        })
    }

    /// Processes received packets and expired timers. The task is woken by the next packet.
    pub fn receive(&mut self, cx: &Context<'_>, now: Instant) {
        let Some(endpoint) = self.endpoint.upgrade() else {
            return;
        };
        let (endpoint, state) = (&mut *endpoint.borrow_mut(), &mut *self.state.borrow_mut());
        if let Some(inbox) = endpoint.connections.get_mut(&self.handle) {
            for event in inbox.received.drain(..) {
                state.quic.handle_event(event);
                (self.expects_response, self.next_ping) = (Some(false), now + PING_INTERVAL);
            }
            inbox.received.shrink_to(BATCH);
            let _: Poll<()> = inbox.wakeup.wait(cx);
        }
        if state.quic.poll_timeout().is_some_and(|due| due <= now) {
            state.quic.handle_timeout(now);
            self.expects_response = Some(false);
        }
        if self.next_ping <= now && !state.streams.is_empty() {
            state.quic.ping();
            self.next_ping = now + PING_INTERVAL;
        }
        while let Some(event) = state.quic.poll_endpoint_events() {
            // The handle must stay reserved until this is dropped.
            if !event.is_drained()
                && let Some(response) = endpoint.quic.handle_event(self.handle, event)
            {
                state.quic.handle_event(response);
            }
        }
        let window = state.quic.congestion_state().window().saturating_mul(2);
        state
            .quic
            .set_send_window(window.min(self.send_window_max).max(SEND_WINDOW_MIN));
        state.handle_events(now);
    }

    /// The result of the handshake, once there is one. Success validates the client's address.
    pub fn handshake(&self) -> Option<Result<Established, HandshakeError>> {
        let state = self.state.borrow();
        if state.quic.is_handshaking() {
            return None;
        }
        let session = state.quic.crypto_session();
        let data = session
            .handshake_data()
            .filter(|_| !session.is_handshaking());
        Some(match data.and_then(|data| data.downcast().ok()) {
            Some(established) => Ok(*established),
            None => Err(handshake_error(&self.tls_failure, state.lost.as_ref())),
        })
    }

    /// Lets the receive window grow for stalled uploads. Call it at most once.
    pub fn grow_window(&self, budget: WindowBudget) {
        self.state.borrow_mut().loan.budget = budget;
    }

    /// The next new stream.
    pub fn accept(&mut self) -> Option<Incoming> {
        let mut state = self.state.borrow_mut();
        let key = state.acceptable.pop_front()?;
        let stream = &mut state.streams[key];
        let failure = match stream.error {
            None => {
                self.expects_response = Some(stream.inbound.has_fin);
                let (request, state) = (stream.inbound.request.take()?, self.state.clone());
                return Some(Incoming::Request(request, Stream { state, key }));
            }
            Some(StreamError::Violation(_)) => Incoming::Malformed,
            Some(StreamError::NotProcessed) => Incoming::TimedOut,
            Some(_) => Incoming::Cancelled,
        };
        state.drop_handle(key);
        Some(failure)
    }

    /// When the oldest stream without a complete head was opened.
    pub fn oldest_partial_head(&self) -> Option<Instant> {
        self.state.borrow().opening.values().next().copied()
    }

    /// Rejects the streams that were opened by `cutoff` and still have no complete head.
    pub fn expire_heads(&self, cutoff: Instant) {
        self.state.borrow_mut().expire_heads(cutoff);
    }

    /// Sends what is due. Returns when the task must run again, even without a packet.
    pub fn transmit(&mut self, waker: &Waker, now: Instant) -> Option<Instant> {
        self.backlog += self.state.borrow_mut().flush();
        let paused_until = match self.expects_response.take() {
            Some(true) => Some(self.paused_until.unwrap_or(now + ACK_DELAY)),
            Some(false) => None,
            None => self.paused_until,
        };
        self.paused_until =
            paused_until.filter(|until| now < *until && self.backlog == 0 && !self.is_closed());
        if self.paused_until.is_none() && self.send(now) {
            waker.wake_by_ref();
        }
        let mut state = self.state.borrow_mut();
        let ping = (!state.streams.is_empty()).then_some(self.next_ping);
        let resend = self.unsent.as_ref().map(|_| now + SEND_PAUSE);
        let deadlines = [state.quic.poll_timeout(), self.paused_until, ping, resend];
        deadlines.into_iter().flatten().min()
    }

    /// Returns whether there may be more to send at once.
    fn send(&mut self, now: Instant) -> bool {
        let Some(endpoint) = self.endpoint.upgrade() else {
            return false;
        };
        let Shared { socket, buffer, .. } = &mut *endpoint.borrow_mut();
        let quic = &mut self.state.borrow_mut().quic;
        self.unsent
            .take_if(|(transmit, bytes)| socket.send(transmit, bytes));
        (0..SENDS_MAX).all(|_| {
            if self.unsent.is_some() {
                return false;
            }
            let transmit = quic.poll_transmit(now, socket.segments_max(), buffer);
            let size = transmit.as_ref().map_or(0, |it| it.size);
            let unsent = transmit.filter(|transmit| !socket.send(transmit, buffer));
            self.unsent = unsent.map(|transmit| (transmit, buffer.clone()));
            self.backlog = self.backlog.saturating_sub(size);
            buffer.clear();
            size > 0
        })
    }

    /// Asks the client to send no further requests. Those in flight are still accepted.
    pub fn shut_down_gracefully(&mut self) {
        if !mem::replace(&mut self.has_sent_goaway, true) {
            write_goaway(&mut self.state.borrow_mut().control.buffer, REQUEST_ID_MAX);
        }
    }

    /// Sends a GOAWAY that shows which requests can be retried, and closes the connection.
    pub fn close(&mut self, reason: Reason) {
        let first_rejected = self.state.borrow().next_request_id;
        write_goaway(&mut self.state.borrow_mut().control.buffer, first_rejected);
        self.transmit(Waker::noop(), Instant::now());
        self.state.borrow_mut().close(code_for(reason), "");
    }

    /// Whether the client has yet to receive all of a response.
    pub fn has_unsent(&self) -> bool {
        self.state.borrow_mut().has_responses()
    }

    /// Whether either side has closed the connection, or it has timed out.
    pub fn is_closed(&self) -> bool {
        self.state.borrow().quic.is_closed()
    }

    /// Whether the client has had time to learn of the close (RFC 9000, 10.2).
    pub fn is_drained(&self) -> bool {
        self.state.borrow().quic.is_drained()
    }

    /// The client's violation of HTTP/3 that has closed the connection.
    pub fn violation(&self) -> Option<&'static str> {
        self.state.borrow().violation.map(|it| it.cause)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(endpoint) = self.endpoint.upgrade() {
            let mut endpoint = endpoint.borrow_mut();
            match std::thread::panicking() {
                true => endpoint.buffer.clear(),
                false => endpoint.close(&mut self.state.borrow_mut()),
            }
            endpoint.connections.remove(&self.handle);
            endpoint
                .quic
                .handle_event(self.handle, EndpointEvent::drained());
        }
    }
}

fn handshake_error(tls: &OnceLock<TlsError>, lost: Option<&ConnectionError>) -> HandshakeError {
    match (tls.get(), lost) {
        (Some(error), _) => HandshakeError::Tls(error.clone()),
        (None, Some(ConnectionError::ConnectionClosed(close))) => {
            let alert = u8::try_from(u64::from(close.error_code).wrapping_sub(CRYPTO_ERROR));
            alert.map_or(HandshakeError::Closed, HandshakeError::Alert)
        }
        _ => HandshakeError::Closed,
    }
}
