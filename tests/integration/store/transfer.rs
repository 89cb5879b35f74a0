//! Conditional puts, and the export and import of keys, also when a response is lost.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::{Value, json};
use store_client::{Client, ClientOptions};

use crate::harness::{CommandOutput, Mesh, WAIT_TIMEOUT, command, skein_with_input, until};

const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The value whose write [`without_response`] waits for.
const MARKER: &str = "lose-the-response";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(mesh: &Mesh, line: &str) -> CommandOutput {
    mesh.skein(&words(line))
}

fn import(mesh: &Mesh, flags: &str, file: &str) -> CommandOutput {
    let line = format!("kv import {flags}");
    mesh.skein_with_input(&words(line.trim()), file.as_bytes())
}

fn file(keys: impl Into<Value>) -> String {
    json!({"format": "skein-kv-1", "keys": keys.into()}).to_string()
}

fn row(key: &str, value: &str) -> Value {
    json!({"key": key, "value_text": value})
}

#[track_caller]
fn assert_fails(output: CommandOutput, code: i32, text: &str) {
    let stderr = output.exits(code).stderr;
    assert!(stderr.contains(text), "{stderr}");
}

fn lease_count(mesh: &Mesh) -> usize {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let options = ClientOptions {
            deadline: WAIT_TIMEOUT,
            ..ClientOptions::default()
        };
        let client = Client::new([mesh.endpoints()], options).expect("a valid endpoint");
        client.lease_leases().await.expect("listed").leases.len()
    })
}

/// Copies the chunks that `passes` accepts.
fn relay(from: &TcpStream, to: &TcpStream, mut passes: impl FnMut(&[u8]) -> bool + Send + 'static) {
    let [mut from, mut to] = [from, to].map(|it| it.try_clone().expect("cloned"));
    thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if passes(&buffer[..length]) && to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
    });
}

/// Runs a command through a relay that drops the response to the write of [`MARKER`] to `key`.
/// After `meanwhile`, the connection is closed, and the command can connect again.
fn without_response(
    mesh: &Mesh,
    line: &str,
    input: &str,
    key: &str,
    meanwhile: impl FnOnce(),
) -> CommandOutput {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("set");
    let line = format!(
        "{line} --endpoints {}",
        listener.local_addr().expect("bound")
    );
    let (mut meanwhile, mut clients) = (Some(meanwhile), Vec::new());
    let sent = Arc::new(AtomicBool::new(false));
    thread::scope(|scope| {
        let running = scope.spawn(|| skein_with_input(&words(&line), input.as_bytes()));
        until("the command exits", || {
            if let Ok((client, _)) = listener.accept() {
                let server = TcpStream::connect(mesh.endpoints()).expect("connected");
                let (set, get) = (Arc::clone(&sent), Arc::clone(&sent));
                let (mut requests, is_reliable) = (String::new(), meanwhile.is_none());
                relay(&client, &server, move |chunk| {
                    requests += &String::from_utf8_lossy(chunk);
                    set.fetch_or(requests.contains(MARKER), Ordering::SeqCst);
                    true
                });
                relay(&server, &client, move |_| {
                    is_reliable || !get.load(Ordering::SeqCst)
                });
                clients.push(client);
            }
            if let Some(meanwhile) = meanwhile.take_if(|_| sent.load(Ordering::SeqCst)) {
                until("the key is written", || mesh.skein(&["get", key]).code == 0);
                meanwhile();
                for client in &clients {
                    let _ = client.shutdown(Shutdown::Both);
                }
            }
            running.is_finished()
        });
        running.join().expect("no panic")
    })
}

#[test]
fn a_put_honours_its_condition_and_ttl() {
    let mesh = &Mesh::start(1);
    let revision = run(mesh, "put a 1 --if-absent -o json").ok().json()["revision"].to_string();
    run(mesh, "put other 1 --if-revision 0").ok();
    assert_eq!(
        run(mesh, "get a --print-revision").ok().stdout.trim(),
        revision
    );
    let current = format!("at revision {revision}");
    assert_fails(run(mesh, "put a 2 --if-absent --ttl 1h"), 3, &current);
    assert_fails(run(mesh, "put a 2 --if-revision 999"), 3, &current);
    assert_fails(run(mesh, "put b 2 --if-revision 1"), 3, "does not exist");
    run(mesh, "put /skein/mine 2 --ttl 1h").exits(3);
    assert_eq!(lease_count(mesh), 0);
    run(mesh, &format!("put a 3 --if-revision {revision}")).ok();
    assert_eq!(run(mesh, "get a").stdout, "3\n");

    until("the key is written within its TTL", || {
        run(mesh, "put brief 1 --ttl 2s").code == 0
    });
    let line = format!("put lost {MARKER} --if-absent --ttl 1h -o json");
    let written = without_response(mesh, &line, "", "lost", || ()).ok().json();
    let stored = &run(mesh, "get lost -o json").ok().json()["rows"][0];
    assert!(
        stored["lease"].is_string() && stored["lease"] == written["lease"],
        "{stored}"
    );
    assert_eq!(stored["create_revision"], written["revision"]);
    until("the key expires", || run(mesh, "get brief").code == 4);
}

