//! Searches the names and values of applications' keys, one page at a time.

use bytes::Bytes;
use store_api::keyspb;
use store_api::search::Needle;
use store_mvcc::{Access, Caller, Image, KeyRange, RangeEnd};
use tonic::Status;

use crate::request::response::{auth_error, command_error};

const MATCHES_MAX: usize = 1000;
/// A page ends once it has searched this much. With their overhead, that is under 150,000 keys.
const SEARCHED_BYTES_MAX: u64 = 32 << 20;
/// A page ends once the names of its matches are this long.
const MATCHED_BYTES_MAX: usize = 2 << 20;

/// Returns one page of matches. Keys that the caller may not read have no effect on it.
pub(super) fn search(
    image: &Image,
    caller: &Caller,
    request: &keyspb::SearchRequest,
) -> Result<keyspb::SearchResponse, Status> {
    image.auth().check_user(caller).map_err(auth_error)?;
    image
        .check_readable(&KeyRange::prefix(request.prefix.clone()))
        .map_err(|error| command_error(&error))?;
    let limit = match request.limit as usize {
        0 => MATCHES_MAX,
        limit => limit.min(MATCHES_MAX),
    };
    let needle = Needle::new(&request.text);
    let contains = |bytes: &[u8]| needle.find(&String::from_utf8_lossy(bytes)).is_some();
    let from = successor(&request.last_key).max(request.prefix.clone());
    let ranges = readable_ranges(image, caller, from);
    let mut keys = (ranges.iter().flat_map(|range| image.live(range)))
        .take_while(|kv| kv.key().starts_with(&request.prefix))
        .peekable();
    let mut response = keyspb::SearchResponse {
        revision: image.revision(),
        ..Default::default()
    };
    let (mut searched_bytes, mut matched_bytes) = (0, 0);
    while let Some(kv) = keys.next() {
        searched_bytes += kv.resident_bytes();
        if model::is_application_key(kv.key()) && (contains(kv.key()) || contains(kv.value())) {
            matched_bytes += kv.key().len();
            response.matches.push(keyspb::Match {
                key: kv.shared_key(),
                create_revision: kv.create_revision,
                mod_revision: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
                value_bytes: kv.value().len() as u64,
            });
        }
        let is_full = response.matches.len() >= limit
            || searched_bytes >= SEARCHED_BYTES_MAX
            || matched_bytes >= MATCHED_BYTES_MAX;
        if is_full && keys.peek().is_some() {
            response.last_key = kv.shared_key();
            break;
        }
    }
    Ok(response)
}

/// The ranges from the key `from` on that the caller may read, disjoint and in order.
pub(super) fn readable_ranges(image: &Image, caller: &Caller, mut from: Bytes) -> Vec<KeyRange> {
    let auth = image.auth();
    let mut granted = Vec::new();
    if auth.check_root(caller).is_ok() {
        granted.push(KeyRange::all());
    } else if let Caller::User { name, .. } = caller
        && auth.check_user(caller).is_ok()
        && let Some(user) = auth.user(name)
    {
        let roles = user.roles.iter().filter_map(|name| auth.role(name));
        let permissions = roles.flat_map(|role| role.permissions());
        let readable = permissions.filter(|it| it.access != Access::Write);
        granted.extend(readable.map(|it| it.range.clone()));
    }
    granted.sort_unstable_by(|a, b| a.start().cmp(b.start()));
    let mut ranges = Vec::new();
    for range in granted {
        let (start, end) = range.to_etcd();
        let start = start.max(from.clone());
        if !range.contains(&start) {
            continue;
        }
        ranges.push(KeyRange::from_etcd(start, end));
        from = match range.end() {
            RangeEnd::Only => successor(range.start()),
            RangeEnd::Before(end) => end.clone(),
            RangeEnd::Unbounded => break,
        };
    }
    ranges
}

/// The lowest key above `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Auth, Permission, Role, TokenKey, User};

    use super::*;
    use crate::fixture;

    #[test]
    fn pages_hold_each_readable_key_once_and_name_no_other() {
        let grant = |access, range| Permission { access, range };
        let role = Role::new([
            grant(Access::Read, KeyRange::from_etcd("11".into(), "13".into())),
            grant(Access::Read, KeyRange::from_etcd("12".into(), "14".into())),
            grant(Access::Write, KeyRange::key("15")),
            grant(Access::ReadWrite, KeyRange::key("17")),
            grant(Access::Read, KeyRange::key("21")),
        ]);
        let user = User {
            roles: ["app".to_owned()].into(),
            ..User::default()
        };
        let mut auth = Auth::new(Some(TokenKey([0; 32])), 1);
        auth.put_role("app", role);
        auth.put_user("ann", user);
        let image = fixture::images(30).next().unwrap().with_auth(auth);
        let mut request = keyspb::SearchRequest {
            prefix: "1".into(),
            limit: 2,
            ..Default::default()
        };
        for (keys, last_key) in [(["11", "12"], "12"), (["13", "17"], "")] {
            let page = search(&image, &Caller::certified("ann"), &request).unwrap();
            assert_eq!(
                Vec::from_iter(page.matches.into_iter().map(|it| it.key)),
                keys
            );
            assert_eq!(page.last_key, last_key);
            request.last_key = page.last_key;
        }
        search(&image, &Caller::Anonymous, &request).unwrap_err();
    }
}
