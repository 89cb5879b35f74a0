//! Dependencies between the modules of a crate: siblings must not import each other in a cycle.
//!
//! Test and fuzz code is exempt. Paths inside macro calls are not seen.

use std::collections::{BTreeMap, BTreeSet};

use syn::visit::{self, Visit};

use super::SourceFile;

/// A path from the crate root.
type ItemPath = Vec<String>;

/// Collects every path that a file imports or names, as written.
#[derive(Default)]
struct Paths(Vec<ItemPath>);

impl Paths {
    fn of(syntax: &syn::File) -> Vec<ItemPath> {
        let mut paths = Self::default();
        paths.visit_file(syntax);
        paths.0
    }

    fn add_use_tree(&mut self, tree: &syn::UseTree, prefix: &[String]) {
        let with = |ident: &syn::Ident| [prefix, &[ident.to_string()]].concat();
        match tree {
            syn::UseTree::Path(path) => self.add_use_tree(&path.tree, &with(&path.ident)),
            syn::UseTree::Name(name) => self.0.push(with(&name.ident)),
            syn::UseTree::Rename(rename) => self.0.push(with(&rename.ident)),
            syn::UseTree::Glob(_) => self.0.push(prefix.to_vec()),
            syn::UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_use_tree(tree, prefix);
                }
            }
        }
    }
}

impl Visit<'_> for Paths {
    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.add_use_tree(&item.tree, &[]);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let segments = path.segments.iter();
        self.0
            .push(segments.map(|segment| segment.ident.to_string()).collect());
        visit::visit_path(self, path);
    }

    /// Inline modules hold test helpers, and `super` means something else in them.
    fn visit_item_mod(&mut self, _: &syn::ItemMod) {}

    fn visit_visibility(&mut self, _: &syn::Visibility) {}
}

/// The code of each module of a crate.
#[derive(Default)]
struct Crate<'a>(BTreeMap<ItemPath, &'a syn::File>);

impl Crate<'_> {
    /// Makes a path that is written in `module` absolute, unless it is outside the crate.
    fn resolve(&self, module: &[String], path: &[String]) -> Option<ItemPath> {
        match path.split_first()? {
            (first, rest) if first == "crate" => Some(rest.to_vec()),
            (first, _) if first == "super" => {
                let up = path
                    .iter()
                    .take_while(|segment| *segment == "super")
                    .count();
                Some([&module[..module.len() - up], &path[up..]].concat())
            }
            _ => {
                let absolute = [module, path].concat();
                let is_child = self.0.contains_key(&absolute[..=module.len()]);
                is_child.then_some(absolute)
            }
        }
    }

    /// The siblings that each module uses, itself or through its descendants.
    fn sibling_imports(&self) -> BTreeMap<ItemPath, BTreeSet<ItemPath>> {
        let targets = |module: &[String]| -> Vec<ItemPath> {
            let paths = Paths::of(self.0[module]);
            paths
                .iter()
                .filter_map(|path| self.resolve(module, path))
                .collect()
        };
        let root_exports = targets(&[]);
        let mut imports: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for module in self.0.keys() {
            for mut target in targets(module) {
                if !target.is_empty() && !self.0.contains_key(&target[..1]) {
                    let export = root_exports
                        .iter()
                        .find(|path| path.last() == target.first());
                    target = export.cloned().unwrap_or_default();
                }
                let split = module.iter().zip(&target).position(|(a, b)| a != b);
                if let Some(split) = split
                    && self.0.contains_key(&target[..=split])
                {
                    let from = imports.entry(module[..=split].to_vec());
                    from.or_default().insert(target[..=split].to_vec());
                }
            }
        }
        imports
    }

    /// The modules that are part of an import cycle.
    fn modules_in_cycles(&self) -> Vec<String> {
        let imports = self.sibling_imports();
        let reaches_itself = |start: &&ItemPath| {
            let (mut seen, mut pending) = (BTreeSet::new(), vec![*start]);
            while let Some(module) = pending.pop() {
                let next = imports.get(module).into_iter().flatten();
                pending.extend(next.filter(|next| seen.insert(*next)));
            }
            seen.contains(start)
        };
        let cyclic = imports.keys().filter(reaches_itself);
        cyclic.map(|module| module.join("::")).collect()
    }
}

/// The module that a file below `src/` defines.
fn module_of(file: &str) -> ItemPath {
    match file.trim_end_matches(".rs") {
        "lib" | "main" => Vec::new(),
        path => path.split('/').map(str::to_owned).collect(),
    }
}

pub(super) fn violations(files: &[SourceFile]) -> Vec<String> {
    let mut crates: BTreeMap<&str, Crate<'_>> = BTreeMap::new();
    for file in files.iter().filter(|file| !file.is_test()) {
        if let Some((dir, path)) = file.path.split_once("/src/")
            && !path.ends_with("fuzz.rs")
        {
            let modules = &mut crates.entry(dir).or_default().0;
            modules.insert(module_of(path), file.syntax());
        }
    }
    let mut violations = Vec::new();
    for (dir, modules) in &crates {
        let cyclic = modules.modules_in_cycles();
        if !cyclic.is_empty() {
            violations.push(format!("{dir}: import cycle among {}", cyclic.join(", ")));
        }
    }
    violations
}

#[test]
fn finds_cycles_through_folders_and_root_exports() {
    let files = [
        ("lib.rs", "mod a; mod b; mod c; pub use a::A;"),
        ("a.rs", "mod inner; pub struct A;"),
        ("a/inner.rs", "use super::super::b::{B, other};"),
        ("b.rs", "fn f(_: crate::A) {}"),
        ("c.rs", "use crate::{a::A, b::B};"),
    ];
    let parsed = files.map(|(file, code)| (file, syn::parse_file(code).unwrap()));
    let modules = parsed
        .iter()
        .map(|(file, syntax)| (module_of(file), syntax));
    let example = Crate(modules.collect());
    assert_eq!(example.modules_in_cycles(), ["a", "b"]);
}
