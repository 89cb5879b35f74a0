//! Authorizations and Segments: their decisions, errors and warnings.

mod properties;

use std::sync::Arc;

use model::ConfigRevision;
use proxy_config::authorization::{
    Call, CallPort, CallRequest, Decision, Login, Policy, unauthorized_routes,
};
use proxy_config::compiled::{Caller, ResourceName};
use proxy_config::{
    EscapedSlashes, Kind, compile, normalize_path, parse_documents, validate_config,
};
use proxy_inspect::suggest::{ObservedCall, suggest};

use crate::{compiled, node, set, texts, with, without};

const SERVICES: &str = "
{kind: Service, name: web}
---
{kind: Service, name: api}
---
{kind: Service, name: db, protocol: tcp, ports: [5432], labels: {tier: pci}}
---
{kind: Service, name: pay, labels: {tier: pci}}
---
{kind: Service, namespace: ops, name: cron}
";

fn policy(documents: &str) -> Arc<Policy> {
    let compiled = compiled(&with(&set(SERVICES), documents));
    assert_eq!(texts(&compiled.rejected), [""; 0]);
    compiled.config.policy.clone()
}

fn service_name(text: &str) -> ResourceName {
    match text.parse().unwrap() {
        Caller::Service(name) => name,
        other => panic!("{other} is not a service"),
    }
}

/// Decides `CALLER[@HOST] SERVICE[@HOST] [METHOD PATH]`, where the node's address is `10.0.0.HOST`.
fn decide<'a>(policy: &'a Policy, call: &str) -> Decision<'a> {
    let words: Vec<_> = call.split(' ').collect();
    let end = |index: usize| {
        let (name, host) = words[index].split_once('@').unwrap_or((words[index], "1"));
        (name, format!("10.0.0.{host}").parse().unwrap())
    };
    let ((caller, caller_address), (service, local_address)) = (end(0), end(1));
    let path = words.get(3);
    let path = path.map(|path| normalize_path(path, EscapedSlashes::Keep).unwrap());
    policy.decide(&Call {
        caller: &caller.parse().unwrap(),
        service: &service_name(service),
        port: Default::default(),
        caller_address,
        local_address,
        request: path.as_deref().map(|path| CallRequest {
            method: words[2],
            path,
        }),
    })
}

/// Checks lines of the form `allow|deny|would-deny CALL[ => REASON]`.
fn check(documents: &str, expectations: &str) {
    let policy = policy(documents);
    for line in expectations.trim().lines().map(str::trim) {
        let (expected, rest) = line.split_once(' ').unwrap();
        let (call, expected_reason) = rest.split_once(" => ").unwrap_or((rest, ""));
        let decision = decide(&policy, call);
        let (actual, reason) = match (decision.is_allowed, decision.would_deny) {
            (true, None) => ("allow", decision.reason),
            (true, Some(reason)) => ("would-deny", reason),
            (false, _) => ("deny", decision.reason),
        };
        assert_eq!(actual, expected, "{line}");
        assert!(
            reason.as_str().starts_with(expected_reason),
            "{line}: {}",
            reason.as_str()
        );
    }
}

#[test]
fn a_service_with_a_policy_denies_everything_else() {
    check(
        "{kind: Authorization, name: api, service: api,
          allow: [{from: [web], methods: [GET], path_prefix: /v1}]}",
        "allow web api GET /v1/items => Authorization/api allow[0]
         allow web api GET /v1
         deny web api POST /v1 => Authorization/api: no allow rule matches
         deny web api get /v1
         deny web api GET /v1admin
         deny web api GET /V1
         deny web api GET /v1/../admin
         deny web api GET /v1/..%2fadmin
         deny web api GET /v1/%2e%2e%5Cadmin
         allow web api GET /v1/group%2F.project
         deny ops/web api GET /v1
         deny edge api GET /v1
         allow api web POST / => no policy applies",
    );
}

