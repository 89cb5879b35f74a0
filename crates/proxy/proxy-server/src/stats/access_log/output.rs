//! The destinations of access logs: stdout and files.
//!
//! Each has a thread and a queue of its own, so one that stalls loses only its own lines.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::file;
use crate::executor::{Executor, spawn_polling};

/// The capacity of a writer's queue; further buffers are dropped. On a tick, every worker may
/// submit one for each log.
const QUEUE_BUFFERS: usize = 256;
/// The interval between attempts to open a file.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Complete lines.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    pub(super) text: String,
    pub(super) lines: u64,
}

#[derive(Debug)]
enum Message {
    Lines(Buffer),
    /// Its sender is dropped when everything before it has been written.
    Marker(oneshot::Sender<()>),
    /// [`FileState::needs_open`] has been set.
    Wake,
}

/// The destinations of a node. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct LogOutputs(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    stdout: Arc<Output>,
    /// By path. A file stays open for as long as a worker uses it.
    files: Mutex<BTreeMap<Arc<str>, Weak<Output>>>,
    data_dir: Option<PathBuf>,
    dropped: Arc<AtomicU64>,
}

/// The queue to one writer thread, which exits when this is dropped.
#[derive(Debug)]
pub(super) struct Output {
    queue: SyncSender<Message>,
    dropped: Arc<AtomicU64>,
    /// Unused for stdout.
    state: Arc<FileState>,
}

#[derive(Debug, Default)]
struct FileState {
    needs_open: AtomicBool,
    error: Mutex<Option<String>>,
    errors: AtomicU64,
}

/// The health of a log file.
#[derive(Debug)]
pub(crate) struct FileStatus {
    pub(crate) path: Arc<str>,
    /// Why the latest attempt to open it or to write to it failed, if it did.
    pub(crate) error: Option<String>,
    /// The number of such failures.
    pub(crate) errors: u64,
}

/// An access log file that cannot be opened or written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailingLog {
    /// Its path in the config.
    pub path: String,
    /// The latest error.
    pub error: String,
}

impl LogOutputs {
    /// Starts the writer for `stdout`. No log file may be in `data_dir`.
    pub(crate) fn start(
        mut stdout: Box<dyn Write + Send>,
        data_dir: Option<PathBuf>,
        executor: Executor,
    ) -> io::Result<Self> {
        let dropped = Arc::new(AtomicU64::new(0));
        let (output, messages) = Output::new(&dropped);
        let dropped_by_writer = dropped.clone();
        let mut write = move |message| {
            // A closed pipe or a full disk loses log lines but does not stop traffic.
            if let Message::Lines(Buffer { text, lines }) = message
                && (stdout.write_all(text.as_bytes()).is_err() || stdout.flush().is_err())
            {
                dropped_by_writer.fetch_add(lines, Ordering::Relaxed);
            }
        };
        match executor {
            Executor::Threads => spawn(move || messages.iter().for_each(write))?,
            Executor::Local => spawn_polling(move || messages.try_iter().for_each(&mut write)),
        }
        Ok(Self(Arc::new(Shared {
            stdout: output,
            files: Mutex::default(),
            data_dir,
            dropped,
        })))
    }

    /// The output for the file at `path`, or for stdout. A new file is opened by its own thread.
    pub(super) fn get(&self, path: Option<&Arc<str>>) -> Arc<Output> {
        let Some(path) = path else {
            return self.0.stdout.clone();
        };
        let mut files = self.files();
        if let Some(output) = files.get(path).and_then(Weak::upgrade) {
            return output;
        }
        let (output, messages) = Output::new(&self.0.dropped);
        output.state.needs_open.store(true, Ordering::Relaxed);
        let writer = FileWriter {
            path: path.clone(),
            data_dir: self.0.data_dir.clone(),
            state: output.state.clone(),
            dropped: self.0.dropped.clone(),
            file: None,
            retry_at: None,
            is_mid_line: false,
        };
        if let Err(error) = spawn(move || writer.run(&messages)) {
            output.state.fail(path, "start the writer of", &error);
        }
        files.retain(|_, output| output.strong_count() > 0);
        files.insert(path.clone(), Arc::downgrade(&output));
        output
    }

    /// Makes the writers close their files and open the paths again, as after a log rotation.
    pub(crate) fn reopen(&self) {
        for output in self.files().values().filter_map(Weak::upgrade) {
            output.state.needs_open.store(true, Ordering::Relaxed);
            // If the queue is full, the writer sees the flag before its next buffer.
            let _ = output.queue.try_send(Message::Wake);
        }
    }

    /// The number of lines lost because an output was too slow or failed.
    pub(crate) fn dropped(&self) -> u64 {
        self.0.dropped.load(Ordering::Relaxed)
    }

    /// The files in use.
    pub(crate) fn file_statuses(&self) -> Vec<FileStatus> {
        let status = |(path, output): (&Arc<str>, &Weak<Output>)| {
            let output = output.upgrade()?;
            Some(FileStatus {
                path: path.clone(),
                error: output.state.error().clone(),
                errors: output.state.errors.load(Ordering::Relaxed),
            })
        };
        self.files().iter().filter_map(status).collect()
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, Weak<Output>>> {
        self.0.files.lock()
    }
}

fn spawn(writer: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = thread::Builder::new().name("access-log".into());
    thread.spawn(writer).map(drop)
}

impl Output {
    fn new(dropped: &Arc<AtomicU64>) -> (Arc<Self>, Receiver<Message>) {
        let (queue, messages) = sync_channel(QUEUE_BUFFERS);
        let output = Self {
            queue,
            dropped: dropped.clone(),
            state: Arc::default(),
        };
        (Arc::new(output), messages)
    }

