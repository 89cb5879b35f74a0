//! nginx's regular expressions in Skein's syntax, and what remains of one after a prefix.

pub(super) mod directories;
mod escapes;

use regex_syntax::ParserBuilder;
use regex_syntax::ast::{self, Ast, ClassSetBinaryOp, ClassSetItem};
use regex_syntax::hir::{Class, Hir, HirKind, Look, Repetition};

/// The longest expression that Skein accepts.
const BYTES_MAX: usize = 1024;
/// The most alternatives in a derivative.
const TERMS_MAX: usize = 256;
/// The most pairs of derivatives that a comparison visits.
const STATES_MAX: usize = 128;

/// An expression that matches whole values, with the groups of the original.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Regex {
    pub(super) text: String,
    /// Text that every match starts with.
    pub(super) start: String,
    /// It is `start`, and then the rest of the value as the first group.
    pub(super) captures_rest: bool,
    /// The names of the groups, from the first; empty for those without.
    pub(super) groups: Vec<String>,
    hir: Hir,
}

impl Regex {
    /// From a PCRE expression, which may match anywhere.
    pub(super) fn search(source: &str, ignores_case: bool) -> Result<Self, String> {
        let source = without_lookahead(source).unwrap_or_else(|| source.to_owned());
        let source = source.replace(r"\<", "<").replace(r"\>", ">");
        parse(&source)?;
        let body = match &ast::parse::Parser::new().parse(&source) {
            Ok(tree) if ast::visit(tree, SameInPcre).is_err() => {
                return Err(format!("{source} has another meaning in RE2"));
            }
            Ok(Ast::Alternation(_)) => format!("(?:{source})"),
            _ => source,
        };
        let mut text = body
            .strip_prefix('^')
            .map_or_else(|| format!(".*?{body}"), str::to_owned);
        if text.ends_with('$') && !text.ends_with(r"\$") {
            text.pop();
        } else if !text.ends_with("(.*)") {
            text += ".*";
        }
        Self::whole(&format!("{}{text}", if ignores_case { "(?i)" } else { "" }))
    }

    pub(super) fn whole(text: &str) -> Result<Self, String> {
        let hir = parse(text)?;
        let items = sequence(&hir);
        let (start, rest) = match items.first().map(Hir::kind) {
            Some(HirKind::Literal(it)) => {
                (String::from_utf8_lossy(&it.0).into_owned(), &items[1..])
            }
            _ => (String::new(), items),
        };
        let captures_rest =
            matches!(rest, [it] if matches!(it.kind(), HirKind::Capture(_)) && is_anything(it));
        let mut groups = Vec::new();
        visit(&hir, &mut |it| {
            if let HirKind::Capture(group) = it {
                groups.push(
                    group
                        .name
                        .as_deref()
                        .unwrap_or_default()
                        .to_ascii_lowercase(),
                );
            }
        });
        Ok(Self {
            text: text.to_owned(),
            start,
            captures_rest,
            groups,
            hir,
        })
    }

    /// nginx matches decoded paths, whereas Skein keeps the escapes of all but unreserved bytes.
    pub(super) fn for_paths(&self) -> String {
        match escapes::with_escapes(&self.hir, false) {
            same if same == self.hir => self.text.clone(),
            other => print(&other),
        }
    }

    /// The only value that matches, if that is plain to see.
    pub(super) fn as_literal(&self) -> Option<&str> {
        (self.text == escape(&self.start)).then_some(self.start.as_str())
    }

    /// No shorter value matches.
    pub(super) fn length_min(&self) -> usize {
        self.hir.properties().minimum_len().unwrap_or(0)
    }

    /// What may follow `prefix` in a match: the Antimirov derivative.
    pub(super) fn after(&self, prefix: &str) -> Result<Remainder, String> {
        if !self.start.starts_with(prefix) && !prefix.starts_with(&self.start) {
            return Ok(Remainder(Vec::new(), false));
        }
        let too_complex = || {
            format!(
                "the expression {} cannot be combined with another condition",
                self.text
            )
        };
        if self.hir.properties().look_set().contains_word() {
            return Err(too_complex());
        }
        let mut terms = vec![self.hir.clone()];
        for (position, byte) in prefix.bytes().enumerate() {
            let next = Vec::from_iter(
                terms
                    .iter()
                    .flat_map(|it| derive(it, byte, position == 0))
                    .take(TERMS_MAX + 1),
            );
            if next.len() > TERMS_MAX {
                return Err(too_complex());
            }
            terms = crate::value::unique(next);
        }
        Ok(Remainder(terms, prefix.is_empty()))
    }

