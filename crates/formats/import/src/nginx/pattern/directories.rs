//! The directories in which an expression matches a file of a given name.

use regex_syntax::hir::{Hir, HirKind};

use super::{Regex, Remainder};

pub(in crate::nginx) enum Directories {
    None,
    All,
    /// Those that the expression itself matches.
    Same,
    Matching(Regex),
}

impl Regex {
    /// The directories, each with its final slash, that `name` completes to a match.
    pub(in crate::nginx) fn directories_with(&self, name: &str) -> Result<Directories, String> {
        let mut mirror = Self::whole("")?;
        (mirror.text, mirror.hir) = (self.text.clone(), reverse(&self.hir));
        let before = mirror.after(&String::from_iter(name.chars().rev().chain(['/'])))?;
        Ok(if !name.is_ascii() {
            return Err(format!("{name} is not ASCII"));
        } else if before.is_nothing() {
            Directories::None
        } else if before.is_anything() {
            Directories::All
        } else if before.0 == mirror.after("/")?.0 {
            Directories::Same
        } else {
            let whole = Hir::concat(vec![
                reverse(&Hir::alternation(before.0)),
                Hir::literal(*b"/"),
            ]);
            Directories::Matching(Remainder(vec![whole], true).prefixed("")?)
        })
    }
}

fn reverse(hir: &Hir) -> Hir {
    match hir.kind() {
        HirKind::Literal(it) => Hir::literal(Vec::from_iter(it.0.iter().rev().copied())),
        HirKind::Look(it) => Hir::look(it.reversed()),
        HirKind::Repetition(it) => Hir::repetition(it.with(reverse(&it.sub))),
        HirKind::Capture(it) => reverse(&it.sub),
        HirKind::Concat(items) => Hir::concat(items.iter().rev().map(reverse).collect()),
        HirKind::Alternation(items) => Hir::alternation(items.iter().map(reverse).collect()),
        HirKind::Empty | HirKind::Class(_) => hir.clone(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_directory_matches_if_its_file_does(
            source in r"\^?(/|a|b|\\\.|\.\*|\(a\|/b\)|\[ab\]\+){1,5}\$?",
            directory in "(/[ab.]{1,2}){0,2}/",
        ) {
            let regex = Regex::search(&source, false).unwrap();
            let found = match regex.directories_with("a.b").unwrap() {
                Directories::None => Ok(false),
                Directories::All => Ok(true),
                Directories::Same => regex.matches(&directory),
                Directories::Matching(it) => it.matches(&directory),
            };
            prop_assert_eq!(found, regex.matches(&format!("{directory}a.b")));
        }
    }
}
