//! The hash in the ids of events and of an impact's rows.

/// FNV-1a, because every node and version must compute the same id.
pub(crate) fn digest(parts: &[&str]) -> u32 {
    parts
        .join("\0")
        .bytes()
        .fold(0x811c_9dc5, |hash: u32, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        })
}
