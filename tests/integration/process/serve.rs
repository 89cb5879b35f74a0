//! `skein serve`: one site in one command, and the way from there to a mesh.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use crate::harness::{CommandOutput, Lines, Subnet, Upstream, command, get, until};

/// A working directory with an `index.html`.
struct Project {
    dir: tempfile::TempDir,
    subnet: Subnet,
}

impl Project {
    fn new() -> Self {
        let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
        fs::write(dir.path().join("index.html"), "home").unwrap();
        Self { dir, subnet }
    }

    fn address(&self, port: u16) -> SocketAddr {
        (self.subnet.ip(1), port).into()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command();
        command.current_dir(&self.dir).args(line.split(' '));
        command
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.command(line).output().unwrap().into()
    }

    /// Starts a site, and waits for its URL. `arguments` start with the target.
    fn serve(&self, arguments: &str, port: u16) -> Lines {
        let (address, target) = (self.address(port), arguments.split(' ').next().unwrap());
        let mut command = self.command(&format!("serve {arguments} --listen {address}"));
        // These are meant for client commands, and must not affect the site.
        command.env("SKEIN_ENDPOINTS", self.address(1).to_string());
        command
            .env("SKEIN_CONTEXT", "other")
            .env("SKEIN_USER", "a:b");
        let site = Lines::spawn(&mut command);
        assert_eq!(site.next(), format!("Serving {target} at http://{address}"));
        site
    }

    #[track_caller]
    fn assert_refused(&self, arguments: &str, code: i32, reason: &str) {
        let line = format!("serve {arguments} --listen {}", self.address(8090));
        let result = self.run(&line).exits(code);
        assert!(result.stderr.contains(reason), "{}", result.stderr);
        assert_eq!(result.stdout, "");
    }

    fn apply(&self, yaml: &str, flag: &str) {
        fs::write(self.dir.path().join("change.yaml"), yaml).unwrap();
        self.run(&format!("apply -f change.yaml {flag}")).ok();
    }

    fn body(&self, host: &str, port: u16) -> String {
        get(self.address(port), host, "/").unwrap().body
    }
}

fn stop(mut process: Lines) {
    process.terminate();
    assert!(process.ended().success());
}

#[test]
fn serves_the_working_directory_beside_another_site_and_publishes_no_keys() {
    let project = Project::new();
    let _files = project.serve(".", 8080);
    assert_eq!(project.body("any", 8080), "home");
    let upstream = Upstream::start("app", project.address(3000));
    let app = upstream.address.to_string();
    project.assert_refused(&app, 1, "--data-dir .skein-2");

    let _proxy = project.serve(&format!("{app} --data-dir second"), 8081);
    assert_eq!(project.body("any", 8081), "app / 0\n");
    for key in [
        "skein-data/credentials/key.pem",
        "second/credentials/key.pem",
        "second/identity",
    ] {
        assert!(project.dir.path().join(key).exists());
        let response = get(project.address(8080), "any", &format!("/{key}"));
        assert_eq!(response.unwrap().status, 404);
    }
}

#[test]
fn keys_tokens_and_snapshots_in_the_served_directory_are_not_published() {
    let project = Project::new();
    let _files = project.serve(".", 8080);
    project.run("snapshot key create recovery.key").ok();
    project.run("snapshot save nightly.skein").ok();
    project.run("keygen -o gossip.key").ok();
    let token = project.run("token create --role admin").ok().stdout;
    let path = |name: &str| project.dir.path().join(name);
    fs::write(path("notes.txt"), format!("skein login {token}")).unwrap();
    fs::write(path("guide.txt"), "skein login skein1_…").unwrap();
    for name in ["data-keys", "credentials/key.pem"] {
        let copy = path(name.trim_start_matches("credentials/"));
        fs::copy(path("skein-data").join(name), copy).unwrap();
    }
    let status = |name: &str| {
        assert!(path(name).is_file(), "{name}");
        let response = get(project.address(8080), "any", &format!("/{name}"));
        response.unwrap().status
    };
    for name in "recovery.key nightly.skein gossip.key notes.txt data-keys key.pem".split(' ') {
        assert_eq!(status(name), 404, "{name}");
    }
    assert_eq!(status("guide.txt"), 200);
}

