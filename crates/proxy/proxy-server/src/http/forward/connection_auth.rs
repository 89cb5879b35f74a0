//! Recognises authentication schemes that authenticate a connection instead of a request.
//!
//! Errs on the side of finding one: a false match only costs connection reuse, while a missed one
//! serves a client as another user. `ClientSession` keeps such connections private.

use http_head::{Field, HeaderList, Token, TokenSet};

/// Prefixes of the schemes' names. `nego` covers Negotiate (RFC 4559) and Nego2; WinRM uses the
/// last two.
const SCHEMES: [&[u8]; 4] = [b"ntlm", b"nego", b"kerberos", b"credssp"];

/// Whether a request carries credentials of such a scheme.
#[inline(always)]
pub(crate) fn has_credentials(request: &HeaderList) -> bool {
    names_scheme(
        request,
        const { TokenSet::of(&[Token::Authorization, Token::ProxyAuthorization]) },
    )
}

/// Whether a response, of any status, offers or continues such a scheme.
#[inline(always)]
pub(super) fn has_challenge(response: &HeaderList) -> bool {
    names_scheme(
        response,
        const { TokenSet::of(&[Token::WwwAuthenticate, Token::ProxyAuthenticate]) },
    )
}

/// One field may list several challenges (RFC 9110, 11.6.1).
#[inline(always)]
fn names_scheme(headers: &HeaderList, names: TokenSet) -> bool {
    if !headers.contains_any(names) {
        return false;
    }
    let values = headers
        .fields()
        .filter(|it| names.contains(it.token()))
        .map(Field::value);
    let mut elements = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    elements.any(|element| {
        SCHEMES.iter().any(|scheme| {
            let start = element.trim_ascii_start().get(..scheme.len());
            start.is_some_and(|start| start.eq_ignore_ascii_case(scheme))
        })
    })
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, header};

    use super::*;

    #[test]
    fn schemes_are_found_in_any_case_field_and_position() {
        for (values, found) in [
            (&["NTLM"][..], true),
            (&["ntlm TlRMTVNTUAAB"], true),
            (&["NEGOTIATE\tYII="], true),
            (&["Kerberos YII="], true),
            (&["Basic realm=\"a\",  Negotiate"], true),
            (&["Basic realm=\"a\"", "NTLM"], true),
            (&["Basic realm=\"ntlm\""], false),
            (&["Bearer ntlm", ""], false),
        ] {
            let map = |name: &HeaderName| -> HeaderList {
                let field =
                    |value: &&str| (name.clone(), value.parse::<http::HeaderValue>().unwrap());
                values.iter().map(field).collect()
            };
            for name in [header::AUTHORIZATION, header::PROXY_AUTHORIZATION] {
                assert_eq!(has_credentials(&map(&name)), found, "{name}: {values:?}");
            }
            for name in [header::WWW_AUTHENTICATE, header::PROXY_AUTHENTICATE] {
                assert_eq!(has_challenge(&map(&name)), found, "{name}: {values:?}");
            }
        }
    }
}
