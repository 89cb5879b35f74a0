//! The directives of one file, from the syntax tree of `nginx-lint-parser`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use nginx_lint_parser::syntax_kind::{SyntaxKind, SyntaxNode};
use nginx_lint_parser::{lexer_rowan, parser};
use proxy_syntax::{Diagnostic, Location};

/// The deepest nesting of blocks and includes. Parsing and conversion are recursive.
pub(super) const DEPTH_MAX: usize = 32;
/// The longest argument, as in nginx.
const WORD_BYTES_MAX: usize = 4096;
/// In place of a name: the directives of the rewrite module, which run in the order of the file.
pub(super) const SCRIPT: &str = " script";
/// In place of a name: `allow` and `deny`, which form one list.
pub(super) const ACCESS: &str = " access";

#[derive(Debug)]
pub(super) struct Directive {
    pub(super) name: String,
    pub(super) args: Vec<String>,
    pub(super) block: Option<Vec<Self>>,
    pub(super) at: Location,
    /// The block has a directive that was not understood, and that may protect it.
    pub(super) is_closed: bool,
    positions: BTreeMap<String, Vec<usize>>,
}

impl Directive {
    pub(super) fn new(name: &str, block: Option<Vec<Self>>, at: Location) -> Self {
        Self {
            name: name.to_owned(),
            args: Vec::new(),
            block,
            at,
            is_closed: false,
            positions: BTreeMap::new(),
        }
    }

    /// Empty if there is no such argument.
    pub(super) fn arg(&self, index: usize) -> &str {
        self.args.get(index).map_or("", String::as_str)
    }

    pub(super) fn has(&self, flag: &str) -> bool {
        self.args.iter().any(|it| it == flag)
    }

    /// The value of an argument such as `weight=2`.
    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.args
            .iter()
            .find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn children(&self) -> &[Self] {
        self.block.as_deref().unwrap_or_default()
    }

    /// Prepares [`Self::all`], once the block is final.
    pub(super) fn index(&mut self) {
        for (position, child) in self.block.iter().flatten().enumerate() {
            let name = match &*child.name {
                "set" | "if" | "return" | "rewrite" | "break" => SCRIPT,
                "allow" | "deny" => ACCESS,
                name => name,
            };
            self.positions
                .entry(name.to_owned())
                .or_default()
                .push(position);
        }
    }

    pub(super) fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Self> + use<'a> {
        let positions = self.positions.get(name).into_iter().flatten();
        positions.filter_map(|it| self.children().get(*it))
    }

    pub(super) fn nth(&self, name: &str, index: usize) -> Option<&Self> {
        self.children().get(*self.positions.get(name)?.get(index)?)
    }

    pub(super) fn get(&self, name: &str) -> Option<&Self> {
        self.all(name).next()
    }
}

/// A block and those around it, the outermost first.
#[derive(Debug, Clone)]
pub(super) struct Scope<'a>(pub(super) Vec<&'a Directive>);

impl<'a> Scope<'a> {
    /// A block inherits the directives of a name only if it has none of its own.
    pub(super) fn all(&self, name: &str) -> Vec<&'a Directive> {
        let block = self.0.iter().rev().find(|it| it.get(name).is_some());
        block.map(|it| it.all(name).collect()).unwrap_or_default()
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a Directive> {
        self.0.iter().rev().find_map(|it| it.get(name))
    }

    pub(super) fn text(&self, name: &str) -> Option<&'a str> {
        self.get(name).map(|it| it.arg(0))
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.text(name)
            .is_some_and(|it| it.eq_ignore_ascii_case("on"))
    }

    pub(super) fn unless_off(&self, name: &str) -> Option<&'a Directive> {
        self.get(name).filter(|it| it.arg(0) != "off")
    }

    /// A duration in Skein's spelling.
    pub(super) fn duration(&self, name: &str) -> Option<String> {
        self.text(name)
            .and_then(parse_time)
            .map(crate::value::duration)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.iter().any(|it| it.is_closed)
    }
}

pub(super) fn invalid(at: &Location, message: impl Into<String>, remedy: &str) -> Vec<Diagnostic> {
    vec![Diagnostic {
        resource: String::new(),
        path: String::new(),
        message: message.into(),
        remedy: remedy.to_owned(),
        location: Some(at.clone()),
        is_unresolved: false,
    }]
}

