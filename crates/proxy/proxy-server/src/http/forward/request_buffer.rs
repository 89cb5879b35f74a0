//! The copy of a request body that is kept in memory, and its limits.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;

use crate::http::request::context::RequestContext;
use crate::protocol::message::Framing;
use crate::stats::buffer_memory::{BufferKind, BufferMemory, Reservation};

/// This much of each body needs no reservation, so small requests neither share a counter between
/// workers nor fail because of large ones.
const UNRESERVED_BYTES: usize = 64 * 1024;

/// Why a buffer cannot take more data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overflow {
    TooLarge,
    NoMemory,
}

#[derive(Default)]
struct Storage {
    data: Vec<u8>,
    reservations: Vec<Reservation>,
}

impl AsRef<[u8]> for Storage {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// A body from its first byte.
pub(super) struct RequestBuffer<'a> {
    storage: Storage,
    /// The complete body, once hedged attempts or mirrors use it too. It then owns the storage.
    pub(super) shared: Option<Bytes>,
    /// The announced length of the body.
    length: Option<usize>,
    memory: &'a Arc<BufferMemory>,
    memory_max: u64,
}

impl<'a> RequestBuffer<'a> {
    #[inline]
    pub(super) fn new(context: &RequestContext<'a>) -> Self {
        Self {
            storage: Storage::default(),
            shared: None,
            length: match context.framing {
                Framing::Length(length) => usize::try_from(length).ok(),
                _ => None,
            },
            memory: &context.worker().buffers,
            memory_max: context.routing.config.defaults.max_buffer_bytes,
        }
    }

    /// Takes memory only while half of it stays free for the bodies that cannot stream.
    pub(super) fn make_optional(&mut self) {
        self.memory_max /= 2;
    }

    pub(super) fn data(&self) -> &[u8] {
        self.shared.as_deref().unwrap_or(&self.storage.data)
    }

    /// Appends `more`, unless the buffer would then exceed `bytes_max`.
    pub(super) fn push(
        &mut self,
        more: &[u8],
        kind: BufferKind,
        bytes_max: usize,
    ) -> Result<(), Overflow> {
        let Storage { data, reservations } = &mut self.storage;
        let needed = data.len() + more.len();
        if needed > bytes_max {
            return Err(Overflow::TooLarge);
        }
        if needed > data.capacity() {
            // Memory follows the bytes that have arrived, so announcing a length reserves nothing.
            let ceiling = self.length.unwrap_or(usize::MAX).clamp(needed, bytes_max);
            let capacity = needed.next_power_of_two().min(ceiling);
            let growth = capacity.saturating_sub(data.capacity().max(UNRESERVED_BYTES));
            if growth > 0 {
                let Some(reservation) = self.memory.reserve(kind, growth, self.memory_max) else {
                    self.memory.count_overflow(kind);
                    return Err(Overflow::NoMemory);
                };
                reservations.push(reservation);
            }
            data.reserve_exact(capacity - data.len());
        }
        data.extend_from_slice(more);
        Ok(())
    }

    /// The complete body, without a copy. Its memory stays reserved until the last clone is dropped.
    pub(super) fn share(&mut self) -> Bytes {
        let freeze = || Bytes::from_owner(take(&mut self.storage));
        self.shared.get_or_insert_with(freeze).clone()
    }
}
