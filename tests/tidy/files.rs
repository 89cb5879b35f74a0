//! Rules for each source file.

use syn::visit::{self, Visit};

use super::{SourceFile, assert_none};

const MAX_LINES: usize = 500;

#[test]
fn every_file_has_a_header_and_a_bounded_length() {
    let mut violations = Vec::new();
    for file in SourceFile::all() {
        let path = &file.path;
        if !file.text.starts_with("//! ") {
            violations.push(format!("{path}: no `//!` header"));
        }
        let lines = file.without_tests().lines().count();
        if !file.is_test() && lines > MAX_LINES {
            violations.push(format!("{path}: {lines} lines, over {MAX_LINES}; split it"));
        }
    }
    assert_none(&violations);
}

/// The functions that destructure a tuple parameter.
fn functions_with_tuple_parameters(syntax: &syn::File) -> Vec<String> {
    struct Finder(Vec<String>);

    impl Visit<'_> for Finder {
        fn visit_signature(&mut self, signature: &syn::Signature) {
            let is_tuple = |input: &syn::FnArg| match input {
                syn::FnArg::Typed(typed) => {
                    matches!(&*typed.pat, syn::Pat::Tuple(tuple) if !tuple.elems.is_empty())
                }
                syn::FnArg::Receiver(_) => false,
            };
            if signature.inputs.iter().any(is_tuple) {
                self.0.push(signature.ident.to_string());
            }
            visit::visit_signature(self, signature);
        }
    }

    let mut finder = Finder(Vec::new());
    finder.visit_file(syntax);
    finder.0
}

pub(super) fn tuple_parameter_violations(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| !file.is_test()) {
        for function in functions_with_tuple_parameters(file.syntax()) {
            violations.push(format!(
                "{}: {function} takes a tuple; use a struct",
                file.path
            ));
        }
    }
    violations
}

#[test]
fn finds_a_function_that_destructures_a_tuple_parameter() {
    let example = "impl A { fn bad(&self, (a, b): (u8, u8)) {} fn good(a: u8) {} }";
    let example = syn::parse_file(example).unwrap();
    assert_eq!(functions_with_tuple_parameters(&example), ["bad"]);
}
