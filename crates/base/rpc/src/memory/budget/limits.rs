//! The sizes of a port's budgets, which follow the memory of its machine.

/// Unread response bytes per connection. At the limit, further responses wait for the client to
/// read. A response larger than this is sent on its own.
pub(super) const UNREAD_BYTES_MAX: u32 = 64 << 20;
/// Unread response bytes of all connections of a port.
pub(super) const PORT_UNREAD_BYTES_MAX: u32 = 8 * UNREAD_BYTES_MAX;
/// Above this backlog on a port, stalled clients are evicted.
pub(super) const BACKLOG_SOFT_LIMIT: usize = 256 << 20;
/// Above this backlog, the client with the largest share is evicted immediately. The gap to the
/// soft limit allows for one value on its way to many hundreds of watchers.
pub(super) const BACKLOG_HARD_LIMIT: usize = 3 * BACKLOG_SOFT_LIMIT;
/// Open calls of all connections of a port. An idle watch takes 9 KiB.
pub(super) const PORT_CALLS_MAX: usize = 1 << 17;
/// The [held](super::held) bytes of all connections of a port.
const PORT_HELD_BYTES_MAX: usize = 2 << 30;
/// Smaller budgets would not fit one request of the largest size.
const MEMORY_MIN: u64 = 256 << 20;

/// The limits above, lowered to fit a machine.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MemoryLimits {
    pub(super) connection_unread: u32,
    pub(super) port_unread: u32,
    pub(super) backlog_soft: usize,
    pub(super) backlog_hard: usize,
    pub(super) calls: usize,
    pub(super) held: usize,
}

impl MemoryLimits {
    pub(super) fn new(memory: u64) -> Self {
        let memory = usize::try_from(memory.max(MEMORY_MIN)).unwrap_or(usize::MAX);
        let port_unread = u32::try_from(memory / 8).unwrap_or(u32::MAX);
        let port_unread = port_unread.min(PORT_UNREAD_BYTES_MAX);
        Self {
            connection_unread: (port_unread / 4).min(UNREAD_BYTES_MAX),
            port_unread,
            backlog_soft: (memory / 16).min(BACKLOG_SOFT_LIMIT),
            backlog_hard: (memory / 16 * 3).min(BACKLOG_HARD_LIMIT),
            calls: (memory / (64 << 10)).min(PORT_CALLS_MAX),
            held: (memory / 4).min(PORT_HELD_BYTES_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_machine_gets_small_budgets_and_a_large_one_the_most() {
        let small = MemoryLimits::new(1 << 30);
        assert_eq!(small.port_unread, 128 << 20);
        assert_eq!((small.backlog_hard, small.held), (192 << 20, 256 << 20));
        assert!(small.calls > 10_000);
        assert_eq!(MemoryLimits::new(8 << 30), MemoryLimits::new(u64::MAX));
        assert_eq!(MemoryLimits::new(0), MemoryLimits::new(MEMORY_MIN));
    }
}
