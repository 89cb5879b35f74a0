//! Clients that hold locks with `skein lock`.
//!
//! The command echoes its input. It holds the lock from its first line until the last line that it
//! echoed was sent, whatever became of the lease. A stalled harness can only shorten that period.

use std::process::Stdio;
use std::time::Duration;

use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Child;
use tokio::time::{sleep, timeout};

use super::{HOLD_MS, Input, LOCKS};
use crate::checker::lease::LockHold;
use crate::client::ROOT;
use crate::history::Completion;
use crate::workload::{Process, TestContext};

/// The first uses all nodes, and the second only one.
pub(super) const CLIENTS: u32 = 2;
/// Starting processes takes CPU from the nodes.
const PAUSE_MS: u64 = 1_000;
const ECHO_INTERVAL: Duration = Duration::from_millis(50);
/// No command starts this close to the end, so that its lease does not prolong the run.
const LAST_START: Duration = Duration::from_secs(8);
const SCRIPT: &str = "echo $SKEIN_LOCK_TOKEN; cat; true";

/// How a hold ends.
#[derive(Clone, Copy)]
enum End {
    /// The command exits after this time.
    Exit(Duration),
    /// `skein lock` gets this signal, and the command runs until it is stopped.
    Signal(Signal),
}

pub(super) async fn run_client(
    mut process: Process<Input, ()>,
    context: TestContext,
) -> (Process<Input, ()>, Vec<LockHold>) {
    let mut held = Vec::new();
    let count = if process.client == 0 {
        context.nodes.len()
    } else {
        1
    };
    let nodes = context.nodes[..count].iter();
    let endpoints: Vec<_> = nodes.map(|node| format!("{}:2379", node.ip)).collect();
    while context.clock.now() + LAST_START < context.until {
        let lock = process.rng.random_range(0..LOCKS);
        let end = match process.rng.random_range(0..12) {
            0 => End::Signal(Signal::KILL),
            1 => End::Signal(Signal::STOP),
            _ => End::Exit(Duration::from_millis(
                process.rng.random_range(0..4 * HOLD_MS),
            )),
        };
        let mut command =
            context
                .cli
                .command(&["lock", "--ttl=5s", "--endpoints", &endpoints.join(",")]);
        command
            .arg(format!("{ROOT}lock/{lock}"))
            .args(["--", "sh", "-c", SCRIPT]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let invoked = context.clock.now();
        let mut hold = None;
        if let Ok(child) = command.spawn() {
            let left = context.until.saturating_sub(invoked);
            let _ = timeout(left, observe(child, &context, lock, end, &mut hold)).await;
        }
        let at = context.clock.now();
        let ok = |at| Completion::Ok { at, output: () };
        match hold {
            Some(hold) => {
                process.record(invoked, Input::Acquire(lock), ok(hold.from));
                process.record(hold.until, Input::Release(lock), ok(at));
                held.extend((hold.from < hold.until).then_some(hold));
            }
            None => process.record(invoked, Input::Acquire(lock), Completion::Fail { at }),
        }
        if context.clock.now() + LAST_START < context.until {
            process.pause(PAUSE_MS).await;
        }
    }
    (process, held)
}

/// Extends `hold` for as long as the command responds.
async fn observe(
    mut child: Child,
    context: &TestContext,
    lock: u32,
    end: End,
    hold: &mut Option<LockHold>,
) -> Option<()> {
    let pid = Pid::from_raw(child.id()?.cast_signed())?;
    let mut input = child.stdin.take()?;
    let mut lines = BufReader::new(child.stdout.take()?).lines();
    // A missing token counts as one that did not increase.
    let token = Some(lines.next_line().await.ok()??.parse().unwrap_or(0));
    let from = context.clock.now();
    let hold = hold.insert(LockHold {
        lock,
        from,
        until: from,
        token,
    });
    let duration = match end {
        End::Exit(duration) => duration,
        End::Signal(signal) => kill_process(pid, signal).ok().map(|()| LAST_START)?,
    };
    let echo = async {
        loop {
            let sent = context.clock.now();
            let is_sent = input.write_all(b"\n").await.is_ok();
            if !is_sent || !matches!(lines.next_line().await, Ok(Some(_))) {
                break;
            }
            hold.until = sent;
            sleep(ECHO_INTERVAL).await;
        }
    };
    let _ = timeout(duration, echo).await;
    drop(input);
    kill_process(pid, Signal::CONT).ok()?;
    child.wait().await.ok().map(drop)
}
