//! In the node's crates, async code makes no file system call, not even through other functions.
//!
//! Clippy would have to allow the call in a blocking helper, wherever that is called from. This
//! rule follows synchronous calls through all crates. It has names but no types, so it misses:
//! - a call through a trait, a stored closure, a destructor or a third-party crate
//! - a call in an async function outside `crates/node`
//! - reads and writes of an open file, and `Path::metadata`, whose names are too common
//! - a method that several types have, unless the calling file names the type

use std::collections::{BTreeMap, BTreeSet};

use syn::parse::{ParseStream, Parser as _};
use syn::visit::{self, Visit};
use syn::{Expr, UseTree};

use super::SourceFile;

/// The functions at which the search ends, as the end of the file's path and the function's name.
const EXEMPT: [&str; 8] = [
    // They use the data directory, on the main thread, which runs none of the runtime's tasks.
    "node/src/data_dir.rs open_when_unlocked",
    "node/src/data_plane.rs for_restart",
    "node/src/data_plane.rs start",
    "node/src/node.rs assemble",
    "membership/last_address.rs find_original",
    // They examine sockets, which are on no mount.
    "service-local/src/owner.rs closed_sockets_keep_their_user",
    "sessions/resumption.rs resumable",
    // It examines an endpoint's Unix socket, and only if several namespaces claim its port.
    "claims.rs is_foreign",
];

/// Every function of these modules and types uses the file system.
const QUALIFIERS: &str = "Command DirBuilder File OpenOptions fs tempfile";
/// So do these methods of `Path` and `File`.
const METHODS: &str = "canonicalize exists is_dir is_file is_symlink read_dir read_link \
                       symlink_metadata sync_all sync_data try_exists";
/// Methods of so many types that the name identifies none.
const COMMON_METHODS: &str = "contains lock read";
/// These run the closure that they are given on another thread.
const OFFLOADERS: &str = "block_in_place read_in_time record_probation run run_detached spawn \
                          spawn_blocking with_data_dir with_directory write";

fn lists(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|it| it == word)
}

/// A function, or an async block within one.
#[derive(Default, Clone)]
struct Function {
    file: String,
    crate_name: String,
    /// Its type, or else its module.
    owner: String,
    name: String,
    /// For a method, the number of parameters after `self`.
    parameters: Option<usize>,
    is_async: bool,
    calls: Vec<Call>,
}

impl Function {
    fn is_free(&self) -> bool {
        self.owner.starts_with(char::is_lowercase)
    }
}

#[derive(Clone)]
enum Call {
    /// The whole path, with imports resolved. It may also be passed as an argument.
    Path(Vec<String>),
    Method {
        name: String,
        arguments: usize,
    },
}

/// Collects the functions of one file.
#[derive(Default)]
struct Collector {
    imports: BTreeMap<String, Vec<String>>,
    /// The calls of the closures that variables of the current function hold.
    closures: BTreeMap<String, Vec<Call>>,
    current: Function,
    functions: Vec<Function>,
}

impl Collector {
    fn import(&mut self, tree: &UseTree, prefix: &[String]) {
        let extended = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        let (alias, name) = match tree {
            UseTree::Path(path) => return self.import(&path.tree, &extended(&path.ident)),
            UseTree::Group(all) => return all.items.iter().for_each(|it| self.import(it, prefix)),
            UseTree::Glob(_) => return,
            UseTree::Name(it) => (&it.ident, &it.ident),
            UseTree::Rename(it) => (&it.rename, &it.ident),
        };
        self.imports.insert(alias.to_string(), extended(name));
    }

    fn collect(&mut self, function: Function, body: &syn::Block) {
        let outer = std::mem::replace(&mut self.current, function);
        self.visit_block(body);
        let function = std::mem::replace(&mut self.current, outer);
        self.functions.push(function);
    }

    fn collect_function(&mut self, signature: &syn::Signature, body: &syn::Block) {
        let function = Function {
            name: signature.ident.to_string(),
            parameters: signature.receiver().map(|_| signature.inputs.len() - 1),
            is_async: signature.asyncness.is_some(),
            calls: Vec::new(),
            ..self.current.clone()
        };
        self.collect(function, body);
        self.closures.clear();
    }

    fn visit_arguments<'a>(&mut self, callee: &str, arguments: impl Iterator<Item = &'a Expr>) {
        for argument in arguments {
            let is_offloaded = matches!(argument, Expr::Closure(_) | Expr::Path(_));
            if !(is_offloaded && lists(OFFLOADERS, callee)) {
                self.visit_expr(argument);
            }
        }
    }

    fn call(&mut self, path: &syn::Path) {
        let mut names = Vec::from_iter(path.segments.iter().map(|it| it.ident.to_string()));
        if names[0] == "Self" {
            names[0].clone_from(&self.current.owner);
        } else if let Some(imported) = self.imports.get(&names[0]) {
            names.splice(..1, imported.iter().cloned());
        }
        self.current.calls.push(Call::Path(names));
    }
}

