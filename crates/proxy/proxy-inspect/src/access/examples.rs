//! Examples of requests, which together meet and miss the conditions of routes and rules.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::analysis::encoded;
use proxy_config::filter::authorize::{IdentityPattern, Rule};
use proxy_config::resource::PartSpec;
use proxy_config::{Conditions, Headers, RequestView, TextHeaders, ValueCondition};

use super::clients::Client;
use super::findings::{CONDITIONS_PER_STEP, Findings};
use super::paths::{OTHER, texts, values, variations};

/// Up to this many sets of attributes are also tried in pairs.
const PAIRED_MAX: usize = 16;
const COMMON_METHODS: [&str; 5] = ["GET", "POST", "DELETE", "PUT", "PATCH"];

/// Something that a request has besides its method, path and address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Attribute {
    Header(String, String),
    /// A header whose value an `authorize` rule names, such as a user or a token.
    Credential(String, String),
    /// A header that is sent twice.
    Repeated(String),
    Query(String),
    Identity(String),
    Claim(String, String),
}

impl Attribute {
    /// The caller that this names, if any.
    pub(super) fn caller(&self) -> Option<String> {
        match self {
            Self::Credential(name, _) => Some(format!("a listed value of {name}")),
            Self::Identity(name) => (name != "*").then(|| format!("the certificate {name}")),
            Self::Claim(name, value) => Some(format!("the claim {name}={value}")),
            Self::Header(..) | Self::Repeated(_) | Self::Query(_) => None,
        }
    }
}

/// The sets of attributes to try for these routes and rules, including the empty one.
fn attribute_sets(routes: &[&Conditions], rules: &[&Rule]) -> BTreeSet<Vec<Attribute>> {
    let mut all = BTreeSet::from([Vec::new()]);
    for route in routes {
        all.extend(variations(&choices(route, false)));
    }
    for rule in rules {
        let mut choices = Vec::from_iter(rule.request.iter().flat_map(|it| choices(it, true)));
        if let Some(names) = &rule.identities {
            choices.push(
                names
                    .iter()
                    .map(|it| Attribute::Identity(it.to_string()))
                    .collect(),
            );
        }
        for claim in &rule.claims {
            let values = claim.values.iter();
            choices.push(
                values
                    .map(|it| Attribute::Claim(claim.name.to_string(), it.to_string()))
                    .collect(),
            );
        }
        all.extend(variations(&choices));
    }
    all
}

/// The heads to try for these routes and rules, with the fewest attributes first. `None` at the
/// limit of work.
pub(super) fn heads(
    routes: &[&Conditions],
    rules: &[&Rule],
    host: &str,
    scheme: &str,
    findings: &mut Findings,
) -> Option<Vec<Head>> {
    let of_rules = rules.iter().filter_map(|it| it.request.as_ref());
    let conditions = Vec::from_iter(routes.iter().copied().chain(of_rules));
    let regexes: usize = conditions.iter().copied().map(regex_count).sum();
    findings.spend(conditions.len() + regexes)?;
    let (mut all, mut seen) = (Vec::new(), BTreeSet::new());
    for attributes in attribute_sets(routes, rules) {
        findings.spend(1)?;
        let head = Head::new(attributes, host, scheme);
        // Only expressions yield many examples that every condition treats alike.
        if regexes > 0 {
            findings.spend((conditions.len() + regexes) / CONDITIONS_PER_STEP)?;
            if !seen.insert(head.class(&conditions)) {
                continue;
            }
        }
        all.push(head);
    }
    if all.len() <= PAIRED_MAX {
        // The first head has no attributes.
        let single = Vec::from_iter(all.iter().skip(1).map(|it| it.attributes.clone()));
        for (index, one) in single.iter().enumerate() {
            let pairs = single[..index]
                .iter()
                .map(|it| [it.as_slice(), one.as_slice()].concat());
            all.extend(pairs.map(|it| Head::new(it, host, scheme)));
        }
    }
    all.sort_by_key(|it| it.attributes.len());
    Some(all)
}

/// The number of expressions besides that of the path.
pub(super) fn regex_count(conditions: &Conditions) -> usize {
    let of_headers = conditions.headers.iter().map(|it| &it.value);
    let values = of_headers.chain(conditions.query.iter().map(|it| &it.value));
    let of_parts: usize = conditions.parts.iter().map(|it| it.regexes.len()).sum();
    of_parts
        + values
            .filter(|it| matches!(it, ValueCondition::Regex(_)))
            .count()
}

