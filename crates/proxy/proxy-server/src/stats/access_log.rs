//! The access logs of a worker.
//!
//! A worker formats its own lines, buffers them per log, and submits a buffer to the log's writer
//! thread when it is full or on a periodic tick. If a writer falls behind, buffers are dropped and
//! their lines counted, so logging never blocks a worker.

pub(crate) mod entry;
mod file;
mod line;
pub(crate) mod output;
mod value;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use entry::{Entry, ResponseInfo};
use http::HeaderName;
use http_head::HeaderList;
use output::{Buffer, LogOutputs, Output};
use proxy_config::access_log::{AccessLog, AddressOf, Header, LogMode, Operator, Outcome};
use proxy_config::compiled::Percent;
use rand::RngExt as _;
use tokio::time::{Instant, timeout_at};

/// A worker submits a buffer when it reaches this size.
const BUFFER_BYTES: usize = 32 * 1024;
/// The capacity for the line that fills a buffer. Most lines are shorter.
const LINE_BYTES: usize = 1024;
/// How long a stopping worker waits for its last lines to be written.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A worker's access logs.
#[derive(Debug)]
pub(crate) struct AccessLogs {
    outputs: LogOutputs,
    active: RefCell<Active>,
}

/// The logs of the applied config.
#[derive(Debug, Default)]
struct Active {
    config: Arc<[AccessLog]>,
    /// One for each log of `config`.
    sinks: Vec<Sink>,
    /// The response headers to keep; `None` if no log shows anything of the response head.
    response_headers: Option<Vec<HeaderName>>,
    needs_local_address: bool,
}

/// The buffered lines of one log, and where they go.
#[derive(Debug)]
struct Sink {
    output: Arc<Output>,
    buffer: Buffer,
}

impl AccessLogs {
    pub(crate) fn new(outputs: LogOutputs) -> Self {
        Self {
            outputs,
            active: RefCell::default(),
        }
    }

    /// Switches to the logs of a new config. A file that remains in use stays open.
    pub(crate) fn apply(&self, config: &Arc<[AccessLog]>) {
        if self.active.borrow().config == *config {
            return;
        }
        let sink = |log: &AccessLog| Sink {
            output: self.outputs.get(log.file.as_ref()),
            buffer: Buffer::default(),
        };
        let mut active = Active {
            config: config.clone(),
            sinks: config.iter().map(sink).collect(),
            ..Active::default()
        };
        for operator in config.iter().flat_map(AccessLog::operators) {
            active.prepare_for(operator);
        }
        self.active.replace(active);
    }

    /// Whether there is any log. If not, the caller need not build an [`Entry`].
    pub(crate) fn is_enabled(&self) -> bool {
        !self.active.borrow().sinks.is_empty()
    }

    /// Whether a log shows the local address, which may take a system call to find.
    pub(crate) fn needs_local_address(&self) -> bool {
        self.active.borrow().needs_local_address
    }

    /// Copies what the logs show of a response head, if anything.
    #[inline]
    pub(crate) fn capture(
        &self,
        headers: &HeaderList,
        is_local: bool,
    ) -> Option<Box<ResponseInfo>> {
        let active = self.active.borrow();
        let names = active.response_headers.as_ref()?;
        Some(ResponseInfo::new(headers, names, is_local))
    }

    /// Adds a line to each log that selects `entry`.
    pub(crate) fn write(&self, entry: &Entry<'_>) {
        let outcome = Outcome {
            status: entry.http.as_ref().map(|http| http.status),
            grpc_status: entry.http.as_ref().and_then(|http| http.grpc_status),
            flags: &entry.flags,
            duration: entry.duration,
        };
        let draw = || rand::rng().random_range(0..Percent::WHOLE);
        let selection = entry.http.as_ref().and_then(|http| http.selection);
        let is_selected = selection.is_none_or(|it| it.selects(&outcome, draw));
        let Active { config, sinks, .. } = &mut *self.active.borrow_mut();
        for (log, sink) in config.iter().zip(sinks) {
            let applies = log.mode == LogMode::Always || (is_selected && log.is_used_by(selection));
            if !applies || !log.selects(&outcome, draw) {
                continue;
            }
            if sink.buffer.lines == 0 {
                sink.buffer.text.reserve(BUFFER_BYTES + LINE_BYTES);
            }
            line::write(&log.layout, entry, &mut sink.buffer.text);
            sink.buffer.lines += 1;
            if sink.buffer.text.len() >= BUFFER_BYTES {
                sink.flush();
            }
        }
    }

    /// Submits the buffered lines to the writers.
    pub(crate) fn flush(&self) {
        let mut active = self.active.borrow_mut();
        active.sinks.iter_mut().for_each(Sink::flush);
    }

    /// Ends logging, and waits briefly for the last lines to be written before the process exits.
    pub(crate) async fn close(&self) {
        self.flush();
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        for sink in self.active.take().sinks {
            let _ = timeout_at(deadline, sink.output.written()).await;
        }
    }
}

impl Active {
    /// Arranges for the data that `operator` shows to be recorded.
    fn prepare_for(&mut self, operator: &Operator) {
        match operator {
            Operator::Address(AddressOf::Local, _) => self.needs_local_address = true,
            Operator::ResponseDuration => _ = self.response_headers.get_or_insert_default(),
            Operator::Response(headers) => {
                let names = self.response_headers.get_or_insert_default();
                for header in headers {
                    match header {
                        Header::Named(name) if !names.contains(name) => names.push(name.clone()),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
}

impl Sink {
    fn flush(&mut self) {
        if self.buffer.lines > 0 {
            self.output.submit(std::mem::take(&mut self.buffer));
        }
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.flush();
    }
}