impl Visit<'_> for Collector {
    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.import(&item.tree, &[]);
    }

    fn visit_item_impl(&mut self, item: &syn::ItemImpl) {
        let syn::Type::Path(owner) = &*item.self_ty else {
            return;
        };
        let owner = owner.path.segments.last().unwrap().ident.to_string();
        let module = std::mem::replace(&mut self.current.owner, owner);
        visit::visit_item_impl(self, item);
        self.current.owner = module;
    }

    fn visit_item_fn(&mut self, item: &syn::ItemFn) {
        self.collect_function(&item.sig, &item.block);
    }

    fn visit_impl_item_fn(&mut self, item: &syn::ImplItemFn) {
        self.collect_function(&item.sig, &item.block);
    }

    fn visit_expr_async(&mut self, block: &syn::ExprAsync) {
        let function = Function {
            is_async: true,
            calls: Vec::new(),
            ..self.current.clone()
        };
        self.collect(function, &block.block);
    }

    /// An awaited call is to an async function, which is checked by itself.
    fn visit_expr_await(&mut self, expression: &syn::ExprAwait) {
        self.visit_expr(&expression.base);
        if matches!(&*expression.base, Expr::MethodCall(_)) {
            self.current.calls.pop();
        }
    }

    /// A closure in a variable counts where the variable is used.
    fn visit_local(&mut self, local: &syn::Local) {
        match (&local.pat, local.init.as_ref().map(|it| &*it.expr)) {
            (syn::Pat::Ident(name), Some(closure @ Expr::Closure(_))) => {
                let earlier = self.current.calls.len();
                self.visit_expr(closure);
                let calls = self.current.calls.split_off(earlier);
                self.closures.insert(name.ident.to_string(), calls);
            }
            _ => visit::visit_local(self, local),
        }
    }

    fn visit_expr_path(&mut self, expression: &syn::ExprPath) {
        let variable = expression.path.get_ident().map(ToString::to_string);
        match variable.map(|name| self.closures.remove(&name)) {
            Some(Some(calls)) => self.current.calls.extend(calls),
            Some(None) => {}
            None => self.call(&expression.path),
        }
    }

    fn visit_expr_call(&mut self, call: &syn::ExprCall) {
        self.visit_expr(&call.func);
        let mut callee = String::new();
        if let Expr::Path(function) = &*call.func {
            self.call(&function.path);
            callee = function.path.segments.last().unwrap().ident.to_string();
        }
        self.visit_arguments(&callee, call.args.iter());
    }

    fn visit_expr_method_call(&mut self, call: &syn::ExprMethodCall) {
        let (name, arguments) = (call.method.to_string(), call.args.len());
        self.visit_expr(&call.receiver);
        self.visit_arguments(&name, call.args.iter());
        let is_own = matches!(&*call.receiver, Expr::Path(it) if it.path.is_ident("self"));
        self.current.calls.push(if is_own {
            Call::Path(vec![self.current.owner.clone(), name])
        } else {
            Call::Method { name, arguments }
        });
    }

    /// Finds the expressions among the tokens, as in `select!`.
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

/// The functions of all crates.
struct CallGraph<'a> {
    /// The identifiers in each file.
    words: BTreeMap<&'a str, BTreeSet<&'a str>>,
    by_name: BTreeMap<String, Vec<Function>>,
}

impl<'a> CallGraph<'a> {
    fn of(files: impl IntoIterator<Item = &'a SourceFile>) -> Self {
        let (mut words, mut by_name) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for file in files {
            let is_separator = |it: char| !it.is_alphanumeric() && it != '_';
            let identifiers = file.without_tests().split(is_separator).collect();
            words.insert(file.path.as_str(), identifiers);
            let mut collector = Collector::default();
            collector.current.file.clone_from(&file.path);
            let (directory, module) = file.path.split_once("/src/").unwrap();
            let last = |path: &str| path.rsplit('/').next().unwrap().replace('-', "_");
            collector.current.crate_name = last(directory);
            collector.current.owner = last(module.trim_end_matches(".rs"));
            collector.visit_file(file.syntax());
            for function in collector.functions {
                let namesakes = by_name.entry(function.name.clone());
                namesakes.or_default().push(function);
            }
        }
        Self { words, by_name }
    }

    /// The synchronous functions that `call` may mean.
    fn callees(&self, caller: &Function, call: &Call) -> Vec<&Function> {
        let named = |name: &String| self.by_name.get(name).into_iter().flatten();
        let is_near = |it: &Function| it.crate_name == caller.crate_name;
        let words = &self.words[caller.file.as_str()];
        let is_visible = |it: &Function| is_near(it) || words.contains(it.crate_name.as_str());
        let mut found: Vec<_> = match call {
            Call::Path(path) => {
                let (name, qualifiers) = path.split_last().unwrap();
                let is_meant = |it: &&Function| match qualifiers.last() {
                    None => it.file == caller.file && it.is_free(),
                    Some(owner) if *owner == it.owner => is_visible(it),
                    Some(owner) if owner == "super" => {
                        caller.file.starts_with(it.file.trim_end_matches(".rs")) && it.is_free()
                    }
                    Some(owner) => *owner == it.crate_name && it.is_free(),
                };
                named(name).filter(is_meant).collect()
            }
            Call::Method { name, .. } if lists(COMMON_METHODS, name) => Vec::new(),
            Call::Method { name, arguments } => {
                let all = named(name).filter(|it| it.parameters == Some(*arguments));
                let is_unique = all.clone().count() == 1;
                let is_meant = |it: &&Function| {
                    (is_visible(it) && words.contains(it.owner.as_str()))
                        || (is_unique && (is_near(it) || name.contains('_')))
                };
                all.filter(is_meant).collect()
            }
        };
        if found.iter().any(|it| is_near(it)) {
            found.retain(|it| is_near(it));
        }
        found.retain(|it| !it.is_async);
        found
    }

