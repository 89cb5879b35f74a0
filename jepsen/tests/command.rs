//! Tests of the command line: errors, exit codes, interrupts and the automatic build.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

/// A stub for the harness that records its start and then sleeps.
const SLOW_STUB: &str = "#!/bin/sh\necho begun >> \"$(dirname \"$0\")/runs\"\nexec sleep 2\n";

fn jepsen(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    let dir = tempfile::tempdir().expect("a temporary directory");
    command.args(arguments).current_dir(dir.path());
    command.output().expect("jepsen runs")
}

#[test]
fn usage_errors_exit_with_two_and_name_the_remedy() {
    let cases: [(&[&str], &str); 3] = [
        (&["--faults", "flood"], "disk-full"),
        (&["--time", "5"], "write 5s for seconds"),
        (
            &["--planted", "--program", "/bin/sh"],
            "--features planted-bugs",
        ),
    ];
    for (arguments, remedy) in cases {
        let output = jepsen(arguments);
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {text}");
        assert!(text.contains(remedy), "{arguments:?}: {text}");
    }
}

#[test]
fn an_interrupt_stops_every_fault_without_starting_another_run() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (program, runs) = (dir.path().join("jepsen"), dir.path().join("runs"));
    fs::write(&program, SLOW_STUB).expect("a program");
    fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("the file is writable");
    // Tests that run in the background may inherit an ignored SIGINT.
    let mut command = Command::new("env");
    command.args(["--default-signal=INT", "./every-fault", "--at-once=1"]);
    command.args(["--nodes=3", "--faults=kill,pause,network"]);
    command.arg("--programs").arg(dir.path());
    command.arg("--out").arg(dir.path().join("out"));
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut script = command.process_group(0).spawn().expect("it runs");
    let deadline = Instant::now() + Duration::from_secs(30);
    let has_begun = || fs::read(&runs).is_ok_and(|text| !text.is_empty());
    while !has_begun() && Instant::now() < deadline {
        sleep(Duration::from_millis(10));
    }
    let group = i32::try_from(script.id()).ok().and_then(Pid::from_raw);
    kill_process_group(group.expect("an id"), Signal::INT).expect("the script is running");
    assert!(!script.wait().expect("it ends").success());
    assert_eq!(fs::read_to_string(runs).expect("one began"), "begun\n");
}

#[test]
fn under_cargo_only_the_default_binary_is_built_first() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cargo = dir.path().join("cargo");
    std::os::unix::fs::symlink("/bin/echo", &cargo).expect("a program");
    let build_command = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
        command.args(arguments).env("CARGO", &cargo);
        let output = command.current_dir(dir.path()).output();
        let text = String::from_utf8(output.expect("jepsen runs").stdout).expect("text");
        text.lines()
            .find(|line| line.starts_with("build "))
            .map(str::to_owned)
    };
    let usual = "build --release --package skein --target-dir=target";
    assert_eq!(build_command(&[]).as_deref(), Some(usual));
    assert_eq!(build_command(&["crash-points"]).as_deref(), Some(usual));
    assert_eq!(
        build_command(&["--planted"]),
        Some(format!("{usual} --features=planted-bugs"))
    );
    assert_eq!(build_command(&["--program", "/bin/true"]), None);
}
