//! Writes Authorizations that allow the calls that were observed, and little else.
//!
//! Where a call cannot be described exactly, its rule is widened: a suggestion must never deny
//! traffic that it was made from.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::analysis::RULES_MAX;
use proxy_config::authorization::{AuthorizationSpec, CallRuleSpec, CallerPattern};
use proxy_config::compiled::{Caller, ResourceName};
use proxy_config::resource::{Metadata, Spec};
use proxy_config::{Method, Name, PathCondition, PathText, Resource};

/// A caller that uses more path prefixes of a service is allowed every path.
const PREFIXES_MAX: usize = 16;
/// A longer prefix allows every path. With the other limits, this bounds the size of a resource.
const PREFIX_BYTES_MAX: usize = 256;
/// The one observed path that is not a prefix.
const ROOT: &str = "/";

/// A kind of call that a node has seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedCall {
    /// The caller.
    pub caller: Caller,
    /// The service that was called.
    pub service: ResourceName,
    /// `None` stands for any method, and for TCP.
    pub method: Option<String>,
    /// Whole segments of the normalized path. `/` is the root path alone, and `None` stands for any
    /// path, and for TCP.
    pub path_prefix: Option<String>,
}

/// The methods that one caller uses below each prefix. The empty string stands for any of either.
type Usage<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// One Authorization named `SERVICE-observed` for each service that was called. The name keeps it
/// from replacing one that a user wrote.
pub fn suggest(calls: &[ObservedCall], dry_run: bool) -> Vec<Resource> {
    let mut services: BTreeMap<&ResourceName, BTreeMap<&Caller, Usage<'_>>> = BTreeMap::new();
    for call in calls {
        let prefix = call.path_prefix.as_deref();
        let prefix = prefix.filter(|it| is_usable_prefix(it)).unwrap_or_default();
        let method = call.method.as_deref();
        let method = method.filter(|it| is_usable_method(it)).unwrap_or_default();
        let callers = services.entry(&call.service).or_default();
        let usage = callers.entry(&call.caller).or_default();
        usage.entry(prefix).or_default().insert(method);
    }
    let authorization = |(service, callers): (&ResourceName, _)| {
        let name: Name = service.name.parse().ok()?;
        let metadata = Metadata {
            namespace: service.namespace.parse().ok()?,
            name: (format!("{name}-observed").parse()).unwrap_or_else(|_| name.clone()),
            ..Metadata::default()
        };
        let spec = AuthorizationSpec {
            service: Some(name),
            allow: rules(&service.namespace, callers),
            deny: Vec::new(),
            dry_run,
        };
        Some(Resource {
            metadata,
            spec: Spec::Authorization(spec),
            location: None,
        })
    };
    services.into_iter().filter_map(authorization).collect()
}

fn is_usable_prefix(prefix: &str) -> bool {
    prefix.len() <= PREFIX_BYTES_MAX && !prefix.contains('*') && prefix.parse::<PathText>().is_ok()
}

/// Rules hold methods in upper case, and allow no other spelling.
fn is_usable_method(method: &str) -> bool {
    method != "*"
        && method
            .parse::<Method>()
            .is_ok_and(|it| it.as_str() == method)
}

/// Callers with the same methods below the same prefix share a rule.
fn rules(namespace: &str, callers: BTreeMap<&Caller, Usage<'_>>) -> Vec<CallRuleSpec> {
    let mut shared: BTreeMap<_, Vec<CallerPattern>> = BTreeMap::new();
    let mut everyone = Vec::new();
    for (caller, usage) in callers {
        let Some(pattern) = CallerPattern::exactly(caller, namespace) else {
            continue;
        };
        for conditions in simplify(usage) {
            shared.entry(conditions).or_default().push(pattern.clone());
        }
        everyone.push(pattern);
    }
    if shared.len() > RULES_MAX {
        shared = BTreeMap::from([(("", BTreeSet::from([""])), everyone)]);
    }
    let rule = |((prefix, methods), from): ((&str, BTreeSet<&str>), _)| CallRuleSpec {
        from: Some(from),
        // The empty string parses as neither, which leaves the condition out.
        methods: methods.iter().map(|it| it.parse().ok()).collect(),
        path: prefix.parse().ok().filter(|_| prefix == ROOT),
        path_prefix: prefix.parse().ok().filter(|_| prefix != ROOT),
        ..CallRuleSpec::default()
    };
    shared.into_iter().map(rule).collect()
}

/// Drops what a shorter prefix already allows, and merges too many prefixes into one rule.
fn simplify(usage: Usage<'_>) -> Usage<'_> {
    let mut kept = Usage::new();
    // A prefix sorts before the longer ones that it covers.
    for (prefix, mut methods) in usage {
        for (shorter, allowed) in &kept {
            if *shorter != ROOT && PathCondition::Prefix((*shorter).into()).matches(prefix) {
                methods.retain(|method| !allowed.contains(method) && !allowed.contains(""));
            }
        }
        if !methods.is_empty() {
            kept.insert(prefix, methods);
        }
    }
    if kept.len() > PREFIXES_MAX {
        kept = Usage::from([("", kept.into_values().flatten().collect())]);
    }
    for methods in kept.values_mut().filter(|it| it.contains("")) {
        methods.retain(|method| method.is_empty());
    }
    kept
}
