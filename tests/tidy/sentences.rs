//! No code decides by the text of Skein's own errors, so that rewording one changes no behaviour.
//!
//! The check has no types. It reports a search in a value that is named like a message, and a search
//! of any value for words.

use std::collections::{BTreeMap, BTreeSet};

use syn::parse::{ParseStream, Parser as _};
use syn::visit::{self, Visit};
use syn::{Expr, Lit};

use crate::SourceFile;

/// The sentences of 0.6, and etcd's fixed texts.
const MODULES: [&str; 2] = ["model/src/reason/legacy.rs", "store-api/src/errors.rs"];

/// Functions that read a text because a third party gives no type.
const THIRD_PARTY: &[&str] = &[
    // h2 keeps only the text of an I/O error, in which a rejected TLS handshake arrives.
    "tls/src/port/dial_error.rs is_mismatch",
    "tls/src/port/dial_error.rs was_refused",
    // rustls has only `General` for a name without a certificate.
    "tls/src/error/connection.rs classify",
    // gRPC gives a message over the size limit the code of overload.
    "kv/transfer/writer.rs exceeds_limit",
    // sled reports a held lock as an I/O error of the kind `Other`.
    "store-disk/src/backend/db.rs open",
    // instant-acme reports a deactivated account as a string.
    "proxy-acme/src/account.rs set_email",
    // The regex crate's syntax error is a text.
    "schema/cost.rs add_pattern",
    // OAuth's `error` is a code (RFC 6749, 4.1.2.1).
    "oidc/flow.rs finish",
];

/// The demo's smoke checks, which are tests of what a user sees.
const TESTS_OF_OUTPUT: &[&str] = &[
    // The page of the demo's shop has no fields.
    "cli-demo/src/services/smoke.rs run",
    // It shows the user a row of the printed table.
    "cli-demo/src/smoke.rs refuse_typo",
];

/// Functions that still read Skein's own text. Remove entries, and add none.
const REMAINING: &[&str] = &[
    // These errors have their problem and their remedy in one string.
    "model/src/reason.rs from_sentence",
    "proxy-syntax/src/diagnostic.rs new",
    "gateway/keys/error.rs key_error",
    "status/handle.rs refused",
    "doctor/facts.rs new",
    "doctor/instances.rs hosts",
    // Many refusals have no resource and field, and no warning has the resource that caused it.
    "documents/positions.rs add",
    // A roll-out stores its findings as sentences.
    "history/redaction.rs redact",
    // A diagnostic does not have the input that it quotes.
    "proxy-syntax/src/root_cause.rs foreign_line",
    // The id of a row is a digest of its labels, and 0.6 must compute the same one.
    "report/impact.rs id",
];

const SEARCHES: &str = "contains ends_with find rfind rsplit rsplit_once rsplitn split \
                        split_once splitn starts_with strip_prefix strip_suffix";
/// A name is that of a message if its last word is one of these.
const MESSAGES: &str = "cause denial err error failure fault hold message problem reason refusal \
                        remedy warning";
/// Methods that return the same text.
const CONVERSIONS: &str = "as_deref as_ref as_str clone to_lowercase to_owned to_string trim \
                           unwrap_or unwrap_or_default";

fn lists(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|it| it == word)
}

/// Whether `text` has several words, or the separator before a remedy.
fn is_prose(text: &str) -> bool {
    let has_words =
        |it: &[u8]| it[0].is_ascii_lowercase() && it[1] == b' ' && it[2].is_ascii_lowercase();
    text == "; " || text.as_bytes().windows(3).any(has_words)
}

fn bare(expression: &Expr) -> &Expr {
    match expression {
        Expr::Paren(it) => bare(&it.expr),
        Expr::Reference(it) => bare(&it.expr),
        Expr::Unary(it) => bare(&it.expr),
        Expr::Try(it) => bare(&it.expr),
        Expr::MethodCall(it) if lists(CONVERSIONS, &it.method.to_string()) => bare(&it.receiver),
        Expr::Call(it) if name(&it.func) == "Some" => it.args.first().map_or(expression, bare),
        other => other,
    }
}

/// The name of a variable, constant, field or method; empty for any other expression.
fn name(expression: &Expr) -> String {
    match bare(expression) {
        Expr::Path(it) => it.path.segments.last().unwrap().ident.to_string(),
        Expr::Field(it) => match &it.member {
            syn::Member::Named(name) => name.to_string(),
            syn::Member::Unnamed(_) => String::new(),
        },
        Expr::MethodCall(it) => it.method.to_string(),
        _ => String::new(),
    }
}

fn is_message(expression: &Expr) -> bool {
    lists(MESSAGES, name(expression).rsplit('_').next().unwrap())
}

/// The receiver of `….message()`.
fn status_of(expression: &Expr) -> Option<&Expr> {
    match bare(expression) {
        Expr::MethodCall(it) if it.method == "message" => Some(&it.receiver),
        _ => None,
    }
}

