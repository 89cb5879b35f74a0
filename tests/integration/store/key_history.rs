//! The history of applications' keys, their policies, and `skein kv restore`, `apply` and `erase`.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use store_api::etcdserverpb::CompactionRequest;
use store_client::{Client, ClientOptions};

use crate::harness::{CommandOutput, Mesh, WAIT_TIMEOUT, real_timeouts, skein};

const POLICY: &str = "{kind: KeyPolicy, name: shop, prefix: shop/, history: {versions: 20}}";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn run(mesh: &Mesh, line: &str) -> CommandOutput {
    mesh.skein(&words(line))
}

fn pipe(mesh: &Mesh, line: &str, input: &str) -> CommandOutput {
    mesh.skein_with_input(&words(line), input.as_bytes())
}

#[track_caller]
fn report(mesh: &Mesh, line: &str) -> Value {
    run(mesh, &format!("{line} -o json")).ok().json()
}

/// Runs a write, and returns its revision.
#[track_caller]
fn write(mesh: &Mesh, line: &str) -> i64 {
    report(mesh, line)["revision"].as_i64().expect("a revision")
}

/// Like [`write()`] for a plain `put`, without the cost of a command.
#[track_caller]
fn put(mesh: &Mesh, key: &str, value: &str) -> i64 {
    mesh.nodes[0].put(key, value)
}

/// One field of each change in a report.
fn column(report: &Value, pointer: &str) -> Value {
    let changes = report["changes"].as_array().expect("a list").iter();
    changes
        .map(|it| it.pointer(pointer).expect("a field").clone())
        .collect()
}

/// The keys below `prefix`, as `a=1 b=2`.
fn stored(mesh: &Mesh, prefix: &str) -> String {
    let rows = mesh.nodes[0].list(prefix);
    let pairs = rows.iter().map(|row| {
        let name = String::from_utf8_lossy(&row.key[prefix.len()..]);
        format!("{name}={}", String::from_utf8_lossy(&row.value))
    });
    Vec::from_iter(pairs).join(" ")
}

#[track_caller]
fn assert_stderr(output: CommandOutput, code: i32, text: &str) {
    let stderr = output.exits(code).stderr;
    assert!(stderr.contains(text), "{stderr}");
}

#[track_caller]
fn undo(mesh: &Mesh, report: &Value) {
    let command = report["undo"].as_str().expect("a command");
    run(
        mesh,
        &format!("{} --yes", command.trim_start_matches("skein ")),
    )
    .ok();
}

fn compact(mesh: &Mesh) {
    let request = CompactionRequest {
        revision: put(mesh, "compacted", "1"),
        physical: true,
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let options = ClientOptions {
            deadline: WAIT_TIMEOUT,
            ..ClientOptions::default()
        };
        let client = Client::new([mesh.endpoints()], options).expect("a valid endpoint");
        client.compact(request).await.expect("compacted");
    });
}

#[test]
fn history_outlasts_compaction_a_restart_and_a_restored_backup() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    mesh.apply(POLICY);
    write(&mesh, "put shop/a 1");
    let complete = write(&mesh, "put shop/b 2");
    write(&mesh, "del shop/ --prefix");
    pipe(&mesh, "kv apply -f - --prefix shop/ -m why", "c: 3").ok();
    let history = report(&mesh, "kv history shop/");
    assert_eq!(history["changes"][0]["message"], "why");
    assert_eq!(
        column(&history, "/before/value"),
        json!([null, "1", "2", null, null])
    );
    compact(&mesh);
    let file = mesh.dir.path().join("a.skein").display().to_string();
    mesh.skein(&["snapshot", "save", &file]).ok();
    let data = mesh.nodes[0].data.display().to_string();
    for restore_flags in [None, Some(""), Some("--bump-revision 1000")] {
        mesh.nodes[0].kill();
        if let Some(flags) = restore_flags {
            std::fs::remove_dir_all(&data).expect("removed");
            skein(&words(&format!(
                "snapshot restore {file} --data-dir {data} {flags}"
            )))
            .ok();
        }
        mesh.nodes[0].start();
        mesh.wait_formed();
        let found = report(&mesh, "kv history shop/");
        assert_eq!(found["changes"], history["changes"], "{restore_flags:?}");
        let restored = report(&mesh, &format!("kv restore shop/ --to {complete} --yes"));
        assert_eq!(stored(&mesh, "shop/"), "a=1 b=2");
        undo(&mesh, &restored);
        assert_eq!(stored(&mesh, "shop/"), "c=3");
    }
}

