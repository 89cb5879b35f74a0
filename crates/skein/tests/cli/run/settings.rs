//! How `skein run` gives Settings to a real command, and restarts it.

use std::fs;
use std::path::Path;

use service_local::protocol::SettingsPhase::{AwaitsStart, Current, Failed, Trying, WantsRestart};
use service_local::protocol::{OnChange, SettingBytes, Settings, SettingsPhase};

use super::*;

/// Prints its variable and its file at the start and on SIGUSR1. It ends with the test's input.
/// Under `nohup`, a shell could not trap SIGHUP.
const APP: &str = r#"
    show() { file=; read file <"$SKEIN_SETTINGS_DIR/conf/a"; echo "$1 $A $file"; }
    [ "$A" = crash ] && exit 1
    trap 'show usr1' USR1
    [ "$A" = stubborn ] && trap '' TERM
    exec 3<&0; read line <&3 >/dev/null &
    echo "$! $SKEIN_SETTINGS_DIR"; show start
    while kill -0 $!; do wait; done"#;

fn settings(variable: &str, file: &str) -> Settings {
    let values = |name: &str, text: &str| [(name.to_owned(), SettingBytes(text.into()))].into();
    Settings {
        version: Some(format!("{variable}-{file}")),
        env: values("A", variable),
        files: values("conf/a", file),
        start_timeout: Duration::from_secs(3600),
        ..Settings::default()
    }
}

fn with_path() -> Settings {
    let mut settings = settings("path", "1");
    settings
        .env
        .insert("PATH".to_owned(), SettingBytes(b"/nowhere".into()));
    settings
}

impl FakeNode {
    fn accept_with(&self, settings: Settings) -> Session {
        let mut session = self.respond(&NodeMessage::Settings(settings));
        let proxy = "127.0.0.1:1".parse().unwrap();
        session.send(&NodeMessage::Accepted { proxy });
        session
    }
}

impl Session {
    fn skip_to(&mut self, message: &RunMessage) {
        while self.receive() != *message {}
    }

    /// The next phase other than `Trying`.
    fn outcome(&mut self) -> SettingsPhase {
        loop {
            match self.receive() {
                RunMessage::SettingsState(state) if state.phase != Trying => return state.phase,
                _ => {}
            }
        }
    }

    fn offer(&mut self, settings: Settings) -> SettingsPhase {
        self.send(&NodeMessage::Settings(settings));
        self.outcome()
    }

    fn permit(&mut self, settings: Settings) {
        let version = settings.version.clone();
        assert_eq!(self.offer(settings), WantsRestart);
        self.send(&NodeMessage::Restart { version });
    }

    fn drain_and_resume(&mut self) {
        self.skip_to(&RunMessage::Drain);
        self.send(&NodeMessage::Drained);
        self.skip_to(&RunMessage::Resume);
    }

    fn confirm_health(&mut self) {
        self.send(&NodeMessage::InstanceHealth { is_healthy: true });
        assert_eq!(self.outcome(), Current);
    }
}

impl Run {
    /// Returns the paths of the command's child in /proc, and of its settings.
    fn starts_with(&mut self, values: &str) -> [String; 2] {
        let line = self.line().unwrap();
        assert_eq!(self.line().unwrap(), format!("start {values}"));
        let (child, directory) = line.split_once(' ').unwrap();
        [format!("/proc/{child}"), directory.to_owned()]
    }
}

