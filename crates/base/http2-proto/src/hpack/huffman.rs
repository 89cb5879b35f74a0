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
/// This many bits are decoded with one lookup. In ordinary text they mostly hold two symbols.
const SHORT_BITS: usize = 12;

static CODE: Code = Code::new();

struct Code {
    /// The symbols whose codes are a prefix of the index.
    short: [Pair; 1 << SHORT_BITS],
    /// The code of each symbol.
    codes: [u32; LENGTHS.len()],
    /// The symbols in the order of their codes.
    sorted: [u16; LENGTHS.len()],
    by_length: [Run; LENGTH_MAX + 1],
}

#[derive(Clone, Copy)]
struct Pair {
    symbols: [u8; 2],
    /// How many of them are there, and the length of their codes.
    count: u8,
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
            short: [Pair {
                symbols: [0; 2],
                count: 0,
                bits: 0,
            }; _],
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
                    table.add_short(code, bits, value as u8);
                    (code, position) = (code + 1, position + 1);
                }
                value += 1;
            }
            (code, bits) = (code << 1, bits + 1);
        }
        table.add_second_symbols();
        table
    }

    const fn add_short(&mut self, code: usize, bits: usize, value: u8) {
        let Some(spare) = SHORT_BITS.checked_sub(bits) else {
            return;
        };
        let mut index = code << spare;
        while index >> spare == code {
            self.short[index] = Pair {
                symbols: [value, 0],
                count: 1,
                bits: bits as u8,
            };
            index += 1;
        }
    }

    const fn add_second_symbols(&mut self) {
        let (singles, mut index) = (self.short, 0);
        while index < singles.len() {
            let first = singles[index];
            let second = singles[(index << first.bits) % singles.len()];
            let bits = first.bits + second.bits;
            if second.count > 0 && bits as usize <= SHORT_BITS {
                self.short[index] = Pair {
                    symbols: [first.symbols[0], second.symbols[0]],
                    count: 2,
                    bits,
                };
            }
            index += 1;
        }
    }

    /// The symbol in the highest bits of `window`, whose code is not short.
    #[cold]
    fn long_symbol(&self, window: u64) -> Option<u16> {
        (SHORT_BITS + 1..=LENGTH_MAX).find_map(|bits| {
            let run = self.by_length[bits];
            let offset = ((window >> (64 - bits)) as usize).wrapping_sub(run.first_code);
            (offset < run.count).then(|| self.sorted[run.start + offset])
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

/// Appends the decoded `input` to `out`, or returns `None` if it is invalid. The result is true if all
/// codes were short, which those of control characters are not.
pub(super) fn decode(input: &[u8], out: &mut Vec<u8>) -> Option<bool> {
    let (mut position, mut is_printable) = (0, true);
    let mut symbols = [0; 16];
    let mut window = window_at(input, 0)?;
    loop {
        // A window has at least 57 bits of input. At a long code or the padding, a lookup does nothing.
        let mut count = 0;
        for _ in 0..4 {
            let pair = &CODE.short[(window >> (64 - SHORT_BITS)) as usize];
            symbols[count % 8..][..2].copy_from_slice(&pair.symbols);
            (count, window) = (count + usize::from(pair.count), window << pair.bits);
            position += usize::from(pair.bits);
        }
        if count == 0 && !input.is_empty() {
            // The end-of-string symbol must not occur.
            symbols[0] = u8::try_from(CODE.long_symbol(window)?).ok()?;
            position += usize::from(LENGTHS[usize::from(symbols[0])]);
            (count, is_printable) = (1, false);
        }
        // A copy of a fixed size takes one instruction.
        let length = out.len() + count;
        out.extend_from_slice(&symbols[..8]);
        out.truncate(length);
        window = window_at(input, position)?;
        if window == u64::MAX {
            return ((input.len() * 8).checked_sub(position)? < 8).then_some(is_printable);
        }
    }
}

/// The input from this bit on, followed by ones. No short code consists of ones, so valid padding is
/// never decoded as a symbol.
#[inline(always)]
fn window_at(input: &[u8], position: usize) -> Option<u64> {
    let rest = input.get(position / 8..)?;
    let inverted = match (rest.first_chunk(), input.last_chunk()) {
        (Some(word), _) => !u64::from_be_bytes(*word),
        (None, Some(last)) => {
            (!u64::from_be_bytes(*last)).unbounded_shl(64 - 8 * rest.len() as u32)
        }
        (None, None) => rest
            .iter()
            .rfold(0, |word, byte| word >> 8 | u64::from(!byte) << 56),
    };
    Some(!(inverted << (position % 8)))
}
