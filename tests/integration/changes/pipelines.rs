//! What a CI job needs: drift checks of Secrets, previews, a queue, and warnings about fixes by hand.

use std::fs::{self, File};
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::harness::{CommandOutput, Mesh, SecureMesh, get, skein, until};

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Writes `yaml` to a new file, and returns the flag that reads it.
fn input(mesh: &Mesh, yaml: &str) -> String {
    let file = tempfile::Builder::new()
        .suffix(".yaml")
        .tempfile_in(mesh.dir.path());
    let (_, path) = file.expect("a temporary file").keep().expect("kept");
    fs::write(&path, yaml).expect("written");
    format!("-f {}", path.display())
}

fn cluster(port: u16, more: &str) -> String {
    format!("{{kind: Cluster, namespace: shop, name: a, endpoints: ['127.0.0.1:{port}'], {more}}}")
}

fn host(body: u16) -> String {
    format!(
        "{{kind: VirtualHost, namespace: shop, name: a, domains: [shop.test], \
         routes: [{{respond: {{status: 200, body: body-{body}}}}}]}}"
    )
}

/// Adds a user with the password `pw` and one permission.
fn add_user(mesh: &Mesh, name: &str, permission: &str) {
    for line in [
        format!("user add {name} --new-password pw"),
        format!("role add {name}"),
        format!("role grant-permission {name} {permission} --prefix"),
        format!("user grant-role {name} {name}"),
    ] {
        mesh.skein(&words(&line)).ok();
    }
}

#[test]
fn only_a_writer_of_a_secret_learns_whether_its_values_have_drifted() {
    let mesh = SecureMesh::start(1);
    let [same, other, more] =
        ["password: one", "password: two", "password: one, user: x"].map(|it| {
            input(
                &mesh,
                &format!("{{kind: Secret, namespace: shop, name: db, values: {{{it}}}}}"),
            )
        });
    let run = |line: String| mesh.skein(&words(&line));
    run(format!("apply {same} --owner git")).ok();
    for flags in ["", "--owner git --prune"] {
        let shown = run(format!("config diff --exit-code {same} {flags}"))
            .ok()
            .stdout;
        assert!(shown.ends_with("1 unchanged\n"), "{shown}");
        run(format!("config diff --exit-code {other} {flags}")).exits(5);
    }
    run(format!("config diff --exit-code {same} --owner ops")).exits(5);
    for (file, action) in [(&same, "unchanged"), (&other, "changed")] {
        let plan = run(format!("apply --dry-run {file} -o json")).ok().json();
        assert_eq!(plan["changes"][0]["action"], action);
    }

    add_user(&mesh, "reader", "read /skein/config/shop/");
    add_user(&mesh, "bank", "readwrite /skein/config/bank/");
    let login = mesh.login("viewer");
    let viewer = |line: String| login.skein(&words(&line));
    let reader = |line: String| run(format!("{line} --user reader:pw"));
    for caller in [&viewer as &dyn Fn(String) -> CommandOutput, &reader] {
        for command in ["config diff --exit-code", "apply --dry-run"] {
            let [right, wrong] =
                [&same, &other].map(|file| caller(format!("{command} {file} -o json")).ok().json());
            assert_eq!(right["changes"], wrong["changes"]);
            assert_eq!(right["changes"][0]["action"], "not_compared");
            assert_eq!(right["summary"]["unchanged"], 0);
        }
        caller(format!("config diff --exit-code {more}")).exits(5);
        caller(format!("apply {same}")).exits(1);
    }
    run(format!("apply --dry-run {same} --user bank:pw")).exits(1);

    // A roll-out refuses the dry run of a changed Secret.
    mesh.try_apply(&cluster(81, ""), &["--confirm-within=1h"])
        .ok();
    run(format!("config diff --exit-code {same}")).ok();
    run(format!("config diff --exit-code {other}")).exits(5);
}