fn choices(conditions: &Conditions, is_rule: bool) -> Vec<Vec<Attribute>> {
    let Conditions {
        path: _,
        methods: _,
        headers,
        query,
        grpc,
        client_ips: _,
        parts,
    } = conditions;
    let mut all: Vec<Vec<Attribute>> = Vec::new();
    for header in headers {
        let is_named = is_rule && !header.value.matches(OTHER);
        let name = || header.name.to_string();
        let mut choice = Vec::new();
        if header.invert {
            // Another name stands for an absent header.
            let name = if header.matches(None) {
                OTHER.to_owned()
            } else {
                name()
            };
            choice.push(Attribute::Header(name, OTHER.to_owned()));
        }
        choice.extend(
            values(&header.value)
                .into_iter()
                .map(|value| match is_named {
                    true => Attribute::Credential(name(), value),
                    false => Attribute::Header(name(), value),
                }),
        );
        all.push(choice);
    }
    for parameter in query {
        let values = values(&parameter.value);
        all.push(
            values
                .iter()
                .map(|it| Attribute::Query(encoded(&parameter.name, it)))
                .collect(),
        );
    }
    all.extend(parts.iter().map(part_choice).filter(|it| !it.is_empty()));
    if *grpc {
        let header = |value: &str| Attribute::Header("content-type".into(), value.into());
        all.push(vec![
            header("application/grpc"),
            header("application/grpc-web"),
        ]);
    }
    all
}

fn part_choice(part: &PartSpec) -> Vec<Attribute> {
    let name = part.name.as_str();
    if part.repeated {
        return vec![Attribute::Repeated(name.to_owned())];
    }
    if matches!(name, ":method" | ":path") {
        return Vec::new();
    }
    let attribute = |value: String| match name {
        ":host" => Attribute::Header("host".to_owned(), value),
        ":query" => Attribute::Query(value),
        ":target" => Attribute::Query(value.split_once('?').map_or("", |it| it.1).to_owned()),
        _ => match name.strip_prefix('?') {
            Some(name) => Attribute::Query(format!("{name}={value}")),
            None => Attribute::Header(name.to_owned(), value),
        },
    };
    // A denial of requests without the part would otherwise hide every later route.
    let present = has_match(part, "").then(|| OTHER.to_owned());
    let values = part.regexes.iter().flat_map(texts).chain(present);
    values.map(attribute).collect()
}

fn has_match(part: &PartSpec, value: &str) -> bool {
    part.regexes.iter().any(|it| it.matches(value))
}

/// Like [`methods`], with one more for each way in which `:method` parts divide the others.
pub(super) fn request_methods(
    conditions: &[&Conditions],
    findings: &mut Findings,
) -> Option<Vec<String>> {
    let listed = BTreeSet::from_iter(conditions.iter().flat_map(|it| &it.methods).map(|it| &**it));
    let parts = conditions.iter().flat_map(|it| &it.parts);
    let parts = Vec::from_iter(parts.filter(|it| it.name == ":method"));
    let regexes = Vec::from_iter(parts.iter().flat_map(|it| &it.regexes));
    let common = COMMON_METHODS
        .into_iter()
        .chain(["OTHER"])
        .map(String::from);
    let mut all = Vec::from_iter(listed.iter().copied().map(String::from));
    let mut seen = BTreeSet::new();
    for method in common.chain(regexes.iter().copied().flat_map(texts)) {
        findings.spend(1 + regexes.len() / CONDITIONS_PER_STEP)?;
        let class = Vec::from_iter(parts.iter().map(|it| has_match(it, &method)));
        if !method.is_empty() && !listed.contains(method.as_str()) && seen.insert(class) {
            all.push(method);
        }
    }
    Some(all)
}

/// The listed methods, and one that is not listed.
pub(super) fn methods<'a>(listed: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    let mut all = BTreeSet::from_iter(listed);
    let other = COMMON_METHODS.into_iter().find(|it| !all.contains(it));
    all.insert(other.unwrap_or("OTHER"));
    all
}

/// Attributes in the form that conditions read.
pub(super) struct Head {
    pub(super) attributes: Vec<Attribute>,
    headers: TextHeaders,
    query: String,
}

