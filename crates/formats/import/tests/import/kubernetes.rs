//! What the tests of the Istio and Gateway API converters share, and the tests of what the
//! converters share.

use std::collections::BTreeMap;
use std::sync::Arc;

use import::{Conversion, Options, Product, convert};
use model::ConfigRevision;
use proptest::prelude::*;
use proxy_config::authorization::{Call, CallPort, CallRequest};
use proxy_config::compiled::{CompiledConfig, TargetNode};
use proxy_config::{Reference, compile, parse_documents};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};
use serde_json::{Value, json};

use crate::support::converted_with;

/// The result of an import, as a node runs it.
pub(crate) struct Imported {
    pub(crate) conversion: Conversion,
    config: Arc<CompiledConfig>,
}

/// Expands documents that start with `KIND [NAMESPACE/]NAME`, followed by the spec, to manifests.
/// Any other document is kept as it is.
pub(crate) fn manifests(product: Product, text: &str) -> String {
    let expand = |document: &str| {
        let (head, spec) = document
            .trim()
            .split_once('\n')
            .unwrap_or_else(|| (document.trim(), "{}"));
        let Some((kind, name)) = head.split_once(' ').filter(|_| !head.contains(':')) else {
            return document.trim().to_owned();
        };
        let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
        let version = match (kind, product) {
            ("Service", _) => "v1",
            ("Deployment", _) => "apps/v1",
            ("SecurityPolicy", _) => "gateway.example.io/v1",
            (_, Product::Istio) => "networking.istio.io/v1",
            _ => "gateway.networking.k8s.io/v1",
        };
        let spec = spec.replace('\n', "\n  ");
        format!(
            "apiVersion: {version}\nkind: {kind}\n\
             metadata: {{ name: {name}, namespace: {namespace} }}\nspec:\n  {spec}"
        )
    };
    let documents: Vec<_> = text.split("\n---\n").map(expand).collect();
    documents.join("\n---\n")
}

impl Imported {
    pub(crate) fn new(product: Product, text: &str, endpoints: &[(&str, &str)]) -> Self {
        let pairs = endpoints.iter();
        let cluster_endpoints = pairs.map(|(a, b)| (a.to_string(), b.to_string())).collect();
        let inputs = [("input.yaml", &*manifests(product, text))];
        let conversion = converted_with(
            product,
            &inputs,
            &Options {
                cluster_endpoints,
                namespace: None,
            },
        );
        let resources = parse_documents("output", &conversion.yaml).unwrap();
        let node = TargetNode {
            node: "n1".parse().unwrap(),
            labels: BTreeMap::from([("gateway".into(), "public".into())]),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        let config = compile(
            &resources.into_iter().collect(),
            &node,
            None,
            ConfigRevision(1),
        );
        Self {
            conversion,
            config: config.config,
        }
    }

    /// Checks lines of the form `[METHOD] URL [NAME=VALUE]... => PART OF THE OUTCOME`. A `$` at the
    /// end stands for the end of the outcome.
    #[track_caller]
    pub(crate) fn routes(&self, lines: &str) -> &Self {
        for line in lines.trim().lines() {
            let (input, expected) = line.split_once(" => ").unwrap();
            let url = input.split_whitespace().find(|word| word.contains("://"));
            let mut request = ExplainRequest::get(url.unwrap()).unwrap();
            for word in input.split_whitespace().filter(|word| Some(*word) != url) {
                match word.split_once('=') {
                    Some((name, value)) => request.headers.push((name.into(), value.into())),
                    None => request.method = word.into(),
                }
            }
            let outcome =
                explain(&self.config, &request, &|_, _| EndpointHealth::default()).outcome;
            // No instance is registered and no name is resolved.
            let outcome = format!("{}$", outcome.split("; ").next().unwrap());
            let outcome = outcome.replace("service:", "");
            assert!(outcome.contains(expected), "{line}: {outcome}");
        }
        self
    }

    /// Checks lines of the form `allow|deny CALLER SERVICE[:PORT] METHOD PATH`.
    #[track_caller]
    pub(crate) fn decides(&self, lines: &str) -> &Self {
        for line in lines.trim().lines() {
            let words: Vec<_> = line.split_whitespace().collect();
            let (service, port) = words[2].split_once(':').unwrap_or((words[2], "80"));
            let service = service.parse::<Reference>().unwrap();
            let decision = self.config.policy.decide(&Call {
                caller: &words[1].parse().unwrap(),
                service: &service.resolve(&"default".into()),
                port: CallPort {
                    name: None,
                    numbers: &[port.parse().unwrap()],
                },
                caller_address: [127, 0, 0, 1].into(),
                local_address: [127, 0, 0, 1].into(),
                request: Some(CallRequest {
                    method: words[3],
                    path: words[4],
                }),
            });
            assert_eq!(decision.is_allowed, words[0] == "allow", "{line}");
        }
        self
    }

    /// Checks that there is one blocking finding for each of `parts`, in order, and no other.
    #[track_caller]
    pub(crate) fn blocks(&self, parts: &[&str]) -> &Self {
        let blocking = self.conversion.findings.iter();
        let blocking = blocking.filter(|it| it.impact.is_blocking());
        let lines: Vec<_> = blocking.map(ToString::to_string).collect();
        assert_eq!(lines.len(), parts.len(), "{lines:#?}");
        for (line, part) in lines.iter().zip(parts) {
            assert!(line.contains(part), "{line} lacks {part}");
        }
        self
    }

    /// Checks that the output has each of `parts`, whichever way its maps and lines are laid out.
    #[track_caller]
    pub(crate) fn has(&self, parts: &[&str]) -> &Self {
        let bare =
            |text: &str| text.replace([' ', '\n', '{', '}', '[', ']', ',', '-', '"', '\''], "");
        for part in parts {
            assert!(
                bare(&self.conversion.yaml).contains(&bare(part)),
                "no {part} in\n{}",
                self.conversion.yaml
            );
        }
        self
    }
}

#[test]
fn lists_and_the_fields_that_the_api_server_adds_are_harmless() {
    let service = json!({
        "apiVersion": "networking.istio.io/v1beta1",
        "kind": "DestinationRule",
        "metadata": {
            "name": "api", "uid": "1", "resourceVersion": "7", "generation": 2,
            "annotations": { "kubectl.kubernetes.io/last-applied-configuration": "{}" },
            "managedFields": [{ "manager": "kubectl" }],
        },
        "spec": { "host": "api" },
        "status": { "conditions": [] },
    });
    let job = json!({ "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": "a" } });
    let list =
        json!({ "apiVersion": "v1", "kind": "List", "metadata": {}, "items": [service, job] });
    let imported = Imported::new(Product::Istio, &list.to_string(), &[]);
    assert_eq!(imported.conversion.yaml, "kind: Service\nname: api\n");
    // The Job, and the guess of the protocol.
    assert_eq!(imported.blocks(&[]).conversion.findings.len(), 2);
}

