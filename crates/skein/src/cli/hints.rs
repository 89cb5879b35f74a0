//! What to suggest for a command that does not exist.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue};
use cli_config::Kind;

/// Commands and arguments that other tools have, separated by commas, and the hint for them.
pub(super) const GUESSES: &[(&str, &str)] = &[
    (
        "ls,list",
        "use 'skein kv list' for keys, or 'skein config list' for config",
    ),
    (
        "delete,rm",
        "use 'skein del' for a key, or 'skein config delete' for config",
    ),
    (
        "create,replace,patch,reload,config apply,config create,config write,config set",
        "use 'skein apply' to create or change config",
    ),
    (
        "describe,config describe,config read",
        "use 'skein config get' for a resource, or 'skein services' for the instances of a service",
    ),
    (
        "revert,undo,reset,config revert,config undo,rollout undo,rollout revert,rollout rollback",
        "use 'skein config rollback' to restore a version, or 'skein rollout abort' to undo the \
         active roll-out",
    ),
    (
        "log,config log,rollout history",
        "use 'skein config history' for the versions of the config, or 'skein events' for what \
         happened",
    ),
    ("rollout restart", "did you mean 'skein restart'?"),
    (
        "drain,cordon,maint,node drain",
        "check with 'skein doctor --can-stop NODE', and then stop the node, which drains its \
         connections",
    ),
    (
        "force-leave,node remove,node rm",
        "did you mean 'skein member remove'?",
    ),
    (
        "catalog",
        "use 'skein services' for the services, or 'skein status' for the nodes",
    ),
    (
        "operator",
        "use 'skein members' to list the servers, or 'skein member' to change them",
    ),
    (
        "intention",
        "use 'skein authz check' to test a call, or 'skein config list Authorization' for the \
         policy",
    ),
    (
        "config use-context,config get-contexts,config current-context",
        "use 'skein context list' for your logins, or 'skein context use' to select one",
    ),
    (
        "config history --limit <N>",
        "here -n is the number of versions; select a namespace with --namespace",
    ),
    (
        "set",
        "use 'skein put' for a key, or 'skein apply' for config",
    ),
    (
        "lease",
        "use 'skein put --ttl' for a key that expires, or 'skein lock' for a lock",
    ),
    (
        "cluster,cluster-info,info,nodes,node list,node ls,node status",
        "use 'skein status' for the nodes, or 'skein config list Cluster' for backends",
    ),
    (
        "routes",
        "use 'skein config list VirtualHost' for routes, or 'skein explain URL' to test one",
    ),
    ("health", "use 'skein status' or 'skein doctor'"),
    (
        "logs",
        "use 'skein events' or 'skein errors'; a node logs to standard error",
    ),
    ("backup", "did you mean 'skein snapshot save'?"),
    ("dashboard", "did you mean 'skein ui'?"),
    ("whoami", "did you mean 'skein context list'?"),
    ("kv ls", "did you mean 'skein kv list'?"),
    ("kv rm", "did you mean 'skein kv delete'?"),
    ("kv set", "did you mean 'skein kv put'?"),
];

/// Prefers a command with the same meaning to one with a similar spelling, and never suggests a
/// hidden one.
pub(super) fn suggest_commands(
    mut error: clap::Error,
    root: &Command,
    arguments: &[OsString],
) -> clap::Error {
    let unknown = error.get(ContextKind::InvalidSubcommand);
    let Some(ContextValue::String(name)) = unknown.or_else(|| error.get(ContextKind::InvalidArg))
    else {
        return error;
    };
    let (mut parent, mut path) = (root, Vec::new());
    for word in arguments.iter().skip(1) {
        let Some(command) = parent.find_subcommand(word) else {
            break;
        };
        parent = command;
        path.push(command.get_name());
    }
    let resource = (path == ["get"])
        .then(|| resource(arguments, name))
        .flatten();
    path.push(name);
    let path = path.join(" ");
    let hint = resource
        .or_else(|| guessed(&path))
        .or_else(|| nested(root, &path));
    let similar = error.remove(ContextKind::SuggestedSubcommand);
    if let Some(hint) = hint {
        let tips = ContextValue::StyledStrs(vec![hint.into()]);
        error.insert(ContextKind::Suggested, tips);
    } else if let Some(ContextValue::Strings(mut names)) = similar {
        names.retain(|name| {
            !parent
                .find_subcommand(name)
                .is_some_and(Command::is_hide_set)
        });
        if !names.is_empty() {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(names),
            );
        }
    }
    error
}

fn guessed(path: &str) -> Option<String> {
    let mut guesses = GUESSES.iter();
    let (_, hint) = guesses.find(|(paths, _)| paths.split(',').any(|it| it == path))?;
    Some((*hint).to_owned())
}

/// Points from `skein get Cluster app` to `skein config get`. `name` is the unexpected argument.
fn resource(arguments: &[OsString], name: &str) -> Option<String> {
    let mut preceding = arguments.windows(2).filter(|pair| pair[1] == name);
    let kind: Kind = preceding.find_map(|pair| pair[0].to_str()?.parse().ok())?;
    (!name.starts_with('-')).then(|| format!("did you mean 'skein config get {kind} {name}'?"))
}

/// Points from `skein rollback` to `skein config rollback`.
fn nested(root: &Command, name: &str) -> Option<String> {
    let offers = |parent: &&Command| {
        let mut visible = parent.get_subcommands().filter(|it| !it.is_hide_set());
        parent.get_name() != "help" && visible.any(|it| it.get_name() == name)
    };
    let commands: Vec<_> = root
        .get_subcommands()
        .filter(offers)
        .map(|parent| format!("'skein {} {name}'", parent.get_name()))
        .collect();
    (!commands.is_empty()).then(|| format!("did you mean {}?", commands.join(" or ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn getting_a_resource_as_a_key_leads_to_config_get() {
        let error = |line: &str| {
            let words = Vec::from_iter(line.split(' ').map(OsString::from));
            crate::cli::parse(&words).unwrap_err().to_string()
        };
        for line in ["skein get Cluster app", "skein get -o json cluster app"] {
            assert!(error(line).contains("'skein config get Cluster app'"));
        }
        for line in ["skein get greeting app", "skein get Cluster --typo"] {
            assert!(!error(line).contains("config get"), "{line}");
        }
    }
}
