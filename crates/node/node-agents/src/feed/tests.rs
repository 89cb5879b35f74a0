//! The path from an image to the pages of one agent, without a network.

mod samples;

use std::collections::BTreeMap;

use mesh_gossip::KeyRing;
use node_base::state::records::Change;
use node_config::cache::CachedConfig;
use node_config::staging::testing::{in_first_stage, preparing};
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, parse_documents, parse_value};
use proxy_secrets::PrivateKeys;
use store_mvcc::{Command, DeleteOp, KeyRange, Machine, Proposal, PutOp};

use super::agent_view::AgentView;
use super::*;
use crate::wire;

const CERTIFICATE: &str = r#""-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----""#;

/// A server's store and catalog. The config bypasses the store.
struct Server {
    machine: Machine,
    keys: DataKeys,
    config: CachedConfig,
    read: Option<Image>,
    catalogs: watch::Sender<Arc<Catalog>>,
    views: Arc<Views>,
}

/// An agent's subscription, and what it has received.
struct Agent {
    views: ViewStream,
    used: Used,
    pages: Pages,
    keys: DataKeys,
    held: BTreeMap<String, bytes::Bytes>,
    _dir: tempfile::TempDir,
}

impl Server {
    fn new() -> Self {
        Self {
            machine: Machine::new(),
            keys: DataKeys::for_test(),
            config: CachedConfig::default(),
            read: None,
            catalogs: watch::Sender::default(),
            views: Arc::default(),
        }
    }

    fn apply(&mut self, documents: &[String]) {
        let resources = parse_documents("test", &documents.join("\n---\n")).unwrap();
        self.config.set = ConfigSet::from_iter(resources);
        self.config.stored = self.config.set.clone();
        self.config.config_revision.0 += 1;
        self.publish();
    }

    /// Applies `documents` as a version that only the agent `n1` runs.
    fn stage(&mut self, documents: &[String]) {
        let rollout = in_first_stage(preparing(self.config.config_revision.0 + 1));
        let change = record::store(Change::new(), &self.machine.image(), &rollout);
        let proposal = Proposal::internal(change.into_command());
        self.machine.apply(&proposal).result.unwrap();
        self.config.previous = Some(Arc::new(self.config.clone()));
        self.config.rollout = record::current(&self.machine.image());
        self.apply(documents);
    }

    fn write(&mut self, command: Command) {
        self.machine.apply(&Proposal::new(command)).result.unwrap();
        self.publish();
    }

    fn register(&mut self, path: &str) {
        let key = format!("/skein/endpoints/default/{path}");
        self.write(Command::Put(PutOp::new(key, "127.0.0.1:80")));
    }

    fn publish(&mut self) {
        let (mut next, image) = (
            Catalog::clone(&self.catalogs.borrow()),
            self.machine.image(),
        );
        next.advance(self.read.as_ref(), &image, self.config.clone());
        self.read = Some(image);
        self.catalogs.send_replace(Arc::new(next));
    }

    /// A Secret, and a listener on `nodes` that uses it. The private key is `pem of NAME`.
    fn tls_listener(&self, name: &str, nodes: &str) -> String {
        let secret = proxy_config::compiled::ResourceName {
            namespace: "default".into(),
            name: name.into(),
        };
        let key = self.keys.seal(&secret, &format!("pem of {name}")).unwrap();
        let key = serde_json::to_string(&key).unwrap();
        format!(
            "{{kind: Secret, name: {name}, private_key: {key}, certificate_chain: {CERTIFICATE}}}\n\
             ---\n{{kind: Listener, name: {name}, nodes: {nodes}, protocol: http, bind: ':1', \
             tls: {{certificates: [{name}]}}}}"
        )
    }

    fn agent(&self, name: &str, tier: &str) -> Agent {
        let dir = tempfile::tempdir().unwrap();
        let keys = DataKeys::load(dir.path(), KeyRing::development());
        let target = TargetNode {
            node: name.parse().unwrap(),
            labels: [("tier".to_owned(), tier.to_owned())].into(),
            proxy_ip: std::net::Ipv4Addr::LOCALHOST.into(),
        };
        Agent {
            views: ViewStream::new(self.views.clone(), self.catalogs.subscribe(), target),
            used: Used::All,
            pages: self.pages(&keys, BTreeMap::new()),
            keys,
            held: BTreeMap::new(),
            _dir: dir,
        }
    }

    fn pages(&self, agent_keys: &DataKeys, reported: BTreeMap<String, u64>) -> Pages {
        let resealer = Resealer {
            mesh_keys: self.keys.clone(),
            agent_key: agent_keys.agent_key().unwrap(),
        };
        Pages::new(resealer, reported)
    }
}

impl Agent {
    /// Receives one update, and returns its changes as `+KIND/NAME` or `-KIND/NAME`.
    async fn update(&mut self) -> Vec<String> {
        let view = self.views.latest().await;
        let used = self.used.clone();
        self.pages.prepare(&AgentView { view, used });
        self.pages.start(pb::Position::default());
        let short = |key: &str| key.split_once("/default/").unwrap().1.to_owned();
        let mut changes = Vec::new();
        while let Some(page) = self.pages.next() {
            for entry in page.entries {
                if entry.key != wire::EDITION_KEY {
                    changes.push(format!("+{}", short(&entry.key)));
                }
                self.held.insert(entry.key, entry.value);
            }
            for key in page.deleted {
                changes.push(format!("-{}", short(&key)));
                self.held.remove(&key).unwrap();
            }
        }
        changes
    }

    fn resubscribe(&mut self, server: &Server) {
        let held = self.held.iter();
        let digests = held.map(|(key, value)| (key.clone(), wire::digest(value)));
        self.pages = server.pages(&self.keys, digests.collect());
    }