#[test]
fn keys_are_exported_and_imported() {
    let mut mesh = Mesh::prepare(1).with(&["--max-txn-ops=16", "--max-request-bytes=64KiB"]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    invalid_files_write_nothing(&mesh);
    leased_and_reserved_keys_are_not_exported(&mesh);
    existing_keys_need_a_flag(&mesh);
    an_export_has_every_byte_of_one_revision(&mesh);
    an_import_survives_a_lost_response_and_keeps_a_concurrent_change(&mesh);
}

fn invalid_files_write_nothing(mesh: &Mesh) {
    let with = |last| file([row("a", "1"), last]);
    for (text, error) in [
        (String::new(), "is empty"),
        (with(row("b", "2")).replace("]}", ""), "truncated"),
        (with(row("b", "2")).replace("kv-1", "kv-2"), "skein-kv-2"),
        (with(row("a", "2")), "more than once"),
        (with(row("", "2")), "would be empty"),
        (with(row("/skein/x", "2")), "reserved"),
        (
            with(row("z", &"x".repeat(REQUEST_BYTES_MAX - 6))),
            "too large",
        ),
        (with(json!({"key": "b"})), "entry 2"),
        (json!([row("a", "true")]).to_string(), "unknown field"),
        (json!([{"key": "a", "value": "?"}]).to_string(), "base64"),
        (
            json!([{"key": "a", "flags": u64::MAX}]).to_string(),
            "--drop-flags",
        ),
    ] {
        assert_fails(import(mesh, "", &text), 3, error);
    }
    assert_fails(
        import(mesh, "--strip-prefix a", &with(row("b", ""))),
        3,
        "do not start",
    );
    run(mesh, "get a").exits(4);
}

fn leased_and_reserved_keys_are_not_exported(mesh: &Mesh) {
    mesh.apply("kind: Cluster\nname: a\nendpoints: [127.0.0.1:1]");
    let consul = json!([{"key": "/a/", "value": null}, {"key": "b", "flags": 1, "value": "MQ=="}]);
    import(mesh, "--drop-flags", &consul.to_string()).ok();
    run(mesh, "put leased 1 --ttl 1h").ok();
    let all = mesh.skein(&["kv", "export", ""]).ok().json();
    assert_eq!(all["keys"], json!([row("/a/", ""), row("b", "1")]));
    assert_eq!(all["skipped_leased"], 1);
    let leased = run(mesh, "kv export leased --include-leased").ok().stdout;
    assert_fails(import(mesh, "", &leased), 3, "a lease");
    assert_fails(run(mesh, "kv export /skein/config/"), 2, "config export");

    let of_service = "/skein/keys/default/api/a";
    import(mesh, "", &file([row(of_service, "1")])).ok();
    for command in ["kv export /", "kv export /skein/keys/default/"] {
        assert!(run(mesh, command).ok().stdout.contains(of_service));
    }
}

fn existing_keys_need_a_flag(mesh: &Mesh) {
    run(mesh, "put e/2 old").ok();
    let text = file([row("e/1", "new"), row("e/2", "new")]);
    assert_fails(import(mesh, "", &text), 3, "\n  e/2\n");
    for (flags, expected) in [
        ("--overwrite --dry-run", "create e/1\nupdate e/2\n"),
        (
            "--skip-existing",
            "1 created, 0 updated, 0 unchanged, 1 skipped",
        ),
        ("--overwrite", "0 created, 1 updated, 1 unchanged"),
        ("", "0 created, 0 updated, 2 unchanged"),
    ] {
        let stdout = import(mesh, flags, &text).ok().stdout;
        assert!(stdout.starts_with(expected), "{flags}: {stdout}");
    }
}

fn an_export_has_every_byte_of_one_revision(mesh: &Mesh) {
    // The largest values that a put accepts. They also fill the pipe, which pauses the export.
    let largest = "x".repeat(REQUEST_BYTES_MAX - 10);
    let value = |n| if n < 3 { &largest[..] } else { "é\r\n\x1b" };
    let mut rows: Vec<_> = (0..50)
        .map(|n| row(&format!("p/{n:02}"), value(n)))
        .collect();
    rows.push(json!({"key_base64": "cC//", "value_base64": "AP8="}));
    import(mesh, "", &file(rows.clone())).ok();

    let mut export = command();
    export.args(["kv", "export", "p/", "--endpoints", &mesh.endpoints()]);
    let mut export = export
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("skein runs");
    export
        .stdout
        .as_mut()
        .expect("piped")
        .read_exact(&mut [0])
        .expect("the opening brace");
    run(mesh, "del p/ --prefix").ok();
    let mut output = CommandOutput::from(export.wait_with_output().expect("it exits")).ok();
    output.stdout.insert(0, '{');
    assert!(output.json()["keys"] == json!(rows), "the export differs");

    import(mesh, "--strip-prefix p/ --prefix q/", &output.stdout).ok();
    assert!(
        run(mesh, "get q/ --prefix")
            .stdout
            .ends_with("q/\\xff\t\\x00\\xff\n")
    );
}

fn an_import_survives_a_lost_response_and_keeps_a_concurrent_change(mesh: &Mesh) {
    let text = file(Vec::from_iter(
        (0..32).map(|n| row(&format!("r/{n:02}"), MARKER)),
    ));
    let stopped = without_response(mesh, "kv import", &text, "r/00", || {
        run(mesh, "put r/31 theirs").ok();
    });
    assert_fails(
        stopped,
        1,
        "16 of 32 keys were written, up to `r/15`; repeat",
    );
    let repeated = import(mesh, "--skip-existing", &text).ok().stdout;
    assert_eq!(repeated, "15 created, 0 updated, 16 unchanged, 1 skipped\n");
}