impl Head {
    fn new(attributes: Vec<Attribute>, host: &str, scheme: &str) -> Self {
        let (mut headers, mut query) = (BTreeMap::new(), Vec::new());
        let mut repeated = Vec::new();
        for attribute in &attributes {
            match attribute {
                Attribute::Header(name, value) | Attribute::Credential(name, value) => {
                    headers.insert(name.as_str(), value.as_str());
                }
                Attribute::Repeated(name) => {
                    headers.entry(name.as_str()).or_insert(OTHER);
                    repeated.push((name.as_str(), OTHER));
                }
                Attribute::Query(pair) if pair.is_empty() => {}
                Attribute::Query(pair) => query.push(pair.as_str()),
                Attribute::Identity(_) | Attribute::Claim(..) => {}
            }
        }
        let host = headers.get("host").copied().unwrap_or(host);
        let headers = TextHeaders::from_iter(headers.into_iter().chain(repeated))
            .with_implicit_headers(host, scheme, true);
        let query = query.join("&");
        Self {
            attributes,
            headers,
            query,
        }
    }

    /// Equal for heads that the conditions treat alike, with any path and method.
    fn class(&self, conditions: &[&Conditions]) -> (Vec<bool>, Vec<Attribute>) {
        let example = Example {
            method: "GET",
            path: "/",
            head: self,
            client: Client::ANYONE,
        };
        let (view, mut results) = (example.view(), vec![example.is_plaintext()]);
        let (mut reads_target, mut reads_type) = (false, false);
        for condition in conditions {
            for header in &condition.headers {
                results.push(header.matches(self.headers.value(&header.name).as_deref()));
            }
            results.extend(condition.query.iter().map(|it| it.matches(&self.query)));
            results.extend(condition.parts.iter().map(|it| it.matches(&view)));
            reads_target |= condition.parts.iter().any(|it| it.name == ":target");
            reads_type |= condition.grpc;
        }
        let verbatim = self.attributes.iter().filter(|it| match it {
            Attribute::Header(name, _) | Attribute::Repeated(name) => {
                reads_type && name == "content-type"
            }
            Attribute::Query(pair) => reads_target && !pair.is_empty(),
            Attribute::Credential(..) | Attribute::Identity(_) | Attribute::Claim(..) => true,
        });
        (results, verbatim.cloned().collect())
    }
}

/// One request, or one connection.
#[derive(Clone, Copy)]
pub(super) struct Example<'a> {
    pub(super) method: &'a str,
    pub(super) path: &'a str,
    pub(super) head: &'a Head,
    pub(super) client: Client,
}

impl Example<'_> {
    /// For the routes of a virtual host that is already selected.
    pub(super) fn view(&self) -> RequestView<'_> {
        RequestView {
            host: "",
            path: self.path,
            query: &self.head.query,
            method: self.method,
            headers: &self.head.headers,
            client: Some(self.client.address),
        }
    }

    /// What distinguishes the caller; empty if it could be any client.
    pub(super) fn caller(&self) -> BTreeSet<String> {
        let range = self.client.range.map(|it| format!("an address in {it}"));
        self.head
            .attributes
            .iter()
            .filter_map(Attribute::caller)
            .chain(range)
            .collect()
    }

    pub(super) fn is_plaintext(&self) -> bool {
        self.head.headers.value("x-forwarded-proto").as_deref() != Some("https")
    }

    pub(super) fn has_credentials(&self) -> bool {
        let mut all = self.head.attributes.iter();
        all.any(|it| matches!(it, Attribute::Claim(..) | Attribute::Credential(..)))
    }

    /// An example has no real certificate or token, so identities and claims are compared as text.
    pub(super) fn meets(&self, rule: &Rule) -> bool {
        let Rule {
            client_ips,
            identities,
            claims,
            request,
            unless,
        } = rule;
        let own = || self.head.attributes.iter();
        let has_identity = |pattern: &IdentityPattern| {
            own().any(|it| matches!(it, Attribute::Identity(name) if covers(pattern, name)))
        };
        let has_claim = |name: &str, value: &str| {
            own().any(|it| matches!(it, Attribute::Claim(a, b) if a == name && b == value))
        };
        client_ips
            .as_ref()
            .is_none_or(|it| it.contains(self.client.address))
            && request
                .as_ref()
                .is_none_or(|it| it.check(&self.view()).is_ok())
            && identities
                .as_ref()
                .is_none_or(|it| it.iter().any(has_identity))
            && claims
                .iter()
                .all(|claim| claim.values.iter().any(|it| has_claim(&claim.name, it)))
            && unless.as_ref().is_none_or(|it| !self.meets(it))
    }
}

fn covers(pattern: &IdentityPattern, name: &str) -> bool {
    match pattern {
        IdentityPattern::Any => true,
        IdentityPattern::UriPrefix(prefix) => name.starts_with(&**prefix),
        IdentityPattern::DnsSuffix(suffix) => name.ends_with(&**suffix),
        IdentityPattern::Uri(text)
        | IdentityPattern::Dns(text)
        | IdentityPattern::Subject(text) => **text == *name,
    }
}
