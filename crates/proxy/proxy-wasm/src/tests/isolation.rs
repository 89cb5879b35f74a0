//! A callback that fails affects its own request only.

use std::cell::Cell;
use std::rc::Rc;

use proxy_client::Response;
use proxy_filters::testing;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::{spawn_local, yield_now};

use super::background::http_call;
use super::support::{Running, eventually, on_worker, pass, plugin};

/// Like the Rust SDK, it holds a lock in its callbacks, and traps if that is already held. It
/// counts requests, and keeps each request's `name` in memory for the response.
const STATEFUL: &str = "
    (global $is_locked (mut i32) #0)
    (global $count (mut i32) #0)
    (func $lock (if (global.get $is_locked) (then unreachable)) (global.set $is_locked #1))
    (func $slot (param i32) (result i32) (i32.add #4096 (i32.shl (local.get 0) #3)))
    (func $recurse (call $recurse))
    (on request_headers
        (call $lock)
        (global.set $count (i32.add (global.get $count) #1))
        (call $set #0 'count' (call $digit (i32.rem_u (global.get $count) #10)))
        (drop (call $has 'name'))
        (i64.store (call $slot (local.get 0)) (i64.load #0))
        (if (call $has 'grow') (then (drop (memory.grow #1))))
        (if (call $has 'trap') (then (memory.fill #4096 #0 #60000) unreachable))
        (if (call $has 'loop') (then (loop (br 0))))
        (if (call $has 'calls') (then (loop (drop (call $has 'absent')) (br 0))))
        (if (call $has 'recurse') (then (call $recurse)))
        (if (call $has 'allocate') (then (drop (memory.grow #1000))))
        (global.set $is_locked #0) #0)
    (on response_headers
        (call $lock)
        (i64.store #0 (i64.load (call $slot (local.get 0))))
        (call $set #2 'name' (call $result))
        (global.set $is_locked #0) #0)";

#[test]
fn each_kind_of_failure_spares_other_requests_and_the_plugins_state() {
    on_worker(async {
        let running = Running::start(STATEFUL, "memory: 1MiB, cpu_limit: 20ms");
        let in_flight = running.send(&[("name", "ada"), ("grow", "")]).await;
        let failures = [
            ("trap", "trap"),
            ("loop", "out_of_fuel"),
            ("calls", "out_of_fuel"),
            ("recurse", "trap"),
            ("allocate", "out_of_memory"),
        ];
        for (count, (header, rule)) in (2..).zip(failures) {
            assert_eq!(running.send(&[(header, "")]).await.rejection(), (503, rule));
            assert_eq!(running.send(&[]).await.header("count"), count.to_string());
        }
        assert_eq!(&in_flight.respond().await.unwrap().1["name"], "ada");
        assert_eq!(running.count("filter_requests result=failed"), 5);
        assert_eq!(running.count("plugin_failures reason=out_of_fuel"), 2);
        assert_eq!(running.count("plugin_restarts"), 0);
    });
}

#[test]
fn random_failures_never_affect_other_requests() {
    on_worker(async {
        let mut random = StdRng::seed_from_u64(31);
        let (running, mut in_flight) = (Running::start(STATEFUL, ""), Vec::new());
        for index in 0..600 {
            let name = index.to_string();
            match random.random_range(0..10) {
                0 => assert_eq!(running.send(&[("trap", "")]).await.rejection().0, 503),
                1..6 => in_flight.push((running.send(&[("name", &name)]).await, name)),
                _ if in_flight.is_empty() => {}
                _ => {
                    let (sent, name) =
                        in_flight.swap_remove(random.random_range(0..in_flight.len()));
                    assert_eq!(&sent.respond().await.unwrap().1["name"], name);
                }
            }
        }
    });
}

#[test]
fn rollback_is_exact_after_periodic_checkpoints() {
    // This fills the journal, so a checkpoint is due at least every 130 requests.
    let costly =
        "(on log (drop (call $get_buffer_bytes #7 #0 #-1 #0 #4)) (global.set $heap #32768))";
    let config = format!("config: {}", "a".repeat(4000));
    on_worker(async {
        let running = Running::start(&format!("{STATEFUL} {costly}"), &config);
        for _ in 0..456 {
            running.send(&[]).await;
        }
        assert_eq!(running.send(&[("trap", "")]).await.rejection().0, 503);
        assert_eq!(running.send(&[]).await.header("count"), "7");
        assert_eq!(running.count("plugin_failures reason=out_of_fuel"), 0);
    });
}

#[test]
fn rollback_restores_a_large_memory_with_pages_that_were_cleared() {
    let functions = r#"
        (data #70000 "\07")
        (on configure
            (drop (memory.grow #2100)) (i32.store #70000 #0) (i32.store #137000000 #3) #1)
        (on request_headers
            (if (call $has 'trap') (then (i32.store #137000000 #9) unreachable))
            (call $set #0 'sum' (call $digit (i32.add (i32.load #70000) (i32.load #137000000)))) #0)"#;
    on_worker(async {
        let running = Running::start(functions, "");
        assert_eq!(running.send(&[("trap", "")]).await.rejection().0, 503);
        assert_eq!(running.send(&[]).await.header("sum"), "3");
        assert_eq!(running.count("plugin_restarts"), 0);
    });
}

#[test]
fn paused_request_survives_a_trap_and_no_call_is_sent_twice_or_by_a_failed_callback() {
    let functions = format!(
        "(on request_headers
            (drop {})
            (if (call $has 'trap') (then unreachable))
            (i32.store (i32.add #4096 (i32.shl (i32.load #8) #2)) (local.get 0)) #1)
        (on http_call_response
            (drop (call $set_effective_context (i32.load (i32.add #4096 (i32.shl (local.get 1) #2)))))
            (if (call $has 'trap-later') (then unreachable))
            (drop (call $continue_stream #0)))",
        http_call()
    );
    on_worker(async {
        let (calls, is_open) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(false)));
        let (counted, gate) = (calls.clone(), is_open.clone());
        let worker = testing::worker(async move |_, _| {
            counted.update(|count| count + 1);
            eventually(async || gate.get()).await;
            Ok(Response::default())
        });
        let running = Running::start_on(&worker, plugin(&functions), "");
        let request = |header| running.request(&[("cluster", "auth"), (header, "")]).send();
        let (doomed, paused) = (
            spawn_local(request("trap-later")),
            spawn_local(request("fine")),
        );
        eventually(async || calls.get() == 2).await;
        assert_eq!(request("trap").await.rejection(), (503, "trap"));
        yield_now().await;
        is_open.set(true);
        assert_eq!(doomed.await.unwrap().rejection(), (503, "trap"));
        assert!(paused.await.unwrap().reply.is_none());
        assert_eq!(calls.get(), 2);
    });
}

#[test]
fn plugin_that_leaks_is_restarted_while_its_requests_finish() {
    on_worker(async {
        let running = Running::start(STATEFUL, "memory: 256KiB");
        let in_flight = running.send(&[("name", "ada"), ("grow", "")]).await;
        assert_eq!(running.send(&[("grow", "")]).await.header("count"), "2");
        assert_eq!(
            running.send(&[("grow", "")]).await.rejection(),
            (503, "out_of_memory")
        );
        assert_eq!(running.send(&[("grow", "")]).await.header("count"), "1");
        assert_eq!(&in_flight.respond().await.unwrap().1["name"], "ada");
        assert_eq!(running.count("plugin_restarts"), 1);
    });
}

#[test]
fn repeated_failures_restart_the_plugin_without_failing_healthy_requests() {
    on_worker(async {
        let running = Running::start(STATEFUL, "");
        for _ in 0..5 {
            for _ in 0..4 {
                assert_eq!(running.send(&[("trap", "")]).await.rejection().0, 503);
            }
            assert!(running.send(&[]).await.reply.is_none());
        }
        assert!(running.count("plugin_restarts") >= 1);
    });
}

#[test]
fn failing_tick_does_not_fail_requests() {
    let ticking = "(on configure (drop (call $set_tick_period_milliseconds #1)) #1)
        (on tick (call $lock) (loop (br 0)))";
    on_worker(async {
        let running = Running::start(&format!("{STATEFUL} {ticking}"), "cpu_limit: 20ms");
        eventually(async || running.count("plugin_failures reason=out_of_fuel") > 0).await;
        assert_eq!(running.send(&[]).await.header("count"), "1");
    });
}

#[test]
fn failure_in_the_response_to_a_root_call_restarts_the_plugin() {
    let call = http_call().replace("(call $header #0 'cluster')", "'auth'");
    let functions = format!("(on configure (drop {call}) #1) (on http_call_response unreachable)");
    on_worker(async {
        let running = Running::start(&functions, "");
        eventually(async || running.count("plugin_failures reason=trap") > 0).await;
        assert!(running.send(&[]).await.reply.is_none());
        assert_eq!(running.count("plugin_restarts"), 1);
    });
}

#[test]
fn fail_open_continues_without_the_plugins_edits_and_loses_no_data() {
    let body = "(on request_body (if (local.get 2) (then unreachable)) #1)";
    on_worker(async {
        let running = Running::start(&format!("{STATEFUL} {body}"), "fail_open: true");
        let sent = running.send(&[("trap", "")]).await;
        assert!(sent.reply.is_none() && !sent.request.headers.contains_key("count"));
        assert_eq!(
            sent.request
                .log
                .borrow()
                .would_reject
                .as_ref()
                .unwrap()
                .rule,
            "trap"
        );

        let mut body = running.send(&[]).await.body();
        assert_eq!(pass(&mut *body, "ab", false).unwrap(), "");
        assert_eq!(pass(&mut *body, "cd", true).unwrap(), "abcd");
        drop((sent, body));
        assert_eq!(running.count("filter_requests result=failed_open"), 2);
    });
}

#[test]
fn allocator_cannot_recurse_through_the_host() {
    let functions = r#"
        (func (export "proxy_on_memory_allocate") (param i32) (result i32)
            (i32.store #20 (call $get_header_map_value #0 ':path' #0 #4)) #40000)
        (on request_headers
            (drop (call $has ':path')) (call $set #0 'nested' (call $digit (i32.load #20))) #0)"#;
    on_worker(async {
        assert_eq!(
            Running::start(functions, "")
                .send(&[])
                .await
                .header("nested"),
            "6"
        );
    });
}
