//! Tests of sampling, expiry and the limit on delays. `proxy-server` tests real requests.

use http::Method;

use super::*;
use crate::testing::{TestRequest, compile_filter, metrics, worker_without_clusters};

fn start(settings: &str) -> (Arc<dyn FilterFactory>, Rc<dyn Filter>) {
    let config = compile_filter(&format!("fault: {{ {settings} }}"), "");
    let factory = crate::start(&config, &NodeContext::default());
    let factory = factory.unwrap().unwrap();
    (
        factory.clone(),
        factory.for_worker(&worker_without_clusters()),
    )
}

fn request() -> TestRequest {
    TestRequest::new(Method::GET, "/", &[])
}

fn is_aborted(filter: &dyn Filter) -> bool {
    matches!(filter.on_request(&mut request()), Decision::Reply(_))
}

#[test]
fn aborts_the_configured_share() {
    // The range for 25 % is ten standard deviations to either side.
    for (percent, expected) in [(0, 0..=0), (25, 725..=1275), (100, 4000..=4000)] {
        let (_, filter) = start(&format!("abort: {{ status: 503, percent: {percent} }}"));
        let aborted = (0..4000).filter(|_| is_aborted(&*filter)).count();
        assert!(expected.contains(&aborted), "{aborted} at {percent} %");
    }
}

#[test]
fn expires_by_the_time_in_its_settings() {
    for (expiry, is_active) in [
        ("for: 1h", true),
        ("for: 1h, started_at: '2020-01-01T00:00:00Z'", false),
        ("until: '2020-01-01T00:00:00Z'", false),
        ("until: '9000-01-01T00:00:00Z'", true),
    ] {
        let (factory, filter) = start(&format!("abort: {{ status: 503 }}, {expiry}"));
        assert_eq!(is_aborted(&*filter), is_active, "{expiry}");
        let gauge = MetricValue::Gauge(is_active.into());
        assert_eq!(metrics(&*factory)["fault_active"], gauge);
    }
}

#[test]
fn delays_a_limited_number_of_requests_at_once() {
    let (factory, filter) = start("delay: { duration: 1h, max_active: 1 }");
    let (mut first, mut second) = (request(), request());
    let waiting = filter.on_request(&mut first);
    assert!(matches!(waiting, Decision::Wait(_)));
    assert!(matches!(filter.on_request(&mut second), Decision::Continue));
    assert!(!second.log().was_delayed);
    let reported = metrics(&*factory);
    assert_eq!(reported["fault_delayed_requests"], MetricValue::Gauge(1.0));
    assert_eq!(
        reported["filter_requests result=overflow"],
        MetricValue::Counter(1)
    );

    // As when the client disconnects.
    drop(waiting);
    assert!(matches!(filter.on_request(&mut second), Decision::Wait(_)));
    assert!(second.log().was_delayed);
}
