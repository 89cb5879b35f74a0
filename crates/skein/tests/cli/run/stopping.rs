//! How `skein run` stops a command that has several processes.

use std::path::Path;

use super::*;

/// Prints each stop signal, and exits only after a line of input, so that it would see a second one.
const SERVER: &str = r#"
    trap 'echo term' TERM; trap 'echo usr2' USR2
    exec 3<&0; { echo started; read line <&3; } &
    until wait; do :; done; echo saved"#;

fn drained(node: &FakeNode, flags: &[&str], script: &str) -> (Run, Session) {
    let (run, mut session) = node.start(flags, script);
    run.signal(Signal::TERM);
    if flags.contains(&"--port=1") {
        assert_eq!(session.receive(), RunMessage::Drain);
        session.send(&NodeMessage::Drained);
    }
    (run, session)
}

fn script_file(node: &FakeNode, name: &str, text: &str) -> String {
    let path = node.dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    format!("sh '{}'", path.display())
}

#[test]
fn a_server_behind_two_scripts_gets_one_signal_and_is_awaited() {
    let node = FakeNode::new();
    let script = format!("({}; true); true", script_file(&node, "server", SERVER));
    for (flags, expected) in [
        (&["--stop-timeout=1h"][..], "term"),
        (&["--port=1"], "term"),
        (&["--stop-signal=USR2"], "usr2"),
    ] {
        let (mut run, _session) = drained(&node, flags, &script);
        assert_eq!(run.line().unwrap(), expected);
        run.signal(Signal::TERM);
        assert_eq!(run.process.try_wait().unwrap(), None);
        writeln!(run.process.stdin.as_ref().unwrap()).unwrap();
        assert_eq!((run.line().unwrap(), run.line()), ("saved".into(), None));
        run.wait();
    }
}

#[test]
fn any_stop_signal_goes_once_to_the_server_behind_a_script_and_not_to_its_worker() {
    let node = FakeNode::new();
    let server = script_file(&node, "server", &SERVER.replace("USR2", "WINCH QUIT"));
    for shell in ["sh", "bash"] {
        for prelude in ["", "trap 'echo wrong' TERM;", "trap true EXIT;"] {
            let inner = script_file(&node, "inner", &format!("{prelude} {server}; true"));
            let inner = inner.replacen("sh", shell, 1);
            let script = format!("exec {shell} -c \"{inner}; true\"");
            for flag in ["--stop-signal=WINCH", "--stop-signal=QUIT"] {
                let (mut run, _session) = drained(&node, &[flag, "--stop-timeout=1h"], &script);
                assert_eq!(run.line().unwrap(), "usr2", "{shell} {prelude} {flag}");
                writeln!(run.process.stdin.as_ref().unwrap()).unwrap();
                assert_eq!((run.line().unwrap(), run.line()), ("saved".into(), None));
            }
        }
    }
}

#[test]
fn sigint_does_not_reach_the_workers_behind_a_script() {
    let node = FakeNode::new();
    // Its worker exits with 0 only if it gets no signal.
    let server = r#"$| = 1; $SIG{INT} = sub { print "int\n" };
        unless (fork) { $SIG{INT} = "DEFAULT"; print "started\n"; <STDIN>; exit }
        wait; print "worker $?\n""#;
    let script = format!("perl -e '{server}'; echo next");
    let (mut run, _session) = drained(&node, &["--stop-signal=INT"], &script);
    assert_eq!(run.line().unwrap(), "int");
    writeln!(run.process.stdin.as_ref().unwrap()).unwrap();
    assert_eq!((run.line().unwrap(), run.line()), ("worker 0".into(), None));
}

/// Like [`SERVER`], but it also handles SIGINT, and does not read its standard input.
fn piped_server(node: &FakeNode) -> String {
    let server = r#"$| = 1; $SIG{$_} = sub { print "stopping\n" } for qw(TERM INT);
        print "started\n"; open my $input, "<&=3"; <$input>; print "saved\n""#;
    script_file(node, "server", server).replacen("sh", "perl", 1)
}

fn assert_saves(mut run: Run, case: &str) {
    assert_eq!(run.line().as_deref(), Some("stopping"), "{case}");
    writeln!(run.process.stdin.as_ref().unwrap()).unwrap();
    let rest = Vec::from_iter(std::iter::from_fn(|| run.line()));
    assert_eq!(rest, ["saved"], "{case}");
    run.wait();
}

#[test]
fn a_reader_of_the_output_outlives_the_server() {
    let node = FakeNode::new();
    let server = piped_server(&node);
    for line in [
        "SERVER | tee /dev/null",
        "(SERVER; true) 2>&1 | cat | while read line; do echo $line; done",
        "exec > >(tee /dev/null); SERVER; true",
        "exec > >(tee /dev/null); exec SERVER",
    ] {
        let text = format!("exec 3<&0; {}", line.replace("SERVER", &server));
        let script = format!("exec ba{}", script_file(&node, "wrapper", &text));
        let (run, _session) = drained(&node, &["--stop-timeout=1h"], &script);
        assert_saves(run, line);
    }
    let script = format!("exec 3<&0; {server} | tee /dev/null");
    let (run, _session) = drained(&node, &["--stop-signal=INT"], &script);
    assert_saves(run, "the stop signal is INT");

    // Tests that run in the background of a script inherit an ignored SIGINT.
    let wrapper = script_file(&node, "wrapper", &script);
    let script = format!("exec perl -e '$SIG{{INT}} = q(DEFAULT); exec @ARGV' {wrapper}");
    let (run, mut session) = node.start(&["--port=1"], &script);
    run.signal(Signal::INT);
    assert_eq!(session.receive(), RunMessage::Drain);
    session.send(&NodeMessage::Drained);
    assert_saves(run, "interrupted");
}

