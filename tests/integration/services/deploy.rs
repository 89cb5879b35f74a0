//! `skein restart` under traffic: the test of a release's calls, its events, and open streams.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::harness::{self, CommandOutput, SecureMesh, until, until_some};

const CONFIG: &str = "[{kind: Service, name: web, nodes: all}, {kind: Service, name: visitor}, \
                      {kind: Settings, name: web, min_healthy_time: 2s}]";
const URL: &str = "http://web.skein/";
/// Appends the name of its release to the file `$0`.
const COMMAND: &str = r#"basename "$(pwd -P)" >> "$0"; exec sleep 600"#;

/// An instance of `web`. The name of a release ends in the status of all its responses, or in
/// `hangs`. While a file `outage` is beside the releases, each of them responds with 500.
struct Web {
    run: Child,
    journal: PathBuf,
}

impl Web {
    fn start(mesh: &SecureMesh, node: usize) -> Self {
        let journal = mesh.dir.path().join(format!("starts-{node}"));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        let mut run = mesh.nodes[node].run(&["web", "--any-process", "--port", &port]);
        run.arg("--working-dir")
            .arg(mesh.dir.path().join("current"));
        run.args(["--", "sh", "-c", COMMAND]).arg(&journal);
        run.env("SKEIN_PARENT_PID", std::process::id().to_string());
        let log = fs::File::create(journal.with_extension("log")).unwrap();
        let web = Self {
            run: run.stderr(log).spawn().unwrap(),
            journal: journal.clone(),
        };
        until("the command has started", || !web.starts().is_empty());
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let journal = journal.clone();
                std::thread::spawn(move || serve(&stream, &journal));
            }
        });
        web
    }

    fn starts(&self) -> Vec<String> {
        let text = fs::read_to_string(&self.journal).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.journal.with_extension("log")).unwrap()
    }

    /// Waits until its release has passed its trial, which makes it the one to return to.
    fn wait_settled(&self, mesh: &SecureMesh) {
        until("the instance is steady", || {
            let view = mesh.skein(&["services", "web", "-o", "json"]).ok().json();
            let holders = view["services"][0]["holders"].as_array().unwrap().iter();
            let is_steady = |it: &Value| it["is_restarting"] == false && it["is_healthy"] == true;
            holders.clone().all(is_steady) && self.log().contains("registered")
        });
    }
}

impl Drop for Web {
    fn drop(&mut self) {
        let _ = self.run.kill();
        let _ = self.run.wait();
    }
}

fn serve(mut stream: &TcpStream, journal: &Path) {
    let mut is_stream = false;
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        is_stream |= line.starts_with("GET /events");
        if !line.is_empty() {
            continue;
        }
        let read = || fs::read_to_string(journal).unwrap_or_default();
        let starts = until_some("the release no longer hangs", || {
            Some(read()).filter(|it| !it.ends_with("-hangs\n"))
        });
        let status = starts.trim_end().rsplit('-').next().unwrap();
        let is_down = journal.with_file_name("outage").exists();
        let status = if is_down { "500" } else { status };
        let rest = if is_stream {
            "content-type: text/event-stream\r\n\r\ndata: first\n\n"
        } else {
            "content-length: 0\r\n\r\n"
        };
        let _ = stream.write_all(format!("HTTP/1.1 {status} X\r\n{rest}").as_bytes());
    }
}

fn link(mesh: &SecureMesh, release: &str) {
    let directory = mesh.dir.path();
    fs::create_dir_all(directory.join(release)).unwrap();
    symlink(release, directory.join("next")).unwrap();
    fs::rename(directory.join("next"), directory.join("current")).unwrap();
}

fn deploy(mesh: &SecureMesh, release: &str, flags: &[&str]) -> CommandOutput {
    link(mesh, release);
    mesh.skein(&[&["restart", "web"], flags].concat())
}

/// A mesh with an instance of `release` on each of its nodes.
fn start<const NODES: usize>(release: &str) -> (SecureMesh, [Web; NODES]) {
    let mut mesh = SecureMesh::for_services(1);
    for _ in 1..NODES {
        mesh.add_agent(&[]);
    }
    mesh.apply(CONFIG);
    link(&mesh, release);
    let instances = std::array::from_fn(|node| Web::start(&mesh, node));
    mesh.wait_instances("web", u8::try_from(NODES).unwrap());
    (mesh, instances)
}

