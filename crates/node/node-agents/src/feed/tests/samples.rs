//! Which endpoints an agent of a large mesh receives.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::feed::samples::{SAMPLE_SIZE, UNSAMPLED_MAX};

const PREFIX: &str = "/skein/endpoints/default/";

impl Server {
    /// Registers `count` endpoints whose ids start with `path`, without publishing them.
    fn register_many(&mut self, path: &str, count: usize, version: &str) {
        for index in 0..count {
            let value = serde_json::json!({"address": "10.0.0.1:80", "labels": {"v": version}});
            let put = PutOp::new(format!("{PREFIX}{path}{index}"), value.to_string());
            let proposal = Proposal::new(Command::Put(put));
            self.machine.apply(&proposal).result.unwrap();
        }
    }

    fn deregister(&mut self, path: &str) {
        let range = KeyRange::prefix(format!("{PREFIX}{path}"));
        self.write(Command::Delete(DeleteOp::new(range)));
    }

    fn agent_using(&self, services: &[&str]) -> Agent {
        let mut agent = self.agent("a1", "edge");
        agent.uses(services);
        agent
    }
}

impl Agent {
    fn uses(&mut self, services: &[&str]) {
        let names = Vec::from_iter(services.iter().map(|it| format!("default/{it}")));
        self.used = Used::parse(&names).unwrap();
    }

    /// The number of endpoints of `service`, and whether they are marked as a sample.
    fn holds(&self, service: &str) -> (usize, bool) {
        let prefix = format!("{PREFIX}{service}/");
        let is_marked = self.held.contains_key(&prefix);
        let keys = self.held.keys().filter(|key| key.starts_with(&prefix));
        (keys.count() - usize::from(is_marked), is_marked)
    }
}

fn service(name: &str) -> String {
    format!("{{kind: Service, name: {name}}}")
}

#[tokio::test]
async fn a_large_mesh_sends_all_instances_only_of_what_an_agent_uses() {
    let mut server = Server::new();
    for name in ["api", "db", "front"] {
        server.register_many(&format!("{name}/old"), 300, "1");
    }
    server.register_many("api/new", 1, "2");
    server.register_many("small/", SAMPLE_SIZE, "1");
    let mut config = ["api", "db", "front", "small"].map(service).to_vec();
    config.push(cluster("front", "[a1]"));
    server.apply(&config);
    let (mut agent, mut older) = (server.agent_using(&["db"]), server.agent("a1", "edge"));
    agent.update().await;
    assert_eq!(agent.holds("api"), (301, false));

    server.register_many("other/", 100, "1");
    server.publish();
    agent.update().await;
    older.update().await;
    assert_eq!(agent.holds("api"), (SAMPLE_SIZE + 1, true));
    assert!(agent.held.contains_key(&format!("{PREFIX}api/new0")));
    assert_eq!(agent.holds("db"), (300, false));
    assert_eq!(agent.holds("front"), (300, false));
    assert_eq!(agent.holds("small"), (SAMPLE_SIZE, false));
    assert_eq!(older.holds("api"), (301, false));

    // An instance outside the sample comes and goes unnoticed.
    let is_held = |index: &usize| agent.held.contains_key(&format!("{PREFIX}api/old{index}"));
    let outside = (100..300).find(|index| !is_held(index)).unwrap();
    server.deregister(&format!("api/old{outside}"));
    assert!(agent.update().await.is_empty());

    agent.uses(&["api", "db"]);
    assert_eq!(agent.update().await.len(), 300 - (SAMPLE_SIZE + 1) + 1);
    assert_eq!(agent.holds("api"), (300, false));
}

#[tokio::test]
async fn a_sample_spans_zones_and_a_listeners_services_are_complete() {
    let mut server = Server::new();
    server.register_many("api/", UNSAMPLED_MAX, "1");
    server.register_many("shop/", 10, "1");
    let value = r#"{"address": "10.0.0.1:80", "labels": {"v": "1"}, "zone": "b"}"#;
    server.write(Command::Put(PutOp::new(format!("{PREFIX}api/far"), value)));
    let host = |name: &str, domain: &str| {
        format!(
            "{{kind: VirtualHost, name: {name}, domains: [{domain}], routes: [{{to: {{service: {name}}}}}]}}"
        )
    };
    let listener = "{kind: Listener, name: web, nodes: [a1], protocol: http, bind: ':1'}";
    server.apply(&[
        service("api"),
        service("shop"),
        host("api", "api.skein"),
        host("shop", "shop.test"),
        listener.to_owned(),
    ]);
    let (mut edge, mut inner) = (server.agent_using(&[]), server.agent("a2", "inner"));
    inner.uses(&[]);
    edge.update().await;
    inner.update().await;
    assert_eq!(edge.holds("api"), (SAMPLE_SIZE + 1, true));
    assert_eq!(edge.holds("shop"), (10, false));
    assert_eq!(inner.holds("shop"), (SAMPLE_SIZE, true));
}

/// Whatever happens, an agent that follows holds what a new one gets from a new server.
#[tokio::test]
async fn updates_lead_to_the_same_entries_as_a_fresh_start() {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    for seed in 0..4 {
        let (mut server, mut rng) = (Server::new(), StdRng::seed_from_u64(seed));
        server.apply(&NAMES.map(service));
        let (mut agent, mut used, mut has_sampled) = (server.agent_using(&[]), Vec::new(), false);
        for step in 0..60 {
            let name = NAMES[rng.random_range(0..NAMES.len())];
            let path = format!("{name}/{}-", rng.random_range(0..3));
            match rng.random_range(0..7) {
                _ if step % 30 == 5 => server.register_many("other/", UNSAMPLED_MAX + 1, "1"),
                _ if step % 30 == 25 => server.deregister("other/"),
                0..=2 => {
                    let version = rng.random_range(0..2).to_string();
                    server.register_many(&path, rng.random_range(1..12), &version);
                }
                3 => server.deregister(&path),
                4 => used = NAMES.into_iter().filter(|_| rng.random()).collect(),
                5 => agent.resubscribe(&server),
                _ => {
                    let kept = NAMES.into_iter().filter(|_| rng.random_bool(0.8));
                    let config = kept.map(service).chain([cluster(name, "[a1]")]);
                    server.apply(&Vec::from_iter(config));
                }
            }
            server.publish();
            if rng.random_bool(0.3) {
                continue;
            }
            agent.uses(&used);
            agent.update().await;
            has_sampled |= NAMES.iter().any(|it| agent.holds(it).1);

            let mut catalog = Catalog::default();
            catalog.advance(None, &server.machine.image(), server.config.clone());
            let other = Server::new();
            other.catalogs.send_replace(Arc::new(catalog));
            let mut fresh = other.agent_using(&used);
            fresh.update().await;
            assert_eq!(agent.held, fresh.held, "seed {seed}, step {step}");
        }
        assert!(has_sampled, "seed {seed}");
    }
}

#[test]
fn names_beyond_the_limits_are_refused() {
    let many = vec!["a/b".to_owned(); wire::USED_SERVICES_MAX + 1];
    assert!(Used::parse(&many[1..]).is_ok());
    for names in [many, vec!["api".to_owned()], vec!["a/".repeat(300)]] {
        let code = Used::parse(&names).err().map(|status| status.code());
        assert_eq!(code, Some(tonic::Code::InvalidArgument));
    }
}
