//! Tests of the complete command tree.

use std::collections::BTreeSet;

use clap::ValueEnum;
use clap_complete::Shell;

use super::usage::{first_paragraph, requested_format};
use super::*;

const CLI_PAGE: &str = include_str!("../../../../docs/reference/cli.md");

fn parse(arguments: &[&str]) -> Command {
    let line = ["skein"].iter().chain(arguments);
    Cli::try_parse_from(line).unwrap().command
}

/// Returns every command below `command`, with its path such as `skein member add`.
fn descendants(command: &clap::Command, path: &str) -> Vec<(String, clap::Command)> {
    let with_children = |child: &clap::Command| {
        let path = format!("{path} {}", child.get_name());
        let mut all = descendants(child, &path);
        all.push((path, child.clone()));
        all
    };
    command.get_subcommands().flat_map(with_children).collect()
}

/// Returns the code spans in the first column of the tables on `page`.
fn first_column(page: &str) -> BTreeSet<&str> {
    let cells = page
        .lines()
        .filter_map(|row| row.strip_prefix("| ")?.split(" | ").next());
    cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .collect()
}

#[test]
fn the_command_line_is_consistent() {
    tree().debug_assert();
}

#[test]
fn every_command_has_an_example() {
    fn check(command: &clap::Command, path: &str) {
        let path = format!("{path} {}", command.get_name());
        if command.has_subcommands() {
            for command in command.get_subcommands() {
                check(command, &path);
            }
        } else {
            let help = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(
                help.contains("Example") && help.contains(path.trim()),
                "{path}"
            );
        }
    }
    for command in tree().get_subcommands() {
        check(command, "skein");
    }
}

#[test]
fn the_format_of_usage_errors_is_found_in_every_spelling() {
    let format =
        |line: &str| requested_format(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
    for json in [
        "skein get -o json",
        "skein get -ojson",
        "skein get -o JSON",
        "skein --output=json",
        "skein --output json",
    ] {
        assert_eq!(format(json), Format::Json, "{json}");
    }
    for text in ["skein get", "skein get -o text", "skein put k -- -o json"] {
        assert_eq!(format(text), Format::Text, "{text}");
    }
}

#[test]
fn a_usage_error_omits_the_usage_text() {
    let error = Cli::try_parse_from(["skein", "get", "a", "--limit", "0"]).unwrap_err();
    assert_eq!(error.exit_code(), 2);
    let message = first_paragraph(&error);
    assert!(
        message.contains("--limit") && !message.contains("Usage"),
        "{message}"
    );
}

#[test]
fn endpoints_are_a_list() {
    let cli = Cli::try_parse_from(["skein", "status", "--endpoints", "a:1,b:2"]).unwrap();
    let Command::Status(status) = cli.command else {
        panic!("not status")
    };
    assert_eq!(status.options.endpoints, ["a:1", "b:2"]);
}

#[test]
fn every_shell_gets_a_script_with_the_flags() {
    for shell in Shell::value_variants() {
        let mut out = Vec::new();
        let mut output = Output::new(Format::Text, &mut out, std::io::sink());
        let Command::Completions(command) = parse(&["completions", &shell.to_string()]) else {
            panic!("not completions")
        };
        command.run(tree(), &mut output).unwrap();
        drop(output);
        let script = String::from_utf8(out).unwrap();
        assert!(script.contains("keys-only"), "{shell}");
    }
}

#[test]
fn every_visible_command_has_a_page_with_its_flags_and_examples() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("man1");
    let Command::Man(command) = parse(&["man", dir.to_str().unwrap()]) else {
        panic!("not man")
    };
    command.run(tree()).unwrap();
    let page = |name: &str| std::fs::read_to_string(dir.join(name));
    assert!(page("skein.1").unwrap().contains("skein\\-node(1)"));
    assert!(page("skein-node.1").unwrap().contains("\\-\\-data\\-dir"));
    let remove = page("skein-member-remove.1").unwrap();
    assert!(
        remove.contains("\n\\&  skein member remove n3\n"),
        "{remove}"
    );
    assert!(page("skein-help.1").is_err());
}

