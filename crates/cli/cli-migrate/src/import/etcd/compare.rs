//! Reads the copy back, and compares every key-value with etcd's.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use cli_base::output::escape;
use store_api::mvccpb::KeyValue;

use super::error::ImportError;
use super::pages::Pages;
use super::progress::Progress;
use super::source::Source;
use super::target::Target;

/// Compares both sides at `revision`, which must be the copy's. Returns the ids of the leases that
/// have keys.
pub(super) async fn compare(
    source: &Source,
    target: &Target,
    revision: i64,
    progress: &Progress,
) -> Result<BTreeSet<i64>, ImportError> {
    let mut pages = Pages::new(source, revision, b"");
    let mut copy = CopyReader {
        target,
        page: VecDeque::new(),
        after: Some(Bytes::new()),
    };
    let mut leases = BTreeSet::new();
    let mut compared = 0;
    while let Some(page) = pages.next().await? {
        for original in &page.kvs {
            check(Some(original), copy.next().await?.as_ref())?;
            leases.extend((original.lease != 0).then_some(original.lease));
        }
        compared += page.kvs.len() as u64;
        let total = compared + page.remaining;
        progress.status(format!("compared {compared} of {total} keys"));
    }
    check(None, copy.next().await?.as_ref())?;
    Ok(leases)
}

struct CopyReader<'a> {
    target: &'a Target,
    page: VecDeque<KeyValue>,
    /// The key before the next page; `None` after the last page.
    after: Option<Bytes>,
}

impl CopyReader<'_> {
    async fn next(&mut self) -> Result<Option<KeyValue>, ImportError> {
        if self.page.is_empty()
            && let Some(after) = self.after.take()
        {
            let page = self.target.keys(after).await?;
            let last = page.kvs.last().filter(|_| page.more);
            self.after = last.map(|last| last.key.clone());
            self.page = page.kvs.into();
        }
        Ok(self.page.pop_front())
    }
}

fn check(original: Option<&KeyValue>, copy: Option<&KeyValue>) -> Result<(), ImportError> {
    match difference(original, copy) {
        None => Ok(()),
        Some(difference) => Err(ImportError::failed(format!(
            "the copy differs from etcd: {difference}; check that --from is the same etcd as \
             before and that its members agree (`etcdctl endpoint hashkv`), then use --restart"
        ))),
    }
}

/// Describes how the next key-values of both sides differ. Values may be secret, so it shows none.
fn difference(original: Option<&KeyValue>, copy: Option<&KeyValue>) -> Option<String> {
    let about = |kv: &KeyValue, problem| Some(format!("`{}` {problem}", escape::line(&kv.key)));
    match (original, copy) {
        (None, None) => None,
        (Some(original), Some(copy)) if original == copy => None,
        (Some(original), Some(copy)) if original.key == copy.key => {
            if original.value == copy.value {
                about(
                    copy,
                    "has other revisions, another version or another lease",
                )
            } else {
                about(copy, "has another value")
            }
        }
        (Some(original), Some(copy)) if original.key > copy.key => about(copy, "is not in etcd"),
        (None, Some(copy)) => about(copy, "is not in etcd"),
        (Some(original), _) => about(original, "is missing"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(key: &'static str, value: &'static str, version: i64) -> KeyValue {
        KeyValue {
            key: key.into(),
            value: value.into(),
            version,
            ..Default::default()
        }
    }

    #[test]
    fn a_difference_names_the_first_key_that_is_wrong() {
        let b = kv("b", "1", 1);
        let against = |copy| difference(Some(&b), Some(&copy));
        assert_eq!(against(b.clone()), None);
        assert_eq!(against(kv("a", "1", 1)).unwrap(), "`a` is not in etcd");
        assert_eq!(against(kv("c", "1", 1)).unwrap(), "`b` is missing");
        assert_eq!(against(kv("b", "2", 1)).unwrap(), "`b` has another value");
        assert!(against(kv("b", "1", 2)).unwrap().contains("version"));
        assert_eq!(difference(Some(&b), None).unwrap(), "`b` is missing");
        assert_eq!(difference(None, Some(&b)).unwrap(), "`b` is not in etcd");
    }
}
