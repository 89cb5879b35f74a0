//! The call metrics that etcd's alert rules and dashboard query.

use prost::Message;
use store_api::etcdserverpb::{RangeRequest, WatchCreateRequest};
use store_sim::until;

use crate::harness::{Mesh, get, put};
use crate::limits::metrics;
use crate::watching::{next, watch};

const RANGE: &str = r#"grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
const WATCH: &str =
    r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;

fn handled(code: &str, method: &str) -> String {
    format!("grpc_server_handled_total{{grpc_code=\"{code}\",{method}}}")
}

#[test]
fn unary_calls_are_counted_by_status_with_their_bytes_and_times() {
    store_sim::test(async {
        let mesh = Mesh::form_with_backend(1).await;
        let node = mesh.node(0);
        let value = |name: &str| metrics(node)(name) as usize;
        assert_eq!(value(&handled("OK", RANGE)), 0);
        let response = node.kv().range(get("a")).await.unwrap().into_inner();
        let future = RangeRequest {
            revision: 99,
            ..get("a")
        };
        let received = get("a").encoded_len() + future.encoded_len();
        node.kv().range(future).await.unwrap_err();
        let count = format!("grpc_server_handling_seconds_count{{{RANGE}}}");
        until("both calls to end", async || {
            (value(&count) == 2).then_some(())
        })
        .await;
        let all = format!("grpc_server_handling_seconds_bucket{{le=\"+Inf\",{RANGE}}}");
        for (name, expected) in [
            (format!("grpc_server_started_total{{{RANGE}}}"), 2),
            (format!("grpc_server_msg_received_total{{{RANGE}}}"), 2),
            (format!("grpc_server_msg_sent_total{{{RANGE}}}"), 1),
            (handled("OK", RANGE), 1),
            (handled("OutOfRange", RANGE), 1),
            (handled("Unavailable", RANGE), 0),
            (all, 2),
        ] {
            assert_eq!(value(&name), expected, "{name}");
        }
        let bytes = |way| value(&format!("etcd_network_client_grpc_{way}_bytes_total"));
        assert_eq!(bytes("received"), received);
        assert_eq!(bytes("sent"), response.encoded_len());
    });
}

#[test]
fn a_watch_stream_is_active_until_its_client_leaves() {
    store_sim::test(async {
        let mesh = Mesh::form_with_backend(1).await;
        let node = mesh.node(0);
        let value = |name: &str| metrics(node)(name) as usize;
        let create = WatchCreateRequest {
            key: "a".into(),
            ..WatchCreateRequest::default()
        };
        let mut responses = watch(node, create).await;
        node.kv().put(put("a", "1")).await.unwrap();
        next(&mut responses).await;
        assert_eq!(value(&format!("grpc_server_started_total{{{WATCH}}}")), 1);
        assert_eq!(value(&format!("grpc_server_msg_sent_total{{{WATCH}}}")), 2);
        assert_eq!(value(&handled("Canceled", WATCH)), 0);
        drop(responses);
        until("the stream to be counted as cancelled", async || {
            (value(&handled("Canceled", WATCH)) == 1).then_some(())
        })
        .await;
    });
}