#[test]
fn every_command_has_its_own_summary() {
    let mut summaries = BTreeSet::new();
    for (path, command) in descendants(&tree(), "skein") {
        let summary = command.get_about().expect(&path).to_string();
        assert_eq!(command.get_long_about(), None, "{path}");
        // `members` is a shorthand for `member list`.
        let is_unique = path == "skein members" || summaries.insert(summary);
        assert!(is_unique, "{path} shows the summary of another command");
    }
}

#[test]
fn the_reference_has_a_valid_example_of_exactly_the_visible_commands() {
    let commands = descendants(&tree(), "skein");
    let visible: BTreeSet<String> = commands
        .iter()
        .filter(|(_, command)| !command.has_subcommands() && !command.is_hide_set())
        .map(|(path, _)| path.clone())
        .collect();
    let mut root = tree();
    let mut examples = first_column(CLI_PAGE);
    examples.retain(|span| span.starts_with("skein "));
    let mut listed = BTreeSet::new();
    for example in examples {
        let matches = root
            .try_get_matches_from_mut(example.split(' '))
            .expect(example);
        let levels = std::iter::successors(Some(("skein", &matches)), |level| level.1.subcommand());
        listed.insert(levels.map(|level| level.0).collect::<Vec<_>>().join(" "));
    }
    assert_eq!(listed, visible, "update docs/reference/cli.md");
}

#[test]
fn every_flag_is_in_the_help_or_the_reference_and_every_variable_in_the_reference() {
    let root = tree();
    let node = root.find_subcommand("node").unwrap();
    for (path, command) in descendants(&root, "skein") {
        if command.is_hide_set() {
            continue;
        }
        let takes_node_flags = ["skein init", "skein join"].contains(&&*path);
        for argument in command.get_arguments() {
            if takes_node_flags
                && node
                    .get_arguments()
                    .any(|it| it.get_id() == argument.get_id())
            {
                continue;
            }
            let is_in_help = !argument.is_hide_set() && argument.get_help().is_some();
            let flag = argument.get_long().filter(|_| !is_in_help);
            let flag = flag.map(|long| format!("--{long}"));
            let variable = argument.get_env().map(|name| name.display().to_string());
            for name in flag.into_iter().chain(variable) {
                assert!(
                    CLI_PAGE.contains(&name),
                    "docs/reference/cli.md lacks {name} of {path}"
                );
            }
        }
    }
}

#[test]
fn the_help_of_the_node_shows_every_alias() {
    let root = tree();
    for flag in root.find_subcommand("node").unwrap().get_arguments() {
        assert_eq!(flag.get_aliases().unwrap_or_default(), [""; 0], "{flag:?}");
    }
}

fn parse_line(line: &str) -> Result<(Command, Option<String>), clap::Error> {
    let words = ["skein"].into_iter().chain(line.split(' '));
    super::parse(&words.map(OsString::from).collect::<Vec<_>>())
}

/// Returns the help or the usage error that `line` prints.
fn message(line: &str) -> String {
    parse_line(line).unwrap_err().to_string()
}

/// Checks that `line` means what `canonical` means without aliases and rewriting.
#[track_caller]
fn assert_means(line: &str, canonical: &str) {
    let expected = parse(&canonical.split(' ').collect::<Vec<_>>());
    let (command, _) = parse_line(line).unwrap();
    assert_eq!(format!("{command:?}"), format!("{expected:?}"));
}

#[test]
fn the_help_lists_every_visible_command_once_under_a_heading() {
    let help = message("--help");
    assert!(help.lines().all(|it| it.chars().count() <= 100), "{help}");
    let (_, list) = help.split_once("Commands:\n  [Set up]\n").expect(&help);
    let rows = list.lines().map_while(|row| row.strip_prefix("  "));
    let rows = rows.filter(|row| row.starts_with(char::is_alphabetic));
    let mut listed: Vec<_> = rows.filter_map(|row| row.split(' ').next()).collect();
    let root = tree();
    let visible = root.get_subcommands().filter(|it| !it.is_hide_set());
    let mut visible: Vec<_> = visible.map(clap::Command::get_name).collect();
    listed.sort_unstable();
    visible.sort_unstable();
    assert_eq!(listed, visible, "update GROUPS");
}