/// Whether this is `errors::NAME().message()`.
fn is_etcds(expression: &Expr) -> bool {
    matches!(status_of(expression), Some(Expr::Call(call))
        if matches!(&*call.func, Expr::Path(it)
            if it.path.segments.iter().rev().nth(1).is_some_and(|it| it.ident == "errors")))
}

/// The string literals in an expression or a pattern.
#[derive(Default)]
struct Literals(Vec<String>);

impl Visit<'_> for Literals {
    fn visit_lit_str(&mut self, literal: &syn::LitStr) {
        self.0.push(literal.value());
    }
}

/// The texts of each constant, by its name alone.
#[derive(Default)]
struct Constants(BTreeMap<String, Vec<String>>);

impl Visit<'_> for Constants {
    fn visit_item_const(&mut self, item: &syn::ItemConst) {
        let mut literals = Literals::default();
        literals.visit_expr(&item.expr);
        let texts = self.0.entry(item.ident.to_string()).or_default();
        texts.extend(literals.0);
    }
}

/// Collects the functions of one file that read a message.
struct Readers<'a> {
    /// Those of this file, and then those of all.
    constants: [&'a Constants; 2],
    function: String,
    found: BTreeSet<String>,
}

impl Readers<'_> {
    /// The texts that `needle` is known to have.
    fn texts(&self, needle: &Expr) -> Vec<String> {
        if let Expr::Lit(syn::ExprLit {
            lit: Lit::Str(it), ..
        }) = bare(needle)
        {
            return vec![it.value()];
        }
        let constant = self.constants.iter().find_map(|it| it.0.get(&name(needle)));
        constant.cloned().unwrap_or_default()
    }

    fn has_prose(&self, needle: &Expr) -> bool {
        // A constant may also be the marker of a format, such as `<sealed with key`.
        let is_marker = |it: &str| {
            !name(needle).is_empty() && it != "; " && !it.starts_with(char::is_lowercase)
        };
        let texts = self.texts(needle);
        !texts.is_empty() && texts.iter().all(|it| is_prose(it) && !is_marker(it))
    }

    /// Whether searching for `needle` in a message reads its words, and not a binary format or a list.
    fn is_text(&self, needle: &Expr) -> bool {
        match bare(needle) {
            Expr::Lit(it) => {
                matches!(&it.lit, Lit::Char(it) if " ;:".contains(it.value()))
                    || matches!(it.lit, Lit::Str(_))
            }
            Expr::Array(it) => it.elems.iter().any(|it| self.is_text(it)),
            Expr::Macro(_) => true,
            Expr::Path(it) if name(needle).starts_with(char::is_lowercase) => {
                it.path.segments.len() == 1
            }
            _ => status_of(needle).is_some() || !self.texts(needle).is_empty(),
        }
    }

    fn report_if(&mut self, is_reader: bool) {
        if is_reader {
            self.found.insert(self.function.clone());
        }
    }

    fn within(&mut self, signature: &syn::Signature, body: &syn::Block) {
        let outer = std::mem::replace(&mut self.function, signature.ident.to_string());
        self.visit_block(body);
        self.function = outer;
    }
}

impl Visit<'_> for Readers<'_> {
    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        if item.ident != "tests" {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_fn(&mut self, item: &syn::ItemFn) {
        if !item.attrs.iter().any(|it| it.path().is_ident("test")) {
            self.within(&item.sig, &item.block);
        }
    }

    fn visit_impl_item_fn(&mut self, item: &syn::ImplItemFn) {
        self.within(&item.sig, &item.block);
    }

    fn visit_expr_method_call(&mut self, call: &syn::ExprMethodCall) {
        if let Some(needle) = call.args.last().filter(|it| !is_etcds(it))
            && call.args.len() <= 2
            && lists(SEARCHES, &call.method.to_string())
        {
            let is_in_message = is_message(&call.receiver) && self.is_text(needle);
            self.report_if(is_in_message || self.has_prose(needle));
        }
        visit::visit_expr_method_call(self, call);
    }

    fn visit_expr_binary(&mut self, binary: &syn::ExprBinary) {
        let (left, right) = (&*binary.left, &*binary.right);
        if matches!(binary.op, syn::BinOp::Eq(_) | syn::BinOp::Ne(_))
            && !is_etcds(left)
            && !is_etcds(right)
        {
            for (one, other) in [(left, right), (right, left)] {
                // Two messages may be compared, to find out whether one is new.
                let is_known = matches!(status_of(other), Some(Expr::Call(_)));
                let is_text = if name(other).is_empty() {
                    self.has_prose(other)
                        || (is_message(one) && self.texts(other).iter().any(|it| !it.is_empty()))
                } else {
                    // A constant that both sides share is a code, unless it stands for a message.
                    is_message(one) && self.has_prose(other)
                };
                self.report_if(is_known || is_text);
            }
        }
        visit::visit_expr_binary(self, binary);
    }

    fn visit_expr_match(&mut self, expression: &syn::ExprMatch) {
        let is_literal = |arm: &syn::Arm| matches!(&arm.pat, syn::Pat::Lit(it) if matches!(&it.lit, Lit::Str(it) if !it.value().is_empty()));
        self.report_if(is_message(&expression.expr) && expression.arms.iter().any(is_literal));
        visit::visit_expr_match(self, expression);
    }

    fn visit_expr_path(&mut self, expression: &syn::ExprPath) {
        self.report_if(expression.path.segments.last().unwrap().ident == "from_sentence");
    }

    /// Finds the expressions among the tokens, as in `matches!`.
    fn visit_macro(&mut self, invocation: &syn::Macro) {
        let scan = |input: ParseStream<'_>| {
            while !input.is_empty() {
                if input.fork().parse::<Expr>().is_ok() {
                    self.visit_expr(&input.parse()?);
                } else {
                    input.step(|cursor| Ok(cursor.token_tree().unwrap()))?;
                }
            }
            Ok(())
        };
        let _ = scan.parse2(invocation.tokens.clone());
    }
}

