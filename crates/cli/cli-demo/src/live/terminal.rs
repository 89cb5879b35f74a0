//! The terminal: its alternate screen, single key presses, and job control.
//!
//! It is used only while the demo is the foreground job, and is restored when this is dropped.

use std::io::{self, IsTerminal, Write};

use cli_base::client::options::variable;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Signal, getpgrp, kill_current_process_group};
use rustix::termios::{
    InputModes, LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp,
    tcgetwinsize, tcsetattr,
};

use super::page::{Page, Size};

/// Switches to the alternate screen, and hides the cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
const CTRL_Z: u8 = 0x1a;
/// The size of a terminal that reports none.
const DEFAULT_SIZE: Size = Size {
    columns: 80,
    rows: 24,
};

/// A key that the demo acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key {
    Kill,
    Restart,
    Suspend,
    Quit,
}

/// Whether the demo is the foreground job of a terminal that can position its cursor.
pub(crate) fn is_available() -> bool {
    let is_capable = variable("TERM").is_some_and(|name| name != "dumb");
    is_capable && io::stdout().is_terminal() && is_foreground()
}

fn is_foreground() -> bool {
    tcgetpgrp(io::stdin()) == Ok(getpgrp())
}

pub(super) struct Terminal {
    original: Termios,
    has_colour: bool,
    is_entered: bool,
    shown: Option<Page>,
}

impl Terminal {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            original: tcgetattr(io::stdin())?,
            has_colour: telemetry::has_colour(&io::stdout()),
            is_entered: false,
            shown: None,
        })
    }

    /// Shows the page that `render` returns for the terminal's size.
    pub(super) fn draw(&mut self, render: impl FnOnce(Size) -> Page) -> io::Result<()> {
        if !is_foreground() {
            return Ok(());
        }
        // A shell resets the modes when a signal stops its job.
        let modes = tcgetattr(io::stdin())?.local_modes;
        if !self.is_entered || modes.contains(LocalModes::ICANON) {
            self.enter()?;
        }
        let size = tcgetwinsize(io::stdout()).ok();
        let size = size.filter(|size| size.ws_col > 0 && size.ws_row > 0);
        let page = render(size.map_or(DEFAULT_SIZE, |size| Size {
            columns: size.ws_col.into(),
            rows: size.ws_row.into(),
        }));
        write(&page.update(self.shown.as_ref(), self.has_colour))?;
        self.shown = Some(page);
        Ok(())
    }

    /// Makes the next [`Terminal::draw`] write every line.
    pub(super) fn invalidate(&mut self) {
        self.shown = None;
    }

    /// Returns the keys that were pressed since the last call, without waiting.
    pub(super) fn keys(&self) -> Vec<Key> {
        let stdin = io::stdin();
        let mut events = [PollFd::new(&stdin, PollFlags::IN)];
        let now = Timespec::default();
        if !self.is_entered || !is_foreground() || poll(&mut events, Some(&now)) != Ok(1) {
            return Vec::new();
        }
        let mut input = [0; 4096];
        let length = rustix::io::read(&stdin, &mut input).unwrap_or(0);
        parse(&input[..length])
    }

    /// Restores the terminal, and then stops the job as Ctrl-Z would.
    pub(super) fn suspend(&mut self) -> io::Result<()> {
        self.leave()?;
        Ok(kill_current_process_group(Signal::TSTP)?)
    }

    fn enter(&mut self) -> io::Result<()> {
        let mut modes = self.original.clone();
        modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        // Ctrl-S would block the demo's only thread in a write.
        modes.input_modes -= InputModes::IXON;
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        // Ctrl-Z arrives as a key, so that the terminal is restored before the shell takes it.
        modes.special_codes[SpecialCodeIndex::VSUSP] = 0;
        tcsetattr(io::stdin(), OptionalActions::Flush, &modes)?;
        (self.is_entered, self.shown) = (true, None);
        write(ENTER)
    }

    fn leave(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.is_entered) && is_foreground() {
            tcsetattr(io::stdin(), OptionalActions::Flush, &self.original)?;
            write(LEAVE)?;
        }
        Ok(())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The terminal may have been closed.
        let _ = self.leave();
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

/// Ignores all of `input` if it has other text, such as a command pasted into the wrong terminal.
fn parse(input: &[u8]) -> Vec<Key> {
    let keys = input.trim_ascii().iter().map(|byte| match *byte {
        b'k' => Some(Key::Kill),
        b'r' => Some(Key::Restart),
        b'q' => Some(Key::Quit),
        CTRL_Z => Some(Key::Suspend),
        _ => None,
    });
    keys.collect::<Option<_>>().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_text_presses_no_key() {
        assert_eq!(parse(b"kr\n"), [Key::Kill, Key::Restart]);
        assert_eq!(parse(b"skein get shop/banner\n"), []);
    }
}
