//! A node under a service manager: signals, notifications, and a blocked log.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;

use rustix::process::Signal;

use crate::harness::{Mesh, SecureMesh, WAIT_TIMEOUT, real_timeouts, until};

#[test]
fn reload_signals_do_not_stop_the_node_and_sigquit_drains() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let node = &mut mesh.nodes[0];
    for (signal, name) in [
        (Signal::HUP, "SIGHUP"),
        (Signal::USR1, "SIGUSR1"),
        (Signal::USR2, "SIGUSR2"),
    ] {
        node.signal(signal);
        until("the signal is logged", || node.log().contains(name));
        node.skein(&["put", "after", name]).ok();
    }
    node.signal(Signal::QUIT);
    assert!(node.wait().success());
}

#[test]
fn sigusr1_and_sighup_reopen_the_access_log_file() {
    real_timeouts();
    let mesh = Mesh::start(1);
    let (node, path) = (&mesh.nodes[0], mesh.dir.path().join("rotated.log"));
    let config = mesh.dir.path().join("defaults.yaml");
    let defaults = format!("kind: Defaults\naccess_log: {{ path: {path:?} }}\n");
    std::fs::write(&config, defaults).unwrap();
    node.skein(&["apply", "-f", config.to_str().unwrap()]).ok();
    until("the file is created", || path.exists());
    for signal in [Signal::USR1, Signal::HUP] {
        std::fs::rename(&path, path.with_extension("old")).unwrap();
        node.signal(signal);
        until("the file is created again", || path.exists());
    }
}

#[test]
fn notifies_the_service_manager_of_ready_watchdog_status_and_stopping() {
    real_timeouts();
    let mut mesh = Mesh::prepare(1);
    let path = mesh.dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let expect_all = |wanted: &[&str]| {
        let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
        let (mut missing, mut message) = (wanted.to_vec(), [0; 512]);
        while let Some(first) = missing.first() {
            assert!(std::time::Instant::now() < deadline, "no {first}");
            let length = socket.recv(&mut message).expect(first);
            missing.retain(|it| !message[..length].starts_with(it.as_bytes()));
        }
    };
    let expect = |wanted: &str| expect_all(&[wanted]);
    let node = &mut mesh.nodes[0];
    let path = path.display();
    node.start_after(&format!(
        "export NOTIFY_SOCKET={path} WATCHDOG_USEC=2000000"
    ));
    // Both follow the opening of the store.
    expect_all(&["READY=1", "STATUS=quorum, leader n1"]);
    assert!(node.admin("/").is_some(), "the ports are open by then");
    expect("WATCHDOG=1");
    expect("WATCHDOG=1");
    node.signal(Signal::TERM);
    expect("STOPPING=1");
    assert!(node.wait().success());
}

#[test]
fn a_blocked_log_does_not_stall_the_node() {
    real_timeouts();
    let mut mesh = Mesh::prepare(1);
    let pipe = mesh.dir.path().join("stderr");
    // Opened for reading too, so that the pipe fills up instead of breaking.
    let redirect = format!("mkfifo {0}; exec 2<>{0}", pipe.display());
    mesh.nodes[0].start_after(&format!("{redirect}; export SKEIN_LOG=trace"));
    mesh.wait_formed();
    let node = &mut mesh.nodes[0];
    until("log lines are dropped", || {
        node.skein(&["put", "key", "value"]).ok();
        node.metric("skein_log_lines_dropped_total") > 0.0
    });
    node.skein(&["put", "key", "still"]).ok();
    assert_eq!(node.admin("/ready").unwrap().status, 200);
    assert!(node.stop().success());
}

#[test]
fn the_example_node_config_starts_a_node() {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/node.yaml");
    let mut mesh = Mesh::prepare(1).with(&["--config", example]);
    mesh.nodes[0].start();
    mesh.wait_formed();
}

fn unit_setting(prefix: &str) -> &'static str {
    let mut lines = include_str!("../../../packaging/skein.service").lines();
    lines.find_map(|line| line.strip_prefix(prefix)).unwrap()
}

#[test]
fn under_the_packaged_unit_the_group_reads_access_logs_and_the_journal_gets_priorities() {
    real_timeouts();
    let mut mesh = Mesh::prepare(1);
    let journal = "export JOURNAL_STREAM=$(stat -L -c %d:%i /proc/self/fd/2)";
    mesh.nodes[0].start_after(&format!("umask {}; {journal}", unit_setting("UMask=")));
    mesh.wait_formed();
    let [good, bad] = ["shipped.log", "missing/a.log"].map(|it| mesh.dir.path().join(it));
    mesh.apply(&format!(
        "{{kind: Defaults, access_log: [{{path: {good:?}}}, {{path: {bad:?}}}]}}"
    ));
    until("the log is created", || good.exists());
    assert_eq!(good.metadata().unwrap().mode() & 0o777, 0o640);
    let node = &mut mesh.nodes[0];
    for (priority, text) in [
        ("<3>", "failed to open an access log"),
        ("<6>", "config applied"),
    ] {
        until(text, || {
            node.log()
                .lines()
                .any(|it| it.starts_with(priority) && it.contains(text))
        });
    }

    // The variable is inherited by processes whose stderr leads elsewhere.
    node.kill();
    node.start_after("export JOURNAL_STREAM=0:0");
    until("a line has no priority", || {
        node.log()
            .lines()
            .any(|it| !it.starts_with('<') && it.contains("last-known-good"))
    });
}

#[test]
fn the_packaged_unit_does_not_retry_a_refused_token() {
    let mut mesh = SecureMesh::start(1);
    let token = mesh.token("agent", &["--uses", "1"]);
    let first = mesh.prepare_join(&token);
    mesh.add(first);
    let code = mesh.prepare_join(&token).run_to_exit().code.to_string();
    let mut codes = unit_setting("RestartPreventExitStatus=").split(' ');
    assert!(codes.any(|it| it == code), "{code}");
}