#[test]
fn a_viewer_previews_a_change_but_writes_nothing_and_sees_no_traffic() {
    let mesh = SecureMesh::start(1);
    let site = |port: u16, filters: &str| {
        format!(
            "- {{kind: Listener, name: web, bind: ':{port}', protocol: http}}\n\
             - {{kind: VirtualHost, name: web, domains: ['*'], routes: [\
             {{match: {{path_prefix: /admin}}, {filters} respond: {{status: 200}}}}, \
             {{respond: {{status: 200}}}}]}}\n"
        )
    };
    let guard = "filters: [{authorize: {allow: [{client_ips: ['10.0.0.0/8']}]}}],";
    mesh.apply(&site(8080, guard));
    let (viewer, file) = (mesh.login("viewer"), input(&mesh, &site(8081, guard)));
    let run = |line: String| viewer.skein(&words(&line));
    let export = || mesh.skein(&["config", "export"]).ok().stdout;
    let before = export();
    until("a writer sees the traffic", || {
        get(mesh.nodes[0].address(8080), "shop.test", "/").unwrap();
        let plan = mesh.skein(&words(&format!("apply {file} --dry-run -o json")));
        plan.ok().json()["impact"]["rows"] != json!([])
    });
    let plan = run(format!(
        "apply {file} --owner git --prune --dry-run -o json"
    ))
    .ok()
    .json();
    assert_eq!(plan["summary"]["changed"], 2);
    assert_eq!(plan["impact"]["rows"], json!([]));
    assert!(
        plan["impact"]["not_judged"]
            .to_string()
            .contains("may write"),
        "{plan}"
    );

    let opened = input(&mesh, &site(8080, ""));
    let shown = run(format!("apply {opened} --rollout --dry-run"))
        .exits(1)
        .stdout;
    assert!(shown.contains("Access that this change opens"), "{shown}");
    run(format!(
        "apply {opened} --rollout --dry-run --accept-impact"
    ))
    .ok();
    let dangling = "{kind: VirtualHost, name: b, domains: [b.test], routes: [{to: absent}]}";
    run(format!("apply {} --dry-run", input(&mesh, dangling))).exits(3);

    let unchanged = input(&mesh, &site(8080, guard));
    for line in [
        format!("apply {file}"),
        format!("apply {unchanged}"),
        format!("apply {file} --rollout --queue"),
        "config delete VirtualHost/web".to_owned(),
    ] {
        assert!(run(line).exits(1).stderr.contains("role viewer"));
    }
    let preview = format!("apply {file} --dry-run");
    mesh.login("monitor").skein(&words(&preview)).exits(1);
    add_user(&mesh, "reader", "read /skein/config/default/");
    mesh.skein(&words(&format!("{preview} --user reader:pw")))
        .exits(1);
    assert_eq!(export(), before);
}

/// A queued `skein apply` by the user `shop`. It is killed when this is dropped.
struct Job(Child);

impl Job {
    /// Returns once the job is at `position`. Its message is that number.
    fn start(mesh: &Mesh, position: u16) -> Self {
        let (file, endpoints) = (input(mesh, &host(position)), mesh.endpoints());
        let log = mesh.dir.path().join(format!("job-{position}.log"));
        let line = format!(
            "apply {file} --rollout --queue --detach -m {position} --user shop:pw --endpoints {endpoints}"
        );
        let mut command = skein::command();
        command.args(words(&line)).stdout(Stdio::null());
        let child = command.stderr(File::create(&log).expect("created")).spawn();
        let job = Self(child.expect("skein runs"));
        until("the job is queued", || {
            fs::read_to_string(&log).is_ok_and(|it| it.contains(&format!("position {position},")))
        });
        job
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("the signal is sent");
    }

