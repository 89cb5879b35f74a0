//! What a terminal can show, and the colours of states.

use std::io::IsTerminal;
use std::os::fd::AsFd;

use anstyle::{AnsiColor, Style};

/// The width of a terminal that does not report its size.
const WIDTH_DEFAULT: usize = 80;
/// Narrower terminals get this layout, which still has space for an indent and a word.
const WIDTH_MIN: usize = 16;

/// The terminal to which a stream is connected.
#[derive(Debug, Clone, Copy)]
pub struct Terminal {
    width: usize,
    has_colour: bool,
}

impl Terminal {
    /// A terminal with `width` columns.
    pub fn new(width: usize, has_colour: bool) -> Self {
        Self {
            width: width.max(WIDTH_MIN),
            has_colour,
        }
    }

    /// `None` for a file or a pipe.
    pub(super) fn of(stream: impl AsFd) -> Option<Self> {
        let stream = stream.as_fd();
        if !stream.is_terminal() {
            return None;
        }
        Some(Self::new(width(stream), telemetry::has_colour(&stream)))
    }

    pub(super) fn width(self) -> usize {
        self.width
    }

    /// Colours text that is already escaped.
    pub(super) fn paint(self, text: &str, tone: Tone) -> String {
        let colour = match tone {
            Tone::Plain => None,
            Tone::Good => Some(AnsiColor::Green),
            Tone::Warning => Some(AnsiColor::Yellow),
            Tone::Bad => Some(AnsiColor::Red),
        };
        let style = Style::new().fg_color(colour.filter(|_| self.has_colour).map(Into::into));
        format!("{style}{text}{style:#}")
    }
}

/// The current number of columns, which is never 0.
pub(super) fn width(terminal: impl AsFd) -> usize {
    match rustix::termios::tcgetwinsize(terminal) {
        Ok(size) if size.ws_col > 0 => size.ws_col.into(),
        _ => WIDTH_DEFAULT,
    }
}

/// What a colour means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tone {
    Plain,
    Good,
    Warning,
    Bad,
}

impl Tone {
    /// The tone of one of Skein's own labels for a state.
    pub(super) fn of_state(label: &str) -> Self {
        match label {
            "ALIVE" | "CURRENT" | "HEALTHY" | "SYNCED" | "active" | "completed" | "ok"
            | "passed" | "quorum" | "valid" => Self::Good,
            "AWAITS START"
            | "INCOMPLETE"
            | "LEFT"
            | "PENDING"
            | "RESTARTING"
            | "STALE"
            | "UNKNOWN"
            | "WAITING"
            | "WARN"
            | "awaiting_confirmation"
            | "paused"
            | "renewing"
            | "unknown" => Self::Warning,
            "CUT OFF" | "DOWN" | "EJECTED" | "FAIL" | "FAILED" | "NACK" | "NO QUORUM"
            | "NODE DOWN" | "REFUSED" | "REMOVED" | "UNHEALTHY" | "UNREACHABLE" | "aborted"
            | "expired" | "failed" | "failing" | "reverted" | "revoked" => Self::Bad,
            _ => Self::Plain,
        }
    }
}
