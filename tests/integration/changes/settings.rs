//! Roll-outs of Settings: one instance goes first, and a change that harms it reaches no other.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};

use tempfile::NamedTempFile;

use crate::harness::{Node, SecureMesh, Traffic, until};

const CONFIG: &str = "{kind: Service, name: api, nodes: all}
---
{kind: Listener, name: web, bind: ':8080', protocol: http}
---
{kind: VirtualHost, name: api, domains: ['*'], routes: [{to: {service: api}}]}
---
{kind: Secret, name: mode, values: {mode: old}}
---
{kind: Settings, name: api, env: {MODE: {secret: mode, key: mode}}, min_healthy_time: 1s}";
/// It exits when its input closes, so a killed test leaves no processes.
const COMMAND: &str = r#"printf ' %s' "$MODE" >> "$0"; [ "$MODE" != crash ] || exit 3; read line"#;

/// A command that records its mode at each start, and a server that responds according to it.
struct Instance {
    holder: Child,
    starts: NamedTempFile,
}

impl Instance {
    fn start(node: &Node) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        let starts = NamedTempFile::new().unwrap();
        let path = starts.path().to_owned();
        let mut command = node.run(&[
            "api",
            "--port",
            &port,
            "--any-process",
            "--",
            "sh",
            "-c",
            COMMAND,
        ]);
        command
            .arg(&path)
            .stdin(Stdio::piped())
            .stderr(Stdio::null());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let path = path.clone();
                std::thread::spawn(move || serve(&stream, &path));
            }
        });
        Self {
            holder: command.spawn().unwrap(),
            starts,
        }
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

fn serve(mut stream: &TcpStream, starts: &Path) {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    for _ in lines.filter(String::is_empty) {
        let fails = std::fs::read_to_string(starts).is_ok_and(|it| it.ends_with("errors"));
        let status = if fails { "500 Error" } else { "200 OK" };
        let _ = stream
            .write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nok").as_bytes());
    }
}

/// Waits until the instances, in any order, have started in these modes since the last call.
fn expect_starts(instances: &[Instance], expected: [&str; 2]) {
    until(&format!("the starts are {expected:?}"), || {
        let mut starts = Vec::from_iter(
            instances
                .iter()
                .map(|it| std::fs::read_to_string(&it.starts).unwrap()),
        );
        starts.sort();
        // A start too many is final.
        assert!(
            starts.concat().split_whitespace().count() <= 2,
            "{starts:?}"
        );
        starts.iter().map(|it| it.trim()).eq(expected)
    });
    for instance in instances {
        instance.starts.as_file().set_len(0).unwrap();
    }
}

#[test]
fn bad_settings_stop_at_one_instance_of_an_agent_and_good_ones_reach_all() {
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&[]);
    mesh.apply(&format!("{CONFIG}\n---\n{{kind: RolloutPolicy, bake: 1s}}"));
    let instances = [(); 2].map(|()| Instance::start(&mesh.nodes[agent]));
    mesh.wait_instances("api", 2);
    expect_starts(&instances, ["old", "old"]);
    let set = |mode: &str, flag| {
        mesh.try_apply(
            &format!("{{kind: Secret, name: mode, values: {{mode: {mode}}}}}"),
            &[flag],
        )
    };
    let has = |text: &str, part: &str| assert!(text.contains(part), "no `{part}` in: {text}");

    let traffic = Traffic::start(&[mesh.nodes[0].address(8080)], "api.test");
    let (good, agent) = (set("new", "--rollout").ok(), &mesh.nodes[agent].name);
    has(
        &good.stdout,
        &format!("2 instances of Service api on {agent} will restart"),
    );
    has(&good.stderr, &format!("(one instance: {agent}) passed"));
    has(
        &good.stderr,
        "2 instances are healthy with the new settings",
    );
    expect_starts(&instances, ["new", "new"]);
    assert_eq!(traffic.stop().failures, [""; 0]);

    mesh.apply("{kind: RolloutPolicy, bake: 30s}");
    has(
        &set("crash", "--rollout").exits(1).stderr,
        "failed with the new settings",
    );
    expect_starts(&instances, ["", "crash new"]);

    let traffic = Traffic::start_light(&[mesh.nodes[0].address(8080)], "api.test");
    has(
        &set("errors", "--rollout").exits(1).stderr,
        "calls to service `api`",
    );
    drop(traffic);
    // Until it has proven these settings, the instance would fall back to the reverted ones.
    set("new", "--wait").ok();
    expect_starts(&instances, ["", "errors new"]);

    has(
        &set("crash", "--wait").exits(1).stderr,
        &format!("on {agent} failed"),
    );
    has(
        &set("new", "--wait").ok().stderr,
        "api: 2 of 2 instances run the settings",
    );
    expect_starts(&instances, ["", "crash new"]);

    let deletion = ["config", "delete", "Settings", "api", "--wait"];
    let deleted = mesh.skein(&deletion).ok();
    has(&deleted.stdout, "the instances of api lose all");
    has(&deleted.stderr, "2 of 2 instances run without settings");
}

#[test]
fn a_rotation_is_not_reverted_because_the_old_password_has_stopped_working() {
    let mesh = SecureMesh::for_services(1);
    // Longer than a burst of errors, which no stage fails for.
    let policy = "{kind: RolloutPolicy, bake: 1s, stages: [{count: 1, bake: 6s}]}";
    mesh.apply(&format!("{CONFIG}\n---\n{policy}"));
    let instances = [(); 2].map(|()| Instance::start(&mesh.nodes[0]));
    mesh.wait_instances("api", 2);
    expect_starts(&instances, ["old", "old"]);
    let edge = [mesh.nodes[0].address(8080)];
    let traffic = Traffic::start_light(&edge, "api.test");
    traffic.wait_for(100);

    // The old password dies once the baseline has been taken, so that cannot excuse the errors.
    let paths = instances.each_ref().map(|it| it.starts.path().to_owned());
    let database = std::thread::spawn(move || {
        let is_old = |path: &Path| std::fs::read(path).unwrap().is_empty();
        until("an instance restarts", || {
            paths.iter().any(|it| !is_old(it))
        });
        std::fs::write(paths.iter().find(|it| is_old(it)).unwrap(), "errors").unwrap();
    });
    let secret = "{kind: Secret, name: mode, values: {mode: new}}";
    mesh.try_apply(secret, &["--rollout"]).ok();
    database.join().unwrap();
    assert!(!traffic.stop().failures.is_empty());

    let traffic = Traffic::start(&edge, "api.test");
    traffic.wait_for(20);
    assert_eq!(traffic.stop().failures, [""; 0]);
}

#[test]
fn a_password_that_changes_for_a_tcp_service_and_another_gets_a_warning() {
    let mesh = SecureMesh::for_services(1);
    let secret = |password| format!("{{kind: Secret, name: s, values: {{A: {password}}}}}");
    mesh.apply(&secret("a"));
    for (protocol, password, warns) in [
        ("tcp", "b", true),
        ("tcp", "b", false),
        ("http", "c", false),
    ] {
        mesh.apply(&format!(
            "[{{kind: Service, name: web}}, {{kind: Settings, name: web, env_from: [{{secret: s}}]}},
            {{kind: Service, name: queue, protocol: {protocol}, ports: [6379]}},
            {{kind: Settings, name: queue, env_from: [{{secret: s}}]}}]"
        ));
        let stdout = mesh.try_apply(&secret(password), &[]).ok().stdout;
        assert_eq!(stdout.contains("accept both passwords"), warns, "{stdout}");
    }
}
