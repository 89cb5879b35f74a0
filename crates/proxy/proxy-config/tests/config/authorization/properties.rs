//! Random policies against a model that reads their JSON, and random traffic against `suggest`.

use model::ConfigRevision;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;
use proxy_config::{Compiled, ConfigSet, compile};
use proxy_inspect::suggest::{ObservedCall, suggest};
use serde_json::{Value, json};

use super::{decide, policy, service_name};
use crate::{node, set, texts};

const NAMES: [&str; 4] = ["default/a", "default/b", "ops/a", "ops/b"];
const REQUESTS: [Option<(&str, &str)>; 4] = [
    None,
    Some(("GET", "/v1")),
    Some(("GET", "/v1x")),
    Some(("POST", "/v1/x")),
];

fn merged(parts: impl IntoIterator<Item = Value>) -> Value {
    let fields = parts.into_iter();
    fields
        .flat_map(|it| it.as_object().unwrap().clone())
        .collect()
}

fn rule() -> impl Strategy<Value = Value> {
    let from = subsequence(vec!["*", "edge", "a", "ops/b", "default/*"], 1..3);
    let callers = prop_oneof![
        3 => from.prop_map(|from| json!({"from": from})),
        1 => Just(json!({"namespaces": ["ops"]})),
        1 => select(vec!["s0", "s1"]).prop_map(|name| json!({"segments": [name]})),
        1 => Just(json!({"methods": ["GET", "POST"]})),
    ];
    let request = select(vec![
        json!({}),
        json!({}),
        json!({"methods": ["GET"]}),
        json!({"path": "/v1"}),
        json!({"path_prefix": "/v1"}),
    ]);
    (callers, request).prop_map(|(callers, request)| merged([callers, request]))
}

fn authorization() -> impl Strategy<Value = Value> {
    let scope = select(vec![
        json!({"namespace": "default"}),
        json!({"namespace": "default", "service": "a"}),
        json!({"namespace": "ops", "service": "b"}),
    ]);
    let rules = |max| prop::collection::vec(rule(), 0..=max);
    (scope, rules(3), rules(1), any::<bool>()).prop_map(|(scope, allow, deny, dry_run)| {
        let rest =
            json!({"kind": "Authorization", "allow": allow, "deny": deny, "dry_run": dry_run});
        merged([scope, rest])
    })
}

fn segment() -> impl Strategy<Value = Value> {
    let members = select(vec![
        json!({"namespaces": ["ops"]}),
        json!({"namespaces": ["unused"]}),
        json!({"service_labels": {"tier": "x"}}),
        json!({"service_labels": {"tier": "x"}, "namespaces": ["default", "ops"]}),
        json!({"networks": ["10.0.0.2"]}),
    ]);
    (members, any::<bool>()).prop_map(|(members, dry_run)| {
        merged([members, json!({"kind": "Segment", "dry_run": dry_run})])
    })
}

/// The resources of a mesh, and the policy as the documentation describes it.
#[derive(Debug)]
struct Model(Vec<Value>);

fn model() -> impl Strategy<Value = Model> {
    let default = select(vec![
        json!({"default": "allow"}),
        json!({"default": "deny"}),
        json!({"default": "deny", "dry_run": true}),
    ]);
    let authorizations = prop::collection::vec(authorization(), 0..4);
    let parts = (
        default,
        any::<[bool; 4]>(),
        [segment(), segment()],
        authorizations,
    );
    parts.prop_map(|(default, labelled, segments, authorizations)| {
        let mut resources = vec![json!({"kind": "Defaults", "authorization": default})];
        for (name, is_labelled) in NAMES.into_iter().zip(labelled) {
            let (namespace, name) = name.split_once('/').unwrap();
            let labels = if is_labelled {
                json!({"tier": "x"})
            } else {
                json!({})
            };
            resources.push(
                json!({"kind": "Service", "namespace": namespace, "name": name, "labels": labels}),
            );
        }
        for (index, resource) in segments.into_iter().chain(authorizations).enumerate() {
            resources.push(merged([resource, json!({"name": format!("s{index}")})]));
        }
        Model(resources)
    })
}

/// One end of a call: `edge` or `NAMESPACE/NAME`, on the node 10.0.0.`host`.
#[derive(Clone, Copy)]
struct End {
    name: &'static str,
    host: u8,
}

impl End {
    fn namespace(self) -> &'static str {
        self.name.split_once('/').map_or("", |it| it.0)
    }
}

