//! The contents of a snapshot: an image as length-delimited protobuf records.
//!
//! The same bytes are stored in snapshots and archives, and are the input of the corruption
//! check's digest. During an import, a row with its position and the records of its copy follow.
//! Then comes the key history. The receipts come last, and are left out of archives.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, Write};

use bytes::{Bytes, BytesMut};
use model::ConfigRevision;
use prost::Message;
use prost::encoding::decode_varint;
use store_api::skeinpb as pb;
use store_api::skeinpb::snapshot_record::Kind;
use store_mvcc::{
    AgreedVersion, Auth, Image, ImageBuilder, ImageMeta, Import, ImportMeta, KeyHistory, Lease,
    Outline, SharedKeyValue,
};

use crate::convert;
use crate::convert::auth::{auth_from_pb, auth_to_pb};
use crate::convert::import::{meta_from_row, meta_to_row};
use crate::convert::keys::{head_part, load_part, version_part};
use crate::convert::leases::{LEASES_PER_PAGE, leases_from_pb, leases_to_pb};
use crate::receipts::Receipts;

pub(crate) fn image_meta_to_pb(meta: ImageMeta) -> pb::ImageMeta {
    let agreed = meta.version;
    pb::ImageMeta {
        revision: meta.revision,
        compact_revision: meta.compact_revision,
        config_revision: meta.config_revision.0,
        cluster_version: agreed.map(|agreed| convert::version_to_pb(agreed.version)),
        downgrade: agreed.is_some_and(|agreed| agreed.downgrade),
        lease_clock_ms: meta.lease_clock_ms,
    }
}

pub(crate) fn image_meta_from_pb(meta: pb::ImageMeta) -> Result<ImageMeta, convert::ConvertError> {
    let version = meta.cluster_version.map(convert::version_from_pb);
    let version = version.transpose()?.map(|version| AgreedVersion {
        version,
        downgrade: meta.downgrade,
    });
    Ok(ImageMeta {
        revision: meta.revision,
        compact_revision: meta.compact_revision,
        config_revision: ConfigRevision(meta.config_revision),
        version,
        lease_clock_ms: meta.lease_clock_ms,
    })
}

/// Encodes an image as length-delimited records.
pub(crate) fn write_records(image: &Image, out: &mut impl Write) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    each_record(image, |record| {
        buffer.clear();
        record
            .encode_length_delimited(&mut buffer)
            .expect("the buffer grows on demand");
        out.write_all(&buffer)
    })
}

/// Continues the output of [`write_records`].
pub(crate) fn write_receipts(receipts: &Receipts, out: &mut impl Write) -> io::Result<()> {
    receipts
        .parts_since(&Receipts::default())
        .try_for_each(|(_, part)| {
            let record = pb::SnapshotRecord {
                receipts: Some(part),
                ..Default::default()
            };
            out.write_all(&record.encode_length_delimited_to_vec())
        })
}

/// The number of bytes that [`write_records`] writes.
pub(crate) fn record_bytes(image: &Image) -> u64 {
    let mut bytes = 0;
    let counted: Result<(), Infallible> = each_record(image, |record| {
        let length = record.encoded_len();
        bytes += (prost::length_delimiter_len(length) + length) as u64;
        Ok(())
    });
    match counted {
        Ok(()) => bytes,
    }
}

fn each_record<E>(
    image: &Image,
    mut visit: impl FnMut(pb::SnapshotRecord) -> Result<(), E>,
) -> Result<(), E> {
    let import = image.import().into_iter().flat_map(|import| {
        let position = Kind::Row(meta_to_row(import.meta()));
        std::iter::once(position).chain(records_of(import.copy()))
    });
    let mut records = records_of(image).chain(import);
    records.try_for_each(|kind| {
        visit(pb::SnapshotRecord {
            kind: Some(kind),
            ..Default::default()
        })
    })?;
    let history = image.key_history();
    let versions = history
        .versions()
        .map(|(key, version)| version_part(key, version));
    head_part(history)
        .into_iter()
        .chain(versions)
        .try_for_each(|part| {
            visit(pb::SnapshotRecord {
                key_history: Some(part),
                ..Default::default()
            })
        })
}