pub(super) fn too_deep(at: &Location) -> Vec<Diagnostic> {
    invalid(
        at,
        format!("blocks and includes are nested more than {DEPTH_MAX} deep"),
        "flatten them",
    )
}

pub(super) fn parse(file: &str, text: &str) -> Result<Vec<Directive>, Vec<Diagnostic>> {
    let starts = text.match_indices('\n').map(|(at, _)| at + 1);
    let source = Source {
        file: file.into(),
        text,
        lines: [0].into_iter().chain(starts).collect(),
    };
    // nginx rejects a doubled semicolon, but its meaning is not in doubt.
    let masked = mask(text).replace(";;", "; ");
    let tokens = lexer_rowan::tokenize(&masked);
    let (mut depth, mut offset) = (0_usize, 0);
    for (kind, token) in &tokens {
        match kind {
            SyntaxKind::L_BRACE if depth == DEPTH_MAX => {
                return Err(too_deep(&source.locate(offset)));
            }
            SyntaxKind::L_BRACE => depth += 1,
            SyntaxKind::R_BRACE => depth = depth.saturating_sub(1),
            _ => {}
        }
        offset += token.len();
    }
    let (tree, errors) = parser::parse(tokens);
    let Some(error) = errors.first() else {
        return source.block(&SyntaxNode::new_root(tree));
    };
    let message = error
        .message
        .replace("token: SEMICOLON", "';'")
        .replace("token: L_BRACE", "'{'");
    let remedy = match ["{{", "{%", "<%"].iter().any(|it| masked.contains(it)) {
        true => "if this is a template, render it first",
        false => "check the file with `nginx -t`",
    };
    Err(invalid(&source.locate(error.offset), message, remedy))
}

/// Hides, at the same offsets, what the parser reads differently from nginx: carriage returns,
/// comments right after `;` or a brace, escapes, and quotes inside a word.
fn mask(text: &str) -> String {
    let (mut until, mut in_word, mut is_escaped) = (None, false, false);
    let masked = text.bytes().map(|byte| match (until, byte) {
        _ if std::mem::take(&mut is_escaped) => b'_',
        (Some(end), _) if end == byte => {
            until = None;
            byte
        }
        (Some(b'\n'), _) => b' ',
        (_, b'\\') => {
            (is_escaped, in_word) = (true, until.is_none());
            b'_'
        }
        (Some(_), _) => b'_',
        (_, b'#') if !in_word => {
            until = Some(b'\n');
            b' '
        }
        (_, b'"' | b'\'') if !in_word => {
            until = Some(byte);
            byte
        }
        (_, b' ' | b'\t' | b'\r' | b'\n') => {
            in_word = false;
            b' '
        }
        (_, b';' | b'{') => {
            in_word = false;
            byte
        }
        (_, b'}') => byte,
        _ => {
            in_word = true;
            if byte.is_ascii_graphic() && !b"\"'".contains(&byte) {
                byte
            } else {
                b'_'
            }
        }
    });
    masked.map(char::from).collect()
}

struct Source<'a> {
    file: Arc<str>,
    text: &'a str,
    /// The offset of each line.
    lines: Vec<usize>,
}