#[test]
fn an_instance_restarts_in_place_and_falls_back() {
    let node = FakeNode::new();
    let socket = node.dir.path().join("app");
    drop(UnixListener::bind(&socket).unwrap());
    let flags = [
        "--unix",
        socket.to_str().unwrap(),
        "--stop-timeout=100ms",
        "--probe-command=[ $A ]",
    ];
    let mut run = node.spawn(&flags, &["sh", "-c", APP], Stdio::piped());
    let mut session = node.accept_with(settings("stubborn", "1"));
    let [child, directory] = run.starts_with("stubborn 1");
    assert_eq!(session.outcome(), Current);

    session.permit(settings("good", "2"));
    session.drain_and_resume();
    assert!(!Path::new(&child).exists());
    run.starts_with("good 2");
    session.skip_to(&RunMessage::Health { problem: None });
    session.confirm_health();

    session.permit(settings("crash", "3"));
    session.drain_and_resume();
    assert!(matches!(session.outcome(), Failed { reason } if reason.contains("exit status: 1")));
    session.drain_and_resume();
    run.starts_with("good 2");
    assert!(matches!(session.outcome(), Failed { .. }));
    assert!(!socket.exists());

    // The node restarts during the drain.
    session.permit(settings("good", "4"));
    session.skip_to(&RunMessage::Drain);
    drop(session);
    run.starts_with("good 4");
    run.signal(Signal::TERM);
    assert_eq!(run.wait().signal(), Some(15));
    assert!(!Path::new(&directory).exists());
}

#[test]
fn a_restart_follows_a_revert_and_ends_with_sigterm() {
    let node = FakeNode::new();
    let mut run = node.spawn(&["--port=1"], &["sh", "-c", APP], Stdio::piped());
    let mut session = node.accept_with(settings("a", "1"));
    run.starts_with("a 1");
    assert_eq!(session.outcome(), Current);
    session.permit(settings("b", "2"));
    session.send(&NodeMessage::Settings(settings("a", "1")));
    session.drain_and_resume();
    run.starts_with("a 1");

    drop(session);
    let mut session = node.accept_with(settings("a", "1"));
    session.confirm_health();
    session.permit(settings("b", "2"));
    session.skip_to(&RunMessage::Drain);
    run.signal(Signal::TERM);
    session.send(&NodeMessage::Drained);
    assert_eq!((run.wait().signal(), run.line()), (Some(15), None));
}

#[test]
fn a_command_without_a_port_takes_settings_that_are_created_later() {
    let node = FakeNode::new();
    let mut run = node.spawn(&["--follow-settings"], &["sh", "-c", APP], Stdio::piped());
    let mut session = node.accept_with(Settings::default());
    let [_, directory] = run.starts_with(" ");
    assert_eq!(session.outcome(), Current);
    let with = |on_change, file: &str| Settings {
        on_change,
        ..settings("a", file)
    };
    assert_eq!(
        session.offer(with(OnChange::Signal("USR1".into()), "1")),
        AwaitsStart
    );
    assert_eq!(run.line().unwrap(), "usr1  1");
    session.permit(settings("a", "2"));
    run.starts_with("a 2");
    assert_eq!(session.outcome(), Current);

    let large = "3".repeat(1 << 20);
    let version = Some("large".to_owned());
    assert_eq!(
        session.offer(Settings {
            version,
            ..with(OnChange::None, &large)
        }),
        Current
    );
    for refused in [
        with_path(),
        with(OnChange::Signal("KILL".into()), "4"),
        settings("\0", "5"),
    ] {
        assert!(matches!(session.offer(refused), Failed { .. }));
    }
    assert!(fs::read_to_string(format!("{directory}/conf/a")).unwrap() == large);

    session.permit(Settings::default());
    run.starts_with(" ");
    run.signal(Signal::TERM);
    run.wait();
}

