//! One streaming interface to the three compression libraries, with bounded memory.

use std::io::{self, Write};

use proxy_config::filter::compress::Encoding;
use zstd::stream::raw::CParameter;

/// The window of Brotli and zstd is 128 KiB, where their defaults are megabytes. gzip's is 32 KiB.
const WINDOW_LOG: u32 = 17;
/// Limits zstd's two match tables to 128 KiB each, at every level.
const ZSTD_TABLE_LOG: u32 = 15;
const BROTLI_BUFFER_BYTES: usize = 4096;

/// Compresses one body.
pub(super) enum Encoder {
    Zstd(Box<zstd::Encoder<'static, Vec<u8>>>),
    Brotli(Box<brotli::CompressorWriter<Vec<u8>>>),
    Gzip(Box<flate2::write::GzEncoder<Vec<u8>>>),
}

impl Encoder {
    /// `length` is the exact size of the input, if it is known. zstd then allocates less.
    pub(super) fn new(encoding: Encoding, level: u8, length: Option<u64>) -> io::Result<Self> {
        let output = Vec::new();
        Ok(match encoding {
            Encoding::Zstd => {
                let mut encoder = zstd::Encoder::new(output, level.into())?;
                encoder.window_log(WINDOW_LOG)?;
                encoder.set_parameter(CParameter::HashLog(ZSTD_TABLE_LOG))?;
                encoder.set_parameter(CParameter::ChainLog(ZSTD_TABLE_LOG))?;
                encoder.set_pledged_src_size(length)?;
                Self::Zstd(Box::new(encoder))
            }
            Encoding::Brotli => Self::Brotli(Box::new(brotli::CompressorWriter::new(
                output,
                BROTLI_BUFFER_BYTES,
                level.into(),
                WINDOW_LOG,
            ))),
            Encoding::Gzip => {
                let level = flate2::Compression::new(level.into());
                Self::Gzip(Box::new(flate2::write::GzEncoder::new(output, level)))
            }
        })
    }

    pub(super) fn write(&mut self, data: &[u8]) -> io::Result<()> {
        match self {
            Self::Zstd(encoder) => encoder.write_all(data),
            Self::Brotli(encoder) => encoder.write_all(data),
            Self::Gzip(encoder) => encoder.write_all(data),
        }
    }

    /// Returns the pending output, from which a client can decode all input so far.
    pub(super) fn flush(&mut self) -> io::Result<Vec<u8>> {
        let output = match self {
            Self::Zstd(encoder) => encoder.flush().map(|()| encoder.get_mut()),
            Self::Brotli(encoder) => encoder.flush().map(|()| encoder.get_mut()),
            Self::Gzip(encoder) => encoder.flush().map(|()| encoder.get_mut()),
        };
        output.map(std::mem::take)
    }

    /// Ends the stream, and returns the pending output.
    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Zstd(encoder) => encoder.finish(),
            Self::Brotli(encoder) => encoder.finish(),
            Self::Gzip(encoder) => encoder.finish(),
        }
    }
}
