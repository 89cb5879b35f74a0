//! Runs the `skein` binary.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// The exit code and output of a command.
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandOutput {
    /// Parses standard output as JSON.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|error| panic!("{error} in `{}`, stderr: {}", self.stdout, self.stderr))
    }

    /// Asserts that the exit code is 0.
    #[track_caller]
    pub(crate) fn ok(self) -> Self {
        self.exits(0)
    }

    /// Asserts that the exit code is `code`.
    #[track_caller]
    pub(crate) fn exits(self, code: i32) -> Self {
        assert_eq!(
            self.code, code,
            "stdout: {}\nstderr: {}",
            self.stdout, self.stderr
        );
        self
    }
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// The binary under test: Cargo's, unless `.ci/long` names a release build.
pub(crate) fn binary() -> PathBuf {
    std::env::var_os("SKEIN_RELEASE_BINARY")
        .map_or_else(|| env!("CARGO_BIN_EXE_skein").into(), PathBuf::from)
}

/// A command for the binary, with the caller's `SKEIN_*` variables removed.
pub(crate) fn command() -> Command {
    command_of(&binary())
}

/// Like [`command`], for another build.
pub(crate) fn command_of(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command
        .env_remove("SKEIN_ENDPOINTS")
        .env_remove("SKEIN_CACERT")
        .env_remove("SKEIN_CERT")
        .env_remove("SKEIN_KEY")
        .env_remove("SKEIN_LOG")
        .env_remove("SKEIN_USER")
        .env_remove("SKEIN_PASSWORD")
        .env_remove("SKEIN_PASSWORD_FILE")
        .env_remove("SKEIN_DATA_DIR")
        .env_remove("SKEIN_CONTEXT")
        .env_remove("SKEIN_TOKEN")
        // Hides the caller's logins.
        .env("XDG_CONFIG_HOME", "/dev/null")
        // Other tests and their nodes load the machine.
        .env("SKEIN_TIMEOUT", "20s")
        .stdin(Stdio::null());
    command
}

/// Runs `skein` to completion.
pub(crate) fn skein(arguments: &[&str]) -> CommandOutput {
    command()
        .args(arguments)
        .output()
        .expect("skein runs")
        .into()
}

/// Runs `skein` with `input` on its standard input.
pub(crate) fn skein_with_input(arguments: &[&str], input: &[u8]) -> CommandOutput {
    let child = command()
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.expect("skein runs");
    let mut pipe = child.stdin.take().expect("piped");
    let input = input.to_owned();
    let writing = std::thread::spawn(move || {
        // A command that refuses its input early closes the pipe.
        let _ = pipe.write_all(&input);
    });
    let output = child.wait_with_output().expect("it exits");
    writing.join().expect("written");
    output.into()
}
