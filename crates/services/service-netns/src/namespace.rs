//! A thread inside a network namespace.
//!
//! A socket belongs to the namespace of the thread that made it, and then works from any thread.
//! Entering needs a privilege and staying does not, so the thread stays.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, setns, unshare};
use tokio::sync::{mpsc, oneshot};

/// The most queued jobs. Further asynchronous callers wait, and blocking ones fail.
const JOBS_MAX: usize = 4096;
/// Searched before `PATH`, which lacks `sbin` for most users.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";

type Job = Box<dyn FnOnce() + Send>;

/// A handle to the thread, which ends with the last clone.
#[derive(Debug, Clone)]
pub struct Namespace {
    jobs: mpsc::Sender<Job>,
}

impl Namespace {
    /// Creates an empty network namespace.
    pub fn create() -> io::Result<Self> {
        let namespace = Self::start()?;
        let created = namespace.run(|| unshare(CloneFlags::CLONE_NEWNET))?;
        created.map_err(failed_to("create a network namespace"))?;
        Ok(namespace)
    }

    /// Enters the network namespace that `netns` refers to.
    pub fn enter(netns: OwnedFd) -> io::Result<Self> {
        let namespace = Self::start()?;
        let entered = namespace.run(|| setns(netns, CloneFlags::CLONE_NEWNET))?;
        entered.map_err(failed_to(
            "enter the network namespace, which needs CAP_SYS_ADMIN",
        ))?;
        Ok(namespace)
    }

    fn start() -> io::Result<Self> {
        let (jobs, mut queue) = mpsc::channel::<Job>(JOBS_MAX);
        std::thread::Builder::new()
            .name("netns".into())
            .spawn(move || {
                while let Some(job) = queue.blocking_recv() {
                    job();
                }
            })?;
        Ok(Self { jobs })
    }

    /// Runs `job` on the thread, and blocks until it returns.
    pub fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = std::sync::mpsc::sync_channel(1);
        let job = Box::new(move || drop(sender.send(job())));
        self.jobs.try_send(job).map_err(unavailable)?;
        result.recv().map_err(unavailable)
    }

    /// Like [`Self::run`], without blocking.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        let job = Box::new(move || drop(sender.send(job())));
        self.jobs.send(job).await.map_err(unavailable)?;
        result.await.map_err(unavailable)?
    }

    /// Loads an nftables script as one transaction.
    pub(crate) async fn nft(&self, script: String) -> io::Result<()> {
        self.call(move || execute("nft", "-f", "nftables", &script))
            .await
    }

    /// Runs one `ip` command per line.
    pub(crate) async fn ip(&self, script: String) -> io::Result<()> {
        self.call(move || execute("ip", "-batch", "iproute2", &script))
            .await
    }
}

/// Names the failed action in an error.
pub(crate) fn failed_to<E: Into<io::Error>>(action: &str) -> impl Fn(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("failed to {action}: {error}"))
    }
}

fn unavailable<E>(_: E) -> io::Error {
    io::Error::other("the thread in the network namespace is unavailable")
}

fn execute(program: &str, flag: &str, package: &str, script: &str) -> io::Result<()> {
    let mut path = OsString::from(SYSTEM_PATH);
    if let Some(inherited) = std::env::var_os("PATH").filter(|it| !it.is_empty()) {
        path.extend([":".into(), inherited]);
    }
    let mut command = Command::new(program);
    command.args([flag, "-"]).env_clear().env("PATH", path);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| {
        io::Error::other(format!(
            "failed to run `{program}`: {error}; install the package {package}"
        ))
    })?;
    let written = child
        .stdin
        .take()
        .expect("it is piped")
        .write_all(script.as_bytes());
    let output = child.wait_with_output()?;
    if output.status.success() {
        return written;
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let cause: Vec<&str> = errors.lines().take(2).map(str::trim).collect();
    Err(io::Error::other(format!(
        "`{program}` failed in the network namespace ({}): {:.400}; it needs CAP_NET_ADMIN, and a \
         kernel with nftables, NAT and veth",
        output.status,
        cause.join(": ")
    )))
}
