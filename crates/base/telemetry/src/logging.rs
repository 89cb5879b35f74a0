//! Sets up the process-wide log subscriber and the panic hook.

use std::io::Write as _;
use std::str::FromStr;
use std::sync::OnceLock;
use std::time::Duration;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::time::SystemTime;

use crate::colour::has_colour;
use crate::journal::LevelWriter;
use crate::log_fields::EscapedFields;
use crate::log_queue::LogQueue;

/// How long an exiting process waits for its log to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// Human-readable: time, level, target, message and fields.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// An unknown log format.
    #[error("invalid log format `{0}`: use `text` or `json`")]
    Format(String),
    /// `SKEIN_LOG` is not a valid filter.
    #[error("invalid SKEIN_LOG filter `{filter}` ({error}); try `info` or `info,openraft=debug`")]
    Filter {
        /// The variable's value.
        filter: String,
        /// The parse error.
        error: String,
    },
    /// A subscriber is already installed.
    #[error("logging is already set up in this process")]
    AlreadyInitialized,
    /// The writer thread cannot be spawned.
    #[error("failed to start the log writer: {0}")]
    Thread(#[from] std::io::Error),
}

impl FromStr for LogFormat {
    type Err = LoggingError;

    fn from_str(text: &str) -> Result<Self, LoggingError> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            other => Err(LoggingError::Format(other.to_owned())),
        }
    }
}

/// Unless `SKEIN_LOG` is set, dependencies log only errors: they report every election at `info`.
const DEPENDENCY_FILTER: &str = "openraft=error,chitchat=error,sled=error,quinn=error";

/// Sends the process's log to stderr in `format`, filtered by the variable `SKEIN_LOG`.
pub fn init_logging(format: LogFormat) -> Result<(), LoggingError> {
    init_logging_at(tracing::Level::INFO, format)
}

/// Like [`init_logging`], with the `level` that applies if `SKEIN_LOG` is unset.
pub fn init_logging_at(level: tracing::Level, format: LogFormat) -> Result<(), LoggingError> {
    let filter =
        std::env::var("SKEIN_LOG").unwrap_or_else(|_| format!("{level},{DEPENDENCY_FILTER}"));
    let filter = EnvFilter::try_new(&filter).map_err(|error| LoggingError::Filter {
        error: error.to_string(),
        filter,
    })?;
    let report_gap =
        |lines| tracing::warn!(lines, "log lines were dropped: stderr was not writable");
    let queue = LogQueue::start(std::io::stderr(), report_gap)?;
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(SystemTime)
        // Internal errors would be written directly to stderr, which may block.
        .log_internal_errors(false)
        .with_writer(queue.clone());
    match format {
        LogFormat::Text => lines
            .with_ansi(has_colour(&std::io::stderr()))
            .fmt_fields(EscapedFields)
            .try_init(),
        LogFormat::Json => lines.json().flatten_event(true).try_init(),
    }
    .map_err(|_| LoggingError::AlreadyInitialized)?;
    QUEUE
        .set(queue.clone())
        .map_err(|_| LoggingError::AlreadyInitialized)?;
    // The default panic hook also writes directly to stderr.
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("unnamed");
        let backtrace = std::backtrace::Backtrace::capture();
        let trace = match backtrace.status() {
            std::backtrace::BacktraceStatus::Captured => backtrace.to_string(),
            _ => String::new(),
        };
        let mut writer = LevelWriter {
            queue: &queue,
            level: tracing::Level::ERROR,
        };
        let _ = writer.write_all(format!("thread '{name}' {panic}\n{trace}").as_bytes());
        queue.wait_until_written(FLUSH_TIMEOUT);
    }));
    Ok(())
}

/// Waits briefly for queued log lines to be written; call it before exiting. Returns `false` if
/// stderr is blocked.
pub fn flush_log() -> bool {
    let flush = |queue: &LogQueue| queue.wait_until_written(FLUSH_TIMEOUT);
    QUEUE.get().is_none_or(flush)
}

/// The number of log lines that were dropped because stderr was blocked or failed.
pub fn dropped_log_lines() -> u64 {
    QUEUE.get().map_or(0, LogQueue::dropped)
}
