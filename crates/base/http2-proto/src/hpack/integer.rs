//! Integers that start in the low bits of a byte (RFC 7541, 5.1).

/// Appends `value`. The first byte has `pattern` above its lowest `bits`.
#[inline(always)]
pub(super) fn encode(out: &mut Vec<u8>, pattern: u8, bits: u32, value: usize) {
    let filled = u8::MAX >> (8 - bits);
    match value.checked_sub(filled.into()) {
        None => out.push(pattern | value as u8),
        Some(rest) => encode_long(out, pattern | filled, rest),
    }
}

#[inline(never)]
fn encode_long(out: &mut Vec<u8>, first: u8, mut rest: usize) {
    out.push(first);
    while rest >= 0x80 {
        out.push(0x80 | rest as u8);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Removes an integer from `input`. `None` if it is truncated, or longer than five bytes.
#[inline(always)]
pub(super) fn decode(input: &mut &[u8], bits: u32) -> Option<usize> {
    let filled = u8::MAX >> (8 - bits);
    let mut value = usize::from(input.split_off_first()? & filled);
    if value < filled.into() {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}
