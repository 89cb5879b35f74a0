//! `skein run` with real commands and a fake node: signals, exit codes and reconnecting.

mod settings;
mod stopping;

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use service_local::protocol::{NodeMessage, Refusal, RefusalKind, RunMessage};
use tempfile::TempDir;

use crate::{finish, skein};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Prints each signal that it gets, and exits with 7 on SIGTERM. `read` ends with the test.
const REPORT_SIGNALS: &str = "trap 'echo usr1' USR1; trap 'echo term; exit 7' TERM; exec 3<&0; \
                              { echo started; read line <&3; } & wait; wait; wait";

struct FakeNode {
    dir: TempDir,
    listener: UnixListener,
}

struct Session(BufReader<UnixStream>);

struct Run {
    process: Child,
    output: Box<dyn Iterator<Item = String>>,
}

fn wait_for<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    testkit::Wait::LONG.blocking(what, poll)
}

impl FakeNode {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("socket")).unwrap();
        Self { dir, listener }
    }

    fn spawn(&self, flags: &[&str], command: &[&str], stdin: Stdio) -> Run {
        // A script's background job inherits SIGINT and SIGQUIT as ignored, and a shell cannot
        // trap them then.
        let process = Command::new("env")
            .args(["--default-signal", env!("CARGO_BIN_EXE_skein")])
            .args([&["run", "api"], flags, &["--"], command].concat())
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("SKEIN_SERVICE_SOCKET", self.dir.path().join("socket"))
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Run::new(process)
    }

    /// Runs a script, and waits until it prints `started`.
    fn start(&self, flags: &[&str], script: &str) -> (Run, Session) {
        let mut run = self.spawn(flags, &["sh", "-c", script], Stdio::piped());
        let session = self.accept();
        assert_eq!(run.line().unwrap(), "started");
        (run, session)
    }

    fn respond(&self, response: &NodeMessage) -> Session {
        self.listener.set_nonblocking(true).unwrap();
        let (stream, _) = wait_for("a connection", || self.listener.accept().ok());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut session = Session(BufReader::new(stream));
        assert!(matches!(session.receive(), RunMessage::Open(open) if open.service == "api"));
        session.send(response);
        session
    }

    fn accept(&self) -> Session {
        let proxy = "127.0.0.1:1".parse().unwrap();
        self.respond(&NodeMessage::Accepted { proxy })
    }
}

impl Session {
    fn send(&mut self, message: &NodeMessage) {
        let line = serde_json::to_string(message).unwrap() + "\n";
        self.0.get_mut().write_all(line.as_bytes()).unwrap();
    }

    fn receive(&mut self) -> RunMessage {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    fn holds(&mut self, inode: u64) -> bool {
        let inode = inode.try_into().unwrap();
        self.send(&NodeMessage::FindSocket { id: 1, inode });
        matches!(
            self.receive(),
            RunMessage::SocketFound {
                id: 1,
                found: true,
                ..
            }
        )
    }
}

impl Run {
    fn new(mut process: Child) -> Self {
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        let output = Box::new(std::iter::from_fn(move || {
            match receiver.recv_timeout(TIMEOUT) {
                Ok(line) => Some(line.unwrap()),
                Err(RecvTimeoutError::Disconnected) => None,
                Err(RecvTimeoutError::Timeout) => panic!("timed out waiting for a line"),
            }
        }));
        Self { process, output }
    }

