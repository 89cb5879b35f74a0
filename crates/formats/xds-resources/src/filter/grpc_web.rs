//! `grpc_web`.

use serde_json::json;

use super::step::Step;
use crate::headers::literal;

/// As in Skein, scripts on an origin that `cors` allows can read the status of a failed call.
pub(super) fn steps() -> Vec<Step> {
    let names = "grpc-status,grpc-message,grpc-status-details-bin";
    let expose = json!({"append": {"header": literal("access-control-expose-headers", names)}});
    let mutations = json!({"mutations": {"response_mutations": [expose]}});
    vec![
        Step::new("header_mutation", "HeaderMutation", mutations),
        Step::new("grpc_web", "GrpcWeb", json!({})),
    ]
}
