//! Trace and span ids, and their hexadecimal form.

use data_encoding::HEXLOWER;

/// The identity of a span. No id is zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanContext {
    /// The trace. An id of 64 bits, which B3 allows, is padded with leading zeros.
    pub trace_id: u128,
    /// The span.
    pub span_id: u64,
    /// The span that caused this one; `None` for the root of a trace.
    pub parent_id: Option<u64>,
    /// Whether the span is exported.
    pub is_sampled: bool,
}

/// Parses lower-case hexadecimal digits, of which there must be exactly `length`, at most 32.
pub(crate) fn parse_hex(digits: &[u8], length: usize) -> Option<u128> {
    if digits.len() != length {
        return None;
    }
    digits.iter().try_fold(0, |value: u128, digit| {
        let digit = match digit {
            b'0'..=b'9' => digit - b'0',
            b'a'..=b'f' => digit - b'a' + 10,
            _ => return None,
        };
        Some(value << 4 | u128::from(digit))
    })
}

/// Parses a span id: 16 digits, not all zero.
pub(crate) fn parse_span_id(digits: &[u8]) -> Option<u64> {
    let id = u64::try_from(parse_hex(digits, 16)?).ok()?;
    (id != 0).then_some(id)
}

/// A span id as 16 digits.
pub(crate) fn span_id_hex(id: u64) -> [u8; 16] {
    let mut digits = [0; 16];
    HEXLOWER.encode_mut(&id.to_be_bytes(), &mut digits);
    digits
}

/// A trace id as 32 digits.
pub(crate) fn trace_id_hex(id: u128) -> [u8; 32] {
    let mut digits = [0; 32];
    HEXLOWER.encode_mut(&id.to_be_bytes(), &mut digits);
    digits
}

/// Removes the padding of a 64-bit trace id, because Zipkin treats the two lengths as different ids.
pub(crate) fn unpadded(trace_id: &[u8; 32]) -> &[u8] {
    trace_id.strip_prefix(&[b'0'; 16]).unwrap_or(trace_id)
}