    /// Whether some path matches only this, only `other`, and both; `None` if that takes too long.
    pub(super) fn compare(&self, other: &Self) -> Option<[bool; 3]> {
        let (mut signatures, mut bytes) = (Vec::new(), Vec::new());
        for byte in line_bytes() {
            let mut signature = Vec::new();
            for regex in [self, other] {
                visit(&regex.hir, &mut |it| match it {
                    HirKind::Literal(text) if text.0.contains(&byte) => signature.push(byte),
                    HirKind::Class(class) => signature.push(contains(class, byte).into()),
                    _ => {}
                });
            }
            // One byte stands for all that neither expression can tell from it.
            if !signatures.contains(&signature) {
                signatures.push(signature);
                bytes.push(byte);
            }
        }
        let (mut states, mut found) = (
            vec![[self.after("/").ok()?.0, other.after("/").ok()?.0]],
            [false; 3],
        );
        for index in 0..STATES_MAX {
            let Some(state) = states.get(index).cloned() else {
                return Some(found);
            };
            if state.iter().flatten().count() > TERMS_MAX {
                break;
            }
            let [own, theirs] = state
                .each_ref()
                .map(|it| it.iter().any(|it| is_nullable(it, false, true)));
            found = [
                found[0] || (own && !theirs),
                found[1] || (theirs && !own),
                found[2] || (own && theirs),
            ];
            for &byte in &bytes {
                let next = state.each_ref().map(|it| {
                    crate::value::unique(it.iter().flat_map(|it| derive(it, byte, false)))
                });
                if !states.contains(&next) {
                    states.push(next);
                }
            }
        }
        None
    }

    pub(super) fn matches(&self, value: &str) -> Result<bool, String> {
        let Remainder(terms, at_start) = self.after(value)?;
        Ok(terms.iter().any(|it| is_nullable(it, at_start, true)))
    }
}

/// The alternatives that remain, and whether nothing was consumed.
pub(super) struct Remainder(Vec<Hir>, bool);

impl Remainder {
    pub(super) fn is_nothing(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_anything(&self) -> bool {
        self.0.iter().map(sequence).any(|items| {
            items.iter().any(is_anything) && items.iter().all(|it| is_nullable(it, self.1, false))
        })
    }

    pub(super) fn prefixed(self, prefix: &str) -> Result<Regex, String> {
        let hir = Hir::concat(vec![
            Hir::literal(prefix.as_bytes()),
            Hir::alternation(self.0),
        ]);
        Regex::whole(&print(&hir))
    }
}

/// Rejects possessive repetitions, and classes in which RE2 sees sets where PCRE sees characters.
struct SameInPcre;

impl ast::Visitor for SameInPcre {
    type Output = ();
    type Err = ();

    fn finish(self) -> Result<(), ()> {
        Ok(())
    }

    fn visit_pre(&mut self, tree: &Ast) -> Result<(), ()> {
        match tree {
            Ast::Repetition(it) if matches!(*it.ast, Ast::Repetition(_)) => Err(()),
            _ => Ok(()),
        }
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), ()> {
        match item {
            ClassSetItem::Bracketed(_) => Err(()),
            _ => Ok(()),
        }
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), ()> {
        Err(())
    }
}

/// Joins expressions into as few as the limit on their length allows.
pub(super) fn packed(texts: impl Iterator<Item = String>) -> Vec<String> {
    let mut all = Vec::<String>::new();
    for text in texts {
        // A flag would also apply to the alternatives after it.
        let text = if text.is_empty() || text.contains("(?") {
            format!("(?:{text})")
        } else {
            text
        };
        match all.last_mut() {
            Some(last) if last.len() + text.len() < BYTES_MAX => last.extend(["|", text.as_str()]),
            _ => all.push(text),
        }
    }
    all
}

fn parse(text: &str) -> Result<Hir, String> {
    if text.len() > BYTES_MAX {
        return Err(format!(
            "the regular expression is longer than {BYTES_MAX} bytes"
        ));
    }
    let parsed = ParserBuilder::new()
        .unicode(false)
        .utf8(false)
        .nest_limit(150)
        .build()
        .parse(text);
    parsed.map_err(|_| {
        format!("{text} is not valid in RE2, which has no look-around or back-references")
    })
}

/// Spells out a final `(?!word|word)`, as in `/\.(?!well-known).*`.
fn without_lookahead(source: &str) -> Option<String> {
    fn none_of(words: &[&str]) -> String {
        let firsts = crate::value::unique(words.iter().filter_map(|it| it.chars().next()));
        let mut text = format!(
            "(?:$|[^{}]",
            regex_syntax::escape(&String::from_iter(&firsts))
        );
        for first in firsts {
            let tails = Vec::from_iter(words.iter().filter_map(|it| it.strip_prefix(first)));
            if !tails.contains(&"") {
                text += &format!("|{}{}", escape(&first.to_string()), none_of(&tails));
            }
        }
        text + ")"
    }
    let (before, rest) = source.split_once("(?!")?;
    let (words, after) = rest.split_once(')')?;
    let is_literal = words
        .replace(r"\.", "")
        .replace(r"\/", "")
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || b"/-_|".contains(&it));
    (is_literal && words.len() < 100 && ["", ".*", ".*$"].contains(&after)).then(|| {
        format!(
            "{before}{}",
            none_of(&Vec::from_iter(words.replace('\\', "").split('|')))
        )
    })
}

fn visit(hir: &Hir, see: &mut dyn FnMut(&HirKind)) {
    see(hir.kind());
    hir.kind().subs().iter().for_each(|it| visit(it, see));
}