#[test]
fn a_later_run_replaces_only_its_own_unedited_resources() {
    let project = Project::new();
    let site = project.serve(&format!("https://{}", project.address(3000)), 8080);
    project.run("config get cluster serve").ok();
    let own = "kind: VirtualHost\nname: own\ndomains: [own.test]\n\
               routes: [{ respond: { status: 200, body: own } }]\n";
    project.apply(own, "--wait");
    stop(site);

    let site = project.serve(".", 8081);
    assert_eq!(project.body("any", 8081), "home");
    assert_eq!(project.body("own.test", 8081), "own");
    project.run("config get cluster serve").exits(4);
    // The edit keeps the owner and the digest.
    let host = project.run("config get virtualhost serve").ok().stdout;
    project.apply(&host.replace('*', "edited.test"), "--wait");
    stop(site);

    let site = project.serve(".", 8081);
    assert_eq!(project.body("edited.test", 8081), "home");
    assert_eq!(get(project.address(8081), "any", "/").unwrap().status, 404);
    stop(site);

    let other = project.address(3000).to_string();
    project.assert_refused(&other, 3, "VirtualHost/serve was edited");
    let _node =
        Lines::spawn(&mut project.command(&format!("node --advertise {}", project.subnet.ip(1))));
    until("the store has the edit", || {
        project
            .run("config get virtualhost serve")
            .stdout
            .contains("edited.test")
    });
    assert!(
        project
            .run("config get listener serve")
            .ok()
            .stdout
            .contains(":8081")
    );
    assert_eq!(project.body("edited.test", 8081), "home");
}

#[test]
fn a_later_run_never_serves_the_previous_site() {
    let project = Project::new();
    stop(project.serve(".", 8080));
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| stop(project.serve(".", 8081)));
        while !starting.is_finished() {
            assert!(TcpStream::connect(project.address(8080)).is_err());
            std::thread::yield_now();
        }
    });
}

#[test]
fn an_added_site_may_serve_the_directories_of_files_root() {
    let (project, other) = (Project::new(), Project::new());
    let root = other.dir.path().display();
    let site = project.serve(&format!(". --files-root {root}"), 8080);
    let added = format!(
        "kind: VirtualHost\nname: b\nlisteners: [serve]\ndomains: [b.test]\n\
         routes: [{{ files: {{ root: {root} }} }}]\n"
    );
    project.apply(&added, "--wait");
    assert_eq!(project.body("b.test", 8080), "home");
    stop(site);

    let _node =
        Lines::spawn(&mut project.command(&format!("node --advertise {}", project.subnet.ip(1))));
    until("`skein node` allows the directory too", || {
        get(project.address(8080), "b.test", "/").is_ok_and(|it| it.body == "home")
    });
}

#[test]
fn a_stop_lets_a_request_finish() {
    let project = Project::new();
    let address = project.address(8080);
    let mut site = project.serve(&project.address(3000).to_string(), 8080);
    let app = TcpListener::bind(project.address(3000)).unwrap();
    let client = std::thread::spawn(move || get(address, "any", "/").unwrap());
    let (mut request, _) = app.accept().unwrap();
    BufReader::new(&request)
        .lines()
        .find(|it| it.as_ref().unwrap().is_empty());
    site.terminate();
    until("the site is draining", || {
        TcpStream::connect(address).is_err()
    });
    // The application is slow.
    std::thread::sleep(Duration::from_millis(1500));
    request
        .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
        .unwrap();
    assert_eq!(client.join().unwrap().status, 204);
    assert!(site.ended().success());
}

#[test]
fn a_site_starts_however_often_it_was_killed() {
    let project = Project::new();
    stop(project.serve(".", 8080));
    for _ in 0..3 {
        let _killed = project.serve(".", 8081);
        assert_eq!(project.body("any", 8081), "home");
    }
}

#[test]
fn a_restart_keeps_the_users_edits_and_defaults() {
    let project = Project::new();
    let app = project.address(3000).to_string();
    let stored = |what: &str| project.run(&format!("config get {what}")).ok().stdout;
    let site = project.serve(&app, 8080);
    project.run("config get defaults default").exits(4);
    let host = stored("virtualhost serve");
    project.apply(&host.replace('*', "edited.test"), "--wait");
    project.apply("kind: Defaults\nroute_timeout: 7s\n", "--wait");
    project.apply("kind: RolloutPolicy\nstage_by_default: true\n", "--wait");
    stop(site);

    let record_of_0_4 = r#"{"is_standalone":true,"files_root":null}"#;
    let record = project.dir.path().join("skein-data/serve.json");
    fs::write(record, record_of_0_4).unwrap();
    let _site = project.serve(&app, 8081);
    assert!(stored("defaults default").contains("7s"));
    assert!(stored("virtualhost serve").contains("edited.test"));
}

