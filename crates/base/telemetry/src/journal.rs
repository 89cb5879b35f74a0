//! Priorities for systemd's journal, which reads them from a prefix of each line: see sd-daemon(3).

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::sync::LazyLock;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::log_queue::LogQueue;

/// The variable is inherited even if stderr is redirected, so it must name this very stream.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let stderr = io::stderr().as_fd().try_clone_to_owned();
    let stream = stderr.and_then(|it| File::from(it).metadata());
    stream
        .is_ok_and(|it| std::env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", it.dev(), it.ino())))
});

/// The prefix that marks a line on stderr as an error. It is empty unless stderr is the journal.
pub fn error_prefix() -> &'static str {
    prefix(Level::ERROR)
}

fn prefix(level: Level) -> &'static str {
    match level {
        _ if !*IS_JOURNAL => "",
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

/// Queues the messages of one level. Each `write` is one whole message.
pub(crate) struct LevelWriter<'a> {
    pub(crate) queue: &'a LogQueue,
    pub(crate) level: Level,
}

impl Write for LevelWriter<'_> {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let prefix = prefix(self.level).as_bytes();
        let lines = message.split_inclusive(|byte| *byte == b'\n');
        let parts: Vec<&[u8]> = lines.flat_map(|line| [prefix, line]).collect();
        self.queue.push(&parts.concat());
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = LevelWriter<'a>;

    fn make_writer(&'a self) -> LevelWriter<'a> {
        LevelWriter {
            queue: self,
            level: Level::INFO,
        }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> LevelWriter<'a> {
        LevelWriter {
            queue: self,
            level: *event.level(),
        }
    }
}
