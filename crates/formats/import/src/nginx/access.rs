//! `allow` and `deny`, of which the first that matches decides.

use std::net::IpAddr;
use std::rc::Rc;

use proxy_config::{Network, NetworkSet};
use serde_json::{Value, json};

use super::syntax::{ACCESS, Scope};

/// Each run of `deny` repeats the `allow` rules before it.
const RUNS_MAX: usize = 64;

/// nginx ignores the host bits of a range, which Skein rejects.
pub(super) fn network(text: &str) -> Result<Network, String> {
    let masked = text.split_once('/').and_then(|(address, length)| {
        let length: u32 = length.parse().ok()?;
        let address = match address.parse().ok()? {
            IpAddr::V4(it) => IpAddr::V4((it.to_bits() & !u32::MAX.unbounded_shr(length)).into()),
            IpAddr::V6(it) => IpAddr::V6((it.to_bits() & !u128::MAX.unbounded_shr(length)).into()),
        };
        Some(format!("{address}/{length}"))
    });
    masked
        .as_deref()
        .unwrap_or(text)
        .parse()
        .map_err(|_| format!("{text} is not an address or a range"))
}

pub(super) fn clients<'a>(
    ranges: impl IntoIterator<Item = &'a str>,
) -> Result<Rc<NetworkSet>, String> {
    let ranges: Result<Vec<_>, _> = ranges.into_iter().map(network).collect();
    Ok(NetworkSet::new(&ranges?).into())
}

pub(super) fn deny_all() -> Value {
    json!({"authorize": {"allow": []}})
}

/// The `authorize` filter; `None` if every client is allowed.
pub(super) fn filter(scope: &Scope<'_>) -> Result<Option<Value>, String> {
    let mut rules = scope.all(ACCESS);
    rules.retain(|it| it.arg(0) != "unix:");
    let end = rules
        .iter()
        .position(|it| it.arg(0) == "all")
        .unwrap_or(rules.len());
    let denies_rest = rules.get(end).is_some_and(|it| it.name == "deny");
    let (mut allowed, mut denials) = (Vec::new(), Vec::new());
    let rule =
        |networks: &[String]| (!networks.is_empty()).then(|| json!({"client_ips": networks}));
    for run in rules[..end].chunk_by(|one, next| one.name == next.name) {
        let networks = run
            .iter()
            .map(|it| network(it.arg(0)).map(|it| it.to_string()));
        let mut networks = networks.collect::<Result<Vec<_>, _>>()?;
        if run[0].name == "allow" {
            networks.append(&mut allowed);
        }
        networks.sort();
        networks.dedup();
        match &*run[0].name {
            "allow" => allowed = networks,
            _ if denials.len() == RUNS_MAX => {
                return Err(format!(
                    "`allow` and `deny` alternate more than {RUNS_MAX} times"
                ));
            }
            _ => denials.push(json!({"client_ips": networks, "unless": rule(&allowed)})),
        }
    }
    Ok(match (denies_rest, denials.is_empty()) {
        (false, true) => None,
        (true, _) if allowed.is_empty() => Some(deny_all()),
        (_, is_empty) => Some(
            json!({"authorize": {"allow": denies_rest.then(|| [rule(&allowed)]), "deny": (!is_empty).then_some(denials)}}),
        ),
    })
}
