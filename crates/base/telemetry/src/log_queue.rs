//! The bounded queue between tasks that log and the thread that writes the log.
//!
//! Logging never blocks: if stderr is not read, lines are dropped and counted instead of stalling
//! Raft.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Lines that arrive while this many bytes are waiting are dropped and counted.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// A handle to the queue.
#[derive(Debug, Clone)]
pub(crate) struct LogQueue(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    dropped: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    lines: Vec<Vec<u8>>,
    /// Bytes in `lines` and in the batch that is being written.
    bytes: usize,
}

impl LogQueue {
    /// Starts the thread that writes to `sink` until the process ends. After a gap, it calls
    /// `report_gap` with the number of lines that were dropped.
    pub(crate) fn start(
        sink: impl Write + Send + 'static,
        report_gap: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let writer = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("log".into())
            .spawn(move || writer.drain(sink, report_gap))?;
        Ok(Self(shared))
    }

    /// The number of lines dropped since the start.
    pub(crate) fn dropped(&self) -> u64 {
        self.0.dropped.load(Ordering::Relaxed)
    }

    /// Waits for at most `limit` until the queue is written. Returns `false` on a timeout.
    pub(crate) fn wait_until_written(&self, limit: Duration) -> bool {
        let is_pending = |state: &mut State| state.bytes > 0;
        let changed = &self.0.changed;
        let waited = changed.wait_while_for(&mut self.0.lock(), is_pending, limit);
        !waited.timed_out()
    }

    /// Queues one line, or drops it.
    pub(crate) fn push(&self, line: &[u8]) {
        let mut state = self.0.lock();
        if state.bytes >= QUEUED_BYTES_MAX {
            self.0.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        state.bytes += line.len();
        state.lines.push(line.to_vec());
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn drain(&self, mut sink: impl Write, report_gap: impl Fn(u64)) {
        let mut reported = 0;
        loop {
            let is_empty = |state: &mut State| state.lines.is_empty();
            let mut state = self.lock();
            self.changed.wait_while(&mut state, is_empty);
            let batch = std::mem::take(&mut state.lines);
            drop(state);
            let mut is_writable = true;
            // One write per line, so that lines of several processes do not mix in a pipe.
            for line in &batch {
                is_writable = sink.write_all(line).is_ok();
                if !is_writable {
                    self.dropped.fetch_add(1, Ordering::Relaxed);
                }
            }
            self.lock().bytes -= batch.iter().map(Vec::len).sum::<usize>();
            self.changed.notify_all();
            let dropped = self.dropped.load(Ordering::Relaxed);
            // On a full disk the report itself would be dropped and reported, in an endless loop.
            if is_writable && dropped > reported {
                report_gap(dropped - reported);
                reported = dropped;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    fn an_unread_log_drops_whole_lines_and_reports_the_gap() {
        let (reader, writer) = io::pipe().unwrap();
        let (report, gaps) = mpsc::channel();
        let queue = LogQueue::start(writer, move |lines| _ = report.send(lines)).unwrap();
        let line = |number: u64| format!("{number:0999}\n");
        for number in 0..4000 {
            queue.push(line(number).as_bytes());
        }
        let dropped = queue.dropped();
        assert!((2000..4000).contains(&dropped), "{dropped}");

        let read = BufReader::new(reader).lines().take(4000 - dropped as usize);
        let numbers: Vec<u64> = read.map(|it| it.unwrap().parse().unwrap()).collect();
        assert!(numbers.is_sorted() && numbers[0] == 0);
        assert!(queue.wait_until_written(TIMEOUT));
        let mut reported = 0;
        while reported < dropped {
            reported += gaps.recv_timeout(TIMEOUT).unwrap();
        }
        assert_eq!(reported, dropped);
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted_and_not_reported() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let (report, gaps) = mpsc::channel();
        let queue = LogQueue::start(writer, move |lines| _ = report.send(lines)).unwrap();
        for _ in 0..2 {
            queue.push(b"lost\n");
            assert!(queue.wait_until_written(TIMEOUT));
        }
        assert_eq!(queue.dropped(), 2);
        assert!(gaps.try_recv().is_err());
    }
}
