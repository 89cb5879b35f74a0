//! One client takes all the connections or memory that it can get of a small server. Other clients,
//! which have the same address, must still be served.

use std::io::{Read, Write};
use std::net::TcpStream;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use store_api::etcdserverpb::PutRequest;

use super::{
    ABUSE, MIB, RawClient, WATCH, assert_serves_others, client, files, peak, put_large_values,
    raise_file_limit, resident, watch_from,
};
use crate::harness::{Connection, Mesh, Node, Response, WAIT_TIMEOUT, run_in, until, until_some};

/// The connection limit of a server with 1,024 descriptors.
const CONNECTIONS_MAX: usize = 288;
/// More connections than that server has descriptors.
const FLOOD: usize = 1100;

fn start_after(limits: &str) -> Mesh {
    run_in(ABUSE);
    raise_file_limit();
    let mut mesh = Mesh::prepare(1);
    mesh.nodes[0].start_after(&format!("export MIMALLOC_PURGE_DELAY=0; {limits}"));
    mesh.wait_formed();
    mesh
}

fn get_request(path: &str, headers: &str) -> String {
    format!("GET /v1/keys/{path} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n")
}

fn get(node: &Node, path: &str, headers: &str) -> Response {
    let mut connection = Connection::open(node.address(2379)).unwrap();
    connection
        .send(get_request(path, headers).as_bytes())
        .unwrap();
    connection.read_response().unwrap()
}

fn start_get(node: &Node, path: &str, headers: &str) -> TcpStream {
    let mut socket = TcpStream::connect(node.address(2379)).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket
        .write_all(get_request(path, headers).as_bytes())
        .unwrap();
    socket
}

fn read_status(socket: &mut TcpStream) -> u16 {
    let mut line = [0; 12];
    socket.read_exact(&mut line).unwrap();
    str::from_utf8(&line[9..]).unwrap().parse().unwrap()
}

/// The message of the problem `greedy-client` with this subject.
fn problem(node: &Node, subject: &str, flags: &[&str]) -> Option<String> {
    let report = node
        .skein(&[&["doctor", "-o", "json"], flags].concat())
        .json();
    let mut problems = report["problems"].as_array().unwrap().iter();
    let found = problems.find(|it| it["code"] == "greedy-client" && it["subject"] == subject)?;
    found["message"].as_str().map(str::to_owned)
}

fn login(user: &str) -> String {
    let credentials = STANDARD.encode(format!("{user}:secret"));
    format!("authorization: Basic {credentials}\r\n")
}

#[test]
fn a_user_with_too_many_long_polls_is_refused_and_named() {
    let mesh = start_after("ulimit -n 1024");
    let node = &mesh.nodes[0];
    for user in ["root", "hog", "ann"] {
        node.skein(&["user", "add", user, "--new-password=secret"])
            .ok();
        node.skein(&["user", "grant-role", user, "root"]).ok();
    }
    node.skein(&["auth", "enable"]).ok();
    let root = ["--user=root:secret"];
    let waiting = |user| login(user) + "if-none-match: \"missing\"\r\n";
    let poll = |_| {
        let mut connection = Connection::open(node.address(2379)).unwrap();
        // A connection counts towards its user once it has logged in.
        connection
            .send(get_request("a", &login("hog")).as_bytes())
            .unwrap();
        assert_eq!(connection.read_response().unwrap().status, 404);
        connection
            .send(get_request("a?wait=10m", &waiting("hog")).as_bytes())
            .unwrap();
        connection
    };
    let mut polls = Vec::from_iter((1..CONNECTIONS_MAX - 10).map(poll));
    assert_eq!(get(node, "a?wait=1s", &waiting("hog")).status, 304);
    assert_eq!(problem(node, "connections", &root), None);

    polls.extend((polls.len()..FLOOD).map(poll));
    let refused = until_some("a long poll is refused", || {
        polls.extend((0..10).map(poll));
        Some(get(node, "a?wait=1s", &waiting("hog"))).filter(|it| it.status == 429)
    });
    assert!(
        refused.body.contains("limit of 288 client connections"),
        "{}",
        refused.body
    );
    assert!(!refused.is_keep_alive());
    assert!(files(node) < 512, "{}", files(node));
    assert_eq!(get(node, "a?wait=1s", &waiting("ann")).status, 304);
    assert_eq!(
        get(node, "a", &login("hog")).status,
        404,
        "it need not wait"
    );
    let message = problem(node, "connections", &root).unwrap();
    assert!(
        message.contains("user `hog` (127.") && !message.contains("`ann`"),
        "{message}"
    );

    node.skein(&["put", "a", "1", root[0]]).ok();
    let statuses = Vec::from_iter(
        polls
            .iter_mut()
            .map(|it| it.read_response().unwrap().status),
    );
    assert!(
        statuses.iter().all(|it| [200, 429].contains(it)),
        "{statuses:?}"
    );
    let served = statuses.iter().filter(|it| **it == 200).count();
    assert!(served > CONNECTIONS_MAX / 2, "{served}");
}