#[test]
fn changes_are_previewed_checked_and_undone() {
    let mesh = Mesh::start(1);
    mesh.apply(POLICY);
    restore_without_a_policy(&mesh);
    restore_from_a_backup(&mesh);
    restore_to_a_time_and_erase(&mesh);
    apply_and_prune(&mesh);
    a_write_after_the_preview(&mesh);
    formats(&mesh);
    refused_previews(&mesh);
    a_lock_in_a_full_prefix(&mesh);
    a_busy_key(&mesh);
    a_key_that_keeps_changing(&mesh);
    a_value_beside_keys_below_it(&mesh);
    a_prefix_without_its_slash(&mesh);
    messages(&mesh);
    the_largest_change(&mesh);
}

fn restore_without_a_policy(mesh: &Mesh) {
    let restore = format!("kv restore plain/a --to {}", put(mesh, "plain/a", "1"));
    put(mesh, "plain/a", "2");
    let text = run(mesh, "kv history plain/a --limit 1").ok().stdout;
    for part in ["    - 1\n    + 2\n", "--limit", "goes back to", "KeyPolicy"] {
        assert!(text.contains(part), "{text}");
    }
    assert_stderr(run(mesh, &restore), 2, "--yes");
    assert_eq!(report(mesh, &format!("{restore} --dry-run"))["updated"], 1);
    assert_eq!(stored(mesh, "plain/"), "a=2");
    write(mesh, &format!("{restore} --yes"));
    assert_eq!(stored(mesh, "plain/"), "a=1");
    compact(mesh);
    assert_stderr(run(mesh, &format!("{restore} --yes")), 3, "the history");
}

fn restore_from_a_backup(mesh: &Mesh) {
    let file = mesh.dir.path().join("a.skein").display().to_string();
    let restore = |key: &str| mesh.skein(&["kv", "restore", key, "--from", &file, "--yes"]);
    restore("saved/").exits(4);
    put(mesh, "saved/a", "1");
    write(mesh, "put saved/lock 1 --ttl 1h");
    mesh.skein(&["snapshot", "save", &file]).ok();
    write(mesh, "del saved/ --prefix");
    put(mesh, "saved/new/b", "2");
    assert_stderr(restore("saved/new/"), 3, "has no key");
    assert_stderr(restore("saved"), 3, "did you mean `saved/`?");
    restore("saved/a").ok();
    assert_eq!(stored(mesh, "saved/"), "a=1 new/b=2");
    restore("saved/").ok();
    assert_eq!(stored(mesh, "saved/"), "a=1");
}

fn restore_to_a_time_and_erase(mesh: &Mesh) {
    let leaked = put(mesh, "shop/key", "swordfish");
    let times = column(&report(mesh, "kv history shop/key"), "/time");
    let time = times[0].as_str().expect("a time");
    run(mesh, "kv erase shop/key --yes").exits(4);
    put(mesh, "shop/key", "safe");
    let plan = report(mesh, &format!("kv restore shop/ --to {time} --dry-run"));
    assert_eq!(column(&plan, "/after/value"), json!(["swordfish"]));

    assert_stderr(run(mesh, "kv erase shop/key"), 2, "--yes");
    assert_eq!(
        report(mesh, "kv erase shop/key --yes")["revisions"],
        json!([leaked])
    );
    let text = run(mesh, "kv history shop/key").ok().stdout;
    assert!(
        text.contains("(erased)") && !text.contains("swordfish"),
        "{text}"
    );
    assert_stderr(
        run(mesh, &format!("kv export shop/ --rev {leaked}")),
        1,
        "compacted",
    );
    let restore = format!("kv restore shop/ --to {leaked} --yes");
    assert_stderr(run(mesh, &restore), 3, "shop/key");
    assert_eq!(stored(mesh, "shop/"), "key=safe");
}

