//! Reads the output of a long-running command, such as a watch, line by line.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};

use tempfile::NamedTempFile;

use super::WAIT_TIMEOUT;

/// A running command and the lines that it has written.
pub(crate) struct Lines {
    child: Child,
    lines: Receiver<String>,
    /// Standard error, unless it is among the lines.
    errors: Option<NamedTempFile>,
}

impl Lines {
    /// Starts the command; it is killed when this is dropped.
    pub(crate) fn spawn(command: &mut Command) -> Self {
        let errors = NamedTempFile::new().expect("a file");
        command.stderr(errors.reopen().expect("a copy"));
        let spawned = command.stdout(Stdio::piped()).spawn();
        let mut child = spawned.expect("the command starts");
        let stdout = child.stdout.take().expect("piped");
        Self::read(child, stdout, Some(errors))
    }

    /// Like [`Self::spawn`], but with the lines of standard error too.
    pub(crate) fn spawn_with_errors(mut command: Command) -> Self {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        command.stderr(writer.try_clone().expect("a copy"));
        let child = command.stdout(writer).spawn();
        Self::read(child.expect("the command starts"), reader, None)
    }

    fn read(
        child: Child,
        output: impl Read + Send + 'static,
        errors: Option<NamedTempFile>,
    ) -> Self {
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self {
            child,
            lines,
            errors,
        }
    }

    fn errors(&self) -> String {
        let read = |file| std::fs::read_to_string(file).ok();
        self.errors.as_ref().and_then(read).unwrap_or_default()
    }

    /// The next line; waits for it.
    #[track_caller]
    pub(crate) fn next(&self) -> String {
        match self.lines.recv_timeout(WAIT_TIMEOUT) {
            Ok(line) => line,
            Err(RecvTimeoutError::Timeout) => {
                panic!("no line after {WAIT_TIMEOUT:?}: {}", self.errors())
            }
            Err(RecvTimeoutError::Disconnected) => panic!("the command ended: {}", self.errors()),
        }
    }

    /// Consumes a line if one is available, and returns whether there was one.
    pub(crate) fn has_line(&self) -> bool {
        self.lines.try_recv().is_ok()
    }

    /// Returns the remaining lines, until the command exits.
    #[track_caller]
    pub(crate) fn rest(&self) -> Vec<String> {
        let mut rest = Vec::new();
        loop {
            match self.lines.recv_timeout(WAIT_TIMEOUT) {
                Ok(line) => rest.push(line),
                Err(RecvTimeoutError::Timeout) => {
                    panic!("still running after {WAIT_TIMEOUT:?}: {rest:?}")
                }
                Err(RecvTimeoutError::Disconnected) => return rest,
            }
        }
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        self.signal(rustix::process::Signal::TERM);
    }

    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        let pid = i32::try_from(self.child.id()).ok();
        let pid = pid
            .and_then(rustix::process::Pid::from_raw)
            .expect("the process is running");
        rustix::process::kill_process(pid, signal).expect("the signal is sent");
    }

    /// Waits for the exit status.
    pub(crate) fn ended(&mut self) -> ExitStatus {
        self.child.wait().expect("it exits")
    }

    /// The next `count` lines.
    #[track_caller]
    pub(crate) fn take(&self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.next()).collect()
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        // The command may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
