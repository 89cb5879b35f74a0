//! [`Exporter`], the handle to the thread that sends spans to the collector.

mod clock;
mod collector;
mod otlp;
mod response;
mod task;
mod zipkin;

use std::sync::Arc;
use std::{io, thread};

use parking_lot::{Mutex, MutexGuard};
use proxy_config::compiled::Tracing;
use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};

pub use self::collector::check_collector;
use self::task::{Control, ExportTask};
use crate::queue::{QueueReceiver, SpanQueue};

/// A node's span exporter. Its thread starts when tracing is first enabled.
#[derive(Debug)]
pub struct Exporter {
    node: Arc<str>,
    queue: SpanQueue,
    control: watch::Sender<Control>,
    thread: Mutex<Thread>,
}

#[derive(Debug)]
struct Thread {
    /// Present until the thread starts.
    receiver: Option<QueueReceiver>,
    /// Closes when the thread has finished.
    finished: Option<oneshot::Receiver<()>>,
}

impl Exporter {
    /// The exporter of the node with this name.
    pub fn new(node: Arc<str>) -> Self {
        let (queue, receiver) = SpanQueue::open();
        Self {
            node,
            queue,
            control: watch::Sender::new(Control::Disabled),
            thread: Mutex::new(Thread {
                receiver: Some(receiver),
                finished: None,
            }),
        }
    }

    /// The queue that workers submit their spans to.
    pub fn queue(&self) -> SpanQueue {
        self.queue.clone()
    }

    /// Applies the tracing settings of a config. Spans that are still queued go to the new
    /// collector or, if tracing is disabled, to the last one.
    pub fn apply(&self, settings: Option<&Tracing>) {
        let next = settings.map_or(Control::Disabled, |it| {
            Control::Enabled(Box::new(it.export.clone()))
        });
        self.control.send_if_modified(|control| {
            let is_changed = *control != next && *control != Control::ShutDown;
            if is_changed {
                *control = next;
            }
            is_changed
        });
        let mut thread = self.thread();
        if let Some(settings) = settings
            && let Some(receiver) = thread.receiver.take()
        {
            let (node, control) = (self.node.clone(), self.control.subscribe());
            let task = ExportTask::new(node, settings.export.clone(), receiver, control);
            thread.finished = spawn(task).inspect_err(report_start_error).ok();
        }
    }

    /// Sends the queued spans and stops the thread. Waits for the collector for a second at most.
    pub async fn shut_down(&self) {
        self.control.send_replace(Control::ShutDown);
        let finished = self.thread().finished.take();
        if let Some(finished) = finished {
            let _ = finished.await;
        }
    }

    fn thread(&self) -> MutexGuard<'_, Thread> {
        self.thread.lock()
    }
}

fn spawn(task: ExportTask) -> io::Result<oneshot::Receiver<()>> {
    let (running, finished) = oneshot::channel();
    let thread = thread::Builder::new().name("trace-export".into());
    thread.spawn(move || {
        let mut builder = Builder::new_current_thread();
        builder.thread_keep_alive(lifecycle::THREAD_KEEP_ALIVE);
        match builder.enable_all().build() {
            Ok(runtime) => {
                runtime.block_on(task.run());
                // Do not wait for a DNS lookup that hangs.
                runtime.shutdown_background();
            }
            Err(error) => report_start_error(&error),
        }
        drop(running);
    })?;
    Ok(finished)
}

fn report_start_error(error: &io::Error) {
    tracing::error!(
        %error,
        "failed to start the span exporter; raise the limits of threads and open files, and \
         restart the node"
    );
}
