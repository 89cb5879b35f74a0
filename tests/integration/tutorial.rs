//! Runs the commands of `docs/start/getting-started.md` in one shell, as a reader would.
//!
//! Every command in an `sh` block must succeed, and a `text` block after it is its exact output.
//! Only the loopback subnet is replaced, so that the test can run beside others.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use crate::harness::skein::command_of;
use crate::harness::{Subnet, until};

const TUTORIAL: &str = include_str!("../../docs/start/getting-started.md");

/// A block of commands, and the output that the page shows for it.
struct Step {
    commands: String,
    output: Option<String>,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", commands) => steps.push(Step {
                commands: commands.to_owned(),
                output: None,
            }),
            ("text", output) => steps.last_mut().unwrap().output = Some(output.to_owned()),
            (language, _) => panic!("this test cannot check a `{language}` block"),
        }
    }
    steps
}

/// A shell in an empty directory. Dropping it kills everything that it started.
struct Shell {
    process: Child,
    statuses: BufReader<ChildStdout>,
    dir: TempDir,
}

impl Shell {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let bin_dir = Path::new(env!("CARGO_BIN_EXE_skein")).parent().unwrap();
        let path = format!("{}:{}", bin_dir.display(), std::env::var("PATH").unwrap());
        let mut process = command_of(Path::new("bash"))
            .current_dir(&dir)
            .env("PATH", path)
            .env("no_proxy", "*")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .expect("bash runs");
        let statuses = BufReader::new(process.stdout.take().unwrap());
        Self {
            process,
            statuses,
            dir,
        }
    }

    /// Runs `commands`, and returns their standard output if all of them succeeded.
    fn run(&mut self, commands: &str) -> Option<String> {
        fs::write(self.dir.path().join(".step"), commands).unwrap();
        let line =
            "status=ok; trap status=failed ERR; . ./.step </dev/null >.out 2>.err; echo $status";
        writeln!(self.process.stdin.as_ref().unwrap(), "{line}").unwrap();
        let mut status = String::new();
        self.statuses.read_line(&mut status).unwrap();
        let read = |name| fs::read_to_string(self.dir.path().join(name)).unwrap();
        println!("{commands}--- {status}{}{}", read(".out"), read(".err"));
        (status == "ok\n").then(|| read(".out"))
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.wait();
    }
}

#[test]
fn every_command_of_the_tutorial_works() {
    follow(TUTORIAL, 5);
}

/// Runs the commands of a page, which must show the output of at least `outputs` of its blocks.
pub(crate) fn follow(page: &str, outputs: usize) {
    let subnet = Subnet::claim();
    let [a, b, c, _] = subnet.ip(0).octets();
    let steps = steps(&page.replace("127.0.0.", &format!("{a}.{b}.{c}.")));
    assert!(steps.iter().filter(|step| step.output.is_some()).count() >= outputs);

    let mut shell = Shell::start();
    assert_eq!(
        shell.run("false\necho hidden\n"),
        None,
        "failures are noticed"
    );
    for step in steps {
        // A reader pauses between steps, and the test does not: it repeats a step that came too early.
        until(&step.commands, || {
            shell.run(&step.commands).is_some_and(|output| {
                step.output
                    .as_ref()
                    .is_none_or(|expected| *expected == output)
            })
        });
    }
}
