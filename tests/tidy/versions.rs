//! Only the modules that read old data may name a version up to the floor of the cluster version.
//!
//! Elsewhere such a version is a gate that can never close, because no client writes below the floor.

use syn::visit::{self, Visit};

use super::SourceFile;

/// The minor version of `Version::FLOOR`.
const FLOOR: u16 = 6;
/// The definition of the floor, and the migration of stored config.
const ALLOWED: [&str; 3] = [
    "crates/base/model/src/version.rs",
    "crates/node/node-config/src/migration",
    "crates/proxy/proxy-config/src/migration.rs",
];

/// The minor versions of the literals `Version { major: 0, minor: N }` up to the floor.
fn old_versions(syntax: &syn::File) -> Vec<u16> {
    struct Finder(Vec<u16>);

    impl Visit<'_> for Finder {
        fn visit_expr_struct(&mut self, literal: &syn::ExprStruct) {
            let name = literal.path.segments.last();
            if name.is_some_and(|name| name.ident == "Version")
                && number(literal, "major").is_none_or(|major| major == 0)
            {
                let minor = number(literal, "minor");
                self.0.extend(minor.filter(|minor| *minor <= FLOOR));
            }
            visit::visit_expr_struct(self, literal);
        }
    }

    let mut finder = Finder(Vec::new());
    finder.visit_file(syntax);
    finder.0
}

/// The value of a field, if that is a literal number.
fn number(literal: &syn::ExprStruct, name: &str) -> Option<u16> {
    let mut fields = literal.fields.iter();
    let field =
        fields.find(|field| matches!(&field.member, syn::Member::Named(own) if own == name))?;
    match &field.expr {
        syn::Expr::Lit(syn::ExprLit {
            lit: syn::Lit::Int(number),
            ..
        }) => number.base10_parse().ok(),
        _ => None,
    }
}

pub(super) fn violations(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files {
        let path = &file.path;
        if path == ALLOWED[0] {
            let floor = format!("FLOOR: Self = Self {{ major: 0, minor: {FLOOR} }}");
            assert!(file.text.contains(&floor), "the floor has changed");
        }
        let is_allowed = ALLOWED.iter().any(|allowed| path.starts_with(allowed));
        if is_allowed || file.is_test() || path.ends_with("/legacy.rs") {
            continue;
        }
        violations.extend(old_versions(file.syntax()).iter().map(|minor| {
            format!("{path}: names version 0.{minor}; remove the gate, or move it to legacy.rs")
        }));
    }
    violations
}

#[test]
fn finds_the_versions_up_to_the_floor() {
    let example = "const A: Version = Version { major: 0, minor: 6 };
        const B: Version = Version { major: 0, minor: 7 };
        const C: Version = Version { major: 1, minor: 0 };
        fn old(own: Version) -> bool { own < (model::Version { minor: 3, ..own }) }";
    let example = syn::parse_file(example).unwrap();
    assert_eq!(old_versions(&example), [6, 3]);
}
