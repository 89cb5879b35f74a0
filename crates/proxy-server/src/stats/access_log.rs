//! The access log: one JSON object per request, written by a dedicated thread.
//!
//! Each worker buffers its lines and submits the buffer when it is full or on a periodic tick. If
//! the writer thread falls behind, buffers are dropped and their lines counted, so logging never
//! blocks a worker.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::Duration;

/// A worker submits its buffer when it reaches this size.
const BUFFER_BYTES: usize = 32 * 1024;
/// The initial capacity of a line. Most lines are shorter.
const LINE_BYTES: usize = 512;
/// The capacity of the writer's queue. Further buffers are dropped.
const QUEUE_BUFFERS: usize = 64;

/// A log line under construction.
#[derive(Debug)]
pub(crate) struct Line(String);

impl Line {
    /// Starts a line with its timestamp.
    pub(crate) fn new(time: &str) -> Self {
        let mut line = String::with_capacity(LINE_BYTES);
        line.push_str("{\"time\":\"");
        line.push_str(time);
        line.push('"');
        Self(line)
    }

    /// Adds a string field, escaping the value.
    pub(crate) fn text(&mut self, name: &str, value: &str) {
        self.name(name);
        self.0.push('"');
        // Branch-free, so that the scan is vectorised.
        let needs_escape = |byte| !matches!(byte, b' '..=b'~') | (byte == b'"') | (byte == b'\\');
        match value
            .bytes()
            .fold(false, |any, byte| any | needs_escape(byte))
        {
            true => self.escape(value),
            false => self.0.push_str(value),
        }
        self.0.push('"');
    }

    fn escape(&mut self, value: &str) {
        for c in value.chars() {
            match c {
                '"' => self.0.push_str("\\\""),
                '\\' => self.0.push_str("\\\\"),
                c if c.is_control() || is_layout_control(c) => {
                    write!(self.0, "\\u{:04x}", u32::from(c))
                        .expect("writing to a String cannot fail");
                }
                c => self.0.push(c),
            }
        }
    }

    /// Adds an integer field.
    pub(crate) fn number(&mut self, name: &str, value: u64) {
        self.name(name);
        self.0.push_str(itoa::Buffer::new().format(value));
    }

    /// Adds a duration field in milliseconds, with microsecond precision.
    pub(crate) fn millis(&mut self, name: &str, value: Duration) {
        let micros = u64::try_from(value.as_micros()).unwrap_or(u64::MAX);
        self.number(name, micros / 1000);
        self.0.push('.');
        // Adding 1000 and dropping the first digit pads with zeros.
        self.0
            .push_str(&itoa::Buffer::new().format(1000 + micros % 1000)[1..]);
    }

    fn name(&mut self, name: &str) {
        self.0.push_str(",\"");
        self.0.push_str(name);
        self.0.push_str("\":");
    }
}

/// Characters that break a line or reverse its text in a viewer.
fn is_layout_control(c: char) -> bool {
    matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The queue to the writer thread, shared by all workers.
#[derive(Debug, Clone)]
pub(crate) struct LogQueue {
    queue: SyncSender<Buffer>,
    dropped: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct Buffer {
    bytes: Vec<u8>,
    lines: u64,
}

impl LogQueue {
    /// Starts the writer thread, which exits when the last clone of the queue is dropped.
    pub(crate) fn start(mut output: Box<dyn Write + Send>) -> std::io::Result<Self> {
        let (queue, buffers) = sync_channel::<Buffer>(QUEUE_BUFFERS);
        let dropped = Arc::new(AtomicU64::new(0));
        let dropped_by_writer = dropped.clone();
        thread::Builder::new()
            .name("access-log".into())
            .spawn(move || {
                for buffer in buffers {
                    // A closed pipe or a full disk loses log lines but does not stop traffic.
                    if output.write_all(&buffer.bytes).is_err() || output.flush().is_err() {
                        dropped_by_writer.fetch_add(buffer.lines, Ordering::Relaxed);
                    }
                }
            })?;
        Ok(Self { queue, dropped })
    }

    /// The number of lines lost because the output was too slow or failed.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    fn submit(&self, buffer: Buffer) {
        if let Err(TrySendError::Full(buffer) | TrySendError::Disconnected(buffer)) =
            self.queue.try_send(buffer)
        {
            self.dropped.fetch_add(buffer.lines, Ordering::Relaxed);
        }
    }
}

/// A worker's buffer of lines.
#[derive(Debug)]
pub(crate) struct AccessLog {
    queue: LogQueue,
    buffer: RefCell<Buffer>,
}

impl AccessLog {
    pub(crate) fn new(queue: LogQueue) -> Self {
        Self {
            queue,
            buffer: RefCell::default(),
        }
    }

    /// Adds a line.
    pub(crate) fn write(&self, line: Line) {
        let mut buffer = self.buffer.borrow_mut();
        if buffer.lines == 0 {
            // With the line that fills it.
            buffer.bytes.reserve(BUFFER_BYTES + LINE_BYTES);
        }
        buffer.bytes.extend_from_slice(line.0.as_bytes());
        buffer.bytes.extend_from_slice(b"}\n");
        buffer.lines += 1;
        if buffer.bytes.len() >= BUFFER_BYTES {
            self.queue.submit(std::mem::take(&mut *buffer));
        }
    }

    /// Submits the buffered lines to the writer.
    pub(crate) fn flush(&self) {
        let mut buffer = self.buffer.borrow_mut();
        if buffer.lines > 0 {
            self.queue.submit(std::mem::take(&mut *buffer));
        }
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    /// Blocks in its first write until the channel is closed.
    struct BlockedOutput(Receiver<()>);

    impl Write for BlockedOutput {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.recv().ok();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_are_valid_json_for_any_value() {
        let mut line = Line::new("now");
        line.text("a", "q\"b\\s\n\u{1}é");
        line.number("n", 7);
        line.millis("d", Duration::from_micros(1050));
        for special in ["\"", "\\", "\n", "\u{7f}", "\u{85}", "\u{2028}", "\u{202e}"] {
            let before = line.0.len();
            line.text("odd", special);
            assert!(line.0[before..].starts_with(",\"odd\":\"\\"), "{special:?}");
        }
        let parsed: serde_json::Value = serde_json::from_str(&format!("{}}}", line.0)).unwrap();
        assert_eq!(parsed["a"], "q\"b\\s\n\u{1}é");
        assert_eq!((&parsed["n"], &parsed["d"]), (&7.into(), &1.05.into()));
    }

    #[test]
    fn a_slow_output_drops_and_counts_lines_without_blocking() {
        let (unblock, wait) = channel();
        let queue = LogQueue::start(Box::new(BlockedOutput(wait))).unwrap();
        let log = AccessLog::new(queue.clone());
        let buffers = QUEUE_BUFFERS as u64 + 10;
        for _ in 0..buffers {
            log.write(Line::new("now"));
            log.flush();
        }
        // The writer may already have taken one buffer.
        assert!((9..=10).contains(&queue.dropped()), "{}", queue.dropped());
        drop(unblock);
    }
}
