//! HPACK's Huffman code (RFC 7541, 5.2).
//!
//! The code is canonical: sorted by length and then by symbol, each code is the successor of the
//! previous one. The lengths therefore define it.

/// The code length of each byte and of the end-of-string symbol (RFC 7541, appendix B).
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];
const LENGTH_MAX: usize = 30;
/// Codes up to this length, which cover ordinary text, are decoded with one lookup.
const SHORT_BITS: usize = 8;

static CODE: Code = Code::new();

struct Code {
    /// The symbol whose code is a prefix of the index, if it is short.
    short: [Option<Symbol>; 1 << SHORT_BITS],
    /// The code of each symbol.
    codes: [u32; LENGTHS.len()],
    /// The symbols in the order of their codes.
    sorted: [u16; LENGTHS.len()],
    by_length: [Run; LENGTH_MAX + 1],
}

#[derive(Clone, Copy)]
struct Symbol {
    value: u16,
    bits: u8,
}

/// The consecutive codes of one length.
#[derive(Clone, Copy)]
struct Run {
    first_code: usize,
    /// The position of its first symbol in `sorted`.
    start: usize,
    count: usize,
}

impl Code {
    const fn new() -> Self {
        let mut table = Self {
            short: [None; _],
            codes: [0; _],
            sorted: [0; _],
            by_length: [Run {
                first_code: 0,
                start: 0,
                count: 0,
            }; _],
        };
        let (mut code, mut position, mut bits) = (0, 0, 1);
        while bits <= LENGTH_MAX {
            table.by_length[bits].first_code = code;
            table.by_length[bits].start = position;
            let mut value = 0;
            while value < LENGTHS.len() {
                if LENGTHS[value] as usize == bits {
                    table.codes[value] = code as u32;
                    table.sorted[position] = value as u16;
                    table.by_length[bits].count += 1;
                    table.add_short(code, bits, value as u16);
                    (code, position) = (code + 1, position + 1);
                }
                value += 1;
            }
            (code, bits) = (code << 1, bits + 1);
        }
        table
    }

    const fn add_short(&mut self, code: usize, bits: usize, value: u16) {
        let Some(spare) = SHORT_BITS.checked_sub(bits) else {
            return;
        };
        let mut index = code << spare;
        while index >> spare == code {
            self.short[index] = Some(Symbol {
                value,
                bits: bits as u8,
            });
            index += 1;
        }
    }

    /// The symbol in the highest bits of `window`.
    fn lookup(&self, window: u64) -> Option<Symbol> {
        let prefix = |bits: usize| (window >> (64 - bits)) as usize;
        self.short[prefix(SHORT_BITS)].or_else(|| {
            (SHORT_BITS + 1..=LENGTH_MAX).find_map(|bits| {
                let run = self.by_length[bits];
                let offset = prefix(bits).wrapping_sub(run.first_code);
                (offset < run.count).then(|| Symbol {
                    value: self.sorted[run.start + offset],
                    bits: bits as u8,
                })
            })
        })
    }
}

/// The size of the encoded `input`, in bytes.
pub(super) fn encoded_len(input: &[u8]) -> usize {
    let lengths = input.iter().map(|byte| LENGTHS[usize::from(*byte)]);
    lengths.map(usize::from).sum::<usize>().div_ceil(8)
}

/// Appends the encoded `input` to `out`.
pub(super) fn encode(input: &[u8], out: &mut Vec<u8>) {
    // The lowest `filled` bits of `window` are not written yet.
    let (mut window, mut filled) = (0_u64, 0_u8);
    for symbol in input.iter().copied().map(usize::from) {
        window = window << LENGTHS[symbol] | u64::from(CODE.codes[symbol]);
        filled += LENGTHS[symbol];
        while filled >= 8 {
            filled -= 8;
            out.push((window >> filled) as u8);
        }
    }
    if filled > 0 {
        out.push((window << (8 - filled)) as u8 | u8::MAX >> filled);
    }
}

/// Appends the decoded `input` to `out`. `None` if it is invalid.
pub(super) fn decode(mut input: &[u8], out: &mut Vec<u8>) -> Option<()> {
    // The highest `filled` bits of `window` are not decoded yet. The others are zero.
    let (mut window, mut filled) = (0_u64, 0_u8);
    loop {
        while filled <= 56
            && let Some(byte) = input.split_off_first()
        {
            window |= u64::from(*byte) << (56 - filled);
            filled += 8;
        }
        let symbol = CODE.lookup(window)?;
        if symbol.bits > filled {
            let is_padding = filled < 8 && window.leading_ones() == u32::from(filled);
            return is_padding.then_some(());
        }
        // The end-of-string symbol must not occur.
        out.push(u8::try_from(symbol.value).ok()?);
        window <<= symbol.bits;
        filled -= symbol.bits;
    }
}
