//! Finds the parts of a regular expression that need Unicode's tables.
//!
//! Skein 0.1 and 0.2 have no such tables and refuse these expressions. The validator of JSON Schemas
//! links the tables in, which must not change what a route accepts.

use regex_syntax::ast::{Ast, ClassSet, ClassSetItem, Flag, Flags};

/// Whether a named class or case folding is in the scope of `(?u)`.
pub(super) fn needs_tables(ast: &Ast) -> bool {
    Mode::default().needs_tables(ast)
}

#[derive(Clone, Copy, Default)]
struct Mode {
    is_unicode: bool,
    ignores_case: bool,
}

impl Mode {
    fn with(self, flags: Option<&Flags>) -> Self {
        let state = |flag| flags?.flag_state(flag);
        Self {
            is_unicode: state(Flag::Unicode).unwrap_or(self.is_unicode),
            ignores_case: state(Flag::CaseInsensitive).unwrap_or(self.ignores_case),
        }
    }

    /// The parser limits the depth.
    fn needs_tables(&mut self, ast: &Ast) -> bool {
        match ast {
            Ast::Flags(set) => {
                *self = self.with(Some(&set.flags));
                false
            }
            Ast::Group(group) => self.with(group.flags()).needs_tables(&group.ast),
            Ast::Repetition(repetition) => self.needs_tables(&repetition.ast),
            Ast::Alternation(all) => all.asts.iter().any(|it| self.needs_tables(it)),
            Ast::Concat(all) => all.asts.iter().any(|it| self.needs_tables(it)),
            Ast::ClassPerl(_) | Ast::ClassUnicode(_) => self.is_unicode,
            Ast::ClassBracketed(class) => {
                self.is_unicode && (self.ignores_case || has_named_class(&class.kind))
            }
            Ast::Literal(_) => self.is_unicode && self.ignores_case,
            Ast::Empty(_) | Ast::Dot(_) | Ast::Assertion(_) => false,
        }
    }
}

fn has_named_class(set: &ClassSet) -> bool {
    match set {
        ClassSet::Item(item) => is_named_class(item),
        ClassSet::BinaryOp(both) => has_named_class(&both.lhs) || has_named_class(&both.rhs),
    }
}

fn is_named_class(item: &ClassSetItem) -> bool {
    match item {
        ClassSetItem::Perl(_) | ClassSetItem::Unicode(_) => true,
        ClassSetItem::Bracketed(class) => has_named_class(&class.kind),
        ClassSetItem::Union(all) => all.items.iter().any(is_named_class),
        _ => false,
    }
}
