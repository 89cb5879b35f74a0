//! Accounts for the memory of a node's body buffers, and enforces `max_buffer_memory`.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// What a buffer is for, as in the fields of `buffering`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BufferKind {
    Request,
    Response,
    Retry,
}

/// Shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct BufferMemory {
    used: AtomicU64,
    overflows: [AtomicU64; 3],
}

impl BufferMemory {
    /// `None` at the limit. A request can do without its response and retry buffers, so those leave
    /// half of `limit` to request buffers.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        kind: BufferKind,
        bytes: usize,
        limit: u64,
    ) -> Option<Reservation> {
        let limit = match kind {
            BufferKind::Request => limit,
            BufferKind::Response | BufferKind::Retry => limit / 2,
        };
        let bytes = bytes as u64;
        let add = |used| Some(used + bytes).filter(|sum| *sum <= limit);
        self.used.try_update(Relaxed, Relaxed, add).ok()?;
        Some(Reservation {
            memory: self.clone(),
            bytes,
        })
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    /// Counts a body that was denied memory.
    pub(crate) fn count_overflow(&self, kind: BufferKind) {
        self.overflows[kind as usize].fetch_add(1, Relaxed);
    }

    pub(crate) fn overflows(&self, kind: BufferKind) -> u64 {
        self.overflows[kind as usize].load(Relaxed)
    }
}

/// Counts as used until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    memory: Arc<BufferMemory>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes, Relaxed);
    }
}
