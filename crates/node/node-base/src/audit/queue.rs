//! The lines that wait for the disk, and which lines are dropped when there are too many.

use std::time::Instant;

/// The most bytes that wait, besides the batch that is being written.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The share of attempts in the queue, and their largest burst.
const ATTEMPT_BYTES_MAX: usize = 4 << 20;
/// The sustained rate of attempts, which limits how fast an anonymous client can fill the disk.
const ATTEMPT_BYTES_PER_SECOND: f64 = 32.0 * 1024.0;

/// Decides which limits apply to a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A permitted action that took effect, or may have.
    Change,
    /// A denial or a failure, which any client can cause.
    Attempt,
}

/// The numbers of dropped lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Dropped {
    pub(super) changes: u64,
    pub(super) attempts: u64,
}

pub(super) struct Queue {
    lines: Vec<u8>,
    attempt_bytes: usize,
    /// The token bucket of attempts, in bytes.
    tokens: f64,
    refilled: Instant,
    /// Since they were last reported.
    pub(super) dropped: Dropped,
}

impl Queue {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            lines: Vec::new(),
            attempt_bytes: 0,
            tokens: ATTEMPT_BYTES_MAX as f64,
            refilled: now,
            dropped: Dropped::default(),
        }
    }

    /// Returns `false` if the line was dropped.
    pub(super) fn push(&mut self, kind: Kind, line: &str, now: Instant) -> bool {
        let fits = self.lines.len() + line.len() <= QUEUE_BYTES_MAX
            && (kind == Kind::Change || self.admit_attempt(line.len(), now));
        match kind {
            _ if fits => self.lines.extend_from_slice(line.as_bytes()),
            Kind::Change => self.dropped.changes += 1,
            Kind::Attempt => self.dropped.attempts += 1,
        }
        fits
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn take(&mut self) -> Vec<u8> {
        self.attempt_bytes = 0;
        std::mem::take(&mut self.lines)
    }

    fn admit_attempt(&mut self, bytes: usize, now: Instant) -> bool {
        let earned = (now - self.refilled).as_secs_f64() * ATTEMPT_BYTES_PER_SECOND;
        self.tokens = (self.tokens + earned).min(ATTEMPT_BYTES_MAX as f64);
        self.refilled = now;
        let fits = self.tokens >= bytes as f64 && self.attempt_bytes + bytes <= ATTEMPT_BYTES_MAX;
        if fits {
            self.tokens -= bytes as f64;
            self.attempt_bytes += bytes;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Offers 20 lines of 1 MiB, and returns how many were accepted.
    fn flood(queue: &mut Queue, kind: Kind, now: Instant) -> usize {
        let line = "x".repeat(1 << 20);
        (0..20).filter(|_| queue.push(kind, &line, now)).count()
    }

    #[test]
    fn attempts_leave_capacity_for_changes_while_the_disk_stalls() {
        let start = Instant::now();
        let (mut queue, later) = (Queue::new(start), start + Duration::from_secs(3_600));
        assert_eq!(flood(&mut queue, Kind::Attempt, start), 4);
        assert_eq!(flood(&mut queue, Kind::Attempt, later), 0);
        assert_eq!(flood(&mut queue, Kind::Change, later), 12);
        assert_eq!((queue.dropped.changes, queue.dropped.attempts), (8, 36));
    }

    #[test]
    fn only_attempts_have_a_rate_limit() {
        let start = Instant::now();
        let (mut queue, later) = (Queue::new(start), start + Duration::from_secs(64));
        flood(&mut queue, Kind::Attempt, start);
        queue.take();
        assert_eq!(flood(&mut queue, Kind::Attempt, later), 2);
        assert_eq!(flood(&mut queue, Kind::Change, later), 14);
    }
}
