//! A set of keys, as a tree whose levels are separated by `/`.

use crate::error::Error;

/// The most levels of keys in a document, which protects the stack.
pub const DEPTH_MAX: usize = 32;

#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) key: &'a str,
    pub(crate) value: &'a [u8],
}

/// The keys that are UTF-8, in the order of the tree.
pub(crate) fn sorted<'a>(keys: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Vec<Entry<'a>> {
    let entry = |(key, value)| str::from_utf8(key).ok().map(|key| Entry { key, value });
    let mut entries = Vec::from_iter(keys.into_iter().filter_map(entry));
    // In byte order, `a-b` would separate `a` from `a/b`.
    entries.sort_by(|a, b| a.key.split('/').cmp(b.key.split('/')));
    entries
}

/// The key `path`, if it exists, and the keys below it.
#[derive(Clone, Copy)]
pub(crate) struct Tree<'a> {
    pub(crate) path: &'a str,
    pub(crate) entries: &'a [Entry<'a>],
    depth: usize,
}

impl<'a> Tree<'a> {
    pub(crate) fn root(entries: &'a [Entry<'a>]) -> Self {
        Self {
            path: "",
            entries,
            depth: 0,
        }
    }

    /// The value, if there are no keys below it.
    pub(crate) fn leaf(self) -> Option<&'a [u8]> {
        match self.entries {
            [only] if only.key == self.path => Some(only.value),
            _ => None,
        }
    }

    pub(crate) fn children(self) -> Result<Children<'a>, Error> {
        if self.depth == DEPTH_MAX {
            return Err(Error::with_remedy(
                format!("keys are nested more than {DEPTH_MAX} levels deep"),
                "use a longer prefix",
            ));
        }
        let offset = self.path.len() + usize::from(self.depth > 0);
        let mut entries = self.entries;
        // Some tools create an empty `db` or `db/` as a folder.
        while let [own, rest @ ..] = entries
            && own.key.len() <= offset
        {
            if !own.value.is_empty() {
                return Err(Error::with_remedy(
                    "expected a value or keys below it, not both",
                    "delete one of them",
                ));
            }
            entries = rest;
        }
        Ok(Children {
            entries,
            offset,
            depth: self.depth + 1,
        })
    }
}

/// The remaining keys below a tree's path.
pub(crate) struct Children<'a> {
    pub(crate) entries: &'a [Entry<'a>],
    /// Where a child's name starts in its key.
    offset: usize,
    depth: usize,
}

impl<'a> Children<'a> {
    pub(crate) fn peek(&self) -> Option<Tree<'a>> {
        let (entries, offset) = (self.entries, self.offset);
        let key = entries.first()?.key;
        let name = key[offset..].split('/').next()?;
        let count = entries.partition_point(|it| it.key[offset..].split('/').next() == Some(name));
        Some(Tree {
            path: &key[..offset + name.len()],
            entries: &entries[..count],
            depth: self.depth,
        })
    }

    pub(crate) fn advance(&mut self, keys: usize) {
        self.entries = &self.entries[keys..];
    }

    /// A child's path without its parent's.
    pub(crate) fn name(&self, path: &'a str) -> &'a str {
        &path[self.offset..]
    }
}
