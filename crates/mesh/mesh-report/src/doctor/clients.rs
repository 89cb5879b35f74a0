//! The check for clients that take too much of a server. It is listed only with a problem.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::check::{Check, name_nodes};
use super::facts::{Facts, NodeRole};
use crate::problem::Code;
use crate::report::SharedResource;
use crate::view::Outcome;

/// The most clients that a message names, and the most addresses of each.
const NAMED_MAX: usize = 3;

/// Fewer failed logins on one server are a person who has mistyped a password.
const FAILED_LOGINS_MIN: u64 = 20;

/// The problem for one resource. Its subject is a label of a metric, so only its message names
/// the clients.
struct Rule {
    resource: SharedResource,
    subject: &'static str,
    cause: &'static str,
    remedy: &'static str,
}

const RULES: [Rule; 4] = [
    Rule {
        resource: SharedResource::Connections,
        subject: "connections",
        cause: "the client port is at its connection limit, and refuses the client that holds the most",
        remedy: "make that client open fewer connections, or raise LimitNOFILE (`ulimit -Hn`); the \
                 limit also depends on the server's memory",
    },
    Rule {
        resource: SharedResource::Memory,
        subject: "memory",
        cause: "the memory for requests and responses is short, so the server delays, refuses or \
                disconnects the client that holds it",
        remedy: "make that client read less at once, or read faster; or give the server more memory",
    },
    Rule {
        resource: SharedResource::Logins,
        subject: "logins",
        cause: "logins keep failing, or fill the queue of password checks",
        remedy: "give that client its current password, or stop it",
    },
    Rule {
        resource: SharedResource::Quota,
        subject: "quota",
        cause: "the store is full and refuses writes; it was filled by",
        remedy: "find the largest prefixes on the Store page of `skein ui`, delete keys or raise the \
                 quota, and limit such a prefix with a KeyPolicy",
    },
];

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Client<'a> {
    User(&'a str),
    Address(IpAddr),
}

/// What all servers report about one client.
#[derive(Default)]
struct Usage {
    refusals: u64,
    stored_bytes: u64,
    addresses: BTreeSet<IpAddr>,
}

pub(super) fn check(facts: &Facts) -> Check {
    let mut check = Check::new("clients");
    for rule in &RULES {
        let (mut clients, mut nodes) = (BTreeMap::<_, Usage>::new(), Vec::new());
        for node in facts.live_nodes().filter(|it| it.role != NodeRole::Agent) {
            let reported = node.symptoms.iter().flat_map(|it| &it.greedy_clients);
            for greedy in reported.filter(|it| it.resource == rule.resource) {
                if rule.resource == SharedResource::Logins && greedy.refusals < FAILED_LOGINS_MIN {
                    continue;
                }
                let client = match (&greedy.user, greedy.addresses.first()) {
                    (Some(user), _) => Client::User(user),
                    (None, Some(address)) => Client::Address(*address),
                    (None, None) => continue,
                };
                let usage = clients.entry(client).or_default();
                usage.refusals = usage.refusals.saturating_add(greedy.refusals);
                usage.stored_bytes = usage.stored_bytes.saturating_add(greedy.stored_bytes);
                usage.addresses.extend(&greedy.addresses);
                if greedy.refusals > 0 {
                    nodes.push(node.name.clone());
                }
            }
        }
        nodes.dedup();
        if rule.resource == SharedResource::Quota {
            keep_fillers(&mut clients, facts.store_bytes);
        }
        if !nodes.is_empty() && !clients.is_empty() {
            let (servers, clients) = (name_nodes(&nodes), name_clients(&clients));
            let message = format!("on {servers}, {}: {clients}", rule.cause);
            let found = check.add(
                Code::GreedyClient,
                Outcome::Warning,
                None,
                message,
                rule.remedy,
            );
            found.about(rule.subject).nodes = nodes;
        }
    }
    check
}

/// A full store refuses every client, so refusals show no cause. Keeps the clients with at least half
/// as much data as the largest, unless they have less than a quarter of the store together.
fn keep_fillers(clients: &mut BTreeMap<Client<'_>, Usage>, store_bytes: u64) {
    let largest = clients
        .values()
        .map(|it| it.stored_bytes)
        .max()
        .unwrap_or(0);
    clients.retain(|_, it| it.stored_bytes > largest / 2);
    let total = (clients.values()).fold(0_u64, |sum, it| sum.saturating_add(it.stored_bytes));
    if total < store_bytes / 4 {
        clients.clear();
    }
}

