//! Runs `skein demo` on a pseudo-terminal, under a shell with job control.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{CommandOutput, Subnet, get, run_alone, skein, until, until_some};

const LEAVE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
/// Reports whether the terminal's modes are the original ones when the demo stops or exits.
const SHELL_SCRIPT: &str = r#"
set -m; stty rows 24 cols 80; modes=$(stty -g)
report() { code=$?; [ "$(stty -g)" = "$modes" ] && echo "<restored $code>"; }
"$SKEIN" demo --dir "$DIR"; report
read -r _; fg; report; read -r _
"#;

/// The demo, on addresses of its own.
struct Demo {
    script: Child,
    output: Arc<Mutex<String>>,
    dir: TempDir,
    _subnet: Subnet,
}

impl Demo {
    /// Returns `None` if `script` is not installed.
    fn start(term: &str) -> Option<Self> {
        let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
        let at = |host, port| SocketAddr::from((subnet.ip(host), port));
        let nodes = [1, 2, 3].map(|n| {
            json!({
                "name": format!("n{n}"), "proxy_ip": subnet.ip(n), "client": at(n, 2379),
                "peer": at(n, 2380), "gossip": at(n, 7946), "admin": at(n, 9901),
            })
        });
        let upstreams = [("blue", 4), ("green", 5)]
            .map(|(name, host)| json!({"name": name, "address": at(host, 8000)}));
        let layout =
            json!({"web_port": 8080, "raw_port": 9000, "nodes": nodes, "upstreams": upstreams});
        std::fs::write(dir.path().join("demo.json"), layout.to_string()).unwrap();

        let mut script = Command::new("script");
        script.args(["--quiet", "--command", SHELL_SCRIPT, "/dev/null"]);
        script.envs([("SHELL", "/bin/sh"), ("TERM", term), ("NO_COLOR", "1")]);
        script.env("SKEIN", skein::binary()).env("DIR", dir.path());
        let Ok(mut script) = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn() else {
            testkit::skip("`script` is not in PATH");
            return None;
        };
        let (mut stdout, output) = (script.stdout.take().unwrap(), Arc::default());
        let received: Arc<Mutex<String>> = Arc::clone(&output);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = stdout.read(&mut buffer) {
                *received.lock() += &String::from_utf8_lossy(&buffer[..length]);
            }
        });
        Some(Self {
            script,
            output,
            dir,
            _subnet: subnet,
        })
    }

    /// Discards the output so far, and types `keys`.
    fn press(&mut self, keys: &str) {
        self.output.lock().clear();
        let stdin = self.script.stdin.as_mut().unwrap();
        stdin.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for a line with `text`, and returns its words.
    fn line(&self, text: &str) -> Vec<String> {
        until_some(&format!("the terminal shows {text:?}"), || {
            let output = self.output.lock().replace("\x1b[K", "\n");
            let mut lines = output.split_inclusive('\n').rev();
            let line = lines.find(|line| line.ends_with('\n') && line.contains(text))?;
            Some(line.split_whitespace().map(str::to_owned).collect())
        })
    }

    /// The number before the word `name`, when the line with the text `line` next changes.
    fn count(&mut self, line: &str, name: &str) -> u64 {
        self.press("");
        let words = self.line(line);
        let index = words.iter().position(|word| word == name).unwrap();
        words[index - 1].parse().unwrap()
    }

    fn manifest(&self) -> Value {
        serde_json::from_slice(&std::fs::read(self.dir.path().join("demo.json")).unwrap()).unwrap()
    }

    fn skein(&self, arguments: &[&str]) -> CommandOutput {
        let endpoints = self.manifest()["endpoints"].take();
        let endpoints: Vec<String> = serde_json::from_value(endpoints).unwrap();
        skein(&[arguments, &["--endpoints", &endpoints.join(",")]].concat()).ok()
    }

    fn children(&self) -> Vec<Pid> {
        let demo = &self.manifest()["pid"];
        let list = PathBuf::from(format!("/proc/{demo}/task/{demo}/children"));
        let list = std::fs::read_to_string(list).unwrap();
        list.split_whitespace().map(pid).collect()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let output = self.output.lock();
            let last: Vec<_> = output.rsplit("\x1b[K").take(24).collect();
            eprintln!("the last lines, newest first: {last:#?}");
        }
        // The hangup ends the demo.
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}

fn pid(text: &str) -> Pid {
    Pid::from_raw(text.parse().unwrap()).unwrap()
}

#[test]
fn keys_kill_the_leader_and_bring_it_back_without_a_lost_write() {
    run_alone();
    let Some(mut demo) = Demo::start("xterm") else {
        return;
    };
    let url = demo.line("Dashboard").pop().unwrap();
    demo.line("more.txt");
    demo.line("All nodes are up");
    assert!(!demo.output.lock().contains("\x1b[0m"), "NO_COLOR is set");

    demo.press("k");
    demo.line("Writes resumed within");
    let (address, path) = url["http://".len()..].split_once('/').unwrap();
    let history = format!("/{path}api/keys?key=shop/database&history=true");
    let history = get(address.parse().unwrap(), address, &history).unwrap();
    assert!(history.body.contains("db1.internal"), "{}", history.body);

    demo.press("k");
    demo.line("No quorum");
    demo.press("");
    let served = demo.count("served", "served");
    until("the last node serves requests", || {
        demo.count("served", "served") > served
    });
    demo.press("r");
    demo.line("All nodes are up");
    let acknowledged = demo.count("acknowledged", "acknowledged");
    until("writes resume", || {
        demo.count("acknowledged", "acknowledged") > acknowledged + 10
    });
    assert_eq!(demo.count("acknowledged", "lost"), 0);
    assert_eq!(demo.count("served", "failed"), 0);

    let keys = demo.skein(&["get", "--prefix", "--keys-only", "demo/"]);
    assert_eq!(keys.stdout.matches("demo/").count(), 10);
    demo.skein(&["del", "--prefix", "demo/"]);
    until("deleted writes count as lost", || {
        demo.count("acknowledged", "lost") > 0
    });

    let node = demo.manifest()["nodes"][2]["pid"].to_string();
    demo.press("");
    kill_process(pid(&node), Signal::KILL).unwrap();
    demo.line("n3 is down");

    demo.press("\x1a");
    demo.line("<restored 148>");
    assert!(demo.output.lock().contains(LEAVE_SCREEN));
    demo.press("\n");
    demo.line("[q] quit");

    let children = demo.children();
    assert_eq!(children.len(), 5, "two nodes, two upstreams and `skein ui`");
    demo.press("q");
    demo.line("<restored 0>");
    assert!(demo.output.lock().contains(LEAVE_SCREEN));
    assert!(children.iter().all(|pid| test_kill_process(*pid).is_err()));
}

#[test]
fn a_dumb_terminal_gets_plain_instructions_that_kill_the_leader() {
    run_alone();
    let Some(demo) = Demo::start("dumb") else {
        return;
    };
    let suggested = demo.line("kill -9")[2].replace(';', "");
    demo.line("skein put shop/banner");
    assert!(!demo.output.lock().contains('\x1b'));
    let (status, manifest) = (demo.skein(&["status", "-o", "json"]), demo.manifest());
    let mut nodes = manifest["nodes"].as_array().unwrap().iter();
    let leader = nodes.find(|node| node["name"] == status.json()["leader"]);
    assert_eq!(leader.unwrap()["pid"].to_string(), suggested);
    assert!(demo.skein(&["get", "shop/workers"]).stdout.contains("16"));

    kill_process(pid(&manifest["pid"].to_string()), Signal::TERM).unwrap();
    demo.line("<restored 0>");
}