/// Each function that reads a message, as `PATH NAME`.
fn readers(files: &[&SourceFile]) -> Vec<String> {
    let mut all = Constants::default();
    for file in files {
        all.visit_file(file.syntax());
    }
    let mut found = Vec::new();
    for file in files {
        let syntax = file.syntax();
        let mut own = Constants::default();
        own.visit_file(syntax);
        let mut readers = Readers {
            constants: [&own, &all],
            function: String::new(),
            found: BTreeSet::new(),
        };
        readers.visit_file(syntax);
        found.extend(readers.found.iter().map(|it| format!("{} {it}", file.path)));
    }
    found
}

pub(super) fn violations(files: &[SourceFile]) -> Vec<String> {
    let mut files = Vec::from_iter(files);
    files.retain(|it| it.path.starts_with("crates/") && it.path.contains("/src/") && !it.is_test());
    files.retain(|it| !it.path.ends_with("/fuzz.rs"));
    files.retain(|file| !MODULES.iter().any(|it| file.path.ends_with(it)));
    let found = readers(&files);
    let listed = [THIRD_PARTY, TESTS_OF_OUTPUT, REMAINING].concat();
    let new = found
        .iter()
        .filter(|reader| !listed.iter().any(|it| reader.ends_with(it)));
    let new = new.map(|it| format!("{it} reads a message; pass its reason as a type"));
    let stale = listed
        .iter()
        .filter(|entry| !found.iter().any(|it| it.ends_with(**entry)));
    let stale = stale.map(|it| format!("{it} reads no message; remove it from the list"));
    new.chain(stale).collect()
}

fn is_reported(body: &str) -> bool {
    let constants = r#"const HELD: &str = "it is held"; const MAGIC: &[u8] = b"sk";"#;
    let text = format!("{constants} fn example() {{ {body}; }}");
    let file = SourceFile::new("example.rs".to_owned(), text);
    !readers(&[&file]).is_empty()
}

#[test]
fn a_search_in_a_message_is_reported() {
    for body in [
        r#"it.fault.starts_with("pinned")"#,
        r#"error.to_string().contains("denied")"#,
        r#"node.store_error.as_deref()?.strip_prefix("stopped")"#,
        r#"text.split_once("; ")"#,
        r#"line.find(": there is no Plugin")"#,
        r#"it.about == "unhealthy voter""#,
        r#"it.reason.as_deref() != Some("pinned")"#,
        r#"match status.message() { "stopped" => 1, _ => 2 }"#,
        r#"matches!(sent, Err(error) if error.message.ends_with("full"))"#,
        r#"warning.contains(&format!("version {version}"))"#,
        "text.starts_with(HELD)",
        "status.message() == HELD",
        "reason.split([' ', ';'])",
        "PARTS.iter().any(|part| it.reason.contains(part))",
        "status.message() == write_id::expired().message()",
        "Explanation::from_sentence(text)",
    ] {
        assert!(is_reported(body), "{body}");
    }
}

#[test]
fn ordinary_parsing_is_not_reported() {
    for body in [
        r#"header.strip_prefix("Bearer ")"#,
        r#"address.split_once(": ")"#,
        r#"name == "root""#,
        r#"path.to_string().ends_with(".yaml")"#,
        "message.strip_prefix(MAGIC)",
        "message.split_once('.')",
        "warnings.contains(&warning)",
        "error == FileError::NotFound",
        "error != self.last_error",
        r#"match it.reason.as_str() { "" => 1, _ => 2 }"#,
        "status.message() == errors::no_leader().message()",
        "message.starts_with(store_api::errors::no_space().message())",
    ] {
        assert!(!is_reported(body), "{body}");
    }
}