impl Source<'_> {
    fn locate(&self, offset: usize) -> Location {
        let line = self.lines.partition_point(|start| *start <= offset);
        Location {
            file: self.file.clone(),
            line,
            column: offset - self.lines[line - 1] + 1,
        }
    }

    fn block(&self, node: &SyntaxNode) -> Result<Vec<Directive>, Vec<Diagnostic>> {
        let directives = node
            .children()
            .filter(|it| it.kind() == SyntaxKind::DIRECTIVE);
        directives.map(|it| self.directive(&it)).collect()
    }

    fn directive(&self, node: &SyntaxNode) -> Result<Directive, Vec<Diagnostic>> {
        let at = self.locate(node.text_range().start().into());
        let (mut words, mut is_open) = (Vec::<Range<usize>>::new(), false);
        for token in node.children_with_tokens() {
            let range = Range::<usize>::from(token.text_range());
            let is_bare = matches!(
                token.kind(),
                SyntaxKind::IDENT | SyntaxKind::ARGUMENT | SyntaxKind::VARIABLE
            );
            let is_quoted = matches!(
                token.kind(),
                SyntaxKind::DOUBLE_QUOTED_STRING | SyntaxKind::SINGLE_QUOTED_STRING
            );
            match words.last_mut() {
                Some(word) if is_bare && is_open => word.end = range.end,
                _ if is_bare || is_quoted => words.push(range),
                _ => {}
            }
            is_open = is_bare;
        }
        if words.iter().any(|it| it.len() > WORD_BYTES_MAX) {
            return Err(invalid(
                &at,
                format!("an argument is longer than {WORD_BYTES_MAX} bytes"),
                "check its quotes",
            ));
        }
        let mut words = words
            .into_iter()
            .map(|it| unquote(self.text.get(it).unwrap_or_default()));
        let block = node.children().find(|it| it.kind() == SyntaxKind::BLOCK);
        let block = block.map(|it| self.block(&it)).transpose()?;
        let mut directive = Directive::new(&words.next().unwrap_or_default(), block, at);
        directive.args = words.collect();
        if directive
            .args
            .iter()
            .chain([&directive.name])
            .any(|it| it.contains(char::REPLACEMENT_CHARACTER))
        {
            return Err(invalid(
                &directive.at,
                "the directive is not valid UTF-8",
                "convert the file with `iconv`",
            ));
        }
        Ok(directive)
    }
}

fn unquote(word: &str) -> String {
    let inner = ['"', '\'']
        .into_iter()
        .find_map(|it| word.strip_prefix(it)?.strip_suffix(it));
    let (mut text, mut rest) = (String::new(), inner.unwrap_or(word).chars().peekable());
    while let Some(c) = rest.next() {
        text.push(
            match rest.next_if(|next| c == '\\' && "\"'\\trn".contains(*next)) {
                Some('t') => '\t',
                Some('r') => '\r',
                Some('n') => '\n',
                escaped => escaped.unwrap_or(c),
            },
        );
    }
    text
}

/// Parses `90`, `1h30m` or `1y`.
pub(super) fn parse_time(text: &str) -> Option<Duration> {
    const DAY: u64 = 86_400_000;
    let (mut rest, mut millis) = (text, 0_u64);
    loop {
        let tail = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let number: u64 = rest[..rest.len() - tail.len()].parse().ok()?;
        rest = tail.trim_start_matches(|c: char| !c.is_ascii_digit());
        let unit = match tail[..tail.len() - rest.len()].trim() {
            "ms" => 1,
            "" | "s" => 1000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => DAY,
            "w" => 7 * DAY,
            "M" => 30 * DAY,
            "y" => 365 * DAY,
            _ => return None,
        };
        millis = millis.checked_add(number.checked_mul(unit)?)?;
        if rest.is_empty() {
            return Some(Duration::from_millis(millis));
        }
    }
}

/// Parses `512`, `8k`, `25M` or `4G`.
pub(super) fn parse_size(text: &str) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    let mut units = [("k", 10), ("m", 20), ("g", 30), ("", 0)].into_iter();
    units.find_map(|(unit, shift)| {
        text.strip_suffix(unit)?
            .parse::<u64>()
            .ok()?
            .checked_mul(1 << shift)
    })
}

/// A piece of an argument.
pub(super) struct Piece<'a> {
    /// As it was written.
    pub(super) text: &'a str,
    /// The name, if it is `$name` or `${name}`.
    pub(super) variable: Option<&'a str>,
}

pub(super) fn pieces(mut rest: &str) -> impl Iterator<Item = Piece<'_>> {
    let name_end = |text: &str| {
        text.bytes()
            .take_while(|it| it.is_ascii_alphanumeric() || *it == b'_')
            .count()
    };
    std::iter::from_fn(move || {
        let (name, end) = match rest.as_bytes() {
            [] => return None,
            [b'$', b'1'..=b'9', ..] => (1..2, 2),
            [b'$', b'{', ..] => match 2 + name_end(&rest[2..]) {
                end if rest[end..].starts_with('}') => (2..end, end + 1),
                end => (0..0, end),
            },
            [b'$', ..] => {
                let end = 1 + name_end(&rest[1..]);
                (1..end, end)
            }
            _ => (0..0, rest.find('$').unwrap_or(rest.len())),
        };
        let piece = Piece {
            text: &rest[..end],
            variable: Some(&rest[name]).filter(|it| !it.is_empty()),
        };
        rest = &rest[end..];
        Some(piece)
    })
}
