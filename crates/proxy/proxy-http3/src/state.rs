//! The state that a connection shares with its streams, and the effect of QUIC's events on it.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Instant;

use bytes::Bytes;
use h3::error::Code;
use http2_proto::{Config, Reason, StreamError, Wakeup};
use quinn_proto::{ConnectionError, Dir, Event, ReadError, RecvStream, StreamEvent, StreamId};
use slab::Slab;

use crate::config::INITIAL_STREAMS;
use crate::control::{ControlStreams, write_settings};
use crate::error::{Violation, to_quic};
use crate::inbound::Inbound;
use crate::outbound::Outbound;
use crate::scheduler::Scheduler;
use crate::window::WindowLoan;

/// Packets are joined up to this size, so that an upload does not cost a write for each.
const READ_BYTES: usize = 16 << 10;

/// A request stream. It stays until it has no handle and nothing to send.
#[derive(Debug)]
pub(crate) struct StreamState {
    pub(crate) id: StreamId,
    pub(crate) inbound: Inbound,
    pub(crate) outbound: Outbound,
    pub(crate) error: Option<StreamError>,
    /// The connection holds the first one until the request is accepted.
    pub(crate) handles: usize,
    pub(crate) wakeup: Wakeup,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) quic: quinn_proto::Connection,
    config: Config,
    pub(crate) streams: Slab<StreamState>,
    keys: BTreeMap<StreamId, usize>,
    /// The streams without a complete head, and when they were opened.
    pub(crate) opening: BTreeMap<StreamId, Instant>,
    /// The streams that have a request, or have failed before that.
    pub(crate) acceptable: VecDeque<usize>,
    pub(crate) next_request_id: u64,
    /// The size of all incomplete heads and trailers, which flow control no longer covers.
    buffered: usize,
    /// An upload may have stalled since the last flush.
    has_unread: bool,
    pub(crate) loan: WindowLoan,
    /// The streams to flush, with their tickets.
    writable: Vec<(u64, usize)>,
    next_ticket: u64,
    scheduler: Scheduler,
    control_id: Option<StreamId>,
    pub(crate) control: Outbound,
    peer_control: ControlStreams,
    pub(crate) violation: Option<Violation>,
    pub(crate) lost: Option<ConnectionError>,
}

impl State {
    pub(crate) fn new(quic: quinn_proto::Connection, config: Config) -> Self {
        let mut control = Outbound::default();
        write_settings(&mut control.buffer, &config);
        Self {
            quic,
            config,
            streams: Slab::new(),
            keys: BTreeMap::new(),
            opening: BTreeMap::new(),
            acceptable: VecDeque::new(),
            next_request_id: 0,
            buffered: 0,
            has_unread: false,
            loan: WindowLoan::default(),
            writable: Vec::new(),
            next_ticket: 0,
            scheduler: Scheduler::default(),
            control_id: None,
            control,
            peer_control: ControlStreams::default(),
            violation: None,
            lost: None,
        }
    }

    pub(crate) fn handle_events(&mut self, now: Instant) {
        while let Some(event) = self.quic.poll() {
            match event {
                Event::ConnectionLost { reason } => {
                    self.lost = Some(reason);
                    self.fail_all();
                }
                Event::Stream(event) if !self.quic.is_closed() => self.on_stream_event(event, now),
                _ => {}
            }
        }
    }

    fn on_stream_event(&mut self, event: StreamEvent, now: Instant) {
        match event {
            StreamEvent::Opened { dir } => {
                while let Some(id) = self.quic.streams().accept(dir) {
                    match dir {
                        Dir::Bi => self.open(id, now),
                        Dir::Uni => self.read_control(id),
                    }
                }
            }
            StreamEvent::Readable { id } if id.dir() == Dir::Uni => self.read_control(id),
            StreamEvent::Readable { id } => {
                let Some(&key) = self.keys.get(&id) else {
                    return;
                };
                match self.quic.recv_stream(id).received_reset() {
                    Ok(Some(_)) => self.on_reset(key),
                    _ => self.read(key),
                }
                self.streams[key].wakeup.wake();
            }
            StreamEvent::Writable { id } => {
                if let Some(&key) = self.keys.get(&id) {
                    let ticket = self.streams[key].outbound.ticket;
                    self.writable.extend(ticket.map(|ticket| (ticket, key)));
                }
            }
            StreamEvent::Stopped { id, .. } if id.dir() == Dir::Uni => {
                self.violate(Violation::CLOSED_CRITICAL_STREAM);
            }
            StreamEvent::Stopped { id, error_code } => {
                // Only this frees the stream, even if its response is complete.
                let _ = self.quic.send_stream(id).reset(error_code);
                if let Some(&key) = self.keys.get(&id) {
                    self.streams[key].outbound = Outbound::default();
                    self.on_reset(key);
                    self.remove_if_done(key);
                }
            }
            StreamEvent::Finished { .. } | StreamEvent::Available { .. } => {}
        }
    }