#[test]
fn a_deny_rule_wins_however_the_request_is_spelled() {
    check(
        "{kind: Authorization, name: a, service: api, allow: [{from: ['*']}]}\n---
{kind: Authorization, name: b, service: api,
 deny: [{path_prefix: /admin/}, {methods: [DELETE]}, {path: '/v1/jobs:run'}]}",
        "deny web api GET /admin => Authorization/b deny[0]
         deny edge api GET /ADMIN/users
         deny web api GET //%61dmin
         deny web api GET /admin;x=1/users
         deny web api GET /;x/admin
         deny web api GET /admin%2Fusers
         deny web api GET /%2Fadmin
         deny web api GET /x/..%2Fadmin
         deny web api delete / => Authorization/b deny[1]
         deny web api GET /v1/jobs%3arun/ => Authorization/b deny[2]
         allow web api GET /v1/jobs:run/1
         allow edge api GET /administrators",
    );
}

#[test]
fn http_conditions_never_open_a_tcp_service() {
    check(
        "{kind: Authorization, name: db, service: db, deny: [{from: [pay], path: /x}],
          allow: [{from: [web], methods: [GET]}, {from: [api, pay]}]}",
        "deny web db\n allow api db\n deny pay db => Authorization/db deny[0]",
    );
}

#[test]
fn a_namespace_or_the_mesh_denies_by_default() {
    check(
        "{kind: Authorization, namespace: ops, name: all}",
        "deny web ops/cron GET / => Authorization/ops/all\n allow ops/cron web GET /",
    );
    check(
        "{kind: Defaults, authorization: {default: deny}}\n---
{kind: Authorization, name: api, service: api, allow: [{from: [ops/*]}]}",
        "deny api web GET / => Defaults\n allow ops/cron api GET /\n deny edge api GET /",
    );
}

#[test]
fn only_a_rule_that_names_the_caller_crosses_a_segment() {
    check(
        "{kind: Segment, name: pci, service_labels: {tier: pci}}\n---
{kind: Segment, name: all, namespaces: [default]}\n---
{kind: Authorization, name: pay, service: pay, allow: [{from: ['*']}, {from: [api]}]}\n---
{kind: Authorization, namespace: ops, name: cron, allow: [{segments: [pci]}]}",
        "allow pay db
         deny web db => Segment/pci
         deny pay web GET / => Segment/pci
         allow db pay GET / => Authorization/pay allow[0]
         allow api pay GET / => Authorization/pay allow[1]
         deny web pay GET / => Segment/pci
         deny edge pay GET / => Segment/all
         allow pay ops/cron GET /
         deny web ops/cron GET /",
    );
    check(
        "{kind: Segment, name: dmz, networks: [10.0.0.8/29]}",
        "allow web@8 api@9 GET /\n deny web@8 api@1 GET /\n deny web@1 api@9 GET /
         allow web@1 api@2 GET /\n deny edge@8 api@9 GET /",
    );
}

#[test]
fn a_dry_run_neither_denies_nor_allows() {
    check(
        "{kind: Defaults, authorization: {default: deny, dry_run: true}}\n---
{kind: Segment, name: ops, namespaces: [ops], dry_run: true}\n---
{kind: Authorization, name: api, service: api, dry_run: true, allow: [{from: [web]}]}\n---
{kind: Authorization, name: pay, service: pay, allow: [{from: [api]}]}\n---
{kind: Authorization, name: next, service: pay, dry_run: true, allow: [{from: [web]}]}",
        "allow web api GET /
         would-deny pay api GET / => Authorization/api
         would-deny api web GET / => Defaults
         would-deny web ops/cron GET / => Segment/ops
         allow api pay GET /
         deny web pay GET / => Authorization/pay",
    );
}

#[test]
fn the_policy_keeps_its_arc_while_other_resources_change() {
    let first = with(
        &set(SERVICES),
        "{kind: Authorization, name: a, service: api}",
    );
    let before = compiled(&first);
    let next = |set| compile(&set, &node("n1", &[]), Some(&before), ConfigRevision(2));
    let unrelated = next(with(&first, "{kind: Service, name: api, ports: [81]}"));
    assert!(Arc::ptr_eq(&before.config.policy, &unrelated.config.policy));

    let removed = next(without(&first, Kind::Authorization, "a"));
    assert!(decide(&removed.config.policy, "web api GET /").is_allowed);
    assert!(!decide(&before.config.policy, "web api GET /").is_allowed);
}

/// The errors of `document` beside the Services, or else its warnings.
fn diagnostics(document: &str) -> Result<String, String> {
    let joined = |diagnostics: Vec<_>| texts(&diagnostics).join("\n");
    parse_documents("in.yaml", document).map_err(joined)?;
    let validated = validate_config(&with(&set(SERVICES), document)).map_err(joined)?;
    Ok(joined(validated.warnings()))
}

#[test]
fn mistakes_that_could_leave_a_service_open_are_errors() {
    for (fields, expected) in [
        ("Authorization, service: apy", "did you mean `api`?"),
        ("Authorization, nodes: [n1]", "remove `nodes`"),
        ("Authorization, allow: [{}]", "no conditions"),
        ("Authorization, deny: [{from: []}]", "is empty"),
        ("Authorization, allow: [{from: null, path: /}]", "from"),
        ("Authorization, deny: [{from: ['we*']}]", "not a caller"),
        ("Authorization, deny: [{methods: ['*']}]", "not a wildcard"),
        ("Authorization, deny: [{path: '/a/*'}]", "not a wildcard"),
        ("Authorization, deny: [{segments: [x]}]", "no Segment `x`"),
        (
            "Authorization, deny: [{from: [web], namespaces: [ops]}]",
            "mutually exclusive",
        ),
        ("Segment, labels: {tier: pci}", "`service_labels`"),
        ("Segment, service_labels: {}", "is empty"),
        ("Segment, namespace: ops, namespaces: [ops]", "mesh-wide"),
    ] {
        let errors = diagnostics(&format!("{{name: x, kind: {fields}}}")).unwrap_err();
        assert!(errors.contains(expected), "{fields}: {errors}");
    }
}

#[test]
fn rules_that_may_not_do_what_was_meant_are_warnings() {
    for (fields, expected) in [
        ("Authorization, allow: [{from: [wbe]}]", "no Service `wbe`"),
        ("Authorization, deny: [{from: [web]}]", "denies every call"),
        (
            "Authorization, service: db, allow: [{methods: [GET]}]",
            "allows nothing",
        ),
        (
            "Segment, namespaces: [ops], labels: {a: b}",
            "`service_labels`",
        ),
    ] {
        let warnings = diagnostics(&format!("{{name: x, kind: {fields}}}")).unwrap();
        assert!(warnings.contains(expected), "{fields}: {warnings}");
    }
}

#[test]
fn another_namespace_cannot_join_a_segment_by_adding_its_label() {
    let documents = "{kind: Segment, name: pci, service_labels: {tier: pci}}\n---
{kind: Service, namespace: ops, name: cron, labels: {tier: pci}}";
    check(documents, "deny ops/cron db => Segment/pci");
    let warnings = diagnostics(documents).unwrap();
    assert!(
        warnings.contains("Service/ops/cron has these"),
        "{warnings}"
    );
}

#[test]
fn a_suggestion_groups_callers_and_allows_little_else() {
    let observed = |(caller, method, prefix): (&str, &str, &str)| ObservedCall {
        caller: caller.parse().unwrap(),
        service: service_name("api"),
        method: Some(method.to_owned()),
        path_prefix: Some(prefix.to_owned()),
    };
    let calls = [
        ("web", "GET", "/v1"),
        ("web", "GET", "/v1/items"),
        ("ops/cron", "GET", "/v1"),
        ("edge", "HEAD", "/"),
    ];
    let suggested = suggest(&calls.map(observed), false);
    assert_eq!(suggested.len(), 1);
    check(
        &suggested[0].to_yaml(),
        "allow edge api HEAD / => Authorization/api-observed allow[0]
         allow web api GET /v1/items => Authorization/api-observed allow[1]
         allow ops/cron api GET /v1 => Authorization/api-observed allow[1]
         deny edge api HEAD /v1
         deny web api POST /v1
         deny web api GET /v2
         deny pay api GET /v1",
    );
}

#[test]
fn a_service_host_cannot_pass_its_callers_on_to_another_namespace() {
    let host = |domain: &str, route: &str| {
        diagnostics(&format!(
            "{{kind: VirtualHost, namespace: ops, name: h, domains: [{domain}], routes: [{route}]}}"
        ))
    };
    for route in [
        "{to: {service: default/api}}",
        "{to: {service: cron}, mirror: [{service: default/api}]}",
    ] {
        let errors = host("cron.ops.skein", route).unwrap_err();
        assert!(errors.contains("in another namespace"), "{errors}");
        host("cron.test", route).unwrap();
    }
    host("cron.ops.skein", "{to: {service: cron}}").unwrap();
}

#[test]
fn two_namespaces_cannot_share_a_static_instance() {
    for (address, namespace, node, is_valid) in [
        ("unix:/run/a.sock", "ops", "", false),
        ("127.0.0.1:81", "ops", ", node: n1", false),
        ("10.0.0.1:81", "ops", ", node: n2", false),
        ("127.0.0.1:81", "ops", ", node: n2", true),
        ("127.0.0.1:81", "default", ", node: n1", true),
    ] {
        let result = diagnostics(&format!(
            "{{kind: Service, name: a, instances: [{{address: '{address}', node: n1}}]}}\n---
{{kind: Service, namespace: {namespace}, name: b, instances: [{{address: '{address}'{node}}}]}}"
        ));
        match result {
            Ok(_) => assert!(is_valid, "{address} {namespace}{node}"),
            Err(errors) => assert!(!is_valid && errors.contains("of Service/a"), "{errors}"),
        }
    }
}

#[test]
fn routes_and_mirrors_from_a_service_host_to_a_cluster_are_reported() {
    let paths = |domain: &str| -> Vec<String> {
        let host = format!(
            "{{kind: VirtualHost, name: h, domains: [{domain}], routes: [
              {{match: {{path: /a}}, to: {{service: api}}}}, {{to: old, mirror: [{{to: copy}}]}}]}}"
        );
        let warnings = unauthorized_routes(&parse_documents("in.yaml", &host).unwrap()[0]);
        warnings.into_iter().map(|warning| warning.path).collect()
    };
    let reported = paths("api.skein");
    assert_eq!(reported.len(), 2, "{reported:?}");
    assert!(reported.iter().all(|path| path.starts_with("routes[1]")));
    assert!(paths("api.test").is_empty());
}

#[test]
fn only_rules_that_name_a_login_decide_about_it() {
    // For an admin, a login that was granted its name, and one that chose it.
    for (fields, expected) in [
        (
            "service: api, allow: [{logins: [ann]}]",
            [true, false, false],
        ),
        (
            "allow: [{from: ['*']}, {ports: [5432]}]",
            [true, false, false],
        ),
        ("allow: [{logins: [bob]}]", [true, false, false]),
        (
            "allow: [{logins: [ann], ports: [80]}]",
            [true, false, false],
        ),
        (
            "allow: [{logins: [ann]}], dry_run: true",
            [true, false, false],
        ),
        (
            "allow: [{logins: [ann]}], deny: [{from: ['*']}]",
            [true, true, false],
        ),
        (
            "allow: [{logins: [ann]}], deny: [{logins: [ann]}]",
            [false; 3],
        ),
    ] {
        let policy = policy(&format!("{{kind: Authorization, name: a, {fields}}}"));
        let admits = |(is_admin, is_name_granted)| {
            let login = Login {
                name: "ann",
                is_name_granted,
                is_admin,
            };
            let port = CallPort {
                name: None,
                numbers: &[5432],
            };
            policy.admit_login(login, &service_name("db"), port).is_ok()
        };
        let logins = [(true, false), (false, true), (false, false)];
        assert_eq!(logins.map(admits), expected, "{fields}");
    }
    check(
        "{kind: Authorization, name: a, allow: [{logins: [web, edge]}]}",
        "deny web db\ndeny edge db",
    );
}
