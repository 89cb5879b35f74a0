//! The headers and trailers of a call, without building or hashing a map for each one.
//!
//! Services and tonic's types need a [`HeaderMap`], which costs two allocations. Most calls have only
//! constant fields, so each thread reuses the maps that hold them.

use std::cell::RefCell;
use std::sync::LazyLock;
use std::thread::LocalKey;

use http_head::{HeaderList, Key, Token};
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// The most maps of one kind that a thread keeps. A connection starts many calls before it runs any.
const SPARE_MAX: usize = 64;

thread_local! {
    static SPARE_HEADERS: RefCell<Vec<HeaderMap>> = const { RefCell::new(Vec::new()) };
    static SPARE_TRAILERS: RefCell<Vec<HeaderMap>> = const { RefCell::new(Vec::new()) };
}

/// The headers of a call or a response without metadata.
pub(crate) const GRPC: Constant = Constant {
    name: "content-type",
    value: "application/grpc",
    spare: &SPARE_HEADERS,
};

/// The trailers of a successful response.
pub(crate) const OK: Constant = Constant {
    name: "grpc-status",
    value: "0",
    spare: &SPARE_TRAILERS,
};

pub(crate) static OK_LIST: LazyLock<HeaderList> =
    LazyLock::new(|| HeaderList::from_iter([(Token::GrpcStatus, OK.value)]));

/// A single field that never changes.
pub(crate) struct Constant {
    name: &'static str,
    pub(crate) value: &'static str,
    spare: &'static LocalKey<RefCell<Vec<HeaderMap>>>,
}

impl Constant {
    /// A map that holds only this field.
    #[inline]
    pub(crate) fn map(&self) -> HeaderMap {
        self.spare.with_borrow_mut(Vec::pop).unwrap_or_else(|| {
            let mut map = HeaderMap::new();
            map.insert(self.name, HeaderValue::from_static(self.value));
            map
        })
    }

    /// Keeps `map` for reuse if it holds only this field, and otherwise returns it.
    #[inline(always)]
    pub(crate) fn recycle(&self, map: HeaderMap) -> Option<HeaderMap> {
        if map.len() != 1 || header(&map, self.name).is_none_or(|it| it != self.value) {
            return Some(map);
        }
        self.spare.with_borrow_mut(|spare| {
            if spare.len() < SPARE_MAX {
                spare.push(map);
            }
        });
        None
    }
}

/// The first value of the header `name`, which must be in lower case. A call has so few that a scan
/// is faster than [`HeaderMap::get`], which parses and hashes the name.
#[inline]
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    let mut fields = headers.iter();
    fields.find_map(|(found, value)| (found.as_str() == name).then_some(value))
}

/// Converts the headers of a request, without its authority. Those that every gRPC client sends and
/// no service reads are left out too. `None` if a map cannot hold them.
pub(crate) fn of_request(list: &HeaderList, has_authority: bool) -> Option<HeaderMap> {
    let mut kinds = list.get_all(Token::ContentType);
    let is_grpc = kinds.next().is_some_and(|it| it == GRPC.value) && kinds.next().is_none();
    let mut map = if is_grpc {
        GRPC.map()
    } else {
        HeaderMap::new()
    };
    for (name, value) in list {
        match name.token() {
            Some(Token::Host) if has_authority => {}
            Some(Token::ContentType | Token::Te | Token::UserAgent) if is_grpc => {}
            None if is_grpc && name.name_bytes() == b"grpc-accept-encoding" => {}
            _ => _ = map.try_append(name.to_http(), value.to_http()).ok()?,
        }
    }
    Some(map)
}

#[cfg(test)]
mod tests {
    use tonic::codegen::http::HeaderName;

    use super::*;

    fn convert(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        let field = |&(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        let map = HeaderMap::from_iter(fields.iter().map(field));
        of_request(&map.iter().collect(), false).unwrap()
    }

    #[test]
    fn a_reused_map_has_nothing_of_an_earlier_call() {
        let grpc = [("content-type", "application/grpc"), ("te", "trailers")];
        let with_token = convert(&[grpc[0], grpc[1], ("token", "a"), ("token", "b")]);
        assert_eq!(header(&with_token, "token").unwrap(), "a");
        assert_eq!(with_token.len(), 3);
        for other in [with_token, convert(&[grpc[0], grpc[0]]), OK.map()] {
            assert_eq!(GRPC.recycle(other.clone()), Some(other));
        }

        assert_eq!(GRPC.recycle(convert(&grpc)), None);
        let reused = convert(&grpc);
        assert_eq!(reused.len(), 1);
        assert_eq!(reused["content-type"], "application/grpc");
    }

    #[test]
    fn other_requests_keep_all_their_headers() {
        let headers = convert(&[("content-type", "text/plain"), ("user-agent", "curl")]);
        assert_eq!(headers["user-agent"], "curl");
        assert_eq!(headers["content-type"], "text/plain");
    }
}