    /// Queues lines, or drops them if the queue is full.
    pub(super) fn submit(&self, buffer: Buffer) {
        let lines = buffer.lines;
        if self.queue.try_send(Message::Lines(buffer)).is_err() {
            self.dropped.fetch_add(lines, Ordering::Relaxed);
        }
    }

    /// Waits until the queued lines have been written. Returns at once if the queue is full.
    pub(super) async fn written(&self) {
        let (marker, reached) = oneshot::channel();
        let _ = self.queue.try_send(Message::Marker(marker));
        let _ = reached.await;
    }
}

impl FileState {
    fn error(&self) -> MutexGuard<'_, Option<String>> {
        self.error.lock()
    }

    /// Counts a failure, and logs the first of a series.
    fn fail(&self, path: &str, action: &str, error: &dyn std::error::Error) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        if self.error().replace(error.to_string()).is_none() {
            tracing::error!(path, %error, "failed to {action} an access log file");
        }
    }

    fn recover(&self, path: &str) {
        if self.error().take().is_some() {
            tracing::info!(path, "an access log file works again");
        }
    }
}

/// The thread that writes one file.
struct FileWriter {
    path: Arc<str>,
    data_dir: Option<PathBuf>,
    state: Arc<FileState>,
    dropped: Arc<AtomicU64>,
    /// If reopening fails, the previous file stays in use.
    file: Option<File>,
    /// Set while the path cannot be opened.
    retry_at: Option<Instant>,
    /// A failed write has left an incomplete line.
    is_mid_line: bool,
}

impl FileWriter {
    fn run(mut self, messages: &Receiver<Message>) {
        let mut message = Message::Wake;
        loop {
            let is_retry_due = self.retry_at.is_some_and(|at| at <= Instant::now());
            if self.state.needs_open.swap(false, Ordering::Relaxed) || is_retry_due {
                self.open();
            }
            match message {
                Message::Lines(buffer) => self.write(&buffer),
                Message::Marker(reached) => drop(reached),
                Message::Wake => {}
            }
            message = match messages.recv_timeout(RETRY_INTERVAL) {
                Ok(message) => message,
                Err(RecvTimeoutError::Timeout) => Message::Wake,
                Err(RecvTimeoutError::Disconnected) => return,
            };
        }
    }

    fn open(&mut self) {
        match file::open(Path::new(&*self.path), self.data_dir.as_deref()) {
            Ok(file) => {
                (self.file, self.retry_at) = (Some(file), None);
                self.state.recover(&self.path);
            }
            Err(error) => {
                self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
                self.state.fail(&self.path, "open", &error);
            }
        }
    }

    fn write(&mut self, buffer: &Buffer) {
        let mut rest = buffer.text.as_bytes();
        if let Some(file) = &mut self.file {
            match write_lines(file, &mut rest, &mut self.is_mid_line) {
                Ok(()) if self.retry_at.is_none() => self.state.recover(&self.path),
                Ok(()) => {}
                Err(error) => self.state.fail(&self.path, "write to", &error),
            }
        }
        let lost = memchr::memchr_iter(b'\n', rest).count();
        self.dropped.fetch_add(lost as u64, Ordering::Relaxed);
    }
}

/// Writes `rest`, and leaves in it what was not written. First ends the incomplete line of an
/// earlier failure, which would otherwise spoil the next one.
fn write_lines(out: &mut impl Write, rest: &mut &[u8], is_mid_line: &mut bool) -> io::Result<()> {
    if *is_mid_line {
        out.write_all(b"\n")?;
        *is_mid_line = false;
    }
    while !rest.is_empty() {
        let written = match out.write(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        *is_mid_line = rest[written - 1] != b'\n';
        *rest = &rest[written..];
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    /// Blocks in its first write until the channel is closed.
    struct BlockedOutput(Receiver<()>);

    impl Write for BlockedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.recv().ok();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn one_line() -> Buffer {
        Buffer {
            text: "line\n".into(),
            lines: 1,
        }
    }

    #[tokio::test]
    async fn a_slow_output_drops_and_counts_its_lines_and_delays_no_other() {
        let (unblock, wait) = channel();
        let outputs =
            LogOutputs::start(Box::new(BlockedOutput(wait)), None, Executor::Threads).unwrap();
        for _ in 0..QUEUE_BUFFERS + 10 {
            outputs.get(None).submit(one_line());
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("access.log");
        let file = outputs.get(Some(&path.to_str().unwrap().into()));
        file.submit(one_line());
        file.written().await;
        assert_eq!(std::fs::read_to_string(path).unwrap(), "line\n");
        // The writer may already have taken one buffer.
        let dropped = outputs.dropped();
        assert!((9..=10).contains(&dropped), "{dropped}");
        drop(unblock);
    }

    #[test]
    fn a_line_that_a_full_disk_cut_short_does_not_spoil_the_next() {
        let (mut disk, mut is_mid_line) = ([0; 12], false);
        let (before, after) = disk.split_at_mut(6);
        let mut rest = &b"one\ntwo\n"[..];
        assert!(write_lines(&mut &mut *before, &mut rest, &mut is_mid_line).is_err());
        assert_eq!(rest, b"o\n");
        write_lines(&mut &mut *after, &mut &b"four\n"[..], &mut is_mid_line).unwrap();
        assert_eq!(&disk, b"one\ntw\nfour\n");
    }
}