#[test]
fn init_and_join_show_few_node_flags_and_accept_the_others() {
    for command in ["init", "join"] {
        for flag in ["-h", "--help"] {
            let help = message(&format!("{command} {flag}"));
            assert!(help.lines().count() < 70, "{help}");
            assert!(help.contains("--advertise <HOST>"), "{help}");
            assert!(!help.contains("--gossip-key-file"), "{help}");
        }
        let line = format!("{command} --bootstrap-expect 1 --gossip-key-file k --quota 1GiB");
        assert_means(&line, &line);
    }
    assert!(message("node -h").contains("--gossip-key-file <FILE>"));
}

#[test]
fn connection_flags_may_precede_the_command() {
    assert_means("--endpoints a:1 status", "status --endpoints a:1");
    assert_means("--user=a:b -ojson get k", "get k --user a:b -o json");
    assert_means("--password-file f get k", "get k --password-file f");
    assert_means("--context get get get", "get get --context get");
    assert_means("-o json put -- -o json", "put -o json -- -o json");
    assert_means(
        "-o json member --timeout 1s list",
        "member list -o json --timeout 1s",
    );
    assert_means("--data-dir d config unpin", "config unpin --data-dir d");
    assert_eq!(message("--endpoints a:1 --help"), message("--help"));
}

#[test]
fn other_flags_may_not_precede_the_command() {
    for line in [
        "--prefix get k",
        "--keys-only get k",
        "--user a man d",
        "--endpoints",
    ] {
        assert_eq!(parse_line(line).unwrap_err().exit_code(), 2, "{line}");
    }
}

#[test]
fn the_verbs_for_deleting_are_interchangeable() {
    for verb in ["del", "delete", "remove"] {
        assert_eq!(tree().find_subcommand(verb).is_some(), verb == "del");
        assert_means(&format!("user {verb} a"), "user delete a");
        assert_means(
            &format!("-o json member {verb} a"),
            "member remove a -o json",
        );
    }
}

#[test]
fn a_duration_after_wait_is_its_value_unless_the_command_needs_it_as_a_name() {
    assert_means("apply --wait 1m -f a", "apply -f a --wait=1m");
    assert_means("config rollback --wait 1m", "config rollback --wait=1m");
    assert_means("config rollback --wait 7", "config rollback 7 --wait");
    assert_means("plugin remove --wait 1m", "plugin remove 1m --wait");
    assert_means(
        "config delete cluster --wait 1m",
        "config delete cluster 1m --wait",
    );
    assert_means(
        "config delete cluster a --wait 1m",
        "config delete cluster a --wait=1m",
    );
    assert!(message("apply -f a --wait soon").contains("'soon'"));
}

#[test]
fn a_nested_command_without_its_parent_is_pointed_out() {
    for name in ["rollback", "diff", "validate"] {
        let text = message(&format!("--endpoints a:1 {name}"));
        assert!(text.contains(&format!("'skein config {name}'")), "{text}");
        assert!(!text.contains("similar"), "{text}");
    }
    assert!(message("statsu").contains("'status'"));
    assert!(!message("user rollback").contains("skein config"));
}

#[test]
fn a_guessed_command_gets_a_hint_with_real_commands() {
    for (guess, command) in [
        ("ls shop/", "kv list"),
        ("list", "kv list"),
        ("delete k", "del"),
        ("-o text rm k", "del"),
        ("set k v", "put"),
        ("lease grant 5", "put --ttl"),
        ("cluster", "status"),
        ("kv ls", "kv list"),
        ("kv rm k", "kv delete"),
        ("kv set k v", "kv put"),
        ("node list", "status"),
        ("revert", "config rollback"),
        ("rollout undo", "config rollback"),
        ("rollout restart web", "restart"),
        ("drain m2", "doctor --can-stop NODE"),
    ] {
        let text = message(guess);
        assert!(text.contains(&format!("'skein {command}'")), "{text}");
        assert!(!text.contains("similar"), "{text}");
        for rest in text.split("'skein ").skip(1) {
            let (named, _) = rest.split_once('\'').unwrap();
            let help = parse_line(&format!("{} --help", named.replace("--ttl", "--ttl 1s")));
            assert_eq!(help.unwrap_err().exit_code(), 0, "{named}");
        }
    }
}

