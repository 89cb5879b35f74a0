//! The certificates of services: issued to an agent, rotated, saved, and revoked with their node.

use std::net::Ipv4Addr;

use crate::harness::{SecureMesh, Upstream, until};

const CONFIG: &str = "\
kind: Service\nname: api\n---\nkind: Service\nname: web\nnodes: { tier: front }\n";
const URL: &str = "http://api.skein/";
const RENEWALS: &str = "skein_service_certificate_renewals_total";

#[test]
fn an_agents_certificate_is_rotated_saved_and_revoked() {
    let mut mesh = SecureMesh::for_services(1);
    let index = mesh.add_agent(&["--label", "tier=front"]);
    mesh.apply(CONFIG);
    mesh.wait_synced();
    let upstream = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let _api = mesh.nodes[0].instance("api", upstream.address.port(), &[]);
    let agent = &mesh.nodes[index];
    agent.call_until("web", URL, 200);

    let web = agent.connect_as("web", agent.service_proxy());
    assert_eq!(web.request("GET", URL, &[]).status, 200);
    let listed = mesh.skein(&["cert", "list", "--services", "-o", "json"]);
    let listed = listed.ok().json();
    let listed = listed["certificates"].as_array().unwrap().iter();
    let listed = listed.map(|it| ["service", "node", "state"].map(|key| it[key].as_str().unwrap()));
    assert_eq!(
        listed.collect::<Vec<_>>(),
        [["api", "n1", "valid"], ["web", "n2", "valid"]]
    );

    let before = agent.metric(RENEWALS);
    mesh.skein(&["ca", "rotate", "--now", "--wait"]).ok();
    until("the agent renews", || agent.metric(RENEWALS) > before);
    assert_eq!(web.request("GET", URL, &[]).status, 200);
    drop(web);

    // Without a server, only the saved certificate lets the command start.
    mesh.nodes[0].kill();
    mesh.nodes[index].kill();
    mesh.nodes[index].start();
    let agent = &mesh.nodes[index];
    until("the agent is back", || agent.admin("/metrics").is_some());
    drop(agent.connect_as("web", agent.service_proxy()));
    assert_eq!(agent.metric(RENEWALS), 0.0);

    mesh.nodes[0].start();
    let agent = &mesh.nodes[index];
    agent.call_until("web", URL, 200);
    mesh.nodes[0].skein(&["member", "remove", "n2"]).ok();
    agent.call_until("web", URL, 503);
    assert_eq!(mesh.nodes[0].call("api", "GET", URL).status, 200);
}
