//! Without a quorum, commands and pages name the servers that are down. With one, they never do.

use std::fs::{self, File};
use std::time::Duration;

use rustix::process::Signal;

use super::client::Running;
use crate::harness::{
    CommandOutput, Lines, Mesh, Node, SecureMesh, command, get, real_timeouts, skein, until,
};
use crate::identity::access::words;

const CHECK_ENDPOINTS: &str = "check --endpoints, and that a node is running there";

/// The indexes of the two other servers, in the order of their names.
fn others(index: usize) -> [usize; 2] {
    [usize::from(index == 0), if index == 2 { 1 } else { 2 }]
}

fn cause(mesh: &Mesh, down: [usize; 2]) -> String {
    let [first, second] = down.map(|index| &mesh.nodes[index].name);
    format!("no quorum: {first} and {second} are down")
}

fn wait_for_status(node: &Node, cause: &str) {
    until("`status` names the servers that are down", || {
        node.skein(&["status"]).stdout.contains(cause)
    });
}

#[track_caller]
fn assert_says(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in: {text}");
}

/// Runs the commands at the same time, because each waits for a leader.
fn assert_unavailable(run: impl Fn(&[&str]) -> CommandOutput + Sync, lines: &[&str], cause: &str) {
    let check = |line: &&str| {
        let error = run(&[&words(line)[..], &["-o", "json"]].concat()).exits(1);
        assert_says(&error.stderr, cause);
        assert_says(&error.stderr, r#""reason":"unreachable""#);
        assert!(!error.stderr.contains("--endpoints"), "{}", error.stderr);
    };
    std::thread::scope(|scope| {
        for line in lines {
            scope.spawn(|| check(line));
        }
    });
}

fn assert_pages_say(url: &str, cause: &str) {
    let parts: Vec<_> = url.split('/').collect();
    for (view, status) in [("keys", 503), ("overview", 200), ("endpoints", 200)] {
        let path = format!("/{}/ui/api/{view}", parts[3]);
        let page = get(parts[2].parse().unwrap(), parts[2], &path).unwrap();
        assert_eq!(page.status, status, "{view}: {}", page.body);
        assert_says(&page.body, cause);
    }
}

fn assert_reports_say(node: &Node, cause: &str) {
    assert_says(&node.skein(&["status"]).stdout, "reads and writes fail");
    for line in ["member list", "peers", "endpoints"] {
        assert_says(&node.skein(&words(line)).ok().stderr, cause);
    }
    let doctor = node.skein(&["doctor", "-o", "json"]).stdout;
    assert_says(&doctor, &format!("{cause}, so reads and writes"));
    assert!(!doctor.contains("remove"), "{doctor}");
}

#[test]
fn commands_and_pages_name_the_servers_that_are_down() {
    real_timeouts();
    let mut mesh = SecureMesh::start(3);
    for line in ["put k v", "user add ann --new-password secret"] {
        mesh.skein(&words(line)).ok();
    }
    let (config, log) = (mesh.dir.path().join("a.yaml"), mesh.dir.path().join("log"));
    fs::write(&config, "{ kind: Cluster, name: a, service: a }").unwrap();
    let login = mesh.login("admin");
    let ui = Lines::spawn(login.command().args(words("ui --no-open")));
    let (url, file) = (ui.next(), File::create(&log).unwrap());
    let mut watch = login.command();
    watch.args(words("watch k --rev 1"));
    watch.stdout(file.try_clone().unwrap()).stderr(file);
    let _watch = Running(watch.spawn().unwrap());
    let has_logged = |part: &str| fs::read_to_string(&log).unwrap().contains(part);
    until("the watch has begun", || has_logged("put"));

    let leader = mesh.leader();
    let (down, cause) = (others(leader), cause(&mesh, others(leader)));
    down.iter().for_each(|index| mesh.nodes[*index].kill());
    let survivor = &mesh.nodes[leader];
    wait_for_status(survivor, &cause);
    let apply = format!("apply -f {}", config.display());
    let remove = format!("member remove {}", mesh.nodes[down[0]].name);
    let lines = [
        "get k",
        "put k w",
        "config get Cluster/a",
        &apply,
        &remove,
        "token create --role agent",
        // Shorter than a server waits for a leader by default.
        "token create --role agent --timeout 3s",
    ];
    assert_unavailable(|arguments| login.skein(arguments), &lines, &cause);
    assert_says(&login.skein(&words("lock l -- true")).stderr, &cause);
    assert_pages_say(&url, &cause);
    assert_reports_say(survivor, &cause);
    assert_eq!(login.skein(&words("get k --local")).ok().stdout, "v\n");
    until("the watch reports the cause", || has_logged(&cause));

    // A password cannot be checked, so its user learns no names. etcd's error is passed on.
    let refused = survivor.skein(&words("get k --user ann:secret")).exits(1);
    assert_says(&refused.stderr, "etcdserver: no leader; no quorum: ");
    assert!(!refused.stderr.contains(&cause), "{}", refused.stderr);

    mesh.nodes[down[0]].start();
    until("the remedy works", || {
        login.skein(&words("put k w")).code == 0
    });
    until("the watch resumes", || has_logged("available again"));
}

#[test]
fn a_write_to_silent_servers_has_an_unknown_outcome_and_names_them() {
    real_timeouts();
    // The leader still proposes a write for 4.5 s after its followers have fallen silent.
    let mut mesh = Mesh::prepare(3).with(&["--election-timeout", "3s"]);
    mesh.nodes.iter_mut().for_each(Node::start);
    mesh.wait_formed();
    let leader = mesh.leader();
    let (down, cause) = (others(leader), cause(&mesh, others(leader)));
    for index in down {
        mesh.nodes[index].signal(Signal::STOP);
    }
    let leader = &mesh.nodes[leader];
    let unknown = leader.skein(&words("put k v --timeout 10s -o json"));
    assert_says(&unknown.stderr, r#""reason":"outcome_unknown""#);
    assert_says(&unknown.stderr, "the outcome is unknown");
    assert_says(&unknown.stderr, &cause);
    // Later writes must not queue behind that one.
    let lines = ["get k", "put k w", "put k x"];
    assert_unavailable(|it| leader.skein(it), &lines, &cause);
}

#[test]
fn an_election_and_an_unreachable_endpoint_are_no_loss_of_quorum() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    mesh.skein(&words("put k v")).ok();
    let leader = mesh.leader();
    mesh.nodes[leader].kill();
    let follower = &mesh.nodes[others(leader)[0]];
    std::thread::scope(|scope| {
        scope.spawn(|| follower.skein(&words("get k --timeout 30s")).ok());
        until("a read that cannot wait succeeds", || {
            let read = follower.skein(&words("get k --timeout 300ms"));
            assert!(!read.stderr.contains("no quorum"), "{}", read.stderr);
            read.code == 0
        });
    });
    let dead = mesh.nodes[leader].client();
    let error = skein(&["get", "k", "--endpoints", &dead]).exits(1).stderr;
    assert_says(&error, CHECK_ENDPOINTS);
    assert!(!error.contains("quorum"), "{error}");
}

#[test]
fn a_read_and_a_write_wait_for_briefly_stalled_followers() {
    real_timeouts();
    let mesh = Mesh::start(3);
    mesh.skein(&words("put k v")).ok();
    let index = mesh.leader();
    let signal_followers = |signal| others(index).map(|it| mesh.nodes[it].signal(signal));
    signal_followers(Signal::STOP);
    let leader = &mesh.nodes[index];
    until("the leader has no quorum", || {
        leader
            .status()
            .is_some_and(|status| status["has_quorum"] == false)
    });
    let mut get = command();
    get.args(words("get k --timeout 30s --endpoints"));
    let read = Lines::spawn(get.arg(leader.client()));
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| leader.skein(&words("put a 1 --timeout 30s")));
        // Lets both arrive first; later ones would prove nothing.
        std::thread::sleep(Duration::from_millis(500));
        leader.skein(&words("get k --local")).ok();
        signal_followers(Signal::CONT);
        writing.join().expect("it exits").ok();
    });
    assert_eq!(read.next(), "v");
    assert_eq!(mesh.skein(&words("get a")).ok().stdout, "1\n");
}
