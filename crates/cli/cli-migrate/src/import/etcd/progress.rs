//! Shows the progress of an import: as one changing line on a terminal, otherwise as occasional
//! lines.

use std::time::{Duration, Instant};

use cli_base::output::Output;
use tokio::sync::mpsc;

use super::report::Outcome;

/// Messages that wait to be printed. Further ones are dropped.
const MESSAGES_MAX: usize = 1024;
const TERMINAL_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Sends messages to the [`Printer`], so that concurrent calls need not share the output.
#[derive(Clone)]
pub(super) struct Progress(mpsc::Sender<Message>);

pub(super) struct Printer(mpsc::Receiver<Message>);

enum Message {
    Status(String),
    Note(String),
    Result(Outcome),
}

pub(super) fn channel() -> (Progress, Printer) {
    let (sender, receiver) = mpsc::channel(MESSAGES_MAX);
    (Progress(sender), Printer(receiver))
}

impl Progress {
    /// Reports a figure that the next one replaces.
    pub(super) fn status(&self, line: String) {
        let _ = self.0.try_send(Message::Status(line));
    }

    /// Prints a line on standard error.
    pub(super) fn note(&self, line: String) {
        let _ = self.0.try_send(Message::Note(line));
    }

    /// Prints an intermediate result on standard output.
    pub(super) async fn result(&self, outcome: Outcome) {
        let _ = self.0.send(Message::Result(outcome)).await;
    }
}

impl Printer {
    /// Prints messages until every [`Progress`] is dropped.
    pub(super) async fn run(mut self, output: &mut Output<'_>) {
        let is_terminal = output.has_progress_line();
        let mut shown_at = Instant::now();
        while let Some(message) = self.0.recv().await {
            match message {
                Message::Status(line) if is_terminal && shown_at.elapsed() >= TERMINAL_INTERVAL => {
                    output.progress(&line);
                }
                Message::Status(line) if shown_at.elapsed() >= LOG_INTERVAL => output.note(&line),
                Message::Status(_) => continue,
                Message::Note(line) => output.note(&line),
                Message::Result(outcome) => {
                    // A closed output must not stop the import.
                    let _ = output.stream(&outcome);
                }
            }
            shown_at = Instant::now();
        }
        output.progress("");
    }
}