#[test]
fn objects_that_route_or_protect_are_not_skipped_quietly() {
    let text = "EnvoyFilter a\n---\nRequestAuthentication b\n---\n\
        { apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: { name: c } }";
    Imported::new(Product::Istio, text, &[("typo", "127.0.0.1:80")]).blocks(&[
        "input.yaml:1: security: EnvoyFilter `a`",
        "no route leads to `typo`",
        "security: RequestAuthentication `b`",
        "need `skein import gateway-api`",
    ]);
}

#[test]
fn a_document_that_is_no_object_is_an_error() {
    let inputs = [("a.yaml", "static_resources: {}")];
    let errors = convert(Product::Istio, &inputs, &Options::default(), &|_| Ok(())).unwrap_err();
    assert!(errors[0].to_string().contains("not a Kubernetes object"));
}

/// Any value, with the keys and words that the converters look for.
fn any_spec() -> impl Strategy<Value = Value> {
    let words =
        |text: &'static str| prop::sample::select(text.split_whitespace().collect::<Vec<_>>());
    let keys = "hosts host gateways http tcp tls match route destination port number weight subset \
        servers protocol mode rules from to source operation paths principals action selector uri \
        prefix rewrite redirect delegate name listeners parentRefs backendRefs matches filters type \
        path value hostnames ports endpoints address trafficPolicy subsets";
    let texts = "a a.b * *.b / /a HTTP TLS TCP DENY mesh SIMPLE é 80 0 URLRewrite";
    words(texts)
        .prop_map(Value::from)
        .prop_recursive(6, 48, 5, move |inner| {
            prop_oneof![
                1 => prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                3 => prop::collection::vec((words(keys), inner), 0..5).prop_map(Value::from_iter),
            ]
        })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 100,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_spec_is_refused_or_gives_a_valid_config(spec in any_spec()) {
        let istio = "Gateway VirtualService DestinationRule ServiceEntry AuthorizationPolicy";
        let gateway_api = "Gateway HTTPRoute GRPCRoute TCPRoute BackendTLSPolicy";
        for (product, kinds) in [(Product::Istio, istio), (Product::GatewayApi, gateway_api)] {
            for kind in kinds.split(' ') {
                let text = manifests(product, &format!("{kind} a\n{spec}"));
                let inputs = [("input.yaml", &*text)];
                if convert(product, &inputs, &Options::default(), &|_| Ok(())).is_ok() {
                    converted_with(product, &inputs, &Options::default());
                }
            }
        }
    }
}
