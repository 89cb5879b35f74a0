//! A file's contents in memory, as sparse pages, since most of a log file is preallocated zeros.
//! Clones share pages.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const PAGE: usize = 4096;

/// Bytes by offset; missing pages are zero.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Content {
    pages: BTreeMap<u64, Arc<[u8; PAGE]>>,
    pub(super) size: u64,
}

impl Content {
    /// Writes bytes, extending the file if needed.
    pub(super) fn write(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (page, begin) = (offset / PAGE as u64, (offset % PAGE as u64) as usize);
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE - begin));
            if self.pages.contains_key(&page) || part.iter().any(|byte| *byte != 0) {
                let page = self.pages.entry(page);
                let page = page.or_insert_with(|| Arc::new([0; PAGE]));
                Arc::make_mut(page)[begin..begin + part.len()].copy_from_slice(part);
            }
            offset += part.len() as u64;
            bytes = rest;
        }
        self.size = self.size.max(offset);
    }

    /// Truncates the file or extends it with zeros.
    pub(super) fn resize(&mut self, size: u64) {
        if size < self.size {
            self.pages.split_off(&size.div_ceil(PAGE as u64));
            if let Some(last) = self.pages.get_mut(&(size / PAGE as u64)) {
                Arc::make_mut(last)[(size % PAGE as u64) as usize..].fill(0);
            }
        }
        self.size = size;
    }

    /// Writes the contents to an empty file.
    pub(super) fn write_to(&self, file: &File) -> io::Result<()> {
        for (page, bytes) in &self.pages {
            file.write_all_at(&bytes[..], page * PAGE as u64)?;
        }
        file.set_len(self.size)
    }
}