fn apply_and_prune(mesh: &Mesh) {
    let kv = |line: &str, input: &str| pipe(mesh, &format!("kv {line} -f - --prefix git/"), input);
    put(mesh, "git/extra", "1");
    write(mesh, "put git/lock held --ttl 1h");
    let input = "{a: 1.10, b: {c: 'no'}}";
    let diff = kv("diff --exit-code -o json", input).exits(5).json();
    assert_eq!(diff["extra"][0]["key"], "git/extra");
    put(mesh, "elsewhere", "1");
    kv(&format!("apply --if-revision {}", diff["revision"]), input).ok();
    kv("diff --exit-code", input).ok();
    kv("apply --prune --dry-run", input).ok();
    assert_stderr(kv("apply --prune", ""), 3, "nothing was pruned");
    assert!(
        kv("apply", "lock: taken")
            .ok()
            .stdout
            .contains("skip git/lock")
    );
    for prefix in ["", "git"] {
        pipe(
            mesh,
            &format!("kv apply -f - --prune --prefix={prefix}"),
            input,
        )
        .exits(2);
    }
    let pruned = kv("apply --prune -o json", "a: 007").ok().json();
    assert_eq!(stored(mesh, "git/"), "a=007 lock=held");
    undo(mesh, &pruned);
    assert_eq!(stored(mesh, "git/"), "a=1.10 b/c=no extra=1 lock=held");
}

fn a_write_after_the_preview(mesh: &Mesh) {
    let exported = put(mesh, "race/a", "1");
    let export = run(mesh, "kv export race/").ok().stdout;
    let apply = |revision: i64| {
        let line = format!("kv apply -f - --prefix race/ --if-revision {revision}");
        pipe(mesh, &line, &export)
    };
    put(mesh, "race/a", "2");
    assert_stderr(apply(exported), 3, "race/a");
    let warning = "race/a; to fail instead, use `skein kv apply --if-revision";
    assert_stderr(pipe(mesh, "kv import --overwrite", &export), 0, warning);
    let deleted = write(mesh, "del race/a");
    assert_stderr(apply(deleted - 1), 3, "race/a");
    compact(mesh);
    for unknown in [deleted - 1, deleted + 1000] {
        assert_stderr(apply(unknown), 3, "the history covers");
    }
}

fn formats(mesh: &Mesh) {
    put(mesh, "typed/old", "{");
    let applied = mesh.apply("{kind: KeyPolicy, name: typed, prefix: typed/, format: json}");
    let text = applied.stdout + &applied.stderr;
    assert!(text.contains("typed/old"), "{text}");
    assert_stderr(run(mesh, "put typed/new {"), 3, "typed/new");
    let refused = pipe(mesh, "kv apply -f - --prefix typed/", "{a: 1, b: '{'}");
    assert_stderr(refused, 3, "typed/b");
    let import = |value: &str| {
        let keys = json!([{"key": "typed/c", "value_text": value}]);
        let file = json!({"format": "skein-kv-1", "keys": keys});
        pipe(mesh, "kv import", &file.to_string())
    };
    assert_stderr(import("{"), 3, "typed/c");
    import("{}").ok();
    assert_eq!(stored(mesh, "typed/"), "c={} old={");
}

fn refused_previews(mesh: &Mesh) {
    let kv = |line: &str, input: &str| pipe(mesh, &format!("kv {line} -f - --prefix int/"), input);
    let broken = put(mesh, "int/workers", "four");
    put(mesh, "int/workers", "4");
    mesh.apply("{kind: KeyPolicy, name: int, prefix: int/workers, schema: {type: integer}}");
    for line in ["diff", "diff --exit-code", "apply --dry-run"] {
        let refused = kv(line, "workers_pool: 1.5").exits(3);
        let (stdout, stderr) = (refused.stdout, refused.stderr);
        assert!(stderr.contains("start with `int/workers`"), "{stderr}");
        assert!(stdout.ends_with("0 to delete\n"), "{stdout}");
    }
    let refused = kv("diff -o json", "workers: 1.5").exits(3).json();
    assert!(refused["refusal"].is_string(), "{refused}");
    let accepted = kv("diff --exit-code -o json", "workers: 5").exits(5).json();
    assert_eq!(accepted["policies_checked"], true);
    // Without a flag, the refusal comes before the question.
    for flag in ["--dry-run", ""] {
        let restore = run(mesh, &format!("kv restore int/ --to {broken} {flag}"));
        assert_stderr(restore, 3, "first relax the policy");
    }
    assert_eq!(stored(mesh, "int/"), "workers=4");
}

fn a_lock_in_a_full_prefix(mesh: &Mesh) {
    mesh.apply("{kind: KeyPolicy, name: full, prefix: full/, max_size: 10B}");
    for flag in ["", "--no-wait"] {
        let endpoints = mesh.endpoints();
        let line = format!("lock full/job {flag} --endpoints {endpoints} -- true");
        assert_stderr(skein(&words(&line)), 3, "KeyPolicy/full limits `full/`");
    }
}