    /// The chain of calls by which `call` reaches the file system, if it does.
    fn trace(&self, caller: &Function, call: &Call, seen: &mut BTreeSet<String>) -> Option<String> {
        match call {
            Call::Path(path) if is_file_system_function(path) => return Some(path.join("::")),
            Call::Method { name, arguments: 0 } if lists(METHODS, name) => {
                return Some(name.clone());
            }
            _ => {}
        }
        self.callees(caller, call).into_iter().find_map(|callee| {
            let (file, owner, name) = (&callee.file, &callee.owner, &callee.name);
            if !seen.insert(format!("{file} {owner} {name}")) || is_exempt(callee) {
                return None;
            }
            let rest = (callee.calls.iter()).find_map(|it| self.trace(callee, it, seen))?;
            Some(format!("{owner}::{name} -> {rest}"))
        })
    }

    fn violations(&self) -> Vec<String> {
        let mut violations = BTreeSet::new();
        for function in self.by_name.values().flatten() {
            let Function { file, name, .. } = function;
            if function.is_async && file.starts_with("crates/node/") && !is_exempt(function) {
                let trace = |call| self.trace(function, call, &mut BTreeSet::new());
                let chains = function.calls.iter().filter_map(trace);
                violations.extend(chains.map(|chain| format!("{file}: {name} -> {chain}")));
            }
        }
        violations.into_iter().collect()
    }
}

fn is_file_system_function(path: &[String]) -> bool {
    let (name, qualifiers) = path.split_last().unwrap();
    name.starts_with(char::is_lowercase)
        && !path.starts_with(&["tokio".to_owned(), "fs".to_owned()])
        && match qualifiers.last().map(String::as_str) {
            Some("Path" | "PathBuf") => lists(METHODS, name),
            qualifier => qualifier.is_some_and(|it| lists(QUALIFIERS, it)),
        }
}

fn is_exempt(function: &Function) -> bool {
    let id = format!("{} {}", function.file, function.name);
    EXEMPT.iter().any(|it| id.ends_with(it))
}

pub(super) fn violations(files: &[SourceFile]) -> Vec<String> {
    let mut files = Vec::from_iter(files);
    files.retain(|it| it.path.starts_with("crates/") && it.path.contains("/src/") && !it.is_test());
    files.retain(|it| !it.path.starts_with("crates/cli/"));
    let functions = CallGraph::of(files);
    let explain = |chain: String| format!("{chain} uses the file system in async code");
    let mut violations = Vec::from_iter(functions.violations().into_iter().map(explain));
    let exempt = functions
        .by_name
        .values()
        .flatten()
        .filter(|it| is_exempt(it));
    let names = BTreeSet::from_iter(exempt.map(|it| &it.name));
    if names.len() != EXEMPT.len() {
        violations.push(format!(
            "blocking.rs: only these exemptions apply: {names:?}"
        ));
    }
    violations
}

#[test]
fn a_call_is_found_through_helpers_unless_it_is_offloaded() {
    let violations = |body: &str| {
        let file = |name: &str, text: String| {
            SourceFile::new(format!("crates/node/example/src/{name}.rs"), text)
        };
        let helpers = "use std::fs;
            impl Dir {
                fn due(&self) { self.files(); }
                fn files(&self) { fs::read_dir(&self.path); }
            }";
        let task = format!("use crate::dir::Dir; async fn task(dir: Dir) {{ {body} }}");
        let files = [file("dir", helpers.to_owned()), file("task", task)];
        CallGraph::of(&files).violations()
    };
    let chain = "task -> Dir::due -> Dir::files -> std::fs::read_dir";
    for body in [
        "dir.due();",
        "select! { _ = stop => {} () = tick() => dir.due(), }",
        "let check = || dir.due(); retry(check);",
        "tokio::spawn(async move { dir.due() });",
        "blocking::run(prepare(dir.due())).await;",
    ] {
        let expected = format!("crates/node/example/src/task.rs: {chain}");
        assert_eq!(violations(body), [expected], "{body}");
    }
    for body in [
        "blocking::run(move || dir.due()).await;",
        "let check = || dir.due(); blocking::run_detached(subject, check).await;",
    ] {
        assert_eq!(violations(body), [""; 0], "{body}");
    }
}
