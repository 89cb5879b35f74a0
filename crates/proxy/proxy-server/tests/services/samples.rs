//! Calls to a Service of whose instances the node has only a sample.

use testkit::eventually;

use crate::harness::Backend;
use crate::support::{Mesh, expect, get, greeter, name};

async fn mark_as_sample(mesh: &Mesh, service: &str) {
    mesh.caller.server.set_sampled([(name(service), true)]);
    let key = format!("default/service:{service}");
    eventually("the mark", || mesh.caller.server.has_sample(&key)).await;
}

async fn complete_on_first_use(mesh: &mut Mesh, service: &str, backend: &Backend) {
    let mut used = mesh.caller.server.used_services().subscribe();
    let is_used = used.wait_for(|it| it.contains_key(&name(service)));
    drop(is_used.await.unwrap());
    mesh.register(service, &[backend]).await;
    mesh.caller.server.set_sampled([(name(service), false)]);
}

#[tokio::test]
async fn a_first_call_waits_for_all_instances() {
    let (old, new) = (
        Backend::with_body("old").await,
        Backend::with_body("new").await,
    );
    let mut mesh = Mesh::start("").await;
    for service in ["api", "db"] {
        mesh.register(service, &[&old]).await;
        mark_as_sample(&mesh, service).await;
    }
    assert!(
        mesh.caller
            .server
            .used_services()
            .subscribe()
            .borrow()
            .is_empty()
    );

    let mut http = mesh.dial("api").await;
    http.send("GET / HTTP/1.1\r\nhost: api\r\n\r\n").await;
    complete_on_first_use(&mut mesh, "api", &new).await;
    assert_eq!(http.response().await.text(), "new");

    let db = greeter().await;
    let mut tcp = mesh.dial("db").await;
    complete_on_first_use(&mut mesh, "db", &db).await;
    expect(&mut tcp, "hello ").await;
    assert!(old.seen().is_empty());
}

#[tokio::test]
async fn the_sample_serves_if_the_rest_does_not_arrive() {
    let api = Backend::with_body("api").await;
    let mut mesh = Mesh::start("").await;
    mesh.register("api", &[&api]).await;
    mark_as_sample(&mesh, "api").await;
    assert_eq!(get(&mut mesh.dial("api").await, "/").await.text(), "api");
    let counts = mesh.caller.server.metrics().availability(&[]);
    assert!(
        !counts.contains_key("default/service:api") && counts.contains_key("default/service:db")
    );
}