fn lists(list: &Value, text: &str) -> bool {
    items(list).any(|it| it == text)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn qualified(resource: &Value, name: &Value) -> String {
    let (namespace, name) = (resource["namespace"].as_str(), name.as_str().unwrap());
    match name.contains('/') || name == "edge" || name == "*" {
        true => name.to_owned(),
        false => format!("{}/{name}", namespace.unwrap()),
    }
}

fn meets(rule: &Value, request: Option<(&str, &str)>, is_deny: bool) -> bool {
    let [methods, exact, prefix] = ["methods", "path", "path_prefix"].map(|it| rule.get(it));
    let Some((method, path)) = request else {
        return is_deny || methods.or(exact).or(prefix).is_none();
    };
    methods.is_none_or(|it| lists(it, method))
        && exact.is_none_or(|it| it == path)
        && (prefix.is_none() || path == "/v1" || path.starts_with("/v1/"))
}

impl Model {
    fn set(&self) -> ConfigSet {
        let documents: Vec<_> = self.0.iter().map(Value::to_string).collect();
        set(&documents.join("\n---\n"))
    }

    fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.0.iter().filter(move |it| it["kind"] == kind)
    }

    fn is_member(&self, segment: &Value, end: End) -> bool {
        let mut services = self.of_kind("Service");
        let Some(service) = services.find(|it| qualified(it, &it["name"]) == end.name) else {
            return false;
        };
        let labels = segment.get("service_labels");
        let is_in_namespace = match segment.get("namespaces") {
            Some(namespaces) => lists(namespaces, end.namespace()),
            None => labels.is_none() || end.namespace() == "default",
        };
        is_in_namespace
            && labels.is_none_or(|labels| *labels == service["labels"])
            && (segment.get("networks").is_none() || end.host == 2)
    }

    fn names(&self, policy: &Value, rule: &Value, caller: End) -> bool {
        let forms = [caller.name.to_owned(), format!("{}/*", caller.namespace())];
        items(&rule["from"]).any(|it| forms.contains(&qualified(policy, it)))
            || lists(&rule["namespaces"], caller.namespace())
            || self.of_kind("Segment").any(|segment| {
                lists(&rule["segments"], segment["name"].as_str().unwrap())
                    && self.is_member(segment, caller)
            })
    }

    fn allows(&self, caller: End, service: End, request: Option<(&str, &str)>, dry: bool) -> bool {
        let counts = |it: &&Value| dry || it["dry_run"] != true;
        let covers = |it: &&Value| {
            it["namespace"] == service.namespace()
                && it
                    .get("service")
                    .is_none_or(|name| qualified(it, name) == service.name)
        };
        let policies: Vec<_> = self
            .of_kind("Authorization")
            .filter(counts)
            .filter(covers)
            .collect();
        let any_rule = |list: &str, wildcard: bool| {
            policies.iter().any(|policy| {
                items(&policy[list]).any(|rule| {
                    let is_open = ["from", "namespaces", "segments"]
                        .iter()
                        .all(|it| rule.get(it).is_none());
                    let is_any = wildcard && (is_open || lists(&rule["from"], "*"));
                    (is_any || self.names(policy, rule, caller))
                        && meets(rule, request, list == "deny")
                })
            })
        };
        let mut segments = self.of_kind("Segment").filter(counts);
        let crosses = segments.any(|it| self.is_member(it, caller) != self.is_member(it, service));
        let default = &self.0[0]["authorization"];
        let is_closed = !policies.is_empty() || (default["default"] == "deny" && counts(&default));
        !any_rule("deny", true) && (any_rule("allow", !crosses) || !(crosses || is_closed))
    }
}

fn assert_follows(model: &Model, compiled: &Compiled, hosts: [u8; 2]) {
    assert_eq!(texts(&compiled.rejected), [""; 0]);
    for name in NAMES.into_iter().chain(["edge"]) {
        let caller = End {
            name,
            host: hosts[0],
        };
        for (name, request) in NAMES
            .into_iter()
            .flat_map(|name| REQUESTS.map(|it| (name, it)))
        {
            let service = End {
                name,
                host: hosts[1],
            };
            let mut call = format!("{}@{} {name}@{}", caller.name, caller.host, service.host);
            call.extend(request.map(|(method, path)| format!(" {method} {path}")));
            let decision = decide(&compiled.config.policy, &call);
            let is_allowed = model.allows(caller, service, request, false);
            let would_deny = is_allowed && !model.allows(caller, service, request, true);
            let actual = (decision.is_allowed, decision.would_deny.is_some());
            assert_eq!(actual, (is_allowed, would_deny), "{call}");
        }
    }
}

/// A caller, and a method and path that it sent, each with whether the node recorded it.
fn traffic() -> impl Strategy<Value = (&'static str, (&'static str, bool), (String, bool))> {
    let caller = select(vec!["web", "web", "web", "pay", "ops/cron", "edge"]);
    let method = select(vec!["GET", "GET", "POST", "get", "*", "M-SEARCH"]);
    let path = prop_oneof![
        5 => "/[a-z]",
        1 => "/[ab*](/[ab])?",
        1 => "/(a%2Fb|a;b|a:b)?",
    ];
    let is_recorded = || prop::bool::weighted(0.98);
    (caller, (method, is_recorded()), (path, is_recorded()))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn decisions_follow_the_model_through_changes(
        models in [model(), model()],
        hosts in [1..=2_u8, 1..=2_u8],
    ) {
        let mut previous = None;
        for model in &models {
            let revision = ConfigRevision(1);
            let compiled = compile(&model.set(), &node("n1", &[]), previous.as_ref(), revision);
            assert_follows(model, &compiled, hosts);
            previous = Some(compiled);
        }
    }

    #[test]
    fn a_suggestion_is_valid_and_allows_every_observed_call(
        calls in prop::collection::vec(traffic(), 1..80),
    ) {
        let observed = calls.iter().map(|(caller, method, path)| ObservedCall {
            caller: caller.parse().unwrap(),
            service: service_name("ops/cron"),
            method: method.1.then(|| method.0.to_owned()),
            path_prefix: path.1.then(|| path.0.clone()),
        });
        let suggested = suggest(&observed.collect::<Vec<_>>(), false);
        let policy = policy(&suggested[0].to_yaml());
        for (caller, (method, _), (path, _)) in &calls {
            let below = if path == "/" { "" } else { "/1" };
            let call = format!("{caller} ops/cron {method} {path}{below}");
            prop_assert!(decide(&policy, &call).is_allowed, "{call}");
        }
        prop_assert!(!decide(&policy, "api ops/cron GET /a").is_allowed);
    }
}