fn sequence(hir: &Hir) -> &[Hir] {
    match hir.kind() {
        HirKind::Concat(items) => items,
        _ => std::slice::from_ref(hir),
    }
}

fn contains(class: &Class, byte: u8) -> bool {
    match class {
        Class::Bytes(it) => it.iter().any(|it| (it.start()..=it.end()).contains(&byte)),
        Class::Unicode(it) => it
            .iter()
            .any(|it| (it.start()..=it.end()).contains(&byte.into())),
    }
}

fn line_bytes() -> impl Iterator<Item = u8> {
    (1..=u8::MAX).filter(|it| *it != b'\n')
}

fn is_dot(hir: &Hir) -> bool {
    matches!(hir.kind(), HirKind::Class(class) if line_bytes().all(|it| contains(class, it)))
}

fn is_anything(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Capture(it) => is_anything(&it.sub),
        HirKind::Repetition(it) => it.min == 0 && it.max.is_none() && is_dot(&it.sub),
        _ => false,
    }
}

fn is_nullable(hir: &Hir, at_start: bool, at_end: bool) -> bool {
    let check = |it: &Hir| is_nullable(it, at_start, at_end);
    match hir.kind() {
        HirKind::Literal(_) | HirKind::Class(_) => false,
        HirKind::Look(Look::Start | Look::StartLF) => at_start,
        HirKind::Look(_) => at_end,
        HirKind::Repetition(it) if it.min == 0 => true,
        HirKind::Alternation(items) => items.iter().any(check),
        kind => kind.subs().iter().all(check),
    }
}

fn derive(hir: &Hir, byte: u8, at_start: bool) -> Vec<Hir> {
    let followed = |first: &Hir, rest: &[Hir]| {
        let terms = derive(first, byte, at_start).into_iter();
        Vec::from_iter(terms.map(|it| Hir::concat([&[it][..], rest].concat())))
    };
    match hir.kind() {
        HirKind::Literal(it) => Vec::from_iter(it.0.strip_prefix(&[byte]).map(Hir::literal)),
        HirKind::Class(class) => Vec::from_iter(contains(class, byte).then(Hir::empty)),
        HirKind::Repetition(it) => {
            let (min, max) = (
                it.min.saturating_sub(1),
                it.max.map(|max| max.saturating_sub(1)),
            );
            followed(
                &it.sub,
                &[Hir::repetition(Repetition {
                    min,
                    max,
                    ..it.clone()
                })],
            )
        }
        HirKind::Concat(items) => {
            let optional = items
                .iter()
                .take_while(|it| is_nullable(it, at_start, false))
                .count();
            let firsts = items.iter().enumerate().take(optional + 1);
            firsts
                .flat_map(|(index, it)| followed(it, &items[index + 1..]))
                .collect()
        }
        kind => kind
            .subs()
            .iter()
            .flat_map(|it| derive(it, byte, at_start))
            .collect(),
    }
}

pub(super) fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte)
}

pub(super) fn escape(text: &str) -> String {
    text.bytes().map(literal_byte).collect()
}

fn literal_byte(byte: u8) -> String {
    match char::from(byte) {
        c if r"\.+*?()|[]{}^$".contains(c) => format!(r"\{c}"),
        c if c.is_ascii_graphic() => c.to_string(),
        _ => format!(r"\x{byte:02X}"),
    }
}

/// Matches each spelling of the byte in a normalized path.
pub(super) fn path_byte(byte: u8) -> String {
    match byte {
        _ if is_unreserved(byte) => literal_byte(byte),
        b'!'..=b'~' if !b"%?#".contains(&byte) => format!("(?:{}|%{byte:02X})", literal_byte(byte)),
        _ => format!("%{byte:02X}"),
    }
}

fn print(hir: &Hir) -> String {
    let subs = Vec::from_iter(hir.kind().subs().iter().map(print));
    match hir.kind() {
        HirKind::Literal(it) => it.0.iter().copied().map(literal_byte).collect(),
        HirKind::Class(_) if is_dot(hir) => ".".to_owned(),
        HirKind::Class(_) | HirKind::Look(_) => {
            let text = hir.to_string();
            let bare = text
                .strip_prefix("(?-u:")
                .and_then(|it| it.strip_suffix(')'));
            bare.unwrap_or(&text).to_owned()
        }
        HirKind::Repetition(it) => {
            let count = match (it.min, it.max) {
                (0, None) => "*".to_owned(),
                (1, None) => "+".to_owned(),
                (0, Some(1)) => "?".to_owned(),
                (min, None) => format!("{{{min},}}"),
                (min, Some(max)) => format!("{{{min},{max}}}"),
            };
            let (sub, lazy) = (subs.concat(), if it.greedy { "" } else { "?" });
            match it.sub.kind() {
                HirKind::Class(_) | HirKind::Capture(_) => format!("{sub}{count}{lazy}"),
                _ => format!("(?:{sub}){count}{lazy}"),
            }
        }
        HirKind::Capture(_) => format!("({})", subs.concat()),
        HirKind::Alternation(_) => format!("(?:{})", subs.join("|")),
        HirKind::Empty | HirKind::Concat(_) => subs.concat(),
    }
}
