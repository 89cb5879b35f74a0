//! Settings across a mesh: the sequence of restarts, its failures, outages and permissions.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::mpsc::{TryRecvError, channel};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::harness::{CommandOutput, Lines, Node, SecureMesh, real_timeouts, until};

const CONFIG: &str = "kind: Service\nname: web\n---\n\
    kind: Service\nname: api\nnodes: { tier: app }\nprobe: { http: /healthz, every: 200ms, timeout: 10s }\n---\n\
    kind: Service\nname: private\nnodes: all\nuser: 1\n---\n\
    kind: Secret\nname: db\nvalues: { password: hunter2 }\n---\n\
    kind: Settings\nname: private\nenv: { PASSWORD: { secret: db, key: password } }\n";
const URL: &str = "http://api.skein/";
/// `$0` is the binary, `$1` the journal of its starts and stops, and `$2` the address.
const APPLICATION: &str = r#"
[ "$MODE" = crash ] && { echo "$2" >> crashes; exit 1; }
trap 'echo "$2 stop" >> "$1"; exit' TERM
sleep 0.2
echo "$2 ${MODE:-unset}" >> "$1"
SKEIN_PARENT_PID=$$ "$0" upstream --name "$MODE" --listen "$2" &
wait
"#;
/// Several calls fall into the 200 ms for which a restart of [`APPLICATION`] closes its port.
const CALL_INTERVAL: Duration = Duration::from_millis(25);
const INSTANCES: &str = "instances";
const WORKERS: &str = "workers";

/// A `skein run` of `api`.
struct Application {
    _run: Lines,
    /// Keeps the port from other tests while the command restarts.
    _port: Socket,
}

impl Application {
    /// Those that write to the journal [`WORKERS`] are commands without a port.
    fn start(mesh: &SecureMesh, node: usize, journal: &str) -> Self {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket
            .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
            .unwrap();
        socket.set_reuse_address(true).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        let directory = mesh.dir.path().join(address.port().to_string());
        let mut command = mesh.nodes[node].run(&["api", "--settings-env", "MODE,PASSWORD"]);
        command.arg("--settings-dir").arg(directory);
        if journal == INSTANCES {
            command.args(["--port", &address.port().to_string()]);
        } else {
            command.arg("--follow-settings");
        }
        command.args([
            "--",
            "sh",
            "-c",
            APPLICATION,
            env!("CARGO_BIN_EXE_skein"),
            journal,
            &address.to_string(),
        ]);
        command.env("SKEIN_PARENT_PID", std::process::id().to_string());
        Self {
            _run: Lines::spawn(command.current_dir(mesh.dir.path())),
            _port: socket,
        }
    }
}

fn change(mesh: &SecureMesh, mode: &str) {
    // However slowly a command without a port crashes, it must not count as healthy before.
    let time = if mode == "crash" { "30s" } else { "100ms" };
    let settings = format!(
        "kind: Settings\nname: api\nmin_healthy_time: {time}\n\
         env: {{ MODE: {mode}, PASSWORD: {{ secret: db, key: password }} }}\n"
    );
    mesh.try_apply(&settings, &[]).ok();
}