#[test]
fn a_full_store_is_blamed_on_the_user_that_filled_it() {
    let mut mesh = Mesh::prepare(1);
    let mut node = mesh.nodes.remove(0).with(&["--quota", "1MiB"]);
    node.start();
    mesh.nodes.push(node);
    mesh.wait_formed();
    let node = &mesh.nodes[0];
    for user in ["root", "hog", "ann"] {
        node.skein(&["user", "add", user, "--new-password=secret"])
            .ok();
        node.skein(&["user", "grant-role", user, "root"]).ok();
    }
    node.skein(&["auth", "enable"]).ok();
    let put = |user: &str, key: &str, bytes| {
        let flag = format!("--user={user}:secret");
        mesh.skein_with_input(&["put", key, "-", &flag], &vec![b'x'; bytes])
    };
    put("ann", "app/small", 50_000).ok();
    // The user that fills the store is never refused.
    put("hog", "app/large", 1_100_000).ok();
    let root = ["--user=root:secret"];
    assert_eq!(problem(node, "quota", &root), None);
    assert!(put("ann", "app/next", 1).stderr.contains("space exceeded"));
    let message = until_some("doctor names a client", || problem(node, "quota", &root));
    assert!(
        message.contains("user `hog` (127.") && !message.contains("`ann`"),
        "{message}"
    );
    node.skein(&["del", "app/large", root[0]]).ok();
    until("the problem ends", || {
        problem(node, "quota", &root).is_none()
    });
}

#[test]
fn a_slow_reader_of_the_etcd_api_is_refused_and_fast_readers_are_not() {
    let mesh = start_after("ulimit -d 1048576");
    let node = &mesh.nodes[0];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let client = client(node);
    runtime.block_on(put_large_values(&client));
    // Together they are five times the share of one client.
    let reads = (0..30).map(|_| {
        let client = super::client(node);
        runtime.spawn(async move { client.range(super::all_keys()).await.map(|it| it.count) })
    });
    for read in Vec::from_iter(reads) {
        assert_eq!(runtime.block_on(read).unwrap().unwrap(), 16);
    }
    assert_eq!(problem(node, "memory", &[]), None);

    let mut slow = RawClient::with_settings(node, super::WINDOW_OF_1);
    (0..2).for_each(|_| slow.call(super::RANGE, Some(super::ALL_KEYS)));
    // Only the refusal ends a stream, because the window holds the other response back.
    loop {
        let mut head = [0; 9];
        slow.socket.read_exact(&mut head).unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        slow.socket
            .read_exact(&mut vec![0; length as usize])
            .unwrap();
        if head[3] == super::HEADERS && head[4] & super::END_STREAM != 0 {
            break;
        }
    }
    assert!(problem(node, "memory", &[]).is_some());
    assert_serves_others(node, "beside");
}

#[test]
fn anonymous_idle_connections_and_watches_leave_space_for_commands() {
    let mesh = start_after("ulimit -n 1024");
    let node = &mesh.nodes[0];
    let open = |index| {
        let mut raw = RawClient::connect(node);
        if index % 2 == 0 {
            raw.call(WATCH, Some(&watch_from("z", 0)));
        }
        raw
    };
    let _held = Vec::from_iter((0..FLOOD).map(open));
    // The listen backlog is served in order.
    until("the flood is accepted", || node.status().is_some());
    assert_serves_others(node, "beside");
    assert!(files(node) < 512, "{}", files(node));
    let message = problem(node, "connections", &[]).unwrap();
    assert!(message.contains("the client at 127."), "{message}");
}

