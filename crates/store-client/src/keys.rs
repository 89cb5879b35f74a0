//! Reads and writes keys without etcd's request types, and reads large ranges in pages.

mod put;

use bytes::Bytes;
use store_api::errors;
use store_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse};
use store_api::mvccpb::KeyValue;

pub use self::put::PutBuilder;
use crate::client::Client;
use crate::error::ClientError;
use crate::kv::prefix_end;

const FIRST_PAGE_KEYS: i64 = 128;
/// Later pages aim at this size, judging by the previous one.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_MAX: usize = 10_000;
/// How often a read starts again because its revision was compacted between two pages.
const RESTARTS_MAX: u32 = 3;

/// The store's keys. The errors are those of [`Client::read`] and [`Client::write_once`].
#[derive(Debug, Clone, Copy)]
pub struct Keys<'a>(&'a Client);

impl Keys<'_> {
    /// Writes a key, and returns the revision of the write.
    pub async fn put(
        self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<i64, ClientError> {
        let request = PutRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            value: Bytes::copy_from_slice(value.as_ref()),
            ..Default::default()
        };
        Ok(self
            .0
            .put(request)
            .await?
            .header
            .map_or(0, |it| it.revision))
    }

    /// Prepares a write with a condition or a TTL.
    pub fn put_with(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PutBuilder {
        PutBuilder::new(self.0, key.as_ref(), value.as_ref())
    }

    /// Returns a key's value, or `None` if the key does not exist.
    pub async fn get(self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ClientError> {
        Ok(self.entry(key).await?.map(|kv| kv.value))
    }

    /// Like [`Keys::get`], with the `mod_revision` that [`PutBuilder::if_revision`] takes.
    pub async fn entry(self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, ClientError> {
        let request = RangeRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            ..Default::default()
        };
        Ok(self.0.range(request).await?.kvs.pop())
    }

    /// Deletes a key, and returns whether it existed.
    pub async fn delete(self, key: impl AsRef<[u8]>) -> Result<bool, ClientError> {
        let request = DeleteRangeRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            ..Default::default()
        };
        Ok(self.0.delete_range(request).await?.deleted > 0)
    }

    /// Returns all keys that start with `prefix`, in order and at one revision.
    pub async fn list(self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, ClientError> {
        let (key, end) = (range_start(prefix.as_ref()), prefix_end(prefix.as_ref()));
        Ok(self.0.read_all(&key, &end).await?.kvs)
    }
}

impl Client {
    /// Gives access to keys by name.
    pub fn keys(&self) -> Keys<'_> {
        Keys(self)
    }

    /// Reads a range of any size, at the revision in the response's header.
    pub(crate) async fn read_all(
        &self,
        key: &Bytes,
        end: &Bytes,
    ) -> Result<RangeResponse, ClientError> {
        let mut restarts = 0;
        loop {
            match Box::pin(self.read_pages(key, end)).await {
                Err(ClientError::Answered { message, .. })
                    if restarts < RESTARTS_MAX
                        && message.starts_with(errors::compacted().message()) =>
                {
                    restarts += 1
                }
                result => return result,
            }
        }
    }

    async fn read_pages(&self, key: &Bytes, end: &Bytes) -> Result<RangeResponse, ClientError> {
        let mut request = RangeRequest {
            key: key.clone(),
            range_end: end.clone(),
            limit: FIRST_PAGE_KEYS,
            ..Default::default()
        };
        let mut all = RangeResponse::default();
        loop {
            let page = self.range(request.clone()).await?;
            all.header = all.header.or(page.header);
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                all.kvs.extend(page.kvs);
                return Ok(all);
            };
            let bytes: usize = page
                .kvs
                .iter()
                .map(|kv| kv.key.len() + kv.value.len())
                .sum();
            let count = PAGE_BYTES / (bytes / page.kvs.len()).max(1);
            request.limit = count.clamp(1, PAGE_KEYS_MAX) as i64;
            request.key = [&last.key[..], &[0][..]].concat().into();
            request.revision = all.header.map_or(0, |it| it.revision);
            all.kvs.extend(page.kvs);
        }
    }
}

/// The first key with `prefix`. A key cannot be empty.
pub(crate) fn range_start(prefix: &[u8]) -> Bytes {
    match prefix {
        [] => Bytes::from_static(b"\0"),
        _ => Bytes::copy_from_slice(prefix),
    }
}
