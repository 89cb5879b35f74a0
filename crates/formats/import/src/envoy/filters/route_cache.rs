//! `clear_route_cache`, with which Envoy routes a request again after a filter has added headers.

use crate::envoy::read::Read;
use crate::envoy::settings::drop_enabled;
use crate::field::Field;
use crate::finding::Impact;

/// The fields of a route configuration that depend on more than the host and the path.
const ROUTING_INPUTS: [&str; 6] = [
    "headers",
    "query_parameters",
    "grpc",
    "cluster_header",
    "dynamic_metadata",
    "filter_state",
];

/// Reports the flag of a filter's `config`. It blocks if the routes may depend on headers.
pub(super) fn report(config: Field<'_>) {
    let mut outer = std::iter::successors(Some(config), |it| it.parent());
    let routes = outer.find_map(|it| it.peek("route_config"));
    let (impact, why) = match routes.is_none_or(has_inputs) {
        true => (
            Impact::Routing,
            "the request keeps the route that it had before this filter; route on what the client \
             sends",
        ),
        false => (
            Impact::Behavior,
            "the request keeps its route, which differs only if the filter changes the host or \
             the path",
        ),
    };
    drop_enabled(config, &["clear_route_cache"], impact, why);
}

fn has_inputs(field: Field<'_>) -> bool {
    ROUTING_INPUTS.iter().any(|name| field.has(name))
        || field.peek_parts().into_iter().any(has_inputs)
}