    fn open(&mut self, id: StreamId, now: Instant) {
        let key = self.streams.insert(StreamState {
            id,
            inbound: Inbound::default(),
            outbound: Outbound::default(),
            error: None,
            handles: 1,
            wakeup: Wakeup::default(),
        });
        self.keys.insert(id, key);
        self.opening.insert(id, now);
        self.next_request_id = u64::from(id) + 4;
        if self.streams.len() == INITIAL_STREAMS as usize / 2 {
            let streams_max = self.config.streams_max.into();
            self.quic.set_max_concurrent_streams(Dir::Bi, streams_max);
        }
        self.read(key);
    }

    /// Reads a request stream up to its next data.
    pub(crate) fn read(&mut self, key: usize) {
        let StreamState {
            id,
            inbound,
            error: None,
            ..
        } = &mut self.streams[key]
        else {
            return;
        };
        self.buffered -= inbound.buffered();
        let is_reset = loop {
            match inbound.parse(&self.config) {
                Ok(true) => {}
                done => break done,
            }
            match read_input(self.quic.recv_stream(*id)) {
                Ok(input) => (inbound.frames.input, inbound.has_fin) = input,
                Err(error) => break Ok(error != ReadError::Blocked),
            }
        };
        self.buffered += inbound.buffered();
        self.has_unread |= inbound.unread_max(&self.config) > 0;
        if inbound.has_request() && self.opening.remove(id).is_some() {
            self.acceptable.push_back(key);
        }
        let buffered_max = self.config.connection_window as usize + self.config.list_bytes_max();
        match is_reset {
            Ok(true) => self.on_reset(key),
            Ok(false) if self.buffered > buffered_max => {
                self.violate(Violation::new(
                    Code::H3_EXCESSIVE_LOAD,
                    "too many heads are incomplete",
                ));
            }
            Ok(false) => {}
            Err(violation) if violation.is_stream_error() => {
                self.abort(key, violation.code, StreamError::Violation(violation.cause));
            }
            Err(violation) => self.violate(violation),
        }
    }

    fn read_control(&mut self, id: StreamId) {
        let result = loop {
            let (input, is_closed) = match read_input(self.quic.recv_stream(id)) {
                Ok(input) => input,
                Err(ReadError::Blocked) => return,
                Err(ReadError::Reset(_)) => break self.peer_control.close(id),
            };
            match self.peer_control.receive(id, input) {
                Ok(true) if is_closed => break self.peer_control.close(id),
                Ok(true) => {}
                unwanted => break unwanted.map(drop),
            }
        };
        match result {
            Ok(()) => drop(
                self.quic
                    .recv_stream(id)
                    .stop(to_quic(Code::H3_STREAM_CREATION_ERROR)),
            ),
            Err(violation) => self.violate(violation),
        }
    }

    fn on_reset(&mut self, key: usize) {
        self.abort(
            key,
            Code::H3_REQUEST_CANCELLED,
            StreamError::Reset(Reason::CANCEL),
        );
    }

    /// Ends both directions of a stream. A complete response is still delivered.
    pub(crate) fn abort(&mut self, key: usize, code: Code, error: StreamError) {
        let stream = &mut self.streams[key];
        stream.error.get_or_insert(error);
        stream.wakeup.wake();
        if !stream.inbound.has_fin {
            let _ = self.quic.recv_stream(stream.id).stop(to_quic(code));
        }
        if !stream.outbound.is_ended {
            let _ = self.quic.send_stream(stream.id).reset(to_quic(code));
            stream.outbound = Outbound::default();
        }
        if self.opening.remove(&stream.id).is_some() {
            self.acceptable.push_back(key);
        }
    }

    /// Rejects the streams that were opened by `cutoff` and still have no head.
    pub(crate) fn expire_heads(&mut self, cutoff: Instant) {
        while let Some((id, _)) = self.opening.first_key_value().filter(|it| *it.1 <= cutoff) {
            self.abort(
                self.keys[id],
                Code::H3_REQUEST_REJECTED,
                StreamError::NotProcessed,
            );
        }
    }

    pub(crate) fn drop_handle(&mut self, key: usize) {
        let stream = &mut self.streams[key];
        stream.handles -= 1;
        if stream.handles == 0 {
            stream.wakeup = Wakeup::default();
            let code = match stream.outbound.is_ended {
                true => Code::H3_NO_ERROR,
                false => Code::H3_REQUEST_CANCELLED,
            };
            self.abort(key, code, StreamError::Closed);
            self.remove_if_done(key);
        }
    }

