//! What each side can do, and is told, after access is taken away.

use std::net::Ipv4Addr;

use super::{LISTENER, Team, assert_reports, words};
use crate::harness::{Mesh, SecureMesh, Upstream, get, until_some};

#[test]
fn a_write_that_takes_grants_away_names_their_namespaces() {
    let mesh = Mesh::start(1);
    let grants = |host: &str| {
        format!(
            "{{kind: Defaults, namespaces: [{{name: shop, ports: [81]}}, \
             {{name: blog, hosts: ['{host}']}}, {{name: wiki}}]}}"
        )
    };
    let apply = |config: &str| mesh.try_apply(config, &[]).ok().stdout;
    apply(&grants("a.blog.test"));
    let widened = apply(&grants("*.blog.test"));
    assert!(!widened.contains("loses"), "{widened}");
    let report = mesh
        .try_apply("{kind: Defaults, trusted_hops: 0}", &[])
        .exits(1)
        .stdout;
    for text in [
        "`shop` loses its grants of `ports`;",
        "`blog` loses its grants of `hosts`;",
    ] {
        assert!(report.contains(text), "{report}");
    }
    assert!(!report.contains("`wiki`"), "{report}");
}

#[test]
fn the_user_of_a_withdrawn_cluster_learns_the_cause_and_does_not_block_its_deletion() {
    let mesh = SecureMesh::start(1);
    let (blog, pay) = (Team::add(&mesh, "blog"), Team::add(&mesh, "pay"));
    let upstream = Upstream::start("psp", (Ipv4Addr::LOCALHOST, 0));
    let address = upstream.address;
    mesh.apply(&format!(
        "[{LISTENER}, {{kind: Defaults, namespaces: [{{name: pay, node_upstreams: ['{address}']}}]}}]"
    ));
    let sync = |config: &str| pay.apply(config, "--namespace pay --owner pay --prune --wait");
    let cluster = |fields: &str| {
        let cluster = format!("{{kind: Cluster, name: psp, endpoints: ['{address}'], {fields}}}");
        cluster + "\n" + &pay.host("own")
    };
    let host = |namespace: &str| {
        format!(
            "{{kind: VirtualHost, namespace: {namespace}, name: site, \
             domains: [site.{namespace}.test], routes: [{{to: pay/psp}}]}}"
        )
    };
    let status = || {
        let response = get(mesh.nodes[0].address(8080), "site.blog.test", "/");
        response.unwrap().status
    };
    let stored = || pay.run("get /skein/config/pay/Cluster/psp");
    sync(&cluster("edge_namespaces: [blog]")).ok();
    blog.apply(&host("blog"), "--wait").ok();
    assert_reports(sync(&pay.host("own")), 3, "there is no Cluster");
    assert!(!blog.run("doctor").stdout.contains("without consent"));

    sync(&cluster("edge_namespaces: []")).ok();
    let problem = until_some("the doctor names the owner", || {
        assert_eq!(status(), 503);
        let problem = blog.run("doctor -o json").json()["problems"][0].clone();
        let cause = problem["cause"].as_str()?;
        (cause.contains("`pay` no longer shares the Cluster `psp`")).then(|| problem.clone())
    });
    assert!(problem["change"].is_null(), "{problem}");
    let doctor = blog.run("doctor").stdout;
    let listed = "VirtualHost/blog/site: routes[0].to: it uses something outside";
    assert!(doctor.contains(listed), "{doctor}");
    assert!(!doctor.contains("the application"), "{doctor}");
    assert!(!pay.run("doctor").stdout.contains("blog"));
    // The previous release knows withdrawals.
    let previous = model::Version::CURRENT.previous().unwrap();
    mesh.skein(&words(&format!("downgrade validate {previous}")))
        .ok();

    // The owner's own route still protects the Cluster.
    sync(&cluster("nodes: {tier: edge}")).ok();
    sync(&cluster("edge_namespaces: []")).ok();
    pay.apply(&host("pay"), "--wait").ok();
    assert_reports(sync(&pay.host("own")), 3, "there is no Cluster");
    pay.run("config delete virtualhost site --namespace pay")
        .ok();

    let report = sync(&pay.host("own")).ok().stdout;
    assert!(report.contains("stays as an empty Cluster"), "{report}");
    assert!(!report.contains("blog/site"), "{report}");
    assert!(!stored().ok().stdout.contains("endpoints"));
    assert_eq!(status(), 503);
    sync(&cluster("edge_namespaces: []")).ok();
    assert_eq!(status(), 503);

    blog.run("config delete virtualhost site --namespace blog")
        .ok();
    sync(&pay.host("own")).ok();
    stored().exits(4);
}