fn a_busy_key(mesh: &Mesh) {
    mesh.apply("{kind: KeyPolicy, name: busy, prefix: busy/, history: {versions: 1}}");
    put(mesh, "busy/run", "0");
    let good = put(mesh, "busy/db", "1");
    write(mesh, "del busy/db");
    let runs = [1, 2, 3].map(|run| put(mesh, "busy/run", &run.to_string()));
    compact(mesh);
    let text = run(mesh, "kv history busy/").ok().stdout;
    let reach = format!("goes back to revision {},", runs[1]);
    assert!(
        text.contains(&reach) && text.contains("--skip-missing"),
        "{text}"
    );

    let restore = format!("kv restore busy/ --to {good} --yes -m oops");
    let error = run(mesh, &restore).exits(3).stderr;
    assert!(error.contains("lacks `busy/run`"), "{error}");
    assert_eq!(stored(mesh, "busy/"), "run=3");
    // The command is complete: it names the mesh, too.
    let (_, command) = error.split_once("run: skein ").expect("a command");
    let text = skein(&words(command)).ok().stdout;
    assert!(text.contains("skip busy/run"), "{text}");
    assert_eq!(stored(mesh, "busy/"), "db=1 run=3");
    assert_eq!(
        report(mesh, "kv history busy/")["changes"][0]["message"],
        "oops"
    );
    let only_missing = format!("kv restore busy/run --to {good} --yes --skip-missing");
    assert_stderr(run(mesh, &only_missing), 3, "lacks `busy/run`");

    let (_, command) = text.split_once("to undo: skein ").expect("a command");
    skein(&words(&format!("{command} --yes"))).ok();
    assert_eq!(stored(mesh, "busy/"), "run=3");
}

fn a_key_that_keeps_changing(mesh: &Mesh) {
    put(mesh, "beat/time", "0");
    let good = put(mesh, "beat/db", "good");
    let endpoints = mesh.endpoints();
    let is_done = AtomicBool::new(false);
    let keep_writing = async || {
        let client = Client::new([endpoints.clone()], ClientOptions::default()).unwrap();
        for time in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let _ = client.keys().put("beat/time", time.to_string()).await;
        }
    };
    let restore = format!("kv restore beat/ --to {good} --yes --skip-missing -o json");
    let restores = std::thread::scope(|scope| {
        scope.spawn(|| {
            tokio::runtime::Runtime::new()
                .unwrap()
                .block_on(keep_writing())
        });
        let restores = [(); 5].map(|()| {
            run(mesh, "put beat/db bad");
            (run(mesh, &restore), run(mesh, "get beat/db"))
        });
        is_done.store(true, Ordering::Relaxed);
        restores
    });
    for (restored, value) in restores {
        let report = restored.ok().json();
        assert_eq!(
            report["updated"],
            report["changes"].as_array().unwrap().len()
        );
        let busy = report["busy"].as_array().unwrap();
        assert!(busy.iter().all(|it| it["key"] == "beat/time"), "{report}");
        assert!(value.ok().stdout.contains("good"));
    }
}

fn a_value_beside_keys_below_it(mesh: &Mesh) {
    let kv = |line: &str, input: &str| pipe(mesh, &format!("kv {line} -f - --prefix doc/"), input);
    assert_eq!(kv("apply", "{a: 1, ab: {c: 2}}").ok().stderr, "");
    assert_stderr(kv("diff", "a: {en: hi}"), 0, "`doc/a` has both");
    assert_stderr(kv("diff", "ab: 1"), 0, "`doc/ab` has both");
    assert_stderr(kv("diff", "{x: 1, x/y: 2}"), 3, "`doc/x/y` has a name");
    assert_eq!(kv("diff --prune", "a: {en: hi}").ok().stderr, "");
}

fn a_prefix_without_its_slash(mesh: &Mesh) {
    let first = put(mesh, "slash/db/host", "1");
    write(mesh, "del slash/db/host");
    let restore = format!("kv restore slash/db --to {first} --yes");
    for line in ["kv history slash/db", &restore] {
        assert_stderr(run(mesh, line), 2, "did you mean `slash/db/`?");
    }
    assert_stderr(run(mesh, "kv erase slash/db --yes"), 4, "below `slash/db/`");
    run(mesh, "kv history slash/d").ok();
    put(mesh, "slash/db", "1");
    run(mesh, &restore).ok();
    run(mesh, "kv history slash/db").ok();
    assert_eq!(stored(mesh, "slash/"), "");
}

