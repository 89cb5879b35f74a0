//! HTTP calls, timers, queues and shared data.

use std::future::poll_fn;

use proxy_client::{Error, Response};
use proxy_filters::WorkerContext;
use proxy_filters::testing::{self, worker_without_clusters};

use super::support::{Running, chunk, eventually, map, on_worker, plugin};

/// Code that calls the cluster in the header `cluster`, and leaves the status on the stack.
pub(super) fn http_call() -> String {
    let headers = map(&[
        (":method", "POST"),
        (":path", "/check"),
        (":authority", "id"),
        ("a", "1"),
    ]);
    format!("(call $http_call (call $header #0 'cluster') {headers} 'ping' #0 #0 #1000 #8)")
}

fn clusters() -> WorkerContext {
    testing::worker(async |cluster, request| match &*cluster.name {
        "auth" => {
            let (head, body) = request.into_parts();
            let (host, a) = (&head.headers["host"], &head.headers["a"]);
            let body = format!("{} {} {host:?} {a:?} {body:?}", head.method, head.uri).into();
            Ok(Response {
                body,
                ..Response::default()
            })
        }
        "slow" => Err(Error::Timeout),
        _ => Err(Error::Failed("refused".into())),
    })
}

#[test]
fn request_pauses_for_a_call_to_an_allowed_cluster() {
    let functions = format!(
        "(global $waiting (mut i32) #0)
        (on request_headers
            (global.set $waiting (local.get 0))
            (if {} (then (call $reply #400 'refused'))) #1)
        (on http_call_response
            (drop (call $set_effective_context (global.get $waiting)))
            (call $set #0 'status' (call $header #6 ':status'))
            (drop (call $get_buffer_bytes #4 #0 (local.get 3) #0 #4))
            (call $set #0 'body' (call $result))
            (drop (call $continue_stream #0)))",
        http_call()
    );
    on_worker(async {
        let running = Running::start_on(&clusters(), plugin(&functions), "");
        let sent = running.send(&[("cluster", "auth")]).await;
        assert_eq!(sent.header("body"), r#"POST /check "id" "1" b"ping""#);
        for (cluster, status) in [("auth", "200"), ("slow", "504"), ("down", "503")] {
            assert_eq!(
                running.send(&[("cluster", cluster)]).await.header("status"),
                status
            );
        }
        assert_eq!(
            running
                .send(&[("cluster", "other/auth")])
                .await
                .rejection()
                .0,
            400
        );

        let running = Running::start_on(&clusters(), plugin(&functions), "clusters: [auth]");
        assert_eq!(
            running.send(&[("cluster", "auth")]).await.header("status"),
            "200"
        );
        assert_eq!(
            running.send(&[("cluster", "slow")]).await.rejection().0,
            400
        );
    });
}

#[test]
fn chunk_that_waits_for_a_call_continues_without_a_further_chunk() {
    let functions = format!(
        "(on request_body (drop {}) #1)
        (on http_call_response
            (drop (call $set_effective_context #2))
            (drop (call $set_buffer_bytes #0 #0 #1 'A'))
            (drop (call $continue_stream #0)))",
        http_call()
    );
    on_worker(async {
        let running = Running::start_on(&clusters(), plugin(&functions), "");
        let mut body = running.send(&[("cluster", "auth")]).await.body();
        let mut first = chunk("ab", false);
        poll_fn(|cx| body.poll_chunk(cx, &mut first)).await.unwrap();
        assert_eq!(first.data, "Ab");
    });
}

#[test]
fn tick_can_reply_to_a_paused_request() {
    let functions = "
        (on request_headers (drop (call $set_tick_period_milliseconds #1)) #1)
        (on tick (drop (call $set_effective_context #2)) (call $reply #429 'later'))";
    on_worker(async {
        assert_eq!(
            Running::start(functions, "").send(&[]).await.rejection().0,
            429
        );
    });
}

#[test]
fn workers_share_queues_and_data() {
    let functions = "
        (on configure (drop (call $register_shared_queue 'jobs' #12)) #1)
        (on queue_ready
            (drop (call $dequeue_shared_queue (local.get 1) #0 #4))
            (drop (call $set_shared_data 'last' (call $result) #0)))
        (on request_headers
            (if (call $has 'job')
                (then (drop (call $enqueue_shared_queue (i32.load #12) (call $result))) (return #0)))
            (drop (call $get_shared_data 'last' #0 #4 #8))
            (call $set #0 'last' (call $result)) #0)";
    on_worker(async {
        let first = Running::start(functions, "");
        let second = Running {
            factory: first.factory.clone(),
            filter: first.factory.clone().for_worker(&worker_without_clusters()),
        };
        second.send(&[]).await;
        first.send(&[("job", "wash")]).await;
        for worker in [&first, &second] {
            eventually(async || worker.send(&[]).await.header("last") == "wash").await;
        }
    });
}

#[test]
fn root_context_ends_after_its_last_request_and_may_defer_that() {
    let functions = "
        (on done (drop (call $set_tick_period_milliseconds (i32.eq (local.get 0) #1))) #0)
        (on tick (if (i32.eqz (call $done)) (then (drop (call $define_metric #0 'done' #8)))))
        (on delete (if (i32.eq (local.get 0) #1) (then (drop (call $define_metric #0 'end' #8)))))";
    on_worker(async {
        let running = Running::start(functions, "");
        let sent = running.send(&[]).await;
        let Running { factory, filter } = running;
        let has =
            |name| testing::metrics(&*factory).contains_key(&format!("plugin_counter name={name}"));
        drop(filter);
        tokio::task::yield_now().await;
        assert!(!has("done") && !has("end"));
        drop(sent);
        eventually(async || has("end")).await;
        assert!(has("done"));
    });
}
