//! What each node is sent of a proposed change: the difference between the resources that it has
//! and those that it would get, without private keys and the values of Secrets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_report::report::Proposal;
use model::ConfigRevision;
use node_mesh::reports::{Prepared, ProposalRequest, Proposals};
use parking_lot::Mutex;
use proxy_config::compiled::TargetNode;
use proxy_config::{ConfigSet, NodeClass, PrivateKey, Resource, Selection, SelectorTerms};
use tokio::time::Instant;

/// The agents that are asked, spread evenly over the classes that selectors distinguish.
const AGENTS_MAX: usize = 256;
/// What all agents together are sent.
const AGENT_BYTES_MAX: usize = 64 << 20;
/// The classes whose selection is cached. Each takes memory in proportion to the config.
const CACHED_CLASSES_MAX: usize = 32;

const TOO_LARGE: &str = "was not asked, because the change is too large";
const TOO_MANY: &str = "was not asked, because the mesh is too large";

/// What the agents had before the previous change. Advancing it costs only the difference.
#[derive(Clone, Default)]
pub(crate) struct SelectionCache {
    terms: SelectorTerms,
    by_class: BTreeMap<NodeClass, Selection>,
}

/// A valid change, and the limits for sending it.
pub(crate) struct Proposer {
    pub(crate) before: ConfigSet,
    pub(crate) after: ConfigSet,
    pub(crate) revision_min: ConfigRevision,
    pub(crate) connect_time: Duration,
    /// See [`SelectorTerms::agents_get_all_secrets`].
    pub(crate) agents_get_all_secrets: bool,
    /// The size of one node's proposal.
    pub(crate) bytes_max: usize,
    /// Each uncached class costs a pass over the config. None is started after this time.
    pub(crate) deadline: Instant,
    pub(crate) cache: Arc<Mutex<SelectionCache>>,
}

impl Proposer {
    /// Blocks.
    pub(crate) fn proposals(&self, agents: Vec<TargetNode>) -> Proposals {
        let mut proposals = Proposals {
            servers: self.between(&self.before, &self.after),
            agents: BTreeMap::new(),
        };
        if agents.is_empty() {
            return proposals;
        }
        let mut cache = self.cache.lock().clone();
        cache.terms.advance(&self.before);
        cache.terms.agents_get_all_secrets = self.agents_get_all_secrets;
        let mut new_terms = cache.terms.clone();
        new_terms.advance(&self.after);
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for agent in agents {
            let classes = (cache.terms.class_of(&agent), new_terms.class_of(&agent));
            groups.entry(classes).or_default().push(agent.node);
        }
        cache
            .by_class
            .retain(|class, _| groups.keys().any(|(old, _)| old == class));
        let mut ranked = Vec::new();
        for ((old, new), names) in groups {
            let prepared = self.for_class(old, new, &mut cache);
            let members = names.into_iter().map(|name| (name, prepared.clone()));
            ranked.extend(members.enumerate());
        }
        *self.cache.lock() = cache;
        ranked.sort_by_key(|(rank, _)| *rank);
        let mut bytes = 0;
        for (_, (name, prepared)) in ranked {
            bytes += prepared.as_ref().map_or(0, |it| it.json.len());
            let fits = proposals.agents.len() < AGENTS_MAX && bytes <= AGENT_BYTES_MAX;
            let prepared = if fits { prepared } else { Err(TOO_MANY) };
            proposals.agents.insert(name, prepared);
        }
        proposals
    }

    fn for_class(&self, old: NodeClass, new: NodeClass, cache: &mut SelectionCache) -> Prepared {
        if Instant::now() > self.deadline {
            return Err(TOO_MANY);
        }
        let cached = cache.by_class.remove(&old);
        let mut before = cached.unwrap_or_else(|| Selection::new(old.clone()));
        before.advance(&self.before);
        let mut after = match old == new {
            true => before.clone(),
            false => Selection::new(new),
        };
        after.advance(&self.after);
        if cache.by_class.len() < CACHED_CLASSES_MAX {
            cache.by_class.insert(old, before.clone());
        }
        self.between(before.resources(), after.resources())
    }

