//! Headers, bodies, trailers, replies and properties.

use std::task::{Context, Waker};

use http_head::HeaderList;

use super::support::{Running, chunk, map, on_worker, pass};
use crate::abi::pairs;

#[test]
fn request_headers_are_listed_as_in_envoy() {
    on_worker(async {
        let functions = "(on request_headers
            (drop (call $get_header_map_pairs #0 #0 #4)) (call $reply #200 (call $result)) #1)";
        let headers = [
            ("host", "example.com"),
            ("a", "1"),
            ("connection", "close"),
            ("a", "2"),
        ];
        let reply = Running::start(functions, "")
            .send(&headers)
            .await
            .reply
            .unwrap();
        let text = |bytes| str::from_utf8(bytes).unwrap();
        let listed = pairs::decode(&reply.body).unwrap().into_iter();
        let listed: Vec<_> = listed
            .map(|(name, value)| [text(name), text(value)].join("="))
            .collect();
        assert_eq!(
            listed.join(" "),
            ":authority=example.com :path=/path?q=1 :method=POST :scheme=http a=1 a=2 \
             x-forwarded-proto=http x-request-id=request-1"
        );
        assert_eq!(&reply.headers["content-type"], "text/plain");
        assert_eq!((&*reply.rule, reply.grpc_status), ("why", None));
    });
}

#[test]
fn edits_reach_the_request_and_the_response() {
    on_worker(async {
        let functions = "
            (on request_headers
                (call $set #0 ':path' '/new?x') (call $set #0 'Host' 'other') (call $set #0 ':method' 'PUT')
                (call $set #0 'X-Copy' (call $header #0 'X-NAME'))
                (drop (call $add_header_map_value #0 'x-name' 'second'))
                (drop (call $remove_header_map_value #0 'secret')) #0)
            (on response_headers
                (call $set #2 ':status' '201') (call $set #2 'path' (call $header #0 ':path')) #0)";
        let running = Running::start(functions, "");
        let sent = running.send(&[("x-name", "first"), ("secret", "1")]).await;
        let request = &sent.request;
        let target = [
            request.method.as_str(),
            &request.host,
            &request.path,
            &request.query,
        ];
        assert_eq!(target, ["PUT", "other", "/new", "?x"]);
        assert_eq!(sent.header("x-copy"), "first");
        let names: Vec<_> = request.headers.get_all("x-name").collect();
        assert_eq!(names, ["first", "second"]);
        assert!(!request.headers.contains_key("secret"));
        let (status, headers) = sent.respond().await.unwrap();
        assert_eq!(
            (status.as_u16(), headers["path"].as_bytes()),
            (201, &b"/new?x"[..])
        );
        drop(sent);
        assert_eq!(running.count("filter_requests result=continued"), 1);
    });
}

#[test]
fn whole_map_can_be_replaced_and_an_invalid_method_fails_the_request() {
    on_worker(async {
        let functions = format!(
            "(on request_headers
                (if (call $has 'bad') (then (call $set #0 ':method' 'A B') (return #0)))
                (drop (call $set_header_map_pairs #0 {})) #0)",
            map(&[("new", "1"), (":path", "/b")])
        );
        let running = Running::start(&functions, "");
        let sent = running.send(&[("old", "1")]).await;
        assert_eq!((sent.request.headers.len(), sent.header("new")), (1, "1"));
        assert_eq!(sent.request.path, "/b");
        let sent = running.send(&[("bad", "")]).await;
        assert_eq!(sent.rejection(), (503, "invalid_pseudo_header"));
    });
}

#[test]
fn bad_arguments_get_a_status() {
    let calls = [
        ("$get_header_map_value #0 #-1 #-1 #0 #4", 6),
        ("$get_header_map_value #0 ':path' #-2 #4", 6),
        ("$get_header_map_value #0 'absent' #0 #4", 1),
        ("$get_header_map_value #9 'a' #0 #4", 2),
        ("$add_header_map_value #0 'a' 'b\r\nc: d'", 2),
        ("$add_header_map_value #2 'a' 'b'", 2),
        ("$set_header_map_pairs #0 'garbage'", 2),
        ("$get_buffer_bytes #0 #0 #9 #0 #4", 1),
        ("$get_buffer_bytes #7 #-1 #-1 #0 #4", 0),
        ("$set_buffer_bytes #99 #0 #0 'a'", 2),
        ("$set_effective_context #77", 2),
        ("$log #6 'a'", 2),
        ("$http_call 'auth' #0 #0 #0 #0 #0 #0 #0 #0", 2),
        ("$dequeue_shared_queue #1 #0 #4", 1),
        ("$get_property 'nothing' #0 #4", 1),
        ("$done", 1),
    ];
    on_worker(async {
        let report =
            |(index, (call, _))| format!("(call $set #0 'r{index}' (call $digit (call {call})))");
        let body: String = calls.into_iter().enumerate().map(report).collect();
        let running = Running::start(&format!("(on request_headers {body} #0)"), "");
        let sent = running.send(&[]).await;
        for (index, (call, status)) in calls.into_iter().enumerate() {
            assert_eq!(
                sent.header(&format!("r{index}")),
                status.to_string(),
                "{call}"
            );
        }
    });
}

/// Buffers the body, and puts brackets around it.
const BRACKETS: &str = "
    (on request_headers
        (if (call $has 'resize') (then (drop (call $remove_header_map_value #0 'content-length'))))
        #0)
    (on request_body
        (if (i32.eqz (local.get 2)) (then (return #1)))
        (drop (call $set_buffer_bytes #0 #0 #0 '['))
        (drop (call $set_buffer_bytes #0 #-1 #0 ']')) #0)";

#[test]
fn paused_body_is_buffered_up_to_the_limit() {
    on_worker(async {
        let running = Running::start(BRACKETS, "max_buffered_body: 1KiB");
        let mut body = running.send(&[]).await.body();
        assert_eq!(pass(&mut *body, "ab", false).unwrap(), "");
        assert_eq!(pass(&mut *body, "cd", true).unwrap(), "[abcd]");

        let mut body = running.send(&[]).await.body();
        assert_eq!(pass(&mut *body, &"a".repeat(1024), false).unwrap(), "");
        assert_eq!(pass(&mut *body, "a", true), Err(413));
    });
}

#[test]
fn content_length_is_kept_and_enforced_unless_the_plugin_removes_it() {
    on_worker(async {
        let running = Running::start(BRACKETS, "");
        let mut body = running.send(&[("content-length", "2")]).await.body();
        assert!(body.preserves_length());
        assert_eq!(pass(&mut *body, "ab", true), Err(500));

        let mut body = running
            .send(&[("content-length", "2"), ("resize", "")])
            .await
            .body();
        assert!(!body.preserves_length());
        assert_eq!(pass(&mut *body, "ab", true).unwrap(), "[ab]");
    });
}

#[test]
fn trailers_can_be_edited_and_release_a_paused_body() {
    on_worker(async {
        let functions = "
            (on request_body (call $set #1 'added' 'yes') (i32.eqz (local.get 2)))
            (on request_trailers (call $set #1 'copy' (call $header #1 'sum')) #0)";
        let running = Running::start(functions, "");
        let sum = HeaderList::from_iter([("sum", "7")]);
        for (trailers, name, value) in [(Some(sum), "copy", "7"), (None, "added", "yes")] {
            let (mut body, mut last) = (running.send(&[]).await.body(), chunk("ab", true));
            last.trailers = trailers;
            let polled = body.poll_chunk(&mut Context::from_waker(Waker::noop()), &mut last);
            assert!(polled.is_ready());
            assert_eq!(last.data, "ab");
            assert_eq!(&last.trailers.unwrap()[name], value);
        }
    });
}

#[test]
fn properties_have_envoys_encodings() {
    let properties: [(&str, &[u8]); 9] = [
        ("request\0url_path", b"/path"),
        ("request\0query\0", b"q=1"),
        ("request\0headers\0a", b"1,2"),
        ("source\0address", b"192.0.2.1:50000"),
        ("destination\0port", &8080u64.to_le_bytes()),
        ("connection\0mtls", &[0]),
        ("response\0code", &200u64.to_le_bytes()),
        ("plugin_root_id", b"root"),
        ("filter_state\0wasm.mine", b"kept"),
    ];
    on_worker(async {
        for (path, expected) in properties {
            let functions = format!(
                "(on request_headers (drop (call $set_property 'mine' 'kept')) #0)
                (on response_headers
                    (drop (call $get_property '{path}' #0 #4)) (call $reply #200 (call $result)) #1)"
            );
            let running = Running::start(&functions, "root_id: root");
            let sent = running.send(&[("a", "1"), ("a", "2")]).await;
            assert_eq!(sent.respond().await.unwrap_err().body, expected, "{path:?}");
        }
    });
}

#[test]
fn property_reaches_the_next_plugin() {
    on_worker(async {
        let first = "(on request_headers (drop (call $set_property 'user' 'ada')) #0)";
        let second = "(on request_headers
            (drop (call $get_property 'user' #0 #4)) (call $set #0 'user' (call $result)) #0)";
        let mut next = Running::start(second, "").request(&[]);
        next.request = Running::start(first, "").send(&[]).await.request;
        assert_eq!(next.send().await.header("user"), "ada");
    });
}

#[test]
fn final_callbacks_run_in_envoys_order_and_see_the_headers() {
    on_worker(async {
        let note = |text| format!("(drop (call $add_header_map_value #0 'x' {text}))");
        let functions = format!(
            "(on log {}) (on done {} #1)
            (on delete
                (drop (call $get_property 'request\0headers\0x' #0 #4))
                (drop (call $define_metric #0 (call $result) #8)))",
            note("(call $header #2 ':status')"),
            note("'done'"),
        );
        let running = Running::start(&functions, "");
        running
            .send(&[("x", "sent")])
            .await
            .respond()
            .await
            .unwrap();
        assert_eq!(running.count("plugin_counter name=sent,200,done"), 0);
    });
}