/// Those with the most data or refusals, and the number of the others.
fn name_clients(clients: &BTreeMap<Client<'_>, Usage>) -> String {
    let mut clients = Vec::from_iter(clients);
    clients.sort_by_key(|(_, usage)| Reverse((usage.stored_bytes, usage.refusals)));
    let name = |(client, usage): &(&Client<'_>, &Usage)| {
        let addresses = usage.addresses.iter().take(NAMED_MAX);
        let addresses = Vec::from_iter(addresses.map(IpAddr::to_string)).join(", ");
        match client {
            Client::Address(address) => format!("the client at {address}"),
            Client::User(user) if addresses.is_empty() => format!("user `{}`", user.escape_debug()),
            Client::User(user) => format!("user `{}` ({addresses})", user.escape_debug()),
        }
    };
    name_nodes(&Vec::from_iter(clients.iter().map(name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::examine;
    use crate::doctor::tests::healthy;
    use crate::report::Symptoms;

    fn report(facts: &mut Facts, node: usize, clients: &str) {
        let json = format!(r#"{{"greedy_clients": [{clients}]}}"#);
        facts.nodes[node].symptoms = Some(serde_json::from_str::<Symptoms>(&json).unwrap());
    }

    #[test]
    fn one_problem_names_the_clients_of_all_servers_as_text() {
        let mut facts = healthy();
        report(
            &mut facts,
            0,
            r#"{"resource": "logins", "addresses": ["10.0.0.9"], "refusals": 30},
               {"resource": "logins", "user": "a\n\u001b", "addresses": ["10.0.0.1"], "refusals": 20}"#,
        );
        report(
            &mut facts,
            1,
            r#"{"resource": "logins", "user": "a\n\u001b", "addresses": ["::1"], "refusals": 20}"#,
        );
        let problems = examine(&facts).problems;
        let [problem] = &problems[..] else {
            panic!("{problems:?}");
        };
        assert_eq!(
            (&*problem.code, &*problem.subject),
            ("greedy-client", "logins")
        );
        assert_eq!(problem.nodes, ["n1", "n2"]);
        let clients = r": user `a\n\u{1b}` (10.0.0.1, ::1), the client at 10.0.0.9";
        assert!(problem.message.ends_with(clients), "{}", problem.message);
    }

    #[test]
    fn a_full_store_is_blamed_on_the_client_with_the_data_and_only_while_it_refuses_writes() {
        let client = |user: &str, stored_bytes: u64, refusals: u64| {
            format!(
                r#"{{"resource": "quota", "user": "{user}", "stored_bytes": {stored_bytes}, "refusals": {refusals}}}"#
            )
        };
        for (hog_bytes, refusals, is_named) in [(450, 99, true), (450, 0, false), (60, 99, false)] {
            let mut facts = healthy();
            facts.store_bytes = 1_000;
            report(&mut facts, 0, &client("hog", hog_bytes, 0));
            report(&mut facts, 1, &client("hog", hog_bytes, 0));
            report(&mut facts, 2, &client("ann", 50, refusals));
            let problems = examine(&facts).problems;
            assert_eq!(problems.len(), usize::from(is_named), "{problems:?}");
            assert!(
                problems
                    .iter()
                    .all(|it| it.message.ends_with("by: user `hog`"))
            );
        }
    }

    #[test]
    fn a_few_wrong_passwords_are_no_problem() {
        let mut facts = healthy();
        let client = r#"{"resource": "logins", "user": "ann", "refusals": 19}"#;
        report(&mut facts, 0, client);
        assert_eq!(examine(&facts).problems, []);
    }

    #[test]
    fn an_unknown_resource_or_client_is_no_problem() {
        let mut facts = healthy();
        report(
            &mut facts,
            0,
            r#"{"resource": "later", "user": "app"}, {"resource": "quota"}"#,
        );
        assert_eq!(examine(&facts).problems, []);
    }
}
