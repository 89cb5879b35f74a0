//! The state that all handles of a connection share, and the connection's start and end.
//!
//! `receive`, `headers` and `control` handle the peer's frames. `send` schedules ours, `streams`
//! tracks each stream from open to closed, and `windows` grants the peer its windows.

mod control;
mod headers;
mod inbound;
mod outbound;
mod receive;
mod send;
mod streams;
pub(crate) mod wakeup;
mod windows;

use std::collections::VecDeque;

use self::control::{PeerSettings, Ping};
use self::headers::PartialBlock;
use self::streams::Streams;
pub(crate) use self::windows::Growth;
use crate::config::Config;
use crate::error::{ConnectionError, Reason, StreamError};
use crate::frame::{PING, PREFACE, U31_MAX};
use crate::hpack::Decoder;
use crate::message::Request;
use crate::output::Output;
use crate::token_bucket::TokenBucket;
use crate::window::{DEFAULT_WINDOW, ReceiveWindow, SendWindow};

/// Reading pauses while this many bytes of frames that the peer can provoke wait to be written.
const PROVOKED_BYTES_MAX: usize = 128 * 1024;
/// A client takes no more requests when this many bytes of heads wait for a server to read.
const UNREAD_HEAD_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The payload of the PING that follows the first GOAWAY of a graceful shutdown.
const SHUTDOWN_PING: [u8; 8] = *b"shutdown";

/// Our side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Server,
    Client,
}

/// How far a connection is from its end. It only advances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Open,
    /// A server has sent its first GOAWAY, and accepts the requests that are already in flight.
    Announced,
    /// No new streams start, and the connection closes after the last one.
    Draining,
    Closed,
}

/// One connection and its streams.
#[derive(Debug)]
pub struct State {
    pub(crate) role: Role,
    pub(crate) config: Config,
    pub(crate) phase: Phase,
    pub(crate) error: Option<ConnectionError>,
    /// The peer has sent GOAWAY with an error, or the connection ended with open streams.
    pub(crate) has_failed: bool,
    pub(crate) discards_trailers: bool,
    pub(crate) peer: PeerSettings,
    pub(crate) ping: Ping,
    pub(crate) streams: Streams,
    /// New requests with the keys of their streams; `None` for a malformed one.
    pub(crate) incoming: VecDeque<Option<(Box<Request>, usize)>>,
    pub(crate) output: Output,
    /// The id of the last stream that the client has opened.
    last_opened: u32,
    /// The same without the streams that were ignored after the final GOAWAY.
    last_processed: u32,
    has_sent_final_goaway: bool,
    stream_errors: usize,

    /// What is still expected of the client's preface.
    preface: &'static [u8],
    partial_frame: Vec<u8>,
    partial_block: Option<PartialBlock>,
    /// The number of complete header blocks.
    blocks: u64,
    /// An idle stream cannot be reset, so its invalid PRIORITY frame is remembered until it opens.
    self_dependent: Option<u32>,
    decoder: Decoder,
    empty_frames: TokenBucket,
    /// Limits the changes of the initial window, each of which visits every stream.
    window_changes: TokenBucket,
    receive_window: ReceiveWindow,
    pub(crate) growth: Growth,

    send_window: SendWindow,
    /// The keys of the streams that have a backlog and may send, in the order of their turns.
    send_queue: VecDeque<usize>,
    /// The memory of the backlogs of all streams.
    backlog_bytes: usize,
    /// The size of the output that received frames have caused, since it was last empty.
    provoked_bytes: usize,
}

impl State {
    pub(crate) fn new(role: Role, config: Config) -> Self {
        let mut state = Self {
            role,
            config,
            phase: Phase::Open,
            error: None,
            has_failed: false,
            discards_trailers: false,
            peer: PeerSettings::default(),
            ping: Ping::default(),
            streams: Streams::default(),
            incoming: VecDeque::new(),
            output: Output::default(),
            last_opened: 0,
            last_processed: 0,
            has_sent_final_goaway: false,
            stream_errors: 0,
            preface: &[],
            partial_frame: Vec::new(),
            partial_block: None,
            blocks: 0,
            self_dependent: None,
            decoder: Decoder::default(),
            empty_frames: TokenBucket::with_burst(config.floods.empty_frames),
            window_changes: TokenBucket::with_burst(TokenBucket::BURST),
            receive_window: ReceiveWindow::new(config.connection_window),
            growth: Growth::default(),
            send_window: SendWindow::new(DEFAULT_WINDOW),
            send_queue: VecDeque::new(),
            backlog_bytes: 0,
            provoked_bytes: 0,
        };
        match role {
            Role::Server => state.preface = PREFACE,
            Role::Client => state.output.preface(),
        }
        state.send_settings();
        state
    }

    /// Whether more input may be processed now.
    ///
    /// DATA never pauses reading, or two peers that both wait to write would deadlock. Neither do a
    /// client's own requests.
    pub(crate) fn wants_input(&self) -> bool {
        let provoked = match self.role {
            Role::Server => self.output.uncontrolled_bytes(),
            Role::Client => self.provoked_bytes,
        };
        self.phase != Phase::Closed && provoked < PROVOKED_BYTES_MAX
    }

    /// Whether new requests should go to another connection.
    pub(crate) fn should_retire(&self) -> bool {
        self.stream_errors >= self.config.floods.stream_errors / 2
            || self.last_opened >= U31_MAX - 1024
            || self.output.uncontrolled_bytes() >= UNREAD_HEAD_BYTES_MAX
    }

    /// The server's stream limit, less the streams that only have data left to send.
    pub(crate) fn stream_limit(&self) -> Option<usize> {
        let limit = (self.peer.streams_max as usize).saturating_sub(self.streams.detached);
        self.peer.has_arrived.then_some(limit)
    }

    /// Starts a server's graceful shutdown (RFC 9113, 6.8). The acknowledgement of the PING shows
    /// that the client has seen the GOAWAY.
    pub(crate) fn announce_shutdown(&mut self) {
        if self.phase == Phase::Open {
            self.phase = Phase::Announced;
            self.output.go_away(U31_MAX, Reason::NO_ERROR);
            self.output.frame(PING, 0, 0, &SHUTDOWN_PING);
        }
    }

    pub(crate) fn drain(&mut self) {
        self.phase = self.phase.max(Phase::Draining);
        self.close_if_drained();
    }

    fn close_if_drained(&mut self) {
        if self.phase == Phase::Draining && self.streams.open_count() == 0 {
            self.send_final_goaway();
            self.end(StreamError::ConnectionClosed);
        }
    }

    fn send_final_goaway(&mut self) {
        if !std::mem::replace(&mut self.has_sent_final_goaway, true) {
            self.output.go_away(self.last_processed, Reason::NO_ERROR);
        }
    }

    /// Sends GOAWAY, and fails all streams with `error`.
    pub(crate) fn close(&mut self, reason: Reason, error: StreamError) {
        if self.phase != Phase::Closed {
            self.output.go_away(self.last_processed, reason);
            self.end(error);
        }
    }

    /// Fails all streams with `error`. What they have received can still be read.
    pub(crate) fn end(&mut self, error: StreamError) {
        self.phase = Phase::Closed;
        self.has_failed |= self.error.is_some() || self.streams.open_count() > 0;
        while let Some((_, key)) = self.streams.newest_open() {
            self.fail_stream(key, error);
        }
        for (_, key) in std::mem::take(&mut self.incoming).into_iter().flatten() {
            self.drop_handle(key);
        }
        self.output.wake();
    }
}
