//! The predicted impact of a config on service calls.

use std::time::Duration;

use mesh_report::report::Effect;

use crate::harness::{Backend, TestProxy, compiled};
use crate::support::{Mesh, SERVICES, expect, greeter};

async fn failures(node: &TestProxy, new: &str) -> Vec<String> {
    let rows = node
        .server
        .impact(compiled(SERVICES), compiled(new), Duration::ZERO)
        .await
        .rows;
    assert!(rows.iter().all(|it| it.effect == Effect::Fails), "{rows:?}");
    rows.iter()
        .map(|it| format!("{}: {}", it.traffic, it.after))
        .collect()
}

#[tokio::test]
async fn each_loss_is_reported_by_one_end_of_the_call() {
    let (mut mesh, api, db) = (
        Mesh::start("").await,
        Backend::with_body("api").await,
        greeter().await,
    );
    mesh.register("api", &[&api]).await;
    mesh.register("db", &[&db]).await;
    assert_eq!(mesh.get("http://api.skein/a").await.status, 200);
    let mut open = mesh.dial("db").await;
    expect(&mut open, "hello ").await;

    let policy = |service, rule| {
        format!(
            "{SERVICES}---\n{{kind: Authorization, name: own, service: {service}, allow: [{{{rule}}}]}}"
        )
    };
    for (new, at_caller, at_host) in [
        (policy("api", "from: [web], methods: [GET]"), "", ""),
        (
            policy("api", "from: [web], methods: [PUT]"),
            "",
            "web → api: denied by Authorization/own",
        ),
        (
            policy("db", "from: [api]"),
            "",
            "web → db: denied by Authorization/own",
        ),
        (
            SERVICES.replace("api", "other"),
            "web → api: no Service/api",
            "",
        ),
        (
            SERVICES.replace("18080", "18081"),
            "web → db: Service/db has no port 18080",
            "",
        ),
    ] {
        assert_eq!(failures(&mesh.caller, &new).await.concat(), at_caller);
        assert_eq!(failures(&mesh.host, &new).await.concat(), at_host);
    }
}
