//! Turns an expression for decoded paths into one for normalized paths, which keep most escapes.

use regex_syntax::hir::{Capture, Class, ClassBytes, ClassBytesRange, Hir, HirKind, Repetition};

use super::{contains, derive, is_nullable, is_unreserved};

const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

/// `before_digit`: what follows could match the rest of an escape, as `b$` does in `%2B`.
pub(super) fn with_escapes(hir: &Hir, before_digit: bool) -> Hir {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => hir.clone(),
        HirKind::Literal(text) => Hir::concat(
            text.0
                .iter()
                .map(|byte| spellings(&|it| it == *byte))
                .collect(),
        ),
        HirKind::Class(class) => spellings(&|it| contains(class, it)),
        HirKind::Repetition(it) => match it.sub.kind() {
            HirKind::Class(class)
                if !before_digit && it.min <= 1 && it.max.is_none() && spans_escapes(class) =>
            {
                hir.clone()
            }
            _ => {
                let before_digit =
                    before_digit || (it.max != Some(1) && starts_with_digit(&it.sub));
                Hir::repetition(Repetition {
                    sub: Box::new(with_escapes(&it.sub, before_digit)),
                    ..it.clone()
                })
            }
        },
        HirKind::Capture(it) => Hir::capture(Capture {
            sub: Box::new(with_escapes(&it.sub, before_digit)),
            ..it.clone()
        }),
        HirKind::Alternation(items) => Hir::alternation(
            items
                .iter()
                .map(|it| with_escapes(it, before_digit))
                .collect(),
        ),
        HirKind::Concat(items) => {
            let (mut all, mut before_digit) = (Vec::new(), before_digit);
            for item in items.iter().rev() {
                all.push(with_escapes(item, before_digit));
                before_digit =
                    starts_with_digit(item) || (before_digit && is_nullable(item, false, true));
            }
            all.reverse();
            Hir::concat(all)
        }
    }
}

fn starts_with_digit(hir: &Hir) -> bool {
    DIGITS.iter().any(|it| !derive(hir, *it, false).is_empty())
}

/// The bytes whose escapes matter. `%00` and `%0A` are refused, and so is a `%2F` that decides a route.
fn escaped() -> impl Iterator<Item = u8> {
    (1..=u8::MAX).filter(|it| !is_unreserved(*it) && *it != b'\n')
}

fn spans_escapes(class: &Class) -> bool {
    escaped().chain(*DIGITS).all(|it| contains(class, it))
}

fn one_of(bytes: impl IntoIterator<Item = u8>) -> Hir {
    let ranges = bytes.into_iter().map(|it| ClassBytesRange::new(it, it));
    Hir::class(Class::Bytes(ClassBytes::new(ranges)))
}

/// Matches one byte of a set, in each of its spellings.
fn spellings(has: &dyn Fn(u8) -> bool) -> Hir {
    let plain = Vec::from_iter((b'!'..=b'~').filter(|it| *it != b'%' && has(*it)));
    let mut all = Vec::from_iter((!plain.is_empty()).then(|| one_of(plain)));
    // The first digits, grouped by the second digits that may follow them.
    let mut rows = Vec::<(Vec<u8>, Vec<u8>)>::new();
    if escaped().all(has) {
        rows.push((DIGITS.to_vec(), DIGITS.to_vec()));
    } else {
        let bytes = Vec::from_iter(escaped().filter(|it| has(*it)).map(usize::from));
        for row in bytes.chunk_by(|one, next| one / 16 == next / 16) {
            let (first, seconds) = (
                DIGITS[row[0] / 16],
                Vec::from_iter(row.iter().map(|it| DIGITS[it % 16])),
            );
            match rows.iter_mut().find(|it| it.1 == seconds) {
                Some(same) => same.0.push(first),
                None => rows.push((vec![first], seconds)),
            }
        }
    }
    all.extend(rows.into_iter().map(|(firsts, seconds)| {
        Hir::concat(vec![Hir::literal(*b"%"), one_of(firsts), one_of(seconds)])
    }));
    Hir::alternation(all)
}
