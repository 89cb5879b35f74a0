//! The frames that carry no part of a message: SETTINGS, PING, GOAWAY, RST_STREAM and
//! WINDOW_UPDATE.

use std::time::Instant;

use super::wakeup::Wakeup;
use super::windows::ROUND_TRIP_PING;
use super::{Phase, Role, SHUTDOWN_PING, State};
use crate::error::{ConnectionError, Reason, StreamError};
use crate::frame::{self, ACK, Frame, PING, SETTINGS, U31_MAX};
use crate::window::DEFAULT_WINDOW;

const HEADER_TABLE_SIZE: u16 = 1;
const ENABLE_PUSH: u16 = 2;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;
const MAX_FRAME_SIZE: u16 = 5;
const MAX_HEADER_LIST_SIZE: u16 = 6;
const ENABLE_CONNECT_PROTOCOL: u16 = 8;

/// The settings of the peer.
#[derive(Debug)]
pub(crate) struct PeerSettings {
    pub(crate) has_arrived: bool,
    pub(crate) streams_max: u32,
    pub(crate) supports_extended_connect: bool,
    pub(crate) list_bytes_max: Option<usize>,
    /// The server ends the connection if a request has trailers.
    pub(super) rejects_trailers: bool,
    pub(super) initial_window: u32,
}

impl Default for PeerSettings {
    fn default() -> Self {
        Self {
            has_arrived: false,
            streams_max: u32::MAX,
            supports_extended_connect: false,
            list_bytes_max: None,
            rejects_trailers: false,
            initial_window: DEFAULT_WINDOW,
        }
    }
}

/// The keepalive PING.
#[derive(Debug, Default)]
pub(crate) struct Ping {
    /// The payload of the last one.
    sequence: u64,
    pub(crate) is_pending: bool,
    pub(crate) wakeup: Wakeup,
}

impl State {
    pub(super) fn send_settings(&mut self) {
        let config = &self.config;
        let mut payload = Vec::new();
        let mut add = |id: u16, value: u32| {
            payload.extend(id.to_be_bytes());
            payload.extend(value.to_be_bytes());
        };
        match self.role {
            Role::Server => {
                add(MAX_CONCURRENT_STREAMS, config.streams_max);
                add(ENABLE_CONNECT_PROTOCOL, 1);
            }
            Role::Client => add(ENABLE_PUSH, 0),
        }
        add(INITIAL_WINDOW_SIZE, config.stream_window);
        add(
            MAX_HEADER_LIST_SIZE,
            config.list_bytes_max().try_into().unwrap_or(u32::MAX),
        );
        self.output.frame(SETTINGS, 0, 0, &payload);
        if config.connection_window > DEFAULT_WINDOW {
            self.output
                .window_update(0, config.connection_window - DEFAULT_WINDOW);
        }
    }

    pub(super) fn on_settings(
        &mut self,
        frame: Frame<'_>,
        now: &dyn Fn() -> Instant,
    ) -> Result<(), ConnectionError> {
        if frame.has(ACK) {
            self.growth.on_acknowledgement(now);
            return frame.fixed().map(|[]| ());
        }
        let (settings, []) = frame.payload.as_chunks::<6>() else {
            return Err(frame::wrong_length());
        };
        let mut initial_window = self.peer.initial_window;
        for &[high, low, value @ ..] in settings {
            match (u16::from_be_bytes([high, low]), u32::from_be_bytes(value)) {
                (HEADER_TABLE_SIZE, bytes) => self.output.encoder.limit_table(bytes as usize),
                (MAX_CONCURRENT_STREAMS, streams) => self.peer.streams_max = streams,
                (INITIAL_WINDOW_SIZE, bytes @ ..=U31_MAX) => initial_window = bytes,
                (INITIAL_WINDOW_SIZE, _) => {
                    return Err(ConnectionError::flow_control("a window is too large"));
                }
                (MAX_HEADER_LIST_SIZE, bytes) => self.peer.list_bytes_max = Some(bytes as usize),
                (ENABLE_CONNECT_PROTOCOL, flag @ ..=1) => {
                    self.peer.supports_extended_connect = flag == 1;
                }
                (ENABLE_PUSH, ..=1) | (MAX_FRAME_SIZE, 0x4000..=0xff_ffff) => {}
                (ENABLE_PUSH | MAX_FRAME_SIZE | ENABLE_CONNECT_PROTOCOL, _) => {
                    return Err(ConnectionError::protocol("a setting has an invalid value"));
                }
                _ => {}
            }
        }
        if initial_window != self.peer.initial_window && !self.window_changes.try_take(now()) {
            return Err(ConnectionError::overload(
                "too many changes of the window size",
            ));
        }
        self.peer.rejects_trailers |=
            self.role == Role::Client && !self.peer.has_arrived && is_nginx(settings);
        self.peer.has_arrived = true;
        self.output.frame(SETTINGS, ACK, 0, &[]);
        self.set_initial_window(initial_window)
    }