#[test]
fn a_reload_signal_goes_to_the_program_behind_scripts_unless_one_traps_it() {
    let node = FakeNode::new();
    let with = |file| Settings {
        on_change: OnChange::Signal("USR1".into()),
        ..settings("a", file)
    };
    let (app, wrapper) = (node.dir.path().join("app"), node.dir.path().join("wrapper"));
    fs::write(&app, APP).unwrap();
    let trapping = r#"trap 'echo script' USR1; exec 3<&0; sh "$1" <&3 &
        until wait; do :; done"#;
    // With such a trap, bash catches every fatal signal.
    let both = format!("trap true EXIT; {trapping}");
    for shell in ["sh", "bash"] {
        for (script, expected) in [
            (r#"trap true EXIT; sh "$1"; true"#, "usr1 a 2"),
            (&both, "script"),
            (r#"(sh "$1"; true) | cat; true"#, "usr1 a 2"),
            (trapping, "script"),
        ] {
            fs::write(&wrapper, script).unwrap();
            let command = [shell, wrapper.to_str().unwrap(), app.to_str().unwrap()];
            let mut run = node.spawn(&["--follow-settings"], &command, Stdio::piped());
            let mut session = node.accept_with(with("1"));
            let [worker, _] = run.starts_with("a 1");
            session.send(&NodeMessage::Settings(with("2")));
            assert_eq!(run.line().unwrap(), expected, "{shell}");
            run.signal(Signal::USR1);
            assert_eq!(run.line().unwrap(), expected, "forwarded to {shell}");
            assert!(Path::new(&worker).exists());
            run.signal(Signal::TERM);
            assert_eq!(run.line(), None);
        }
    }
}

#[test]
fn a_launcher_that_dies_of_the_reload_signal_is_reported_with_a_remedy() {
    let node = FakeNode::new();
    let with = |file| Settings {
        on_change: OnChange::Signal("USR1".into()),
        ..settings("a", file)
    };
    for (script, has_remedy) in [
        ("perl -le '$| = 1; print 1; <STDIN>'; exit $?", true),
        ("exec perl -le '$| = 1; print 1; <STDIN>'", true),
        ("trap 'exit 1' USR1; echo 1; read line", false),
    ] {
        let mut run = node.spawn(&["--port=1"], &["sh", "-c", script], Stdio::piped());
        let mut session = node.accept_with(with("1"));
        assert_eq!(
            (run.line().unwrap(), session.outcome()),
            ("1".into(), Current)
        );
        session.send(&NodeMessage::InstanceHealth { is_healthy: true });
        session.send(&NodeMessage::Settings(Settings {
            min_healthy_time: Duration::from_secs(3600),
            ..with("2")
        }));
        let reason = loop {
            if let Failed { reason } = session.outcome() {
                break reason;
            }
        };
        let names_remedy = reason.contains("SIGUSR1") && reason.contains("on_change: restart");
        assert_eq!(names_remedy, has_remedy, "{reason}");
    }
}

#[test]
fn a_one_off_command_is_neither_signalled_nor_restarted() {
    let node = FakeNode::new();
    let script = r#"
        trap 'echo usr1' USR1; echo start
        until grep -qs last "$SKEIN_SETTINGS_DIR/conf/a"; do sleep 0.02; done"#;
    let with = |on_change, file| Settings {
        on_change,
        ..settings("a", file)
    };
    let mut run = node.spawn(&[], &["sh", "-c", script], Stdio::null());
    let mut session = node.accept_with(with(OnChange::Signal("USR1".into()), "1"));
    assert_eq!(run.line().unwrap(), "start");
    for next in [
        Settings::default(),
        with(OnChange::Signal("USR1".into()), "2"),
        with(OnChange::Restart, "3"),
        with(OnChange::None, "last"),
    ] {
        session.send(&NodeMessage::Settings(next));
    }
    // It has asked for no permit.
    assert_eq!(session.receive(), RunMessage::Close);
    drop(session);
    assert_eq!((run.wait().code(), run.line()), (Some(0), None));
}

#[test]
fn the_administrator_decides_which_variables_arrive() {
    let node = FakeNode::new();
    let variables = |flag, code| {
        let mut run = node.spawn(&[flag], &["env"], Stdio::null());
        let _session = node.accept_with(with_path());
        let lines: Vec<_> = std::iter::from_fn(|| run.line()).collect();
        assert_eq!(run.wait().code(), Some(code));
        lines.join(" ")
    };
    assert_eq!(variables("--settings-env=*", 3), "");
    let all = variables("--settings-env=A,PATH", 0);
    assert!(
        all.contains("PATH=/nowhere") && !all.contains("SKEIN_EXEC"),
        "{all}"
    );
    let none = variables("--no-settings", 0);
    assert!(
        !none.contains("A=path") && !none.contains("SKEIN_SETTINGS_DIR"),
        "{none}"
    );
}
