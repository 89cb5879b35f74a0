//! Less permission never gives more access: whatever is removed from a random config, by a write
//! that passes admission, teams can reach and serve no more than before.

use std::collections::BTreeSet;

use model::{ConfigRevision, Version};
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::compiled::TargetNode;
use proxy_config::{Boundary, ConfigSet, RequestView, TextHeaders, parse_documents};
use serde_json::{Value, json};
use store_mvcc::{Command, DeleteOp, KeyRange, Machine, Proposal, PutOp, SetVersionOp};
use store_server::Admission;

use super::ConfigAdmission;
use crate::cache::ConfigCache;

const DEFAULTS: &str = "/skein/config/default/Defaults/default";
const TEAMS: [&str; 2] = ["pay", "shop"];
/// What a team may try to write.
const ATTEMPTS: [&str; 6] = [
    "Listener, bind: ':99', protocol: http",
    "Cluster, endpoints: ['localhost:3000']",
    "Cluster, endpoints: ['a.test:80']",
    "VirtualHost, domains: [a.default.test], routes: [{respond: {status: 200}}]",
    "VirtualHost, domains: [a.test], listeners: [OTHER/web], routes: [{respond: {status: 200}}]",
    "VirtualHost, domains: [a.test], routes: [{to: OTHER/api}]",
];

struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = (self.0.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1);
        (self.0 >> 33) as usize % end
    }

    /// Removes a field or an item, at any depth.
    fn remove_from(&mut self, value: &mut Value) {
        let is_filled = |it: &Value| it.get(0).is_some() || it.is_object();
        match value {
            Value::Array(items) if !items.is_empty() => {
                let index = self.below(items.len());
                if is_filled(&items[index]) && self.below(2) == 0 {
                    self.remove_from(&mut items[index]);
                } else {
                    items.remove(index);
                }
            }
            Value::Object(fields) => {
                let identity = ["schema", "kind", "namespace", "name", "endpoints"];
                let names = fields.keys().filter(|it| !identity.contains(&it.as_str()));
                let names = Vec::from_iter(names.cloned());
                let Some(name) = names.get(self.below(names.len().max(1))) else {
                    return;
                };
                if is_filled(&fields[name]) && self.below(3) > 0 {
                    self.remove_from(&mut fields[name]);
                } else {
                    fields.remove(name);
                }
            }
            _ => {}
        }
    }
}

struct Mesh {
    machine: Machine,
    admission: ConfigAdmission,
}