    fn remove_if_done(&mut self, key: usize) {
        let stream = &self.streams[key];
        if stream.handles == 0 && stream.outbound.ticket.is_none() {
            self.buffered -= stream.inbound.buffered();
            self.keys.remove(&stream.id);
            self.streams.remove(key);
        }
    }

    /// The output of a stream, which the next flush sends.
    pub(crate) fn outbound(&mut self, key: usize) -> Result<&mut Outbound, StreamError> {
        let StreamState {
            outbound, error, ..
        } = &mut self.streams[key];
        if error.is_some() || outbound.is_ended {
            return Err(error.unwrap_or(StreamError::Closed));
        }
        if outbound.ticket.is_none() {
            self.next_ticket += 1;
            outbound.ticket = Some(self.next_ticket);
            self.writable.push((self.next_ticket, key));
        }
        Ok(outbound)
    }

    /// Passes output to QUIC, and returns at least one byte for each stream.
    pub(crate) fn flush(&mut self) -> usize {
        if mem::take(&mut self.has_unread) {
            self.grow_window();
        }
        if self.control_id.is_none() {
            self.control_id = self.quic.streams().open(Dir::Uni);
        }
        let control = self.control_id.map(|id| self.quic.send_stream(id));
        let mut count = control.map_or(0, |stream| self.control.flush(stream));
        let mut writable = mem::take(&mut self.writable);
        writable.sort_unstable();
        self.scheduler.run(&writable, |(ticket, key), bytes_max| {
            let stream = self.streams.get_mut(key);
            let stream = stream.filter(|it| it.outbound.ticket == Some(ticket));
            let Some(stream) = stream.filter(|it| it.outbound.pending_bytes() <= bytes_max) else {
                return 0;
            };
            let was_full = stream.outbound.capacity() == 0;
            let written = stream.outbound.flush(self.quic.send_stream(stream.id));
            if was_full && stream.outbound.ticket.is_none() {
                stream.wakeup.wake();
            }
            count += written.max(1);
            written
        });
        for (_, key) in writable.drain(..) {
            if self.streams.contains(key) {
                self.remove_if_done(key);
            }
        }
        self.writable = writable;
        count
    }

    /// quinn does not report how much is unread, so this uses an upper bound.
    fn grow_window(&mut self) {
        let streams = self.streams.iter().filter(|(_, it)| it.error.is_none());
        let unread = streams.map(|(_, it)| it.inbound.unread_max(&self.config));
        let unread = unread.sum::<u64>().min(self.quic.stats().udp_rx.bytes);
        let initial = self.config.connection_window as usize;
        if let Some(window) = self.loan.grow(initial, unread as usize) {
            self.quic.set_receive_window(window.into());
        }
    }

    /// Whether the client has yet to acknowledge the end of a response.
    pub(crate) fn has_responses(&mut self) -> bool {
        self.quic.streams().send_streams()
            > self.opening.len() + usize::from(self.control_id.is_some())
    }

    fn violate(&mut self, violation: Violation) {
        self.violation.get_or_insert(violation);
        self.close(violation.code, violation.cause);
    }

    pub(crate) fn close(&mut self, code: Code, cause: &'static str) {
        self.quic.close(Instant::now(), to_quic(code), cause.into());
        self.fail_all();
    }

    fn fail_all(&mut self) {
        for (_, stream) in &mut self.streams {
            stream.error.get_or_insert(StreamError::ConnectionClosed);
            stream.wakeup.wake();
        }
    }
}

/// The next input of a stream, and whether it is the last.
fn read_input(mut stream: RecvStream<'_>) -> Result<(Bytes, bool), ReadError> {
    let mut chunks = stream.read(true).map_err(|_| ReadError::Blocked)?;
    let Some(first) = chunks.next(READ_BYTES)? else {
        return Ok((Bytes::new(), true));
    };
    let (mut joined, mut is_last) = (Vec::new(), false);
    while !is_last && joined.len() < READ_BYTES {
        match chunks.next(READ_BYTES) {
            Ok(Some(next)) if joined.is_empty() => {
                joined = [&first.bytes[..], &next.bytes].concat()
            }
            Ok(Some(next)) => joined.extend_from_slice(&next.bytes),
            Ok(None) => is_last = true,
            Err(_) => break,
        }
    }
    match joined.is_empty() {
        true => Ok((first.bytes, is_last)),
        false => Ok((joined.into(), is_last)),
    }
}
