//! Requests that ask to go over to something else.

use super::ExplainRequest;
use crate::compiled::Route;

/// What a client is told that asks to go over to something else, where the route does not let it.
pub(crate) fn upgrade_rejection(route: &Route, request: &ExplainRequest) -> Option<&'static str> {
    if request.method == "CONNECT" {
        let refused = "405: CONNECT is not served; name connect in the route's `upgrades`";
        return (!route.upgrades.connect()).then_some(refused);
    }
    let has = |name, wanted: &str| {
        let value = request.header(name).unwrap_or_default();
        let mut words = value.split(',').map(str::trim);
        words.any(|word| word.eq_ignore_ascii_case(wanted))
    };
    let is_refused = has("connection", "upgrade")
        && has("upgrade", "websocket")
        && route.upgrades.protocol("websocket").is_none()
        && route.action.split().is_some();
    is_refused.then_some("403: it does not take websocket; name it in the route's `upgrades`")
}
