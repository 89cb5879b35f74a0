//! The entries of `map` and `geo`, grouped so that a list needs one test for each of its values.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use proxy_config::{Network, NetworkSet};

use super::access::network;
use super::pattern::{Regex, escape};
use super::syntax::Directive;

/// Entries with the same value. The first group that matches decides.
pub(super) struct Group<'a> {
    pub(super) keys: Keys,
    pub(super) value: &'a str,
}

pub(super) enum Keys {
    Clients(Rc<NetworkSet>),
    Names(Rc<[Rc<Regex>]>),
    /// With whether one may match the empty value, for which nginx tries none.
    Regexes(Rc<[Rc<Regex>]>, bool),
}

pub(super) fn groups(table: &Directive) -> Result<Vec<Group<'_>>, String> {
    let mut entries = Vec::from_iter(table.children().iter().filter(|it| it.name != "default"));
    if table.name == "geo" {
        return match table.args.len() == 1 || table.arg(0) == "$remote_addr" {
            true => by_address(&entries),
            false => Err("`geo` is converted only for the client's address".to_owned()),
        };
    }
    entries.retain(|it| !it.args.is_empty());
    if table.arg(0) == "$remote_addr" && entries.iter().all(|it| !it.name.contains(['~', '*'])) {
        entries.retain(|it| is_address(&it.name.to_ascii_lowercase()));
        return by_address(&entries);
    }
    by_text(entries, table.get("hostnames").is_some())
}

/// Whether `$remote_addr` can be this text. It is never a range.
pub(super) fn is_address(text: &str) -> bool {
    text.parse::<IpAddr>()
        .is_ok_and(|it| it.to_canonical().to_string() == text)
}

/// The narrowest range wins, so ranges come before those that contain them.
fn by_address<'a>(entries: &[&'a Directive]) -> Result<Vec<Group<'a>>, String> {
    let mut ranges = BTreeMap::new();
    for &entry in entries {
        let range = network(&entry.name)?;
        ranges.insert(
            (range.first_address(), range.prefix_len()),
            (range, entry.arg(0)),
        );
    }
    let (mut around, mut layers) = (Vec::<Network>::new(), BTreeMap::<_, Vec<Network>>::new());
    for (range, value) in ranges.into_values() {
        around.retain(|it| it.contains(range.first_address()));
        layers
            .entry((Reverse(around.len()), value))
            .or_default()
            .push(range);
        around.push(range);
    }
    let groups = layers.into_iter().map(|((_, value), ranges)| Group {
        keys: Keys::Clients(NetworkSet::new(&ranges).into()),
        value,
    });
    Ok(groups.collect())
}

fn by_text(mut entries: Vec<&Directive>, has_hosts: bool) -> Result<Vec<Group<'_>>, String> {
    // Names of one kind with as many labels exclude each other, so their order is free.
    entries.sort_by_key(|&it| {
        let labels = Reverse(it.name.matches('.').count());
        match &it.name {
            key if key.starts_with('~') => (3, Reverse(0), ""),
            key if has_hosts && key.ends_with('*') => (2, labels, it.arg(0)),
            key if has_hosts && key.starts_with(['*', '.']) => (1, labels, it.arg(0)),
            _ => (0, Reverse(0), it.arg(0)),
        }
    });
    let is_regex = |it: &Directive| it.name.starts_with('~');
    let captures = |it: &Directive| {
        is_regex(it) && it.name.contains('(') && (it.arg(0).contains('$') || it.name.contains('<'))
    };
    let mut groups = Vec::new();
    for run in entries.chunk_by(|one, next| {
        one.arg(0) == next.arg(0)
            && is_regex(one) == is_regex(next)
            && !captures(one)
            && !captures(next)
    }) {
        let regexes = run
            .iter()
            .map(|it| key_regex(&it.name, has_hosts).map(Rc::new));
        let regexes = regexes.collect::<Result<Rc<[_]>, String>>()?;
        let matches_empty = regexes.iter().any(|it| it.matches("") != Ok(false));
        let keys = match is_regex(run[0]) {
            true => Keys::Regexes(regexes, matches_empty),
            false => Keys::Names(regexes),
        };
        groups.push(Group {
            keys,
            value: run[0].arg(0),
        });
    }
    Ok(groups)
}

fn key_regex(key: &str, has_hosts: bool) -> Result<Regex, String> {
    let name = key.strip_prefix('\\').unwrap_or(key);
    match key.strip_prefix('~') {
        Some(source) => Regex::search(source.trim_start_matches('*'), source.starts_with('*')),
        None if has_hosts => Regex::search(&host_source(name), true),
        None => Regex::search(
            &format!("^{}$", escape(name)),
            name.contains(char::is_alphabetic),
        ),
    }
}

/// The expression for a host name that may have a wildcard.
pub(super) fn host_source(name: &str) -> String {
    match name.strip_prefix('.') {
        Some(bare) => format!(r"^(?:.+\.)?{}\.?$", escape(bare)),
        None => format!(r"^{}\.?$", escape(name).replace(r"\*", ".+")),
    }
}