/// Runs `work` under steady calls, which have begun long enough before to be a baseline.
fn under_traffic(mesh: &SecureMesh, work: impl FnOnce() + Send) {
    let caller = mesh.nodes[0].connect_as("visitor", mesh.nodes[0].service_proxy());
    let call = || {
        caller.request("GET", URL, &[]);
        std::thread::sleep(Duration::from_millis(20));
    };
    (0..100).for_each(|_| call());
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            call();
        }
    });
}

fn events(mesh: &SecureMesh, kind: &str) -> Vec<Value> {
    let listed = mesh.skein(&["events", "-o", "json"]).ok().json();
    let mut events = listed["events"].as_array().unwrap().clone();
    // The node also warns that the test holds the instances' ports.
    events.retain(|it| it["kind"] == kind && it["subject"] != "services");
    events
}

#[test]
fn a_release_that_fails_its_calls_reaches_one_instance_and_is_undone() {
    let (mesh, instances) = start::<2>("r1-200");
    under_traffic(&mesh, || {
        let failed = deploy(&mesh, "r2-500", &[]).exits(1).stderr;
        assert!(
            failed.contains("calls failed, against 0% before"),
            "{failed}"
        );
        let [first, second] = &instances;
        until("the first instance has returned", || {
            first.starts().len() == 3
        });
        first.wait_settled(&mesh);
        assert_eq!(first.starts(), ["r1-200", "r2-500", "r1-200"]);
        assert_eq!(second.starts(), ["r1-200"]);
        let [event] = &events(&mesh, "deploy")[..] else {
            panic!("one event");
        };
        assert_eq!(event["severity"], "warning");
        let message = event["message"].as_str().unwrap();
        assert!(message.contains("/r2-500 on n1"), "{message}");

        deploy(&mesh, "r2-500", &["--skip-traffic-check"]).ok();
        assert_eq!(second.starts(), ["r1-200", "r2-500"]);
    });
}

#[test]
fn a_release_is_judged_although_every_session_sticks_to_another_instance() {
    let (mesh, instances) = start::<2>("r1-200");
    mesh.apply(
        "[{kind: Listener, name: web, bind: ':8080', protocol: http}, {kind: VirtualHost, \
         name: shop, domains: [shop.test], routes: [{to: {service: web}, sticky: {}}]}]",
    );
    let visit = |cookie: &mut String| {
        let head = "GET / HTTP/1.1\r\nhost: shop.test\r\nconnection: close";
        let request = format!("{head}\r\ncookie: {cookie}\r\n\r\n");
        let response = harness::request(mesh.nodes[0].address(8080), &request).ok()?;
        if let Some(header) = response.header("set-cookie") {
            header.split(';').next().unwrap().clone_into(cookie);
        }
        std::thread::sleep(Duration::from_millis(50));
        Some(response.status)
    };
    let mut cookies = vec![String::new(); 4];
    for cookie in &mut cookies {
        until("the user has a session", || visit(cookie) == Some(200));
    }
    let mut deploy_to_users = |release: &str| {
        std::thread::scope(|scope| {
            let (work, mut statuses) = (scope.spawn(|| deploy(&mesh, release, &[])), Vec::new());
            while !work.is_finished() {
                statuses.extend(cookies.iter_mut().map(&visit));
            }
            (work.join().unwrap(), statuses)
        })
    };
    let (done, statuses) = deploy_to_users("r2-200");
    done.ok();
    assert!(statuses.iter().all(|it| *it == Some(200)), "{statuses:?}");

    let failed = deploy_to_users("r3-500").0.exits(1).stderr;
    assert!(failed.contains("calls failed"), "{failed}");
    assert!(!failed.contains("dependency"), "{failed}");
    let [first, second] = &instances;
    until("the first instance has returned", || {
        first.starts().len() == 4
    });
    assert_eq!(first.starts(), ["r1-200", "r2-200", "r3-500", "r2-200"]);
    assert_eq!(second.starts(), ["r1-200", "r2-200"]);
}

#[test]
fn a_release_that_never_responds_is_undone() {
    let (mesh, [web]) = start::<1>("r1-200");
    let work = || {
        let failed = deploy(&mesh, "r2-hangs", &[]).exits(1).stderr;
        assert!(failed.contains("3 calls got no response in"), "{failed}");
        until("the instance has returned", || web.starts().len() == 3);
    };
    // Three clients, each of which waits for its response.
    under_traffic(&mesh, || {
        under_traffic(&mesh, || under_traffic(&mesh, work));
    });
    assert_eq!(web.starts(), ["r1-200", "r2-hangs", "r1-200"]);
}