fn records_of(image: &Image) -> impl Iterator<Item = Kind> {
    let head = Kind::Image(image_meta_to_pb(image.meta()));
    let kvs = image
        .key_values()
        .map(|kv| Kind::Row(convert::stored_kv_to_pb(kv)));
    let mut leases = image.leases().copied();
    let leases = std::iter::from_fn(move || {
        let page: Vec<Lease> = leases.by_ref().take(LEASES_PER_PAGE).collect();
        (!page.is_empty()).then(|| Kind::Leases(leases_to_pb(&page, &[])))
    });
    // Most stores have no users.
    let auth = (*image.auth() != Auth::default()).then(|| Kind::Auth(auth_to_pb(image.auth())));
    let head = std::iter::once(head).chain(auth);
    head.chain(leases).chain(kvs)
}

/// How the values of a snapshot are kept in memory.
#[derive(Clone, Copy)]
pub(crate) enum Values<'a> {
    Copied,
    /// Versions that this image has too are shared with it.
    SharedWith(&'a Image),
    /// For an [`Outline`].
    Abridged,
}

impl Values<'_> {
    fn edit(self, key: &[u8], value: &mut Bytes) {
        if matches!(self, Self::Abridged) {
            Outline::abridge(key, value);
        }
    }

    fn load(self, mut row: pb::Row) -> io::Result<SharedKeyValue> {
        if let Some(kv) = &mut row.kv {
            self.edit(&kv.key, &mut kv.value);
        }
        let kv = convert::stored_kv_from_pb(row).map_err(corrupt)?;
        Ok(match self {
            Self::SharedWith(image) => image.copy_of(&kv).cloned().unwrap_or(kv),
            Self::Copied | Self::Abridged => kv,
        })
    }
}

/// Decodes the output of [`write_records`], however it is split into blocks.
pub(crate) fn read_records(
    blocks: impl Iterator<Item = io::Result<Bytes>>,
    values: Values<'_>,
) -> io::Result<(Image, Receipts)> {
    let mut records = Records::new(blocks, values);
    let (builder, import) = read_image(&mut records)?;
    let mut image = builder.finish().map_err(corrupt)?;
    if let Some(meta) = import {
        let (copy, None) = read_image(&mut records)? else {
            return Err(corrupt("duplicate import"));
        };
        image = image.with_import(Some(Import::rebuild(meta, copy).map_err(corrupt)?));
    }
    Ok((
        image.with_key_history(records.key_history),
        records.receipts,
    ))
}

/// Some of the current values in a snapshot.
#[derive(Debug)]
pub struct SelectedValues {
    /// The snapshot's revision.
    pub revision: i64,
    /// The values, by key.
    pub values: BTreeMap<Bytes, Bytes>,
}

/// Decodes the current values without a lease whose keys `select` accepts, and keeps nothing else.
pub(crate) fn read_selected(
    blocks: impl Iterator<Item = io::Result<Bytes>>,
    mut select: impl FnMut(&[u8]) -> bool,
) -> io::Result<SelectedValues> {
    let mut records = Records::new(blocks, Values::Copied);
    let Some(Kind::Image(pb::ImageMeta { revision, .. })) = records.next()? else {
        return Err(corrupt("the first record is not the image metadata"));
    };
    let mut values = BTreeMap::new();
    while let Some(record) = records.next_record()? {
        let Some(Kind::Row(row)) = record.kind else {
            continue;
        };
        if meta_from_row(&row).map_err(corrupt)?.is_some() {
            break;
        }
        // The versions of a key are in write order.
        let kv = records.values.load(row)?;
        if kv.is_tombstone() || kv.lease != 0 {
            values.remove(kv.key());
        } else if select(kv.key()) {
            values.insert(Bytes::copy_from_slice(kv.key()), kv.shared_value());
        }
    }
    Ok(SelectedValues { revision, values })
}