fn messages(mesh: &Mesh) {
    let apply = |prefix: &str, message: &str| {
        let line = ["kv", "apply", "-f", "-", "--prefix", prefix, "-m", message];
        mesh.skein_with_input(&line, b"noted: 1")
    };
    assert_stderr(apply("busy/", &"x".repeat(1025)), 2, "1024");
    assert_stderr(apply("plain/", "why"), 0, "not recorded for 1 of the keys");
    assert_eq!(apply("busy/", "a\n\x1b[2Jb").ok().stderr, "");
    let text = run(mesh, "kv history busy/noted").ok().stdout;
    assert!(text.contains(": a\\n\\x1b[2Jb\n"), "{text}");
}

fn the_largest_change(mesh: &Mesh) {
    let apply = |count: usize| {
        let lines: Vec<_> = (0..count).map(|it| format!("k{it}: v\n")).collect();
        pipe(
            mesh,
            "kv apply -f - --prefix shop/many/ -o json",
            &lines.concat(),
        )
    };
    assert_stderr(apply(10_001), 3, "longer prefixes");
    let applied = apply(10_000).ok().json();
    assert_eq!(applied["created"], 10_000);
    let history = report(mesh, "kv history shop/many/ --limit 20000");
    let expected = vec![applied["revision"].clone(); 10_000];
    assert_eq!(column(&history, "/revision"), Value::Array(expected));
    undo(mesh, &applied);

    let dir = tempfile::tempdir().unwrap();
    for name in ["0", "1", "2", "3", "4", "5", "6", "7", ".env"] {
        std::fs::write(dir.path().join(name), vec![b'x'; (1 << 20) - 10]).unwrap();
    }
    let apply = |options: &str| {
        pipe(
            mesh,
            &format!("kv apply -f {} {options}", dir.path().display()),
            "",
        )
    };
    mesh.skein(&["put", "big/.env", "kept"]).ok();
    assert_stderr(apply("--prefix / --prune"), 2, "one application");
    assert_stderr(apply("--prefix big/ --prune"), 3, "hidden");
    let preview = apply("--prefix big/ --dry-run -o json").ok().json();
    assert_eq!(preview["policies_checked"], true);
    assert_eq!(apply("--prefix big/ -o json").ok().json()["created"], 8);
    assert_eq!(stored(mesh, "shop/"), "key=safe");
}

#[test]
fn a_user_is_named_sees_only_its_own_history_and_cannot_freeze_the_mesh() {
    let mut mesh = Mesh::prepare(1).with(&["--quota", "1MiB"]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    for line in [
        "user add root --new-password r00t",
        "user grant-role root root",
        "user add ann --new-password s3cret",
        "role add shop",
        "role grant-permission shop readwrite shop/ --prefix",
        "role grant-permission shop readwrite /skein/config/ --prefix",
        "user grant-role ann shop",
        "auth enable",
    ] {
        run(&mesh, line).ok();
    }
    let ann = |line: &str, input: &str| pipe(&mesh, &format!("{line} --user ann:s3cret"), input);
    let root = |line: &str, input: &str| pipe(&mesh, &format!("{line} --user root:r00t"), input);
    assert_ne!(ann("apply -f -", POLICY).code, 0);
    root("config get KeyPolicy/shop", "").exits(4);
    root("apply -f -", POLICY).ok();
    root("put shop/a 1", "").ok();
    ann("del shop/a", "").ok();
    let history = ann("kv history shop/a -o json", "").ok().json();
    assert_eq!(column(&history, "/author"), json!(["ann", "root"]));
    for line in ["kv history other/", "kv erase shop/a --yes"] {
        assert_stderr(ann(line, ""), 1, "permission denied");
    }

    ann("put shop/big -", &"x".repeat(1 << 20)).ok();
    let error = ann("put shop/more 1", "").exits(1).stderr;
    for part in ["database space exceeded", "`shop/", "--quota"] {
        assert!(error.contains(part), "{error}");
    }
    root(
        "apply -f -",
        "{kind: Cluster, name: web, endpoints: ['127.0.0.1:1']}",
    )
    .ok();
    root("user passwd ann --new-password changed", "").ok();
    root("role grant-permission shop read other", "").ok();
}