#[test]
fn a_server_that_reads_a_pipe_is_still_signalled() {
    let node = FakeNode::new();
    let server = piped_server(&node);
    for (line, flag) in [
        ("echo | SERVER", "--stop-signal=TERM"),
        ("sleep 60 | SERVER", "--stop-signal=TERM"),
        ("sleep 60 | SERVER", "--stop-signal=INT"),
    ] {
        let script = format!("exec 3<&0; {}", line.replace("SERVER", &server));
        let (run, _session) = drained(&node, &[flag, "--stop-timeout=1h"], &script);
        assert_saves(run, line);
    }
}

#[test]
fn a_parent_stops_its_own_children() {
    let node = FakeNode::new();
    let worker = script_file(&node, "worker", SERVER);
    let parent = format!(
        "trap 'echo parent' TERM; exec 3<&0; {worker} <&3 & until wait; do :; done; echo done"
    );
    let script = format!("{}; true", script_file(&node, "parent", &parent));
    let (mut run, _session) = drained(&node, &[], &script);
    assert_eq!(run.line().unwrap(), "parent");
    writeln!(run.process.stdin.as_ref().unwrap()).unwrap();
    let lines = Vec::from_iter(std::iter::from_fn(|| run.line()));
    assert_eq!(lines, ["saved", "done"]);
}

#[test]
fn an_orphan_is_signalled_while_the_first_process_waits_for_its_output() {
    let node = FakeNode::new();
    let (server, pipe) = (
        script_file(&node, "server", SERVER),
        node.dir.path().join("pipe"),
    );
    let script = format!(
        "mkfifo '{0}'; exec 3<&0; ({server} <&3; true) >'{0}' & shell=$!; trap 'kill $shell' TERM
        cat '{0}' & until wait $!; do :; done",
        pipe.display()
    );
    let (mut run, _session) = drained(&node, &["--stop-timeout=1h"], &script);
    assert_eq!(run.line().unwrap(), "term");
    writeln!(run.process.stdin.as_ref().unwrap()).unwrap();
    assert_eq!((run.line().unwrap(), run.line()), ("saved".into(), None));
}

#[test]
fn what_outlasts_the_timeout_is_killed_and_reported() {
    let node = FakeNode::new();
    let script = "(trap '' TERM; exec sh -c 'echo $$; read line'); true";
    let process = skein(&[
        "run",
        "api",
        "--stop-timeout=100ms",
        "--",
        "sh",
        "-c",
        script,
    ])
    .env("SKEIN_SERVICE_SOCKET", node.dir.path().join("socket"))
    .stdin(Stdio::piped())
    .stdout(Stdio::piped())
    .stderr(Stdio::piped())
    .spawn();
    let (mut run, _session) = (Run::new(process.unwrap()), node.accept());
    let stubborn = format!("/proc/{}", run.line().unwrap());
    run.signal(Signal::TERM);
    run.wait();
    assert!(!Path::new(&stubborn).exists());
    let log = std::io::read_to_string(run.process.stderr.take().unwrap()).unwrap();
    assert!(log.contains("--stop-timeout; killing it"), "{log}");
}

#[test]
fn a_killed_skein_run_leaves_no_process_of_a_server_or_worker() {
    let node = FakeNode::new();
    let server = script_file(&node, "server", SERVER);
    for (flag, line) in [
        ("--port=1", "exec SERVER"),
        // As the kernel does when a process switches user.
        ("--port=1", "exec setpriv --pdeathsig clear SERVER"),
        ("--port=1", "env -i SERVER; true"),
        (
            "--port=1",
            "exec 3<&0; (setsid SERVER <&3 &); exec sleep 600",
        ),
        ("--follow-settings", "SERVER; true"),
    ] {
        let script = line.replace("SERVER", &server);
        let (mut run, _session) = node.start(&[flag, "--stop-timeout=1h"], &script);
        run.signal(Signal::KILL);
        assert_eq!(run.line().unwrap(), "term", "{line}");
        writeln!(run.process.stdin.as_ref().unwrap()).unwrap();
        assert_eq!((run.line().unwrap(), run.line()), ("saved".into(), None));
    }

    let script = "trap '' TERM; (setsid sleep 600 &); echo started; sleep 600";
    let (mut run, _session) = node.start(&["--port=1", "--stop-timeout=100ms"], script);
    run.signal(Signal::KILL);
    assert_eq!(run.line(), None, "all that could write have ended");
}
