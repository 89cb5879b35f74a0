//! The record of everything that has entered an instance since its last checkpoint.
//!
//! WebAssembly is deterministic, so the checkpoint and this journal reproduce the instance at any
//! later point. A replay takes the results of host functions from here, and has no side effects.

use crate::abi::{Arguments, Callback};

/// Beyond this size, recording stops until the next checkpoint.
const BYTES_MAX: usize = 8 << 20;

/// One input of an instance.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Event {
    /// The host ran a callback.
    Callback(Callback, Arguments),
    /// A host function returned bytes, which are the next ones in the journal's data.
    Output { target: OutputTarget, length: u32 },
    /// A host function wrote to memory. The bytes are the next ones in the journal's data.
    Write { address: u32, length: u32 },
    /// A host function returned this status.
    Return(u32),
}

/// Where a plugin wants the address and the length of the bytes that a host function returns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OutputTarget {
    pub(crate) data_out: u32,
    pub(crate) size_out: u32,
}

/// A position in the journal.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Position {
    event: usize,
    data: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Journal {
    events: Vec<Event>,
    data: Vec<u8>,
    is_recording: bool,
    /// Set during a replay.
    cursor: Option<Position>,
}

impl Journal {
    /// Starts a new record, after a checkpoint.
    pub(crate) fn restart(&mut self) {
        self.events.clear();
        self.data.clear();
        (self.is_recording, self.cursor) = (true, None);
    }

    /// Whether nothing is missing since [`Self::restart`].
    pub(crate) fn is_complete(&self) -> bool {
        self.is_recording
    }

    pub(crate) fn bytes(&self) -> usize {
        self.events.len() * size_of::<Event>() + self.data.len()
    }

    pub(crate) fn end(&self) -> Position {
        Position {
            event: self.events.len(),
            data: self.data.len(),
        }
    }

    #[inline]
    pub(crate) fn record(&mut self, event: Event) {
        self.is_recording &= self.bytes() < BYTES_MAX;
        if self.is_recording {
            self.events.push(event);
        }
    }

    #[inline]
    pub(crate) fn record_with_data(&mut self, event: Event, bytes: &[u8]) {
        self.is_recording &= self.bytes() + bytes.len() < BYTES_MAX;
        if self.is_recording {
            self.events.push(event);
            self.data.extend_from_slice(bytes);
        }
    }

    /// Starts a replay of the events before `end`.
    pub(crate) fn rewind(&mut self, end: Position) {
        self.events.truncate(end.event);
        self.data.truncate(end.data);
        (self.is_recording, self.cursor) = (false, Some(Position::default()));
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.cursor.is_some()
    }

    /// The next event of a replay.
    pub(crate) fn next_event(&mut self) -> Option<Event> {
        let cursor = self.cursor.as_mut()?;
        let event = *self.events.get(cursor.event)?;
        cursor.event += 1;
        Some(event)
    }

    /// The bytes of the event that was just replayed.
    pub(crate) fn next_data(&mut self, length: u32) -> Option<&[u8]> {
        let cursor = self.cursor.as_mut()?;
        let start = cursor.data;
        cursor.data += length as usize;
        self.data.get(start..cursor.data)
    }
}

/// The instance made other calls in a replay than it did at first.
pub(crate) fn diverged() -> wasmi::Error {
    wasmi::Error::new("the replay diverged from the journal")
}