    fn code(&mut self) -> Option<i32> {
        until("the job ends", || {
            self.0.try_wait().is_ok_and(|it| it.is_some())
        });
        self.0.wait().expect("it has ended").code()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // It may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn queued_jobs_go_in_order_and_one_that_stalls_loses_its_position() {
    let mesh = Mesh::start(1);
    mesh.apply("{kind: RolloutPolicy, bake: 1h}");
    add_user(&mesh, "shop", "readwrite /skein/config/shop/");
    add_user(&mesh, "root", "readwrite /");
    mesh.skein(&["auth", "enable"]).ok();
    let run = |line: &str| mesh.skein(&words(&format!("{line} --user shop:pw")));
    let apply = |body, flags: &str| run(&format!("apply {} {flags}", input(&mesh, &host(body))));
    apply(80, "--rollout --queue --detach").ok();
    let [mut first, mut stalled, mut third, mut fourth] =
        [1, 2, 3, 4].map(|it| Job::start(&mesh, it));
    stalled.signal(Signal::STOP);
    apply(81, "--rollout").exits(3);
    apply(81, "--queue").exits(2);

    for (job, message) in [(&mut first, "1"), (&mut third, "3"), (&mut fourth, "4")] {
        run("rollout promote --all-now").ok();
        assert_eq!(job.code(), Some(0));
        let status = run("rollout status -o json").ok().json();
        assert_eq!(status["rollout"]["message"], message);
    }
    run("rollout promote --all-now").ok();
    stalled.signal(Signal::CONT);
    assert_eq!(stalled.code(), Some(3));
    assert!(
        run("config get VirtualHost/shop/a")
            .ok()
            .stdout
            .contains("body-4")
    );
    let dangling =
        "{kind: VirtualHost, namespace: shop, name: b, domains: [b], routes: [{to: absent}]}";
    run(&format!(
        "apply {} --rollout --queue",
        input(&mesh, dangling)
    ))
    .exits(3);
}

#[test]
fn a_queued_job_does_not_undo_an_urgent_fix() {
    let mesh = Mesh::start(1);
    mesh.apply("{kind: RolloutPolicy, bake: 1h}");
    add_user(&mesh, "shop", "readwrite /skein/config/shop/");
    add_user(&mesh, "root", "readwrite /");
    mesh.skein(&["auth", "enable"]).ok();
    let run = |line: &str| mesh.skein(&words(&format!("{line} --user root:pw"))).ok();
    let apply = |body, flags: &str| run(&format!("apply {} {flags}", input(&mesh, &host(body))));
    apply(80, "--rollout --detach");
    let mut queued = Job::start(&mesh, 1);
    apply(81, "--all-now");
    assert_eq!(queued.code(), Some(3));
    assert!(
        run("config get VirtualHost/shop/a")
            .stdout
            .contains("body-81")
    );
}

#[test]
fn a_fix_by_hand_warns_its_author_and_the_pipeline_that_overwrites_it() {
    let mesh = Mesh::start(1);
    let run = |line: &str| mesh.skein(&words(line)).ok().stdout;
    let apply = |yaml: &str, flags: &str| run(&format!("apply {} {flags}", input(&mesh, yaml)));
    let [owned, overwrites] = ["it belongs to `git`", "overwrites a change"];
    let check = |shown: String, expected: Option<&str>| {
        let found = [owned, overwrites]
            .into_iter()
            .find(|it| shown.contains(it));
        assert_eq!(found, expected, "{shown}");
    };
    let git = |yaml: &str, flags: &str| apply(yaml, &format!("--owner git {flags}"));
    let [old, fixed] = [82, 83].map(|port| cluster(port, ""));
    check(apply(&cluster(80, ""), ""), None);
    check(git(&cluster(81, ""), ""), None);
    check(git(&old, ""), None);
    check(apply(&old, ""), None);

    check(apply(&fixed, ""), Some(owned));
    assert!(git(&old, "--dry-run").contains("by hand in version 4"));
    check(git(&old, "--confirm-within 1h"), Some(overwrites));
    run("rollout abort");
    until("the fix is back", || {
        run("config get Cluster/shop/a").contains(":83")
    });
    check(git(&old, ""), Some(overwrites));
    check(git(&cluster(81, ""), ""), None);

    // The files have taken the fix over.
    check(apply(&fixed, ""), Some(owned));
    check(git(&cluster(83, "balance: random"), ""), None);

    check(run("config delete Cluster/shop/a"), Some(owned));
    check(git(&old, ""), Some(overwrites));
    mesh.skein(&["put", "/skein/config/shop/Cluster/a", &fixed])
        .ok();
    check(git(&old, ""), Some(overwrites));
}
