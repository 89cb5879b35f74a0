//! Withholds what the text of a roll-out reveals about other namespaces.
//!
//! A stage is judged by all traffic, so one team's change can fail because of another team's host.

use proxy_config::{DEFAULT_NAMESPACE, Kind};

const WITHHELD: &str = "a finding in another namespace (an administrator can see it)";
const SEPARATOR: &str = "; ";
/// The words that precede a resource's quoted name. Listeners are shared, so theirs are shown.
const NOUNS: [&str; 3] = ["host", "cluster", "service"];

/// Cuts `text` at the first clause that names a resource in a namespace that is not readable. What
/// follows may be a remedy for that resource.
pub(super) fn redact(text: &str, is_readable: impl Fn(&str) -> bool) -> String {
    let mut clauses: Vec<_> = text.split(SEPARATOR).collect();
    let is_foreign = |clause: &&str| !namespaces(clause).all(&is_readable);
    if let Some(first) = clauses.iter().position(is_foreign) {
        clauses.truncate(first);
        clauses.push(WITHHELD);
    }
    clauses.join(SEPARATOR)
}

fn namespaces(clause: &str) -> impl Iterator<Item = &str> {
    let words = || clause.split([' ', '(']);
    let previous = std::iter::once("").chain(words());
    previous.zip(words()).filter_map(|(previous, word)| {
        let bare = word.trim_start_matches('`');
        let name = match bare.split_once('/') {
            _ if bare != word && NOUNS.contains(&previous) => bare,
            Some((kind, name)) if kind.parse::<Kind>().is_ok() => name,
            _ => return None,
        };
        Some(name.split_once('/').map_or(DEFAULT_NAMESPACE, |it| it.0))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clauses_about_other_namespaces_are_withheld() {
        let for_shop = |text: &str| redact(text, |namespace| namespace == "shop");
        for own in [
            "",
            "9 of 10 requests to route `cart` of host `shop/web` failed on n2",
            "listener `web` lost its traffic; run `skein rollout resume`",
            "n2 refused `Cluster/shop/db`",
        ] {
            assert_eq!(for_shop(own), own);
        }
        for other in [
            "requests to route `pay` of host `bank/web` failed",
            "endpoint 10.0.0.1:80 of cluster `db` refuses connections",
            "calls to service `shop/cart` from service `bank/api` failed",
            "n2 refused it (Secret/bank/tls: expired; renew bank.test)",
        ] {
            let shown = for_shop(&format!("20 requests; {other}"));
            assert_eq!(shown, format!("20 requests; {WITHHELD}"));
        }
    }
}