#[test]
fn slow_readers_of_a_changing_prefix_fit_a_small_machine() {
    let mesh = start_after("ulimit -d 1048576");
    let node = &mesh.nodes[0];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let client = client(node);
    runtime.block_on(put_large_values(&client));
    node.skein(&["del", "large/0"]).ok();
    let before = resident(node);
    let mut readers = Vec::new();
    std::thread::scope(|scope| {
        let (add_reader, added) = std::sync::mpsc::channel::<TcpStream>();
        // Each reads fast enough not to count as stalled, and too slowly to finish.
        scope.spawn(move || {
            use std::sync::mpsc::RecvTimeoutError::Disconnected;
            loop {
                match added.recv_timeout(std::time::Duration::from_millis(100)) {
                    Err(Disconnected) => return,
                    result => readers.extend(result),
                }
                for socket in &mut readers {
                    // The node may have closed the connection.
                    let _ = socket.read(&mut [0; 16 << 10]);
                }
            }
        });
        for round in 0..64 {
            node.skein(&["put", "large/round", &round.to_string()]).ok();
            let socket = start_get(node, "large/", "");
            socket.set_nonblocking(true).unwrap();
            add_reader.send(socket).unwrap();
        }
        let refused = until_some("a read is refused", || {
            Some(get(node, "large/", "")).filter(|it| it.status == 429)
        });
        assert!(
            refused.body.contains("unread responses"),
            "{}",
            refused.body
        );
        // Only a response with a body needs space.
        node.skein(&["put", "large/round", "last"]).ok();
        assert_eq!(get(node, "large/", "if-none-match: *\r\n").status, 304);
        let response = runtime.block_on(client.range(super::all_keys())).unwrap();
        assert_eq!(response.count, 16);
        assert_serves_others(node, "beside");
    });
    let most = peak(node).saturating_sub(before);
    assert!(most < 320 * MIB, "{} MiB", most / MIB);
    assert!(problem(node, "memory", &[]).is_some());
    until("the prefix is served again", || {
        get(node, "large/", "").status == 200
    });
}

#[test]
fn reading_large_json_values_at_once_takes_little_memory() {
    const PREFIXES: usize = 40;
    let mesh = start_after("true");
    let node = &mesh.nodes[0];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let client = client(node);
    let list = format!("[{}]", vec![r#"{"a":1}"#; 125_000].join(","));
    for index in 0..PREFIXES {
        let put = PutRequest {
            key: format!("{index}/list").into(),
            value: list.clone().into(),
            ..PutRequest::default()
        };
        runtime.block_on(client.put(put)).unwrap();
    }
    let before = peak(node);
    let read = |index| start_get(node, &format!("{index}/?values=json"), "");
    let mut readers = Vec::from_iter((0..PREFIXES).map(read));
    assert!(readers.iter_mut().all(|it| read_status(it) == 200));
    let most = peak(node) - before;
    assert!(most < 160 * MIB, "{} MiB", most / MIB);
    assert_eq!(problem(node, "memory", &[]), None);
}

#[test]
fn one_large_value_for_many_json_watchers_fits_a_small_machine() {
    const WATCHERS: usize = 400;
    let mesh = start_after("ulimit -d 1048576");
    let node = &mesh.nodes[0];
    let body = r#"{"create_request": {"key": "YQ=="}}"#;
    let head = "POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length";
    let watch = |_| {
        let mut socket = TcpStream::connect(node.address(2379)).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        write!(socket, "{head}: {}\r\n\r\n{body}", body.len()).unwrap();
        assert_eq!(read_status(&mut socket), 200);
        socket
    };
    let watchers = Vec::from_iter((0..WATCHERS).map(watch));
    let (runtime, before) = (tokio::runtime::Runtime::new().unwrap(), resident(node));
    let put = PutRequest {
        key: "a".into(),
        value: vec![0; 1_000_000].into(),
        ..PutRequest::default()
    };
    let served = std::thread::scope(|scope| {
        // A watcher that the node disconnects gets less.
        let read = |socket: TcpStream| {
            let bytes = std::io::copy(&mut socket.take(1_333_333), &mut std::io::sink());
            bytes.is_ok_and(|it| it == 1_333_333)
        };
        let readers = Vec::from_iter(watchers.into_iter().map(|it| scope.spawn(move || read(it))));
        runtime.block_on(async { client(node).put(put).await.unwrap() });
        let served = readers.into_iter().map(|it| it.join().unwrap());
        served.filter(|it| *it).count()
    });
    assert!(served > WATCHERS / 4, "{served}");
    let most = peak(node).saturating_sub(before);
    assert!(most < 320 * MIB, "{} MiB", most / MIB);
    assert_serves_others(node, "beside");
}
