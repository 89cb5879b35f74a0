//! `skein render`, with a viewer's login in a mesh made by `init`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;

use crate::harness::{CommandOutput, Lines, Login, SecureMesh, Upstream, real_timeouts, until};

struct Fixture {
    mesh: SecureMesh,
    login: Login,
}

impl Fixture {
    fn put(&self, key: &str, value: &str) {
        self.mesh.skein(&["put", key, value]).ok();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.mesh.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn wait_for(&self, name: &str, content: &str) {
        until(&format!("{name} is `{content}`"), || {
            self.read(name) == content
        });
    }

    fn command(&self, template: &str, arguments: &[&str]) -> Command {
        // By default, minijinja escapes the values in a template with this extension.
        fs::write(self.path("t.html"), template).expect("written");
        let mut command = self.login.command();
        command.current_dir(self.mesh.dir.path());
        command.args(["render", "t.html"]).args(arguments);
        command
    }

    fn render(&self, template: &str, arguments: &[&str]) -> CommandOutput {
        self.command(template, arguments)
            .output()
            .expect("skein runs")
            .into()
    }
}

#[test]
fn a_file_follows_keys_and_endpoints_and_survives_errors() {
    real_timeouts();
    let mesh = SecureMesh::for_services(1);
    let login = mesh.login("viewer");
    let mut it = Fixture { mesh, login };
    text_is_unchanged(&it);
    other_values_are_printed_as_json(&it);
    a_prefix_has_the_keys_of_its_document(&it);
    an_error_leaves_the_file(&it);
    only_checked_content_replaces_the_file(&it);
    a_file_keeps_its_link_owner_and_mode(&it);
    a_later_run_repeats_a_failed_reload(&it);
    keys_are_read_at_one_revision(&it);
    only_healthy_endpoints_are_listed(&it);
    a_watch_follows_new_dependencies_through_a_restart(&mut it);
}

#[test]
fn several_templates_share_a_revision_a_check_and_a_reload() {
    let mesh = SecureMesh::start(1);
    let login = mesh.login("viewer");
    let it = Fixture { mesh, login };
    let set = |values: &str| {
        let line = ["kv", "apply", "-f", "-", "--prefix", "tls/"];
        it.mesh.skein_with_input(&line, values.as_bytes()).ok();
    };
    set("{cert: a, key: a}");
    fs::write(it.path("key.j2"), "{{ key('tls/key') }}").expect("written");
    for files in [
        &[][..],
        &["--to=a"],
        &["--to=a", "--to=./a"],
        &["--to=a", "--to=key.j2"],
    ] {
        it.render("", &[&["key.j2"], files].concat()).exits(2);
    }
    let check = r#"--check=cmp "$SKEIN_RENDER_FILE" "$SKEIN_RENDER_FILE_2" || ! touch refused"#;
    let options = [
        "key.j2",
        "--to=cert",
        "--to=key",
        "--watch",
        "--delay=1ms",
        check,
    ];
    let arguments = [&options[..], &["--", "sh", "-c", "cat cert key >>loaded"]].concat();
    let render = Lines::spawn(&mut it.command("{{ key('tls/cert') }}", &arguments));
    it.wait_for("loaded", "aa");
    set("{cert: b, key: b}");
    it.wait_for("loaded", "aabb");
    assert!(!it.path("refused").exists());
    set("{cert: c}");
    until("the check fails", || it.path("refused").exists());
    assert_eq!([it.read("cert"), it.read("key")], ["b", "b"]);
    set("{key: c}");
    it.wait_for("loaded", "aabbcc");

    // A broken template leaves all of the previous ones in use.
    fs::write(it.path("t.html"), "{{ key('tls/cert') }}.").expect("written");
    fs::write(it.path("key.j2"), "{% if %}").expect("written");
    render.signal(Signal::HUP);
    set("{cert: d, key: d}");
    it.wait_for("loaded", "aabbccdd");
    fs::write(it.path("next"), "{{ key('tls/key') }}.").expect("written");
    fs::rename(it.path("next"), it.path("key.j2")).expect("renamed");
    render.signal(Signal::HUP);
    it.wait_for("loaded", "aabbccddd.d.");
}

#[test]
fn many_keys_stay_at_one_revision_while_they_change() {
    // With the lower limit, the keys of the previous render cannot be read together.
    for limit in ["128", "2"] {
        let mesh = SecureMesh::start_with(1, &[], &["--max-txn-ops", limit]);
        let login = mesh.login("viewer");
        let it = Fixture { mesh, login };
        let template = "{% for i in range(300) %}{{ key('k/' ~ i, '') }}{% endfor %}\n";
        let reload = ["--", "sh", "-c", "cat out >>loaded"];
        let arguments = [&["--to=out", "--watch", "--delay=1ms"][..], &reload].concat();
        let _render = Lines::spawn(&mut it.command(template, &arguments));
        it.wait_for("loaded", "\n");
        for number in 0..10 {
            let values = format!("{{'0': {number}, '99': {number}}}");
            let line = ["kv", "apply", "-f", "-", "--prefix", "k/"];
            it.mesh.skein_with_input(&line, values.as_bytes()).ok();
        }
        it.wait_for("out", "99\n");
        for line in it.read("loaded").lines().skip(1) {
            assert_eq!(line[..1], line[1..]);
        }
        it.mesh.skein(&["del", "k/99"]).ok();
        it.wait_for("out", "9\n");
    }
}

fn other_values_are_printed_as_json(it: &Fixture) {
    it.put("json", r#"[false, null, ["a"], {"b": true}, 1.5, "c"]"#);
    let template = "{% for v in key('json') | fromjson %}{{ v }} {% endfor %}{{ 1 if false }}";
    let printed = it.render(template, &[]).ok().stdout;
    assert_eq!(printed, r#"false null ["a"] {"b": true} 1.5 c "#);
}

fn a_prefix_has_the_keys_of_its_document(it: &Fixture) {
    for (key, value) in [("shop/", ""), ("shop/db/", ""), ("shop/db/tls", "false")] {
        it.put(key, value);
    }
    let template = "{{ keys('shop/') }} {{ document('shop/') }}";
    let as_text = r#"{"db/tls": "false"} {"db": {"tls": "false"}}"#;
    let lock = it.mesh.login("admin");
    let mut holder = Lines::spawn(lock.command().args([
        "lock",
        "shop/job",
        "--",
        "sh",
        "-c",
        "echo held; exec sleep 600",
    ]));
    assert_eq!(holder.next(), "held");
    assert_eq!(it.render(template, &[]).ok().stdout, as_text);
    for folder in ["shop/", "shop/db/"] {
        it.mesh.skein(&["del", folder]).ok();
    }
    it.mesh
        .apply("{kind: KeyPolicy, name: shop, prefix: shop/, values: json}");
    let as_json = r#"{"db/tls": "false"} {"db": {"tls": false}}"#;
    assert_eq!(it.render(template, &[]).ok().stdout, as_json);
    holder.terminate();
    holder.ended();
}

fn text_is_unchanged(it: &Fixture) {
    it.put("app/b", "<é&>");
    it.put("app/a", r#"{"n":[4]}"#);
    let template = "\u{feff}{{ (key('app/a') | fromjson).n[0] }} {{ key('no', 5) }}\r\n\
        {% if key('no', none) is none %}{{ keys('app/') | join }}{% endif %} {{ keys('app/').b }}\n";
    assert_eq!(it.render(template, &[]).ok().stdout, "4 5\r\nab <é&>\n");
}

fn only_checked_content_replaces_the_file(it: &Fixture) {
    let check = r#"--check=grep -q good "$SKEIN_RENDER_FILE""#;
    let arguments = [
        "--to=checked",
        check,
        "--",
        "sh",
        "-c",
        "cat checked >>accepted",
    ];
    it.render("good", &arguments).ok();
    let refused = it.render("bad", &arguments).stderr;
    assert!(refused.contains("--check did not pass"), "{refused}");
    assert_eq!([it.read("checked"), it.read("accepted")], ["good", "good"]);
}

fn an_error_leaves_the_file(it: &Fixture) {
    it.mesh
        .skein_with_input(&["put", "binary", "-"], b"\xff")
        .ok();
    it.render("old", &["--to=out"]).ok();
    for (template, code, message) in [
        ("\n{{ key('no') }}", 4, "t.html:2: no key `no`"),
        ("{{ service('no') }}", 4, "service `no`"),
        ("{{ keys('app/').no }}", 1, "undefined"),
        ("{{ key('binary') }}", 1, "not UTF-8"),
        ("{{ key('app/b') | fromjson }}", 1, "invalid JSON"),
        ("{{ '[12345678901234567890123]' | fromjson }}", 1, "64 bits"),
        ("{{ '[1e30]' | fromjson }}{{ fail('exact') }}", 1, "exact"),
        ("{{ document('app') }}", 1, "use `app/`"),
        ("{{ fail('too few') }}", 1, "too few"),
        ("{% if %}", 1, "syntax error"),
        (
            "{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}",
            1,
            "recursion",
        ),
        (
            "{% for i in range(9999) %}{% set s = 'x' * (999999 + i) %}{% endfor %}",
            1,
            "steps",
        ),
    ] {
        let failed = it
            .render(template, &["--to=out", "--", "rm", "out"])
            .exits(code);
        assert!(failed.stderr.contains(message), "{}", failed.stderr);
        assert_eq!(it.read("out"), "old");
    }
    it.render("new", &["--to=t.html"]).exits(2);
    it.render("new", &["--to=."]).exits(1);
}

fn a_file_keeps_its_link_owner_and_mode(it: &Fixture) {
    let real = it.path("real");
    symlink("real", it.path("link")).expect("linked");
    it.render("1", &["--to=link"]).ok();
    assert_eq!(real.metadata().expect("created").mode() & 0o777, 0o600);
    fs::set_permissions(&real, Permissions::from_mode(0o640)).expect("set");
    // Only root can do this.
    let _ = chown(&real, Some(1234), Some(5678));
    let old = real.metadata().expect("created");
    it.render("2", &["--to=link"]).ok();
    let new = real.metadata().expect("replaced");
    assert_eq!(it.read("real"), "2");
    assert_ne!(new.ino(), old.ino());
    assert_eq!(
        [new.uid(), new.gid(), new.mode()],
        [old.uid(), old.gid(), old.mode()]
    );
    let check = r#"--check=grep -qv bad "$SKEIN_RENDER_FILE""#;
    for (text, code, content) in [("longer", 0, "longer"), ("bad", 1, "longer"), ("3", 0, "3")] {
        let arguments = ["--to=link", "--in-place", check, "--", "cp", "real", "copy"];
        it.render(text, &arguments).exits(code);
        assert_eq!([it.read("real"), it.read("copy")], [content; 2]);
    }
    assert_eq!(real.metadata().expect("kept").ino(), new.ino());
}

fn a_later_run_repeats_a_failed_reload(it: &Fixture) {
    let stuck = ["--to=out", "--reload-timeout=10ms", "--", "sleep", "600"];
    assert!(
        it.render("new", &stuck)
            .exits(1)
            .stderr
            .contains("timed out")
    );
    for reloaded in [true, false] {
        let result = it.render("new", &["--to=out", "-ojson", "--", "echo", "x"]);
        let result = result.ok().json();
        assert_eq!(result["changed"], false);
        assert_eq!(result["reloaded"], reloaded);
    }
}

fn keys_are_read_at_one_revision(it: &Fixture) {
    it.put("count/n", "start");
    let template = "{{ key('count/n') }} {% for i in range(100) %}{{ key('no' ~ i, '') }}\
        {% endfor %}{{ keys('count/').n }}";
    let mut command = it.command(template, &[]);
    let render = std::thread::spawn(move || command.output().expect("skein runs"));
    for count in (0..).take_while(|_| !render.is_finished()) {
        it.put("count/n", &format!("{count}"));
    }
    let text = CommandOutput::from(render.join().expect("no panic"))
        .ok()
        .stdout;
    let (first, last) = text.split_once(' ').expect("two values");
    assert_eq!(first, last);
}

fn only_healthy_endpoints_are_listed(it: &Fixture) {
    let upstreams = [101, 102].map(|host| Upstream::start("u", (it.mesh.subnet.ip(host), 0)));
    let [a, b] = upstreams.each_ref().map(|upstream| upstream.address);
    it.mesh.apply(&format!(
        "{{kind: Cluster, name: web, endpoints: ['{b}', '{a}'],
          probe: {{http: /healthz, every: 500ms}}}}\n---\n\
         {{kind: Service, name: api, instances: [{{name: one, address: '{b}'}}]}}\n"
    ));
    let template = "{% for e in endpoints('web') + service('api') %}{{ e.address }} {% endfor %}";
    let _render = Lines::spawn(&mut it.command(template, &["--to=out", "--watch"]));
    let instance = "one.api.default.instances.skein:80";
    it.wait_for("out", &format!("{a} {b} {instance} "));
    upstreams[0].fail_health_checks();
    it.wait_for("out", &format!("{b} {instance} "));
}

fn a_watch_follows_new_dependencies_through_a_restart(it: &mut Fixture) {
    let fails_once = "if [ -e tried ]; then cat out >> loaded; else touch tried; false; fi";
    let arguments = ["--to=out", "--watch", "--", "sh", "-c", fails_once];
    let mut render = Lines::spawn(&mut it.command("{{ key(key('active')) }}", &arguments));
    it.put("active", "blue");
    it.put("blue", "1");
    it.wait_for("loaded", "1");
    it.put("blue", "1");
    it.put("active", "green");
    it.put("green", "2");
    it.wait_for("loaded", "12");
    it.put("green", "3");
    it.wait_for("loaded", "123");
    it.mesh.nodes[0].kill();
    it.render("{{ key('a', 0) }}", &["--to=out", "--timeout=100ms"])
        .exits(1);
    assert_eq!(it.read("out"), "3");
    it.mesh.nodes[0].start();
    it.mesh.wait_formed();
    it.put("green", "4");
    it.wait_for("loaded", "1234");
    render.terminate();
    assert!(render.ended().success());
}
