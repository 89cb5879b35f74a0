//! Limits the length of chains in a template.
//!
//! minijinja limits nested brackets and blocks. But each link of `a + b + c`, `a.b.c`, `not not a`
//! or `elif` is a level of its syntax tree too, which it parses, compiles and drops recursively.

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;

/// Compiling a chain takes time in proportion to the square of its length.
pub(super) const LINKS_MAX: usize = 1_000;

/// An open bracket. Its items are siblings in the tree, so only the longest counts.
struct Bracket {
    links_before: usize,
    longest: usize,
}

/// The line on which a chain exceeds [`LINKS_MAX`]. Syntax errors are left to the parser.
pub(super) fn first_too_long(text: &str, syntax: SyntaxConfig) -> Option<usize> {
    let (mut links, mut brackets) = (0_usize, Vec::<Bracket>::new());
    // The `elif`s of all open `if` blocks, and their number at the start of each block.
    let (mut branches, mut blocks) = (0_usize, Vec::new());
    let mut is_tag_name = false;
    for (token, span) in tokenize(text, false, syntax).map_while(Result::ok) {
        match token {
            Token::Ident("if") if is_tag_name => blocks.push(branches),
            Token::Ident("elif") if is_tag_name => branches += 1,
            Token::Ident("endif") if is_tag_name => branches = blocks.pop().unwrap_or(0),
            Token::Ident("and" | "or" | "not" | "if" | "is" | "in") => links += 1,
            Token::VariableStart | Token::VariableEnd | Token::BlockStart | Token::BlockEnd => {
                links = 0
            }
            Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => {
                links += 1;
                brackets.push(Bracket {
                    links_before: links,
                    longest: links,
                });
            }
            Token::Comma => match brackets.last_mut() {
                Some(bracket) => {
                    bracket.longest = bracket.longest.max(links);
                    links = bracket.links_before;
                }
                None => links = 0,
            },
            Token::ParenClose | Token::BracketClose | Token::BraceClose => {
                links = links.max(brackets.pop().map_or(0, |it| it.longest));
            }
            Token::TemplateData(_)
            | Token::Ident(_)
            | Token::Str(_)
            | Token::String(_)
            | Token::Int(_)
            | Token::Int128(_)
            | Token::Float(_) => {}
            _ => links += 1,
        }
        if links.max(branches) > LINKS_MAX {
            // The span's own line number has only 16 bits.
            let before = text.bytes().take(span.start_offset as usize);
            return Some(1 + before.filter(|it| *it == b'\n').count());
        }
        is_tag_name = matches!(token, Token::BlockStart);
    }
    None
}