#[test]
fn a_dependency_that_fails_during_the_trial_undoes_no_release() {
    let (mesh, instances) = start::<2>("r1-200");
    let (outage, node) = (mesh.dir.path().join("outage"), &mesh.nodes[0]);
    under_traffic(&mesh, || {
        std::thread::scope(|scope| {
            scope.spawn(|| deploy(&mesh, "r2-200", &[]).ok());
            until("the trial has begun", || instances[0].starts().len() == 2);
            fs::write(&outage, "").unwrap();
            // Without the other instance, half as many errors would undo the release.
            // In parallel, so that slow calls do not make the outage outlast the trial.
            let threads = [(); 4].map(|()| {
                scope.spawn(move || {
                    let caller = node.connect_as("visitor", node.service_proxy());
                    for _ in 0..100 {
                        caller.request("GET", URL, &[]);
                        std::thread::sleep(Duration::from_millis(80));
                    }
                })
            });
            for thread in threads {
                thread.join().unwrap();
            }
            fs::remove_file(&outage).unwrap();
        });
    });
    for instance in &instances {
        assert_eq!(instance.starts(), ["r1-200", "r2-200"]);
    }
}

#[test]
fn a_previous_release_that_was_deleted_is_reported() {
    let (mesh, [web]) = start::<1>("r1-200");
    under_traffic(&mesh, || {
        fs::remove_dir(mesh.dir.path().join("r1-200")).unwrap();
        let failed = deploy(&mesh, "r2-500", &[]).exits(1).stderr;
        let expected = "the directory of the previous release has been deleted";
        assert!(failed.contains(expected), "{failed}");
    });
    until("it has started again", || web.starts().len() == 3);
    assert_eq!(web.starts(), ["r1-200", "r2-500", "r2-500"]);
}

#[test]
fn repairs_and_changed_statuses_go_through_as_events_without_warnings() {
    let (mesh, instances) = start::<2>("r1-500");
    let releases = ["r1-500", "r2-500", "r3-404", "r4-302"];
    under_traffic(&mesh, || {
        for release in &releases[1..] {
            let done = deploy(&mesh, release, &[]).ok();
            assert!(!done.stderr.contains("warning"), "{}", done.stderr);
        }
    });
    for instance in &instances {
        assert_eq!(instance.starts(), releases);
    }
    let health = events(&mesh, "endpoint");
    assert!(health.is_empty(), "{health:?}");
    let deploys = events(&mesh, "deploy");
    assert_eq!(deploys.len(), 6, "{deploys:?}");
    assert!(deploys.iter().all(|it| it["severity"] == "info"));
    let message = deploys[0]["message"].as_str().unwrap();
    assert!(
        message.starts_with("n1 deployed /") && message.contains("/r4-302 on n2"),
        "{message}"
    );
}

#[test]
fn an_idle_service_passes_and_an_unplanned_stop_is_a_warning() {
    let (mesh, [web]) = start::<1>("r1-200");
    let done = deploy(&mesh, "r2-500", &[]).ok();
    assert!(!done.stderr.contains("warning"), "{}", done.stderr);
    assert_eq!(web.starts(), ["r1-200", "r2-500"]);

    let probed = |probe| {
        format!("{{kind: Service, name: web, nodes: all, probe: {{{probe}, every: 100ms}}}}")
    };
    for (probe, message) in [
        ("http: /", "fails its health checks: status 500 (from n1)"),
        ("tcp: true", "passes its health checks again"),
    ] {
        mesh.try_apply(&probed(probe), &[]).ok();
        let latest = || events(&mesh, "endpoint").into_iter().next();
        until_some(message, || latest().filter(|it| it["message"] == message));
    }
}

#[test]
fn the_only_instance_serves_new_requests_while_its_event_stream_delays_a_restart() {
    let (mesh, [web]) = start::<1>("r1-200");
    let node = &mesh.nodes[0];
    let [listener, visitor] = [(); 2].map(|()| node.connect_as("visitor", node.service_proxy()));
    let request = format!("GET {URL}events HTTP/1.1\r\nhost: web.skein\r\n\r\n");
    (&listener.stream).write_all(request.as_bytes()).unwrap();
    assert!((&listener.stream).read(&mut [0; 4096]).unwrap() > 0);

    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| deploy(&mesh, "r2-200", &[]).ok());
        until("the drain has begun", || {
            web.log().contains("restarting the command")
        });
        scope.spawn(|| {
            let _ = (&listener.stream).read_to_end(&mut Vec::new());
            has_ended.store(true, Ordering::Relaxed);
        });
        for _ in 0..50 {
            assert_eq!(visitor.request("GET", URL, &[]).status, 200);
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(!has_ended.load(Ordering::Relaxed));
    });
    assert_eq!(web.starts(), ["r1-200", "r2-200"]);
}