#[test]
fn every_guess_gets_its_hint_and_every_hint_names_real_commands() {
    for (guesses, hint) in hints::GUESSES {
        for guess in guesses.split(',') {
            let text = message(guess);
            assert!(text.contains(hint), "{guess}: {text}");
        }
        for rest in hint.split("'skein ").skip(1) {
            let (named, _) = rest.split_once('\'').unwrap();
            let help = parse_line(&format!("{} --help", named.replace("--ttl", "--ttl 1s")));
            assert_eq!(help.unwrap_err().exit_code(), 0, "{named}");
        }
    }
}

#[test]
fn n_is_the_namespace_only_where_that_has_an_effect() {
    assert_means("config list -n a", "config list --namespace a");
    assert_means("-n a apply -f b", "apply -f b --namespace a");
    assert_means(
        "run -n a web -- echo -n",
        "run --namespace a web -- echo -n",
    );
    assert_means("config history -n 3", "config history --limit 3");
    assert!(message("config history -n a").contains("--namespace"));
    // A key must not be deleted in the belief that the flag limits that.
    for line in ["del k -n a", "-n a del k"] {
        assert_eq!(parse_line(line).unwrap_err().exit_code(), 2, "{line}");
    }
}

#[test]
fn a_deletion_takes_either_a_name_or_files() {
    for line in ["config delete -f a -f b", "config delete cluster a"] {
        assert_means(line, line);
    }
    for line in [
        "config delete",
        "config delete -f a cluster b",
        "config delete -f a cluster/b",
    ] {
        assert_eq!(parse_line(line).unwrap_err().exit_code(), 2, "{line}");
    }
}

#[test]
fn a_hidden_command_is_never_suggested() {
    assert!(!message("upstrem").contains("upstream"));
}

#[test]
fn the_long_forms_of_key_commands_take_the_flags_of_the_short_ones() {
    let root = tree();
    let kv = root.find_subcommand("kv").unwrap();
    for name in ["get", "put", "del", "watch"] {
        let flags = |parent: &clap::Command| {
            let command = parent.find_subcommand(name).unwrap();
            Vec::from_iter(command.get_arguments().map(|it| it.get_id().clone()))
        };
        assert_eq!(flags(kv), flags(&root), "{name}");
    }
}

#[test]
fn without_arguments_only_the_first_commands_are_listed() {
    let error = super::parse(&["skein".into()]).unwrap_err();
    assert_eq!((error.exit_code(), error.use_stderr()), (2, true));
    let help = error.to_string();
    let rows = help.lines().filter_map(|row| row.strip_prefix("  "));
    let rows = rows.filter(|row| row.starts_with(char::is_alphabetic));
    assert_eq!(rows.count(), 12, "{help}");
    assert!(help.lines().all(|it| it.chars().count() <= 80), "{help}");
    assert!(help.contains("`skein --help` lists all"), "{help}");
}

#[test]
fn the_namespace_flag_is_offered_exactly_where_it_has_an_effect() {
    let mut offered = 0;
    for (path, command) in descendants(&tree(), "skein") {
        let find = |id: &str| command.get_arguments().find(|it| it.get_id() == id);
        if find("namespace").is_some_and(|flag| !flag.is_hide_set()) {
            let entry = namespace::NAMESPACED.iter().find(|entry| entry.0 == path);
            let (_, qualified) = entry.expect(&path);
            assert!(qualified.iter().all(|id| find(id).is_some()), "{path}");
            offered += 1;
        }
    }
    assert_eq!(offered, namespace::NAMESPACED.len());
}

#[test]
fn an_ignored_namespace_causes_a_warning() {
    let warning = |line| parse_line(&format!("{line} --namespace a")).unwrap().1;
    for line in ["put k v", "env", "services", "errors"] {
        assert!(warning(line).is_some(), "{line}");
    }
    for line in [
        "config del cluster a",
        "services a",
        "config diff 1",
        "config diff -f a",
        "config rollback",
        "import istio a",
    ] {
        assert_eq!(warning(line), None, "{line}");
    }
    assert_eq!(parse_line("put k v").unwrap().1, None);
}
