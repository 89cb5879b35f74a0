//! The step between `fork` and the command's `exec`.
//!
//! Running code there directly would need `unsafe`. So the child first executes this binary again,
//! under another name, prepares itself, and then replaces itself with the command.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use cli_base::output::{Format, Output};
use cli_base::parent::PARENT_VARIABLE;
use nix::unistd::Pid;
use rustix::fs::{Access, access};
use rustix::process::{Resource, Signal, getrlimit, set_parent_process_death_signal, setrlimit};
use service_netns::Namespace;

use super::settings::Values;
use super::signals;

/// The `argv[0]` that selects this step.
pub(super) const PROGRAM_NAME: &str = "skein-exec";

/// The exit codes of a POSIX shell.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// systemd's sockets and watchdog are only for the process that these variables name.
pub(super) const PID_VARIABLES: [&str; 2] = ["LISTEN_PID", "WATCHDOG_PID"];

/// The variables of Settings pass through this step under this prefix, so none can affect it.
const SETTING_PREFIX: &str = "SKEIN_EXEC_SET_";
const OPEN_FILES_VARIABLE: &str = "SKEIN_EXEC_OPEN_FILES";
/// Set if a helper process signals the command when `skein run` has gone, so the kernel must not.
pub(super) const REAPER_VARIABLE: &str = "SKEIN_EXEC_HAS_REAPER";
/// As in glibc.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// Starts a command's processes.
#[derive(Clone, Default)]
pub(crate) struct Launcher {
    pub(crate) variables: Vec<(&'static str, OsString)>,
    pub(crate) namespace: Option<Namespace>,
    /// The variables of Settings, which override all others.
    pub(crate) settings: Values,
    /// The command's soft limit on open files, if this process has raised its own.
    pub(crate) open_files: Option<u64>,
    /// The working directory, unless it is that of this process.
    pub(crate) directory: Option<PathBuf>,
}

impl Launcher {
    /// A child process that becomes the command `line`.
    pub(super) fn command(&self, line: &[OsString]) -> Command {
        // This path still works after an upgrade has replaced the file.
        let mut child = Command::new("/proc/self/exe");
        child
            .arg0(PROGRAM_NAME)
            .arg(std::process::id().to_string())
            .args(line)
            .envs(self.variables.iter().cloned())
            .env_remove(PARENT_VARIABLE);
        for (name, value) in self.settings.iter() {
            child.env(
                format!("{SETTING_PREFIX}{name}"),
                OsStr::from_bytes(&value.0),
            );
        }
        if let Some(directory) = &self.directory {
            child.current_dir(directory).env("PWD", directory);
        }
        if let Some(limit) = self.open_files {
            child.env(OPEN_FILES_VARIABLE, limit.to_string());
        }
        child
    }

    pub(super) fn spawn(&self, mut command: Command) -> io::Result<Pid> {
        let child = match &self.namespace {
            Some(namespace) => namespace.run(move || command.spawn())??,
            None => command.spawn()?,
        };
        Ok(Pid::from_raw(child.id().cast_signed()))
    }
}

/// Executes the command, and returns only on failure. Returns `None` if [`Launcher::command`] did
/// not make these arguments.
pub(super) fn run(arguments: &[OsString]) -> Option<ExitCode> {
    let [parent, program, arguments @ ..] = arguments else {
        return None;
    };
    let parent: u32 = parent.to_str()?.parse().ok()?;
    // Without `skein run`, the command would hold its port but get no calls.
    if std::env::var_os(REAPER_VARIABLE).is_none() {
        let _ = set_parent_process_death_signal(Some(Signal::TERM));
    }
    if parent_id() != parent {
        return Some(ExitCode::FAILURE);
    }
    // The allocator disables huge pages at start-up, and `exec` would preserve that.
    let _ = rustix::thread::disable_transparent_huge_pages(false);
    signals::restore();
    if let Ok(Ok(soft)) = std::env::var(OPEN_FILES_VARIABLE).map(|it| it.parse()) {
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = Some(soft);
        let _ = setrlimit(Resource::Nofile, limit);
    }

    let error = match locate(program) {
        Ok(path) => prepare(&path, parent).arg0(program).args(arguments).exec(),
        Err(error) => error,
    };
    let message = format!("skein: failed to run {}: {error}", program.display());
    Output::standard(Format::Text).note(&message);
    Some(ExitCode::from(match error.kind() {
        io::ErrorKind::NotFound => NOT_FOUND,
        _ => NOT_EXECUTABLE,
    }))
}

/// `exec` would search the command's `PATH`, with which Settings could choose another program.
fn locate(program: &OsStr) -> io::Result<PathBuf> {
    let keeps_path = std::env::var_os(format!("{SETTING_PREFIX}PATH")).is_none();
    if keeps_path || program.as_bytes().contains(&b'/') {
        return Ok(program.into());
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    std::env::split_paths(&path)
        .map(|directory| Path::new(".").join(directory).join(program))
        .find(|it| it.is_file() && access(it, Access::EXEC_OK).is_ok())
        .ok_or_else(|| rustix::io::Errno::NOENT.into())
}

fn prepare(program: &Path, parent: u32) -> Command {
    let mut command = Command::new(program);
    for name in PID_VARIABLES {
        if std::env::var(name).is_ok_and(|pid| pid.parse() == Ok(parent)) {
            command.env(name, std::process::id().to_string());
        }
    }
    // An optional second check of `LISTEN_PID`, which would still name the parent.
    command.env_remove("LISTEN_PIDFDID");
    command.env_remove(OPEN_FILES_VARIABLE);
    command.env_remove(REAPER_VARIABLE);
    for (wrapped, value) in std::env::vars_os() {
        if let Some(name) = wrapped.as_bytes().strip_prefix(SETTING_PREFIX.as_bytes()) {
            command
                .env_remove(&wrapped)
                .env(OsStr::from_bytes(name), value);
        }
    }
    command
}
