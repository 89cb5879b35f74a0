//! The request head on its way upstream, copied only when something edits it.

use std::ops::Deref;

use http::{HeaderValue, Method};
use http_head::{HeaderList, Token, TokenSet};

use crate::protocol::hop_by_hop::{connection_tokens, has_options};
use crate::protocol::message::RequestHead;

/// The `Connection` tokens that upgrades, keep-alive and trailers still need after an edit.
const CONNECTION_OPTIONS: [&str; 4] = ["close", "keep-alive", "te", "upgrade"];

/// The proxy reads these fields itself, and writes its own. Without them it would misread the message.
const CONSUMED: TokenSet =
    TokenSet::of(&[Token::Host, Token::ContentLength, Token::TransferEncoding]);

/// A copy-on-write request head.
#[derive(Debug)]
pub(crate) struct CowHead<'a> {
    original: &'a RequestHead,
    copy: Option<Box<RequestHead>>,
}

impl<'a> CowHead<'a> {
    pub(crate) fn new(head: &'a RequestHead) -> Self {
        Self {
            original: head,
            copy: None,
        }
    }

    /// A head that starts out as this one, and whose edits do not affect it.
    pub(crate) fn fork(&self) -> CowHead<'_> {
        CowHead::new(self)
    }

    /// The headers, for editing. The first call copies the head.
    ///
    /// The copy lacks the fields that `Connection` lists, which would otherwise be dropped later. So
    /// a header that is set here always reaches the upstream, whatever the client sent.
    pub(crate) fn headers_mut(&mut self) -> &mut HeaderList {
        &mut self.copy_mut().headers
    }

    pub(crate) fn set_method(&mut self, method: Method) {
        self.copy_mut().method = method;
    }

    /// Removes the peer from `X-Forwarded-For`, if it has been appended.
    pub(crate) fn omit_peer(&mut self, peer_ip: &str) {
        let head = self.copy_mut();
        let was_listed = std::mem::take(&mut head.origin.lists_peer);
        let list = head
            .headers
            .get(Token::XForwardedFor)
            .filter(|_| was_listed);
        let earlier = list.and_then(|list| {
            let rest = list.as_bytes().strip_suffix(peer_ip.as_bytes())?;
            let rest = if rest.is_empty() {
                rest
            } else {
                rest.strip_suffix(b", ")?
            };
            HeaderValue::from_bytes(rest).ok()
        });
        if let Some(earlier) = earlier {
            head.headers.insert(Token::XForwardedFor, earlier);
        }
    }

    fn copy_mut(&mut self) -> &mut RequestHead {
        self.copy.get_or_insert_with(|| {
            let mut copy = Box::new(self.original.clone());
            remove_connection_fields(&mut copy.headers);
            copy
        })
    }

    pub(crate) fn into_owned(self) -> RequestHead {
        match self.copy {
            Some(copy) => *copy,
            None => self.original.clone(),
        }
    }
}

impl Deref for CowHead<'_> {
    type Target = RequestHead;

    fn deref(&self) -> &RequestHead {
        self.copy.as_deref().unwrap_or(self.original)
    }
}

/// Removes the fields that `Connection` lists (RFC 9110, 7.6.1) and their tokens, so that the
/// sender cannot use `Connection` to remove a field that is set afterwards.
pub(crate) fn remove_connection_fields(headers: &mut HeaderList) {
    if !has_options(headers) {
        return;
    }
    let (options, names): (Vec<String>, Vec<String>) = connection_tokens(headers)
        .map(str::to_ascii_lowercase)
        .partition(|token| CONNECTION_OPTIONS.contains(&&**token));
    if names.is_empty() {
        return;
    }
    headers.retain(|field| {
        CONSUMED.contains(field.token()) || names.iter().all(|name| field.name() != name)
    });
    headers.remove(Token::Connection);
    if let Ok(value) = HeaderValue::from_str(&options.join(", "))
        && !options.is_empty()
    {
        headers.insert(Token::Connection, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_listed_in_connection_are_removed_with_their_tokens() {
        let mut headers = HeaderList::new();
        for (name, value) in [
            ("connection", "keep-alive, X-Tenant"),
            ("connection", "close,upgrade, x y"),
            ("x-tenant", "forged"),
            ("stays", "1"),
        ] {
            headers.append(name, value.parse::<HeaderValue>().unwrap());
        }
        remove_connection_fields(&mut headers);
        assert_eq!(&headers["connection"], "keep-alive, close, upgrade");
        assert!(!headers.contains_key("x-tenant") && headers.contains_key("stays"));
        let mut plain = HeaderList::new();
        plain.insert("connection", "x-a");
        remove_connection_fields(&mut plain);
        assert!(plain.is_empty());
    }

    #[test]
    fn head_is_copied_only_on_write() {
        let received = RequestHead::default();
        let mut head = CowHead::new(&received);
        assert!(std::ptr::eq(&*head.fork(), &received));

        head.headers_mut().insert("x-a", "1");
        assert!(head.fork().headers.contains_key("x-a"));
        assert!(!received.headers.contains_key("x-a"));
    }
}