    fn line(&mut self) -> Option<String> {
        self.output.next()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Waits without closing the command's input.
    fn wait(&mut self) -> ExitStatus {
        let _input = self.process.stdin.take();
        wait_for("the exit", || self.process.try_wait().unwrap())
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn it_ends_as_the_command_does() {
    let node = FakeNode::new();
    let status = |command: &[&str]| {
        let mut run = node.spawn(&[], command, Stdio::null());
        let _session = node.accept();
        run.wait()
    };
    assert_eq!(status(&["sh", "-c", "exit 42"]).code(), Some(42));
    assert_eq!(status(&["sh", "-c", "kill $$"]).signal(), Some(15));
    assert_eq!(status(&["sh", "-c", "kill -PIPE $$"]).code(), Some(141));
    assert_eq!(status(&["/no/such/program"]).code(), Some(127));
    assert_eq!(status(&["/dev/null"]).code(), Some(126));
}

#[test]
fn a_caller_gets_its_input_the_proxy_and_signals_at_once() {
    let node = FakeNode::new();
    let (mut run, _session) = node.start(&[], "echo started; read line; echo $line $http_proxy");
    writeln!(run.process.stdin.as_ref().unwrap(), "input").unwrap();
    assert_eq!(run.line().unwrap(), "input http://127.0.0.1:1");

    let (mut run, _session) = node.start(&[], REPORT_SIGNALS);
    run.signal(Signal::TERM);
    assert_eq!(run.wait().code(), Some(7));
}

#[test]
fn the_command_does_not_start_without_a_session() {
    let node = FakeNode::new();
    for (kind, code) in [(RefusalKind::NotFound, 4), (RefusalKind::Denied, 3)] {
        let mut run = node.spawn(&[], &["echo", "started"], Stdio::null());
        node.respond(&NodeMessage::Refused(Refusal::new(kind, "no")));
        assert_eq!((run.wait().code(), run.line()), (Some(code), None));
    }
    for (socket, reason) in [("missing", "unreachable"), ("socket", "failed")] {
        let line = "run api -o json --start-timeout 100ms -- echo started";
        let mut command = skein(&line.split(' ').collect::<Vec<_>>());
        let result = finish(command.env("SKEIN_SERVICE_SOCKET", node.dir.path().join(socket)));
        assert_eq!((result.code, result.text()), (1, ""));
        assert_eq!(result.error()["reason"], reason);
    }
}

#[test]
fn an_instance_gets_sigterm_only_after_the_drain() {
    let node = FakeNode::new();
    let (mut run, mut session) = node.start(&["--port", "1"], REPORT_SIGNALS);
    run.signal(Signal::TERM);
    assert_eq!(session.receive(), RunMessage::Drain);
    run.signal(Signal::USR1);
    assert_eq!(run.line().unwrap(), "usr1");
    session.send(&NodeMessage::Drained);
    assert_eq!(run.line().unwrap(), "term");
    assert_eq!(run.wait().code(), Some(7));
}

#[test]
fn a_drain_ends_with_its_timeout_a_repeated_signal_or_the_node() {
    let node = FakeNode::new();
    let start = |timeout| node.start(&["--port", "1", "--drain-timeout", timeout], REPORT_SIGNALS);
    let (mut run, _session) = start("50ms");
    run.signal(Signal::TERM);
    assert_eq!(run.wait().code(), Some(7));

    let (mut run, _session) = start("1h");
    while run.process.try_wait().unwrap().is_none() {
        run.signal(Signal::TERM);
        std::thread::sleep(Duration::from_millis(50));
    }

    let (mut run, mut session) = start("1h");
    run.signal(Signal::TERM);
    assert_eq!(session.receive(), RunMessage::Drain);
    drop(session);
    assert_eq!(run.wait().code(), Some(7));
}

#[test]
fn an_ignored_sigint_starts_no_drain() {
    let script = format!("trap '' INT; {REPORT_SIGNALS}");
    let (mut run, mut session) = FakeNode::new().start(&["--port", "1"], &script);
    run.signal(Signal::INT);
    run.signal(Signal::USR1);
    assert_eq!(run.line().unwrap(), "usr1");
    session.send(&NodeMessage::FindSocket { id: 1, inode: 0 });
    assert_ne!(session.receive(), RunMessage::Drain);
}

#[test]
fn killing_it_stops_the_command() {
    let (mut run, _session) = FakeNode::new().start(&["--port", "1"], REPORT_SIGNALS);
    run.signal(Signal::KILL);
    assert_eq!(run.line().unwrap(), "term");
}

#[test]
fn it_finds_the_sockets_of_orphans_also_after_a_restart_of_the_node() {
    let node = FakeNode::new();
    let (own, held) = UnixStream::pair().unwrap();
    let [own_inode, held_inode] = [&own, &held].map(|it| rustix::fs::fstat(it).unwrap().st_ino);
    // Only a process whose parent has exited keeps the socket.
    let script = "exec 3<&0 <&-; (read line <&3 &); exec 3<&-; echo started; exec sleep 60";
    let mut run = node.spawn(&[], &["sh", "-c", script], OwnedFd::from(held).into());
    let mut session = node.accept();
    assert_eq!(run.line().unwrap(), "started");
    assert!(session.holds(held_inode) && !session.holds(own_inode));
    drop(session);
    assert!(node.accept().holds(held_inode));
}

#[test]
fn it_waits_for_a_node_and_passes_on_warnings_and_systemds_variables() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("socket");
    let script = r#"LISTEN_PID=$$ WATCHDOG_PID=$$ exec "$0" run api --no-proxy-env -- \
        sh -c 'read line; test "$LISTEN_PID $WATCHDOG_PID $http_proxy" = "$$ $$ inherited"' 2>&1"#;
    let process = Command::new("sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_skein")])
        .env("SKEIN_SERVICE_SOCKET", &socket)
        .env("http_proxy", "inherited")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut run = Run::new(process);
    assert!(run.line().unwrap().contains("waiting for the node"));
    let listener = UnixListener::bind(socket).unwrap();
    let mut session = FakeNode { dir, listener }.accept();
    let message = "a warning".to_owned();
    session.send(&NodeMessage::Warning { message });
    while run.line().unwrap() != "skein: warning: a warning" {}
    drop(run.process.stdin.take());
    assert!(run.wait().success());
}

#[test]
fn the_probe_commands_verdict_reaches_every_session() {
    let node = FakeNode::new();
    let broken = node.dir.path().join("broken");
    let probe = format!("--probe-command=test ! -e '{}'", broken.display());
    let flags = ["--port=1", "--probe-interval=20ms", &probe];
    let (_run, mut session) = node.start(&flags, REPORT_SIGNALS);
    assert_eq!(session.receive(), RunMessage::Health { problem: None });
    std::fs::write(broken, "").unwrap();
    let problem = Some("the probe command failed (exit status: 1)".to_owned());
    let unhealthy = RunMessage::Health { problem };
    assert_eq!(session.receive(), unhealthy);
    drop(session);
    assert_eq!(node.accept().receive(), unhealthy);
}