    /// RFC 9113, 6.9.2.
    fn set_initial_window(&mut self, bytes: u32) -> Result<(), ConnectionError> {
        let change = i64::from(bytes) - i64::from(self.peer.initial_window);
        self.peer.initial_window = bytes;
        if change == 0 {
            return Ok(());
        }
        for key in self.streams.open_keys() {
            if !self.adjust_send_window(key, change) {
                return Err(ConnectionError::flow_control(
                    "a setting makes a window overflow",
                ));
            }
        }
        Ok(())
    }

    pub(crate) fn send_ping(&mut self) {
        self.ping.is_pending = true;
        self.ping.sequence += 1;
        if self.phase != Phase::Closed {
            self.output
                .frame(PING, 0, 0, &self.ping.sequence.to_be_bytes());
        }
    }

    pub(super) fn on_ping(
        &mut self,
        frame: Frame<'_>,
        now: &dyn Fn() -> Instant,
    ) -> Result<(), ConnectionError> {
        let payload = frame.fixed()?;
        if !frame.has(ACK) {
            self.output.frame(PING, ACK, 0, &payload);
        } else if payload == SHUTDOWN_PING && self.phase > Phase::Open {
            self.send_final_goaway();
            self.drain();
        } else if payload == ROUND_TRIP_PING {
            self.growth.on_acknowledgement(now);
        } else if payload == self.ping.sequence.to_be_bytes() {
            self.ping.is_pending = false;
            self.ping.wakeup.wake();
        }
        Ok(())
    }

    pub(super) fn on_goaway(&mut self, frame: Frame<'_>) -> Result<(), ConnectionError> {
        let ([last_stream, reason, ..], _) = frame.payload.as_chunks() else {
            return Err(frame::wrong_length());
        };
        self.has_failed |= Reason(u32::from_be_bytes(*reason)) != Reason::NO_ERROR;
        while self.role == Role::Client
            && let Some((id, key)) = self.streams.newest_open()
            && id > frame::u31(*last_stream)
        {
            self.fail_stream(key, StreamError::NotProcessed);
        }
        self.drain();
        Ok(())
    }

    pub(super) fn on_reset(&mut self, frame: Frame<'_>) -> Result<(), ConnectionError> {
        let reason = Reason(u32::from_be_bytes(frame.fixed()?));
        if let Some(key) = self.stream_for(frame.stream)? {
            self.fail_stream(key, StreamError::Reset(reason));
        }
        Ok(())
    }

    pub(super) fn on_window_update(&mut self, frame: Frame<'_>) -> Result<(), ConnectionError> {
        const OVERFLOW: &str = "a window overflows";
        const ZERO: &str = "a window update is zero";
        let increment = i64::from(frame::u31(frame.fixed()?));
        if frame.stream == 0 {
            return match self.send_window.try_adjust(increment) {
                _ if increment == 0 => Err(ConnectionError::protocol(ZERO)),
                true => Ok(()),
                false => Err(ConnectionError::flow_control(OVERFLOW)),
            };
        }
        match self.stream_for(frame.stream)? {
            Some(_) if increment == 0 => {
                let error = StreamError::Violation(ZERO);
                self.stream_error(frame.stream, Reason::PROTOCOL_ERROR, error)
            }
            Some(key) if !self.adjust_send_window(key, increment) => {
                let error = StreamError::Violation(OVERFLOW);
                self.stream_error(frame.stream, Reason::FLOW_CONTROL_ERROR, error)
            }
            _ => Ok(()),
        }
    }
}

/// Recognises nginx by its first SETTINGS, because a `Server` header would come too late. It takes
/// request trailers for a new request with an old stream id. Over HTTP/1.1 it discards them.
fn is_nginx(settings: &[[u8; 6]]) -> bool {
    let ids = settings.iter().map(|it| u16::from_be_bytes([it[0], it[1]]));
    ids.eq([MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE])
        && settings[2].ends_with(&[0xff; 3])
}