#[test]
fn a_mistake_is_reported_before_anything_is_created() {
    let project = Project::new();
    project.assert_refused("./pubilc", 2, "No such file");
    project.assert_refused(". --domain localhost --print", 2, "such as example.com");
    project.assert_refused(&project.address(8090).to_string(), 2, "forward to itself");
    let _taken = TcpListener::bind(project.address(8090)).unwrap();
    project.assert_refused(".", 1, "already in use");
    assert_eq!(fs::read_dir(&project.dir).unwrap().count(), 1);
}

#[test]
fn print_creates_nothing_and_a_node_accepts_its_output() {
    let project = Project::new();
    let printed = [
        ":3000",
        "https://app.test --domain a.test --domain b.test",
        ". --domain a.test --listen :8443 --acme-directory https://ca.test/dir",
    ]
    .map(|arguments| {
        project
            .run(&format!("serve {arguments} --print"))
            .ok()
            .stdout
    });
    assert_eq!(fs::read_dir(&project.dir).unwrap().count(), 1);
    let _site = project.serve(".", 8080);
    for yaml in printed {
        assert!(!yaml.contains("Defaults") && !yaml.contains("upgrades"));
        project.apply(&yaml, "--dry-run");
    }
}

#[test]
fn init_makes_the_site_the_first_server_of_a_mesh() {
    let project = Project::new();
    let site = project.serve(".", 8080);
    let init = format!("init -o json --advertise {}", project.subnet.ip(1));
    let early = project.run(&init).exits(1);
    assert!((early.stdout + &early.stderr).contains("stop `skein serve` first"));
    stop(site);

    let first = Lines::spawn(&mut project.command(&init));
    let report: serde_json::Value = serde_json::from_str(&first.next()).unwrap();
    assert_eq!(project.body("any", 8080), "home");
    project.assert_refused(".", 3, "belongs to a mesh");

    let (token, ip) = (report["token"].as_str().unwrap(), project.subnet.ip(2));
    let join = format!("join {token} --name second --data-dir .second --advertise {ip}");
    let _second = Lines::spawn(&mut project.command(&join));
    let read = format!("config get virtualhost serve --data-dir .second --endpoints {ip}:2379");
    until("the second server has the site", || {
        project.dir.path().join(".second/mesh").exists() && project.run(&read).code == 0
    });
}

#[test]
fn a_loopback_site_stays_on_its_node_when_the_mesh_grows() {
    let project = Project::new();
    let upstream = Upstream::start("app", project.address(3000));
    let app = upstream.address.to_string();
    let host = || project.run("config get virtualhost serve -o json").json()["resource"].take();
    let site = project.serve(&format!("{app} --name first"), 8080);
    assert_eq!(host()["nodes"], serde_json::json!(["first"]));
    assert_eq!(project.body("any", 8080), "app / 0\n");

    // A user who spreads the site keeps that.
    let mut spread = host();
    spread["nodes"] = "all".into();
    project.apply(&spread.to_string(), "--wait");
    stop(site);
    let site = project.serve(&app, 8080);
    assert_eq!(host()["nodes"], "all");
    stop(site);

    let printed = |target: &str| {
        project
            .run(&format!("serve {target} --print --name a"))
            .stdout
    };
    assert!(printed(":3000").contains("nodes") && !printed("192.0.2.1:3000").contains("nodes"));
}

#[test]
fn other_arguments_do_not_open_a_site_that_the_user_has_added() {
    let project = Project::new();
    let site = project.serve(".", 8080);
    let private =
        "{kind: VirtualHost, name: own, domains: [own.test], routes: [to: '127.0.0.1:1']}";
    project.apply(private, "--wait");
    stop(site);
    let port = TcpListener::bind("0.0.0.0:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let refusal = project
        .run(&format!("serve . --listen :{port}"))
        .exits(1)
        .stderr;
    assert!(refusal.contains("--accept-impact"), "{refusal}");
    stop(project.serve(".", 8081));
}