impl Mesh {
    fn random(random: &mut Random) -> Self {
        let mut mesh = Self {
            machine: Machine::new(),
            admission: ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test()),
        };
        let (version, downgrade) = (Version::CURRENT, false);
        let upgrade = Command::SetClusterVersion(SetVersionOp { version, downgrade });
        let outcome = mesh.machine.apply(&Proposal::internal(upgrade));
        outcome.result.unwrap();
        for (port, namespace) in (81..).zip(["default", "pay", "shop"]) {
            let shared = &TEAMS[random.below(2)..];
            for fields in [
                format!("Listener, name: web, bind: ':{port}', protocol: http"),
                format!("Cluster, name: api, endpoints: ['a.test:1'], edge_namespaces: {shared:?}"),
                format!(
                    "VirtualHost, name: web, domains: ['*.{namespace}.test'], routes: [{{to: default/api}}]"
                ),
            ] {
                let text = format!("{{namespace: {namespace}, kind: {fields}}}");
                let resource = parse_documents("", &text).unwrap().remove(0);
                let put = PutOp::new(resource.key(), resource.canonical_json());
                assert!(mesh.write(Command::Put(put)), "{text}");
            }
        }
        let entry = |name: &&str| {
            let mut entry = json!({"name": name, "ports": [99], "hosts": ["a.default.test"],
                "node_upstreams": ["localhost:3000"]});
            (0..random.below(4)).for_each(|_| random.remove_from(&mut entry));
            entry
        };
        let entries = Vec::from_iter(TEAMS.iter().map(entry));
        let defaults = json!({"namespaces": entries[random.below(2)..], "trusted_hops": 1});
        assert!(mesh.write(Command::Put(PutOp::new(DEFAULTS, defaults.to_string()))));
        mesh
    }

    /// Returns whether admission has accepted it.
    fn write(&mut self, command: Command) -> bool {
        let image = self.machine.image();
        let Ok(admitted) = self.admission.admit_change(&image, command, None, u64::MAX) else {
            return false;
        };
        let proposal = Proposal {
            config_guard: Some(image.config_revision()),
            history: admitted.history.map(Box::new),
            ..Proposal::new(admitted.command)
        };
        self.machine.apply(&proposal).result.unwrap();
        true
    }

    fn removal(&self, random: &mut Random) -> Command {
        let key = match random.below(10) {
            0 => return Command::Delete(DeleteOp::new(KeyRange::key(DEFAULTS))),
            1 => "/skein/config/default/Cluster/api",
            2 => "/skein/config/pay/Cluster/api",
            _ => DEFAULTS,
        };
        let image = self.machine.image();
        let stored = image
            .get(key.as_bytes())
            .map_or(&b"{}"[..], |it| it.value());
        let mut value = serde_json::from_slice(stored).unwrap();
        random.remove_from(&mut value);
        Command::Put(PutOp::new(key, value.to_string()))
    }

    fn access(&self) -> BTreeSet<String> {
        let image = self.machine.image();
        let config = self.admission.cache.at_least(&image).checked.clone();
        let target = TargetNode {
            node: "n1".parse().unwrap(),
            labels: [].into(),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        let node = config.compile(&target, None, ConfigRevision(1)).config;
        let mut access = BTreeSet::new();
        for (name, listener) in &node.listeners {
            for host in ["a.default.test", "a.pay.test", "a.shop.test"] {
                let request = RequestView {
                    host,
                    path: "/",
                    query: "",
                    method: "GET",
                    headers: &TextHeaders::default(),
                    client: None,
                };
                if let Some(found) = listener.router().unwrap().route(&[], &request) {
                    access.insert(format!("{name} serves {host}"));
                    let cluster = &found.route.action.split().unwrap().choose(0).cluster;
                    let reached = cluster.endpoints.len() + cluster.lookups.len();
                    access.extend((reached > 0).then(|| format!("{host} reaches its upstream")));
                }
            }
        }
        for (team, other) in TEAMS.into_iter().zip(TEAMS.into_iter().rev()) {
            if node
                .defaults
                .grants
                .iter()
                .all(|it| it.name.as_str() != team)
            {
                access.insert(format!("{team} connects to the node itself"));
            }
            for attempt in ATTEMPTS.map(|it| it.replace("OTHER", other)) {
                let text = format!("{{namespace: {team}, name: new, kind: {attempt}}}");
                let resource = parse_documents("", &text).unwrap().remove(0);
                let mut set: ConfigSet = config.resources().clone();
                set.insert(resource.clone());
                let after = config.next(&set).unwrap();
                let errors = Boundary::new(&after, [].into()).errors(&resource, None);
                access.extend(errors.is_empty().then_some(text));
            }
        }
        access
    }
}

#[test]
fn less_permission_never_gives_more_access() {
    let (mut gained, mut lost) = (BTreeSet::new(), 0);
    for seed in 0..40 {
        let mut random = Random(seed);
        let mut mesh = Mesh::random(&mut random);
        let mut before = mesh.access();
        for _ in 0..5 {
            let removal = mesh.removal(&mut random);
            let is_delete = matches!(removal, Command::Delete(_));
            assert!(mesh.write(removal.clone()) || is_delete, "{removal:?}");
            let after = mesh.access();
            gained.extend(after.difference(&before).cloned());
            lost += before.difference(&after).count();
            before = after;
        }
    }
    assert!(gained.is_empty(), "{gained:#?}");
    assert!(lost > 40, "the removals took away only {lost} things");
}