fn journal(mesh: &SecureMesh, name: &str) -> Vec<String> {
    let text = std::fs::read_to_string(mesh.dir.path().join(name));
    text.unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Each start has a timeout of its own, since they follow one another.
fn wait_starts(mesh: &SecureMesh, mode: &str, total: usize) {
    for count in 1..=total {
        until(&format!("{count} commands have started as {mode}"), || {
            let lines = [INSTANCES, WORKERS].map(|it| journal(mesh, it)).concat();
            lines.iter().filter(|it| it.ends_with(mode)).count() >= count
        });
    }
}

fn total(mesh: &SecureMesh, metric: &str) -> f64 {
    mesh.running().map(|it| it.metric(metric)).sum()
}

fn print_settings(mut run: Command) -> CommandOutput {
    run.args(["--", "sh", "-c", "echo $MODE $PASSWORD"]);
    run.output().unwrap().into()
}

fn saved_config(node: &Node) -> String {
    let read = |name| std::fs::read_to_string(node.data.join(name)).unwrap_or_default();
    ["last-known-good.json", "last-known-good.changes"]
        .map(read)
        .concat()
}

#[test]
fn instances_restart_one_at_a_time_through_crashes_and_outages() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services_with(3, &[], &["--label", "tier=app"]);
    let (agent, outsider) = (
        mesh.add_agent(&["--label", "tier=app"]),
        mesh.add_agent(&[]),
    );
    mesh.apply(CONFIG);
    let leader = mesh.leader();
    let hosts = [(leader + 1) % 3, (leader + 2) % 3, agent];
    let _instances = hosts.map(|node| Application::start(&mesh, node, INSTANCES));
    let _worker = Application::start(&mesh, agent, WORKERS);
    wait_starts(&mesh, "unset", 4);
    mesh.wait_instances("api", 3);

    mesh.nodes[outsider].call_until("web", URL, 200);
    let caller = mesh.nodes[outsider].connect_as("web", mesh.nodes[outsider].service_proxy());
    std::thread::scope(|scope| {
        let (_running, ended) = channel::<()>();
        scope.spawn(move || {
            while ended.try_recv() == Err(TryRecvError::Empty) {
                let response = caller.request("POST", URL, &["content-length: 0"]);
                assert_eq!(response.status, 200, "{}", response.body);
                std::thread::sleep(CALL_INTERVAL);
            }
        });
        change(&mesh, "first");
        wait_starts(&mesh, "first", 1);
        mesh.nodes[leader].kill();
        wait_starts(&mesh, "first", 4);
        a_crash_harms_one_instance(&mesh, 1);
        mesh.skein(&["config", "rollback", "--wait"]).ok();
        // The config has left the version, so it gets another try.
        a_crash_harms_one_instance(&mesh, 2);
    });
    mesh.nodes[agent].kill();
    mesh.nodes[agent].start();
    until("the restarted agent learns of the failure", || {
        mesh.nodes[agent].metric("skein_service_settings_blocked") == 1.0
    });
    change(&mesh, "fixed");
    wait_starts(&mesh, "fixed", 4);

    others_get_nothing(&mesh.nodes[outsider]);
    commands_start_without_the_store(&mut mesh, hosts);
    mesh.skein(&["config", "delete", "Settings/api"]).ok();
    wait_starts(&mesh, "unset", 8);

    assert_eq!(journal(&mesh, "crashes").len(), 2);
    let lines = journal(&mesh, INSTANCES);
    for restart in lines[hosts.len()..].chunks(2) {
        let stopped = restart[0].strip_suffix("stop");
        assert!(
            stopped.is_some_and(|it| restart[1].starts_with(it)),
            "{lines:#?}"
        );
    }
    assert!(
        mesh.nodes
            .iter()
            .all(|it| !(it.log() + &saved_config(it)).contains("hunter2"))
    );
}

fn a_crash_harms_one_instance(mesh: &SecureMesh, round: u8) {
    change(mesh, "crash");
    wait_starts(mesh, "first", 4 + usize::from(round));
    until("the other nodes have stopped", || {
        total(mesh, "skein_service_settings_blocked") >= 2.0
    });
    mesh.wait_instances("api", 3);
    assert_eq!(journal(mesh, "crashes").len(), usize::from(round));
    until("the failure is a metric, a log line and an event", || {
        total(mesh, "skein_service_settings_failures_total") == f64::from(round)
            && mesh
                .running()
                .any(|it| it.log().contains("an instance failed on its settings"))
            && mesh
                .skein(&["events"])
                .stdout
                .contains("failed on settings")
    });
}

fn others_get_nothing(outsider: &Node) {
    let mut other_user = outsider.run(&["private"]);
    if rustix::process::geteuid().is_root() {
        other_user.args(["--user", "nobody"]);
    }
    for run in [outsider.run(&["api"]), other_user] {
        let CommandOutput { stdout, stderr, .. } = print_settings(run);
        assert!(
            stdout.is_empty() && stderr.contains("may not run"),
            "{stdout}{stderr}"
        );
    }
    let saved = saved_config(outsider);
    assert!(saved.contains("Settings/private") && !saved.contains("Settings/api"));
}

fn commands_start_without_the_store(mesh: &mut SecureMesh, [server, other, agent]: [usize; 3]) {
    for node in [server, other, agent] {
        until("the settings are on disk", || {
            saved_config(&mesh.nodes[node]).contains("fixed")
        });
        mesh.nodes[node].kill();
    }
    // The agent finds no server, and the server no quorum.
    for node in [agent, server] {
        let node = &mut mesh.nodes[node];
        node.start();
        until("the node has started", || node.admin("/metrics").is_some());
        assert_eq!(
            print_settings(node.run(&["api"])).ok().stdout,
            "fixed hunter2\n"
        );
    }
    mesh.nodes[other].start();
    mesh.wait_formed();
}