/// Reads one image, up to the end or to the position of an import.
fn read_image(
    records: &mut Records<'_, impl Iterator<Item = io::Result<Bytes>>>,
) -> io::Result<(ImageBuilder, Option<ImportMeta>)> {
    let Some(Kind::Image(meta)) = records.next()? else {
        return Err(corrupt("the first record is not the image metadata"));
    };
    let mut builder = ImageBuilder::new(image_meta_from_pb(meta).map_err(corrupt)?);
    while let Some(kind) = records.next()? {
        match kind {
            Kind::Row(row) => {
                if let Some(import) = meta_from_row(&row).map_err(corrupt)? {
                    return Ok((builder, Some(import)));
                }
                builder.push(records.values.load(row)?).map_err(corrupt)?;
            }
            Kind::Leases(page) => {
                for lease in leases_from_pb(&page).map_err(corrupt)? {
                    builder.push_lease(lease).map_err(corrupt)?;
                }
            }
            Kind::Auth(auth) => builder.set_auth(auth_from_pb(auth).map_err(corrupt)?),
            Kind::Image(_) => return Err(corrupt("duplicate image metadata")),
        }
    }
    Ok((builder, None))
}

pub(super) fn corrupt(reason: impl ToString) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("corrupt snapshot: {}", reason.to_string()),
    )
}

/// The records in a snapshot's blocks; a record may span blocks.
struct Records<'a, B> {
    blocks: B,
    values: Values<'a>,
    buffer: BytesMut,
    receipts: Receipts,
    key_history: KeyHistory,
}

impl<'a, B: Iterator<Item = io::Result<Bytes>>> Records<'a, B> {
    fn new(blocks: B, values: Values<'a>) -> Self {
        Self {
            blocks,
            values,
            buffer: BytesMut::new(),
            receipts: Receipts::default(),
            key_history: KeyHistory::default(),
        }
    }

    /// The next record of an image. Receipts and the key history are collected on the way.
    fn next(&mut self) -> io::Result<Option<Kind>> {
        while let Some(record) = self.next_record()? {
            match (record.kind, record.receipts, record.key_history) {
                (Some(kind), ..) => return Ok(Some(kind)),
                (_, Some(part), _) => self.receipts.load(part).map_err(corrupt)?,
                (.., Some(part)) => {
                    let edit = |key: &[u8], value: &mut Bytes| self.values.edit(key, value);
                    load_part(&mut self.key_history, part, edit).map_err(corrupt)?;
                }
                _ => {
                    return Err(corrupt(
                        "unknown record type; run at least the version that wrote it",
                    ));
                }
            }
        }
        Ok(None)
    }

    fn next_record(&mut self) -> io::Result<Option<pb::SnapshotRecord>> {
        let length = loop {
            if let Some(length) = self.take_length()? {
                break length;
            }
            if !self.fill()? {
                let rest = self.buffer.is_empty();
                return if rest {
                    Ok(None)
                } else {
                    Err(corrupt("truncated record length"))
                };
            }
        };
        while self.buffer.len() < length {
            if !self.fill()? {
                return Err(corrupt("truncated record"));
            }
        }
        pb::SnapshotRecord::decode(self.buffer.split_to(length))
            .map(Some)
            .map_err(corrupt)
    }

    /// The next record's length, once all of its bytes are buffered.
    fn take_length(&mut self) -> io::Result<Option<usize>> {
        let complete = self.buffer.iter().take(10).any(|byte| byte & 0x80 == 0);
        if !complete {
            return if self.buffer.len() < 10 {
                Ok(None)
            } else {
                Err(corrupt("invalid record length"))
            };
        }
        let length = decode_varint(&mut self.buffer).map_err(corrupt)?;
        usize::try_from(length).map(Some).map_err(corrupt)
    }

    fn fill(&mut self) -> io::Result<bool> {
        match self.blocks.next().transpose()? {
            Some(block) => self.buffer.extend_from_slice(&block),
            None => return Ok(false),
        }
        Ok(true)
    }
}
