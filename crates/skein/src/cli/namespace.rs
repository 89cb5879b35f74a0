//! Where `--namespace` has an effect. The other commands that connect to a mesh accept it because
//! earlier releases did, but hide it and warn.

use clap::{ArgMatches, Command};

/// The commands that use the flag. If arguments are listed, it only qualifies the names in them.
pub(super) const NAMESPACED: &[(&str, &[&str])] = &[
    ("skein apply", &[]),
    ("skein authz check", &[]),
    ("skein authz suggest", &[]),
    ("skein config delete", &[]),
    ("skein config diff", &[]),
    ("skein config edit", &[]),
    ("skein config export", &[]),
    ("skein config get", &[]),
    ("skein config history", &[]),
    ("skein config list", &[]),
    ("skein config rollback", &[]),
    ("skein config show", &[]),
    ("skein config validate", &[]),
    ("skein endpoints", &["cluster"]),
    ("skein errors", &["cluster", "virtual_host"]),
    ("skein export envoy", &["files"]),
    ("skein forward", &[]),
    ("skein import gateway-api", &[]),
    ("skein import istio", &[]),
    ("skein plugin add", &[]),
    ("skein plugin list", &[]),
    ("skein plugin remove", &[]),
    ("skein register", &[]),
    ("skein render", &[]),
    ("skein restart", &[]),
    ("skein run", &[]),
    ("skein secret create", &[]),
    ("skein services", &["service"]),
];

fn qualified_arguments(path: &str) -> Option<&'static [&'static str]> {
    let entry = NAMESPACED.iter().find(|entry| entry.0 == path);
    entry.map(|entry| entry.1)
}

/// The flag's short form, as in kubectl.
pub(super) const SHORT: char = 'n';

/// Hides the flag wherever it is unused in `command`, which is at `path`, and below it. Where it is
/// used, it gets its short form unless another flag has that.
pub(super) fn offer_where_used(command: Command, path: &str) -> Command {
    let is_taken = (command.get_arguments()).any(|flag| flag.get_short() == Some(SHORT));
    let command = command.mut_args(|flag| match flag.get_id().as_str() {
        "namespace" if qualified_arguments(path).is_none() => flag.hide(true),
        "namespace" if !is_taken => flag.short(SHORT),
        _ => flag,
    });
    command.mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        offer_where_used(child, &path)
    })
}

/// Returns a warning if the command line has the flag and the command ignores it.
pub(super) fn warning(mut matches: &ArgMatches) -> Option<String> {
    let mut path = "skein".to_owned();
    while let Some((name, inner)) = matches.subcommand() {
        path = format!("{path} {name}");
        matches = inner;
    }
    let is_given = |name: &str| matches.ids().any(|id| id == name);
    if !is_given("namespace") {
        return None;
    }
    let condition = match qualified_arguments(&path) {
        None => "",
        Some(names) if names.is_empty() || names.iter().any(|name| is_given(name)) => return None,
        Some(["files"]) => " without --file",
        Some(_) => " without the name of a resource",
    };
    Some(format!("warning: `{path}` ignores --namespace{condition}"))
}
