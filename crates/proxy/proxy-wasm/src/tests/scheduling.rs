//! Long callbacks: what limits them, and what else runs meanwhile.

use std::future::poll_fn;

use proxy_filters::testing::{self, worker_without_clusters};
use tokio::task::{spawn_local, yield_now};

use super::background::http_call;
use super::support::{Exchange, Running, chunk, compile, eventually, on_worker};

/// `$spin` runs until a request with the header `open` has reached any instance.
const GATED: &str = "
    (global $count (mut i32) #0)
    (func $spin
        (drop (call $define_metric #0 'spinning' #8))
        (loop (br_if 0 (call $get_shared_data 'open' #0 #4 #8))))
    (on request_headers
        (global.set $count (i32.add (global.get $count) #1))
        (if (call $has 'open') (then (drop (call $set_shared_data 'open' #0 #0 #0))))
        (if (call $has 'spin') (then (call $spin)))
        (if (call $has 'trap') (then unreachable))
        (drop (call $has 'name'))
        (call $set #0 'count' (call $digit (global.get $count))) #0)";

/// Waits for `$spin`, and then lets every other task run.
async fn until_spinning(running: &Running) {
    let series = "plugin_counter name=spinning";
    eventually(async || testing::metrics(&*running.factory).contains_key(series)).await;
    for _ in 0..5 {
        yield_now().await;
    }
}

async fn open_on_another_worker(running: &Running) {
    let factory = running.factory.clone();
    let filter = factory.clone().for_worker(&worker_without_clusters());
    Running { factory, filter }.send(&[("open", "")]).await;
}

#[test]
fn skipped_instructions_cost_nothing_whatever_the_fuel() {
    let work = format!(
        "(local $turn i32)
        (loop
            (block (br_if 0 (local.get 0)) {})
            (br_if 0 (i32.ne (local.tee $turn (i32.add (local.get $turn) #1)) #100000)))",
        "(i32.store #0 #0)".repeat(10_000)
    );
    let functions = format!("(on configure {work} #1) (on request_headers {work} #0)");
    on_worker(async {
        let running = Running::start(&functions, "fuel: 10000");
        assert!(running.send(&[]).await.reply.is_none());
    });
}

#[test]
fn fuel_is_converted_to_cpu_time() {
    for (fields, seconds) in [
        ("", 10),
        ("fuel: 10000", 1),
        ("fuel: 5000000", 5),
        ("fuel: 1000000000", 10),
        ("fuel: 10000, cpu_limit: 20s", 20),
    ] {
        assert_eq!(compile(b"", fields).1.settings.cpu_limit.as_secs(), seconds);
    }
}

#[test]
fn new_request_avoids_an_instance_that_is_stalled_in_its_allocator() {
    let allocator = r#"(func (export "proxy_on_memory_allocate") (param i32) (result i32) (call $spin) #40000)"#;
    on_worker(async {
        let running = Running::start(&format!("{GATED} {allocator}"), "cpu_limit: 1m");
        let stalled = spawn_local(running.request(&[("name", "ada")]).send());
        until_spinning(&running).await;
        assert_eq!(running.send(&[("open", "")]).await.header("count"), "1");
        assert_eq!(stalled.await.unwrap().header("count"), "1");
        assert_eq!(running.count("plugin_restarts"), 0);
    });
}

#[test]
fn request_in_flight_waits_for_a_long_callback_that_is_abandoned_and_fails() {
    let body = "(on request_body (drop (call $set_buffer_bytes #0 #0 #1 (call $digit (global.get $count)))) #0)";
    on_worker(async {
        let running = Running::start(&format!("{GATED} {body}"), "cpu_limit: 1m");
        let mut body = running.send(&[]).await.body();
        let abandoned = spawn_local(running.request(&[("spin", ""), ("trap", "")]).send());
        until_spinning(&running).await;
        abandoned.abort();
        let mut first = chunk("ab", false);
        let passing = poll_fn(|cx| body.poll_chunk(cx, &mut first));
        let (passed, ()) = tokio::join!(passing, open_on_another_worker(&running));
        passed.unwrap();
        assert_eq!(first.data, "1b");
        eventually(async || running.count("filter_requests result=failed") == 1).await;
    });
}

#[test]
fn suspended_callback_neither_resumes_a_request_nor_sends_a_call() {
    let functions = format!(
        "{GATED}
        (on response_headers (drop (call $set_tick_period_milliseconds #1)) #1)
        (on tick
            (drop (call $set_effective_context #2)) (drop (call $continue_stream #1)) (drop {})
            (call $spin) unreachable)
        (on http_call_response (drop (call $define_metric #0 'called' #8)))",
        http_call()
    );
    on_worker(async {
        let running = Running::start(&functions, "cpu_limit: 1m");
        let sent = running.send(&[("cluster", "auth")]).await;
        let (response, ()) = tokio::join!(sent.respond(), async {
            until_spinning(&running).await;
            open_on_another_worker(&running).await;
        });
        assert_eq!(response.unwrap_err().rule, "trap");
        running.send(&[]).await;
        assert!(!testing::metrics(&*running.factory).contains_key("plugin_counter name=called"));
    });
}

#[test]
fn loops_are_stopped_early_and_fail_closed_when_requests_wait_behind_them() {
    on_worker(async {
        let functions = "(on response_headers (if (call $has 'loop') (then (loop (br 0)))) #0)";
        let running = Running::start(functions, "cpu_limit: 1s, fail_open: true");
        let mut requests = Vec::new();
        for header in ["loop", "loop", "fine"] {
            requests.push(running.send(&[(header, "")]).await);
        }
        let respond = |sent: Exchange| spawn_local(async move { sent.respond().await });
        let mut responses: Vec<_> = requests.into_iter().map(respond).collect();
        assert!(responses.pop().unwrap().await.unwrap().is_ok());
        for response in responses {
            assert_eq!(response.await.unwrap().unwrap_err().rule, "out_of_fuel");
        }
    });
}
