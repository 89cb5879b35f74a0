//! The text of an error page. It has the variables of header values, escaped for its format.

use std::fmt::Write as _;

use crate::policy::headers::template::Variable;

const TEMPLATE_BYTES_MAX: usize = 64 * 1024;
/// With the next limit, this bounds how far a request can inflate a page.
const VARIABLES_MAX: usize = 32;
/// A longer value is truncated.
const VALUE_BYTES_MAX: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Html,
    Json,
}

/// An HTML or JSON document with variables.
#[derive(Debug)]
pub struct PageTemplate {
    format: Format,
    /// Each variable with the text before it. `None` is `%LOCAL_REPLY_BODY%`.
    parts: Vec<(String, Option<Variable>)>,
    tail: String,
}

impl PageTemplate {
    pub(crate) fn parse(text: &str, format: Format) -> Result<Self, String> {
        if text.len() > TEMPLATE_BYTES_MAX {
            return Err("the page is larger than 64 KiB; use `file`".into());
        }
        let (mut parts, mut tail) = (Vec::new(), String::new());
        let mut rest = text.trim_start_matches('\u{feff}');
        while let Some((before, after)) = rest.split_once('%') {
            tail.push_str(before);
            if let Some((name, after)) = after.split_once('%').filter(|it| is_variable(it.0)) {
                let variable = (name != "LOCAL_REPLY_BODY").then(|| Variable::parse(name));
                parts.push((std::mem::take(&mut tail), variable.transpose()?));
                rest = after;
            } else {
                tail.push('%');
                rest = after.strip_prefix('%').unwrap_or(after);
            }
        }
        tail.push_str(rest);
        if parts.len() > VARIABLES_MAX {
            return Err(format!(
                "the page has more than {VARIABLES_MAX} variables; remove some"
            ));
        }
        let template = Self {
            format,
            parts,
            tail,
        };
        if format == Format::Json {
            template.check_json()?;
        }
        Ok(template)
    }

    /// An `x` is valid only inside a string and outside an escape, where any escaped value is too.
    fn check_json(&self) -> Result<(), String> {
        let sample = self.render(b"x", &|variable, out| match variable {
            Variable::Status => out.extend_from_slice(b"500"),
            _ => out.push(b'x'),
        });
        let parsed = serde_json::from_str::<serde_json::Value>(&sample);
        parsed.map(drop).map_err(|error| {
            format!(
                "invalid JSON: {error}; every variable but %RESPONSE_CODE% must be inside a string"
            )
        })
    }

    /// The value of `Content-Type`.
    pub fn content_type(&self) -> &'static str {
        match self.format {
            Format::Html => "text/html; charset=utf-8",
            Format::Json => "application/json",
        }
    }

    /// Whether the page contains anything about the request.
    pub fn depends_on_request(&self) -> bool {
        self.parts
            .iter()
            .any(|(_, it)| !matches!(it, None | Some(Variable::Status)))
    }

    /// The page for one request. `message` is the value of `%LOCAL_REPLY_BODY%`.
    pub fn render(
        &self,
        message: &[u8],
        write_variable: &dyn Fn(&Variable, &mut Vec<u8>),
    ) -> String {
        let (mut page, mut value) = (String::new(), Vec::new());
        for (text, variable) in &self.parts {
            page.push_str(text);
            value.clear();
            match variable {
                Some(variable) => write_variable(variable, &mut value),
                None => value.extend_from_slice(message),
            }
            value.truncate(VALUE_BYTES_MAX);
            escape(&String::from_utf8_lossy(&value), self.format, &mut page);
        }
        page.push_str(&self.tail);
        page
    }
}

/// Whether the text between two `%` is meant as a variable, unlike that in CSS or an encoded URL.
fn is_variable(text: &str) -> bool {
    let is_name = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_';
    let is_encoded = text.bytes().take(2).all(|byte| byte.is_ascii_hexdigit());
    text.starts_with("REQ(") || (text.bytes().all(is_name) && !is_encoded)
}

/// For HTML this includes spaces, so that a value cannot even leave an attribute without quotes.
fn escape(value: &str, format: Format, out: &mut String) {
    for c in value.chars() {
        let code = u32::from(c);
        _ = match format {
            Format::Html if !c.is_alphanumeric() && !"-._/:,?".contains(c) => {
                write!(out, "&#{code};")
            }
            Format::Json if c.is_control() || "\"\\<>&".contains(c) => write!(out, "\\u{code:04x}"),
            Format::Html | Format::Json => out.write_char(c),
        };
    }
}
