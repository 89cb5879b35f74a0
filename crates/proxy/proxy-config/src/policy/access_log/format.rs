//! Log formats: text with Envoy's command operators.
//!
//! An operator is `%NAME(argument):length%`, where the argument and the length are optional. `%%`
//! is a percent sign.

use std::fmt;
use std::str::FromStr;

use super::operator::Operator;
use crate::value::{ValueError, text_form};

/// The length limit of a format. It also limits the operators that are evaluated for a line.
const FORMAT_BYTES_MAX: usize = 4096;

/// The layout of the lines that Envoy writes by default.
const ENVOY: &str = "[%START_TIME%] \"%REQ(:METHOD)% %REQ(:PATH)% %PROTOCOL%\" %RESPONSE_CODE% \
    %RESPONSE_FLAGS% %BYTES_RECEIVED% %BYTES_SENT% %DURATION% \
    %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% \"%REQ(X-FORWARDED-FOR)%\" \"%REQ(USER-AGENT)%\" \
    \"%REQ(X-REQUEST-ID)%\" \"%REQ(:AUTHORITY)%\" \"%UPSTREAM_HOST%\"";

/// The layout of the lines that Istio writes by default.
const ISTIO: &str = "[%START_TIME%] \"%REQ(:METHOD)% %REQ(:PATH)% %PROTOCOL%\" %RESPONSE_CODE% \
    %RESPONSE_FLAGS% %RESPONSE_CODE_DETAILS% %CONNECTION_TERMINATION_DETAILS% \
    \"%UPSTREAM_TRANSPORT_FAILURE_REASON%\" %BYTES_RECEIVED% %BYTES_SENT% %DURATION% \
    %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% \"%REQ(X-FORWARDED-FOR)%\" \"%REQ(USER-AGENT)%\" \
    \"%REQ(X-REQUEST-ID)%\" \"%REQ(:AUTHORITY)%\" \"%UPSTREAM_HOST%\" %UPSTREAM_CLUSTER% \
    %UPSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_REMOTE_ADDRESS% \
    %REQUESTED_SERVER_NAME% %ROUTE_NAME%";

/// The value of `format`: the name of a built-in format, or a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFormat(Format);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Format {
    Json,
    Named(&'static str, Template),
    Custom(Template),
}

impl LogFormat {
    /// `None` for JSON.
    pub(super) fn template(&self) -> Option<&Template> {
        match &self.0 {
            Format::Json => None,
            Format::Named(_, template) | Format::Custom(template) => Some(template),
        }
    }
}

impl FromStr for LogFormat {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        // Envoy's formats end with a line break, which stays `\n` when it is pasted between single
        // quotes. Every line gets one anyway.
        let mut line = text;
        while let Some(rest) = line.strip_suffix('\n').or_else(|| line.strip_suffix("\\n")) {
            line = rest;
        }
        Ok(Self(match &*line.to_ascii_lowercase() {
            "json" => Format::Json,
            "envoy" | "text" | "default" => Format::Named("envoy", ENVOY.parse()?),
            "istio" => Format::Named("istio", ISTIO.parse()?),
            _ if line.contains('%') => Format::Custom(line.parse()?),
            _ => {
                return Err(ValueError::new(format!(
                    "{line:?} has no operator; write `json`, `envoy`, `istio`, or a format such as \
                     \"%START_TIME% %REQ(:PATH)% %RESPONSE_CODE%\""
                )));
            }
        }))
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Format::Json => f.write_str("json"),
            Format::Named(name, _) => f.write_str(name),
            Format::Custom(template) => template.fmt(f),
        }
    }
}

text_form!(
    LogFormat,
    "`json`, `envoy` or `istio` for their default formats, or one line of text with Envoy's \
     operators, such as `%REQ(:PATH)% %RESPONSE_CODE%`.",
    "^(json|envoy|istio|text|default)$|%"
);

/// Text with operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    text: Box<str>,
    segments: Box<[Segment]>,
}

/// A part of a [`Template`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Segment {
    /// Literal text. It has no line break.
    Text(Box<str>),
    /// The value of an operator.
    Value {
        /// The operator.
        operator: Operator,
        /// Longer text is truncated.
        bytes_max: Option<usize>,
    },
}

impl Template {
    /// The parts in order.
    pub fn segments(&self) -> &[Segment] {
        &self.segments
    }

    pub(super) fn operators(&self) -> impl Iterator<Item = &Operator> {
        self.segments.iter().filter_map(|segment| match segment {
            Segment::Text(_) => None,
            Segment::Value { operator, .. } => Some(operator),
        })
    }
}

impl FromStr for Template {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if text.len() > FORMAT_BYTES_MAX {
            return Err(ValueError::new(format!(
                "the format is longer than {FORMAT_BYTES_MAX} bytes; shorten it"
            )));
        }
        if text.contains(|c: char| c.is_control() && c != '\t') {
            return Err(ValueError::new(
                "the format has a line break or control character; write it on one line, or fold \
                 it with YAML's `>-`"
                    .to_owned(),
            ));
        }
        let (mut segments, mut literal, mut rest) = (Vec::new(), String::new(), text);
        while let Some((before, after)) = rest.split_once('%') {
            literal.push_str(before);
            if let Some(after) = after.strip_prefix('%') {
                literal.push('%');
                rest = after;
                continue;
            }
            if !literal.is_empty() {
                segments.push(Segment::Text(std::mem::take(&mut literal).into()));
            }
            rest = after;
            segments.push(take_operator(&mut rest)?);
        }
        literal.push_str(rest);
        if !literal.is_empty() {
            segments.push(Segment::Text(literal.into()));
        }
        Ok(Self {
            text: text.into(),
            segments: segments.into(),
        })
    }
}

/// Consumes an operator from `rest`, which starts after its opening `%`.
fn take_operator(rest: &mut &str) -> Result<Segment, ValueError> {
    let start = *rest;
    let malformed = || {
        let excerpt = &start[..start.floor_char_boundary(24)];
        ValueError::new(format!(
            "`%{excerpt}` does not start a complete operator; write %NAME%, %NAME(argument)% or \
             %NAME(argument):length%, and %% for a percent sign"
        ))
    };
    let name = take_while(rest, |c| c.is_ascii_alphanumeric() || c == '_');
    let mut argument = "";
    if let Some(after) = rest.strip_prefix('(') {
        (argument, *rest) = after.split_once(')').ok_or_else(malformed)?;
    }
    let mut bytes_max = None;
    if let Some(after) = rest.strip_prefix(':') {
        *rest = after;
        let digits = take_while(rest, |c| c.is_ascii_digit());
        bytes_max = Some(digits.parse().map_err(|_| malformed())?);
    }
    let after = rest.strip_prefix('%').filter(|_| !name.is_empty());
    *rest = after.ok_or_else(malformed)?;
    Ok(Segment::Value {
        operator: Operator::new(name, argument)?,
        // As in Envoy, 0 means no limit.
        bytes_max: bytes_max.filter(|max| *max > 0),
    })
}

fn take_while<'a>(rest: &mut &'a str, matches: impl Fn(char) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.find(|c| !matches(c)).unwrap_or(rest.len()));
    *rest = after;
    taken
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