    fn private_key(&self, name: &str) -> Option<Arc<str>> {
        let key = format!("/skein/config/default/Secret/{name}");
        let secret = parse_value(&key, &self.held[&key]).unwrap();
        let Spec::Secret(spec) = &secret.spec else {
            return None;
        };
        self.keys
            .open(&secret.name(), spec.private_key.as_ref()?)
            .ok()
    }
}

fn cluster(name: &str, nodes: &str) -> String {
    format!("{{kind: Cluster, name: {name}, nodes: {nodes}, service: {name}}}")
}

#[tokio::test]
async fn an_agent_gets_its_own_secrets_under_its_own_key() {
    let mut server = Server::new();
    let edge = server.tls_listener("shop", "{tier: edge}");
    server.apply(&[edge.clone(), server.tls_listener("vault", "[a9]")]);
    let [mut one, mut two] = ["a1", "a2"].map(|name| server.agent(name, "edge"));
    assert_eq!(one.update().await, ["+Listener/shop", "+Secret/shop"]);
    assert_eq!(two.update().await, ["+Listener/shop", "+Secret/shop"]);
    assert_eq!(one.private_key("shop").as_deref(), Some("pem of shop"));
    assert_ne!(one.held, two.held);
    assert!(Arc::ptr_eq(
        &one.views.latest().await,
        &two.views.latest().await
    ));
    assert!(server.agent("a3", "inner").update().await.is_empty());

    // Naming one agent splits the class.
    server.apply(&[edge, server.tls_listener("vault", "[a2]")]);
    assert_eq!(two.update().await, ["+Listener/vault", "+Secret/vault"]);
    assert!(one.update().await.is_empty());
}

#[tokio::test]
async fn endpoints_follow_the_services_of_the_agents_clusters() {
    let mut server = Server::new();
    server.apply(&[cluster("web", "[a1]"), cluster("web2", "[a2]")]);
    server.register("web/1");
    server.register("web2/1");
    let mut agent = server.agent("a1", "edge");
    assert_eq!(agent.update().await, ["+Cluster/web", "+web/1"]);

    server.register("web/2");
    server.register("web2/2");
    let range = KeyRange::key("/skein/endpoints/default/web/1");
    server.write(Command::Delete(DeleteOp::new(range)));
    assert_eq!(agent.update().await, ["+web/2", "-web/1"]);

    server.apply(&[cluster("web", "[a2]"), cluster("web2", "[a1]")]);
    let expected = [
        "+Cluster/web2",
        "+web2/1",
        "+web2/2",
        "-Cluster/web",
        "-web/2",
    ];
    assert_eq!(agent.update().await, expected);

    // As after a repair, or a compaction past the last image.
    server.read = None;
    let range = KeyRange::key("/skein/endpoints/default/web2/1");
    server.write(Command::Delete(DeleteOp::new(range)));
    assert_eq!(agent.update().await, ["-web2/1"]);
}

#[tokio::test]
async fn resuming_sends_only_the_difference_across_many_pages() {
    let mut server = Server::new();
    let clusters = (0..600).map(|index| cluster(&format!("c{index}"), "[a1]"));
    let mut config: Vec<String> = clusters.collect();
    config.push(server.tls_listener("shop", "[a1]"));
    server.apply(&config);
    let mut agent = server.agent("a1", "edge");
    assert_eq!(agent.update().await.len(), 602);

    // The Secret is sealed again, as by a rotation of the data key.
    config[0] = cluster("new", "[a1]");
    config[600] = server.tls_listener("shop", "[a1]");
    server.apply(&config);
    agent.resubscribe(&server);
    assert_eq!(agent.update().await, ["-Cluster/c0", "+Cluster/new"]);
}

#[tokio::test]
async fn a_server_without_the_data_key_leaves_the_agents_copy_alone() {
    let mut server = Server::new();
    server.apply(&[server.tls_listener("shop", "[a1]")]);
    let mut agent = server.agent("a1", "edge");
    agent.update().await;

    server.keys = DataKeys::for_test();
    agent.resubscribe(&server);
    assert!(agent.update().await.is_empty());
    assert!(agent.pages.has_unopened());
    assert_eq!(agent.private_key("shop").as_deref(), Some("pem of shop"));

    let mut new = server.agent("a1", "edge");
    assert_eq!(new.update().await, ["+Listener/shop", "+Secret/shop"]);
    assert_eq!(new.private_key("shop"), None);
}

#[tokio::test]
async fn a_waiting_agent_keeps_the_previous_version_and_gets_its_endpoints() {
    let mut server = Server::new();
    server.apply(&[cluster("old", "{tier: edge}")]);
    let [mut staged, mut waiting] = ["n1", "n2"].map(|name| server.agent(name, "edge"));
    assert_eq!(staged.update().await, waiting.update().await);

    server.stage(&[cluster("new", "{tier: edge}")]);
    assert_eq!(staged.update().await, ["+Cluster/new", "-Cluster/old"]);
    assert!(waiting.update().await.is_empty());
    assert_eq!(waiting.views.latest().await.catalog.config_revision.0, 1);
    server.register("old/1");
    assert!(staged.update().await.is_empty());
    assert_eq!(waiting.update().await, ["+old/1"]);
    let mut joined = server.agent("n3", "edge");
    assert_eq!(joined.update().await, ["+Cluster/old", "+old/1"]);

    (server.config.rollout, server.config.previous) = (None, None);
    server.publish();
    assert!(staged.update().await.is_empty());
    assert_eq!(
        waiting.update().await,
        ["+Cluster/new", "-Cluster/old", "-old/1"]
    );
}
