//! The literal text that every match of an expression has, for the route index.

use regex_syntax::hir::{Class, ClassBytes, Hir, HirKind};

/// The literal text of an expression, which a prefix can extend.
pub(super) struct Literals {
    start: Vec<u8>,
    /// The first is at the start of every match, and may be empty.
    pieces: Vec<Vec<u8>>,
}

impl Literals {
    pub(super) fn new(hir: &Hir) -> Self {
        let (mut start, mut pieces) = (Vec::new(), vec![Vec::new()]);
        literal_start(hir, &mut start);
        collect_literals(hir, &mut pieces);
        Self { start, pieces }
    }

    /// The text that every match starts with, if that is the start of a path.
    pub(super) fn path_start(&self, prefix: &[u8]) -> Box<str> {
        let literal = String::from_utf8([prefix, &self.start].concat()).ok();
        let path = literal.filter(|it| it.starts_with('/'));
        path.unwrap_or_default().into()
    }

    /// The substrings that every match contains, in lower case.
    pub(super) fn substrings(&self, prefix: &[u8]) -> Box<[Box<[u8]>]> {
        let first = [prefix, &self.pieces[0]].concat();
        let pieces = std::iter::once(&first).chain(&self.pieces[1..]);
        let pieces = pieces.filter(|piece| !piece.is_empty());
        pieces.map(|it| it.to_ascii_lowercase().into()).collect()
    }
}

/// Collects the bytes that every match starts with, and returns whether `hir` is entirely literal.
fn literal_start(hir: &Hir, out: &mut Vec<u8>) -> bool {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => true,
        HirKind::Literal(literal) => {
            out.extend_from_slice(&literal.0);
            true
        }
        HirKind::Capture(capture) => literal_start(&capture.sub, out),
        HirKind::Concat(parts) => parts.iter().all(|part| literal_start(part, out)),
        _ => false,
    }
}

/// Extends the last substring, and starts a new one after anything that is not a literal.
fn collect_literals(hir: &Hir, pieces: &mut Vec<Vec<u8>>) {
    let last = pieces.last_mut().expect("pieces is never empty");
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => {}
        HirKind::Literal(literal) => last.extend_from_slice(&literal.0),
        HirKind::Class(Class::Bytes(class)) if let Some(letter) = letter(class) => {
            last.push(letter)
        }
        HirKind::Capture(capture) => collect_literals(&capture.sub, pieces),
        HirKind::Concat(parts) => parts.iter().for_each(|part| collect_literals(part, pieces)),
        HirKind::Repetition(repetition) if repetition.min > 0 => {
            collect_literals(&repetition.sub, pieces);
            pieces.push(Vec::new());
        }
        _ => pieces.push(Vec::new()),
    }
}

/// The letter, if the class holds only its upper and lower case, as `(?i)` produces.
fn letter(class: &ClassBytes) -> Option<u8> {
    let mut bytes = class.iter().flat_map(|range| range.start()..=range.end());
    let first = bytes.next()?;
    let is_letter = bytes.all(|other| other.eq_ignore_ascii_case(&first));
    is_letter.then_some(first)
}
