//! Sets and removes query parameters. All others keep their order and spelling.

use std::borrow::Cow;

use percent_encoding::{
    AsciiSet, CONTROLS, NON_ALPHANUMERIC, PercentEncode, percent_decode_str, utf8_percent_encode,
};

/// What a parameter cannot contain. `%` stays, because services that are written for Envoy escape
/// their values themselves.
const ESCAPED_IN_VALUES: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'&')
    .add(b'<')
    .add(b'>');
const ESCAPED_IN_NAMES: &AsciiSet = &ESCAPED_IN_VALUES.add(b'=');

/// The changes to a query. As in Envoy, a parameter that is both set and removed is removed.
#[derive(Debug, Default)]
pub(super) struct QueryEdits {
    /// Names and values.
    pub(super) set: Vec<(String, String)>,
    pub(super) remove: Vec<String>,
}

impl QueryEdits {
    pub(super) fn is_empty(&self) -> bool {
        self.set.is_empty() && self.remove.is_empty()
    }

    /// Both `query` and the result are empty or start with `?`.
    pub(super) fn apply(&self, query: &str) -> String {
        let pairs = query.strip_prefix('?').unwrap_or(query).split('&');
        let mut pairs: Vec<_> = pairs.filter(|it| !it.is_empty()).map(Cow::from).collect();
        for (name, value) in &self.set {
            pairs.retain(|pair| !has_name(pair, name));
            let name = utf8_percent_encode(name, ESCAPED_IN_NAMES);
            let value = utf8_percent_encode(value, ESCAPED_IN_VALUES);
            pairs.push(format!("{name}={value}").into());
        }
        pairs.retain(|pair| !self.remove.iter().any(|name| has_name(pair, name)));
        match pairs.is_empty() {
            true => String::new(),
            false => format!("?{}", pairs.join("&")),
        }
    }
}

/// Escapes text so that decoding the parameter that it is the value of yields it exactly.
pub(super) fn escape_value(text: &str) -> PercentEncode<'_> {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'/')
        .remove(b'_');
    utf8_percent_encode(text, RESERVED)
}

/// Compares decoded names, so that a client cannot keep a parameter by escaping its name.
fn has_name(pair: &str, name: &str) -> bool {
    let own = pair.split_once('=').map_or(pair, |(own, _)| own);
    percent_decode_str(own).eq(percent_decode_str(name))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn other_parameters_keep_their_order_and_spelling() {
        let edits = QueryEdits {
            set: vec![("b".into(), "x y&z%21".into())],
            remove: vec!["a".into()],
        };
        let edited = edits.apply("?c=%41&a=1&%61=2&b=3&%62&flag");
        assert_eq!(edited, "?c=%41&flag&b=x%20y%26z%21");
        let set = Vec::new();
        assert_eq!(QueryEdits { set, ..edits }.apply("?a=1"), "");
    }

    proptest! {
        #[test]
        fn a_parameter_that_is_set_has_exactly_that_value(
            query in "(\\?([ab=&]|%61){0,12})?",
            name in "[ab=&# é]{1,2}",
            value in "[ab=&# é\n]{0,4}",
        ) {
            let set = vec![(name.clone(), value.clone())];
            let edited = QueryEdits { set, remove: Vec::new() }.apply(&query);
            let parsed = form_urlencoded::parse(&edited.as_bytes()[1..]);
            let values = parsed.filter(|(own, _)| *own == name).map(|(_, it)| it.into_owned());
            prop_assert_eq!(values.collect::<Vec<_>>(), [value]);
        }
    }
}
