//! Compares the table with the declared methods and with the recorded treatment.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::*;

/// The methods of the client and peer ports that no `.proto` file declares.
const DECLARED_IN_CODE: [&str; 4] = [
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
    "/skein.auth.v1.TokenUses/List",
    "/skein.service.v1.Keys/Relay",
];

fn declared_in(proto: &str) -> Vec<String> {
    let (mut package, mut service, mut paths) = ("", "", Vec::new());
    for line in proto.lines() {
        let mut words = line.split([' ', '(', ';', '{']).filter(|it| !it.is_empty());
        match (words.next(), words.next()) {
            (Some("package"), Some(name)) => package = name,
            (Some("service"), Some(name)) => service = name,
            (Some("rpc"), Some(name)) => paths.push(format!("/{package}.{service}/{name}")),
            _ => {}
        }
    }
    paths
}

#[test]
fn exactly_the_declared_methods_have_a_row() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut declared = BTreeSet::from(DECLARED_IN_CODE.map(str::to_owned));
    for folder in ["store-api/proto", "control-api/proto"] {
        for file in fs::read_dir(crates.join(folder)).unwrap() {
            declared.extend(declared_in(
                &fs::read_to_string(file.unwrap().path()).unwrap(),
            ));
        }
    }
    let rows = BTreeSet::from_iter(table::PATHS.iter().map(ToString::to_string));
    let differences = Vec::from_iter(declared.symmetric_difference(&rows));
    assert!(
        differences.is_empty(),
        "add or remove {differences:?} in methods/table.rs"
    );
}

#[test]
fn no_row_contradicts_itself() {
    for path in table::PATHS {
        let method = MethodPolicy::at(path);
        let is_direct = method.has(MethodFlag::Direct) || method.has(MethodFlag::Identity);
        let is_consistent = match method.callers {
            // Without the flag, any etcd user could call it.
            Callers::Nodes | Callers::Agents => method.has(MethodFlag::Identity),
            // The store would run an agent's call as the viewers' user.
            Callers::Members => is_direct,
            Callers::Anyone => is_direct || method.requirement == Requirement::Open,
            Callers::Monitors => !method.has(MethodFlag::Keys),
            Callers::Viewers | Callers::Admins | Callers::Nobody => true,
        };
        assert!(is_consistent, "{path}");
        assert!(!(is_direct && method.is_open_to_services()), "{path}");
    }
}

/// `node-trust` compares the columns that its guard decides.
#[test]
fn methods_are_treated_as_recorded() {
    let recorded = include_str!("../../tests/methods.txt");
    for line in recorded.lines().filter(|it| it.starts_with(['/', '*'])) {
        let row: Vec<_> = line.split_whitespace().collect();
        let method = MethodPolicy::at(row[0]);
        assert_eq!(format!("{:?}", method.requirement), row[1], "{line}");
        for (flag, column, word) in [
            (MethodFlag::WhileCorrupt, 2, "served"),
            (MethodFlag::Keys, 2, "keys"),
            (MethodFlag::LongLived, 3, "held"),
            (MethodFlag::NotDeparting, 6, "denied"),
            (MethodFlag::Routine, 7, "routine"),
            (MethodFlag::ServiceWrite, 8, "write"),
        ] {
            assert_eq!(method.has(flag), row[column] == word, "{flag:?}: {line}");
        }
        assert_eq!(method.is_open_to_services(), row[8] != "-", "{line}");
    }
}
