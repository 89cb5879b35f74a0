//! Tests of the complete command tree.

use std::collections::BTreeSet;

use clap::ValueEnum;
use clap_complete::Shell;

use super::*;

const CLI_PAGE: &str = include_str!("../../../../docs/reference/cli.md");
const NODE_FLAGS_PAGE: &str = include_str!("../../../../docs/reference/node-flags.md");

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
    Cli::command().debug_assert();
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
    for command in Cli::command().get_subcommands() {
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
        command.run(Cli::command(), &mut output).unwrap();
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
    command.run(Cli::command()).unwrap();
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
    for (path, command) in descendants(&Cli::command(), "skein") {
        let summary = command.get_about().expect(&path).to_string();
        assert_eq!(command.get_long_about(), None, "{path}");
        // `members` is a shorthand for `member list`.
        let is_unique = path == "skein members" || summaries.insert(summary);
        assert!(is_unique, "{path} shows the summary of another command");
    }
}

#[test]
fn the_reference_lists_exactly_the_visible_commands() {
    let commands = descendants(&Cli::command(), "skein");
    let visible: BTreeSet<&str> = commands
        .iter()
        .filter(|(_, command)| !command.has_subcommands() && !command.is_hide_set())
        .map(|(path, _)| path.as_str())
        .collect();
    let mut listed = first_column(CLI_PAGE);
    listed.retain(|span| span.starts_with("skein "));
    assert_eq!(listed, visible, "update docs/reference/cli.md");
}

#[test]
fn the_reference_mentions_every_flag_and_environment_variable() {
    let root = Cli::command();
    let node = root.find_subcommand("node").unwrap();
    for (path, command) in descendants(&root, "skein") {
        if command.is_hide_set() {
            continue;
        }
        let takes_node_flags = ["skein node", "skein init", "skein join"].contains(&&*path);
        for argument in command.get_arguments() {
            if takes_node_flags
                && node
                    .get_arguments()
                    .any(|it| it.get_id() == argument.get_id())
            {
                continue;
            }
            let flag = argument.get_long().map(|long| format!("--{long}"));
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
fn the_node_reference_lists_exactly_the_flags_of_the_node() {
    let root = Cli::command();
    let node = root.find_subcommand("node").unwrap();
    let flags: BTreeSet<&str> = node
        .get_arguments()
        .filter_map(clap::Arg::get_long)
        .collect();
    let listed = first_column(NODE_FLAGS_PAGE).into_iter();
    let listed: BTreeSet<&str> = listed.filter_map(|span| span.strip_prefix("--")).collect();
    assert_eq!(listed, flags, "update docs/reference/node-flags.md");
    for argument in node.get_arguments() {
        assert_eq!(argument.get_env(), None, "document its variable");
        for alias in argument.get_all_aliases().unwrap_or_default() {
            let is_listed = NODE_FLAGS_PAGE.contains(&format!("`--{alias}`"));
            assert!(is_listed, "docs/reference/node-flags.md lacks the alias --{alias}");
        }
    }
}
