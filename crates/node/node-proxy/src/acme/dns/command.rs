//! Runs the program of `--acme-dns-command`, without a shell. Only the node's own options name it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use model::NodeName;
use node_base::blocking;
use proxy_dns::txt::{Operation, TxtRecord};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, ChildStderr, Command};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(120);
/// How long standard error is read after a failure. A background process may keep it open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);
const OUTPUT_BYTES_MAX: usize = 300;

/// This node's command, if it has one.
pub(super) struct DnsCommand {
    node: NodeName,
    /// Locked during a run, because many providers can only replace all values of a name at once.
    program: Option<Mutex<PathBuf>>,
}

/// Kills an unfinished command with its children, as on a timeout or the loss of leadership.
struct Running(Child);

impl DnsCommand {
    pub(super) fn new(node: NodeName, program: Option<PathBuf>) -> Self {
        Self {
            node,
            program: program.map(Mutex::new),
        }
    }

    pub(super) async fn run(&self, operation: Operation, record: &TxtRecord) -> Result<(), String> {
        let node = &self.node;
        let Some(program) = &self.program else {
            return Err(format!(
                "{node} has no --acme-dns-command; set it on every server's `skein node`"
            ));
        };
        let program = program.lock().await;
        let cause = match timeout(TIMEOUT, execute(&program, operation, record)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {} s", TIMEOUT.as_secs()),
        };
        Err(format!("{} on {node}: {cause}", program.display()))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn start(program: &Path, operation: Operation, record: &TxtRecord) -> io::Result<Running> {
    let verb = match operation {
        Operation::Add => "present",
        Operation::Remove => "cleanup",
    };
    let subject = format!("running {}", program.display());
    // A child that hung before `exec` would keep the node's ports and locks, so wait here instead.
    let path = program.to_owned();
    blocking::run_detached(&subject, move || drop(File::open(path))).await;
    let (program, record, runtime) = (program.to_owned(), record.clone(), Handle::current());
    let spawn = move || {
        let _context = runtime.enter();
        let mut command = Command::new(program);
        command.arg(verb).arg(&record.name).arg(&record.value);
        command.env("SKEIN_DNS_ZONE", &record.zone).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(Stdio::piped()).spawn().map(Running)
    };
    blocking::run_detached(&subject, spawn).await
}

async fn execute(program: &Path, operation: Operation, record: &TxtRecord) -> io::Result<()> {
    let mut running = start(program, operation, record).await?;
    let (mut stderr, mut tail) = (running.0.stderr.take(), Vec::new());
    tokio::select! {
        _ = running.0.wait() => {}
        () = read_tail(stderr.as_mut(), &mut tail) => {}
    }
    let status = running.0.wait().await?;
    if status.success() {
        return Ok(());
    }
    let _ = timeout(OUTPUT_TIMEOUT, read_tail(stderr.as_mut(), &mut tail)).await;
    let output = String::from_utf8_lossy(&tail);
    Err(io::Error::other(match output.trim().lines().next_back() {
        Some(line) => format!("{line} ({status})"),
        None => status.to_string(),
    }))
}

async fn read_tail(stderr: Option<&mut ChildStderr>, tail: &mut Vec<u8>) {
    let Some(stderr) = stderr else { return };
    while let Ok(1..) = stderr.read_buf(tail).await {
        tail.drain(..tail.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
}