    fn between(&self, before: &ConfigSet, after: &ConfigSet) -> Prepared {
        let (mut changes, mut bytes) = (BTreeMap::new(), 0);
        for id in after.changed_since(before) {
            let value = after.resource(&id).map(|it| without_ciphertexts(it));
            bytes += value.as_ref().map_or(0, String::len);
            if bytes > self.bytes_max {
                return Err(TOO_LARGE);
            }
            changes.insert(id.key(), value);
        }
        let request = ProposalRequest::from(Proposal {
            revision_min: self.revision_min,
            changes,
            connect_time: self.connect_time,
        });
        match request.json.len() <= self.bytes_max {
            true => Ok(Arc::new(request)),
            false => Err(TOO_LARGE),
        }
    }
}

/// A Secret is not valid config without its key or values, so placeholders take their place.
fn without_ciphertexts(resource: &Resource) -> String {
    let mut resource = resource.clone();
    for (_, part) in resource.sealed_parts_mut() {
        *part = PrivateKey::from_sealed("0000000000000000", "AAAA").expect("it is well-formed");
    }
    String::from_utf8_lossy(&resource.canonical_json()).into_owned()
}

#[cfg(test)]
mod tests {
    use model::NodeName;
    use proxy_config::parse_documents;

    use super::*;

    fn proposer(before: &str, after: &str) -> Proposer {
        let config = |text| ConfigSet::from_iter(parse_documents("test", text).unwrap());
        Proposer {
            before: config(before),
            after: config(after),
            revision_min: ConfigRevision(0),
            connect_time: Duration::ZERO,
            agents_get_all_secrets: false,
            bytes_max: 1 << 20,
            deadline: Instant::now() + Duration::from_secs(3600),
            cache: Arc::default(),
        }
    }

    fn agent(name: &str) -> TargetNode {
        TargetNode {
            node: name.parse().unwrap(),
            labels: BTreeMap::new(),
            proxy_ip: [127, 0, 0, 1].into(),
        }
    }

    fn sent(proposals: &Proposals, agent: &str) -> String {
        let request = proposals.agents[&agent.parse::<NodeName>().unwrap()].clone();
        String::from_utf8(request.unwrap().json.to_vec()).unwrap()
    }

    #[test]
    fn an_agent_is_sent_what_it_would_gain_and_lose_but_no_key() {
        let pair = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let on = |node: &str| {
            format!(
                "{{kind: Secret, name: s, certificate_chain: {:?}, private_key: \
                 'sealed:0123456789abcdef:c2VjcmV0'}}\n---\n{{kind: Listener, name: web, \
                 bind: ':443', protocol: http, nodes: [{node}], tls: {{certificates: [s]}}}}",
                pair.cert.pem()
            )
        };
        let proposals = proposer(&on("a"), &on("b")).proposals(["a", "b", "c"].map(agent).into());
        assert!(sent(&proposals, "a").contains(r#"Listener/web":null"#));
        let gained = sent(&proposals, "b");
        assert!(gained.contains("BEGIN CERTIFICATE") && !gained.contains("c2VjcmV0"));
        assert!(sent(&proposals, "c").contains(r#""changes":{}"#));
    }

    #[test]
    fn the_limits_hold_and_leave_no_class_out() {
        let cluster = |port| {
            format!("{{kind: Cluster, name: c, nodes: [z], endpoints: ['10.0.0.1:{port}']}}")
        };
        let mut proposer = proposer(&cluster(1), &cluster(2));
        let many = (0..1000).map(|index| agent(&format!("a{index}")));
        let proposals = proposer.proposals(many.chain([agent("z")]).collect());
        assert_eq!(proposals.agents.values().flatten().count(), AGENTS_MAX);
        assert!(sent(&proposals, "z").contains("10.0.0.1:2"));
        proposer.bytes_max = 10;
        assert_eq!(proposer.proposals(vec![]).servers.err(), Some(TOO_LARGE));
    }

    #[test]
    fn earlier_changes_do_not_affect_a_proposal() {
        let configs = [("a", 1), ("a", 2), ("b", 2), ("a, b", 3)].map(|(nodes, port)| {
            format!("{{kind: Cluster, name: c, nodes: [{nodes}], endpoints: ['10.0.0.1:{port}']}}")
        });
        let (cache, names) = (Arc::<Mutex<SelectionCache>>::default(), ["a", "b", "c"]);
        for after in &configs {
            for before in &configs {
                let mut proposer = proposer(before, after);
                let fresh = proposer.proposals(names.map(agent).into());
                proposer.cache = Arc::clone(&cache);
                let cached = proposer.proposals(names.map(agent).into());
                for name in names {
                    assert_eq!(sent(&cached, name), sent(&fresh, name));
                }
            }
        }
        assert_eq!(cache.lock().by_class.len(), names.len());
    }
}
