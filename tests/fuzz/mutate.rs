//! Derives new inputs by mutating the corpus.
//!
//! Each input gets a few small mutations, so that most inputs pass a decoder's first checks. The
//! mutations only assume features that most formats share: length prefixes, count prefixes and
//! text.

use crate::random::Random;

/// Maximum input size, except for the rare inflated inputs. Small inputs find nearly all bugs, and
/// do so faster.
const INPUT_BYTES_MAX: usize = 4 * 1024;

/// Size of inflated inputs, large enough for disproportionate resource use to exceed the fixed part
/// of a budget.
const INFLATED_BYTES_MAX: usize = 64 * 1024;

/// One in this many inputs is inflated. Each costs as much as a hundred regular inputs.
const INFLATED_ONE_IN: usize = 256;

/// Boundary values for lengths, counts and numbers: varint markers (251 to 254), sign bits and
/// width limits.
const INTERESTING_BYTES: [u8; 18] = [
    0, 1, 2, 3, 4, 7, 16, 63, 64, 127, 128, 250, 251, 252, 253, 254, 255, b'%',
];

/// Boundary values for 16-, 32- and 64-bit integers.
const INTERESTING_NUMBERS: [u64; 14] = [
    0,
    1,
    0x7f,
    0xff,
    0x7fff,
    0xffff,
    0x7fff_ffff,
    0xffff_ffff,
    0x0400_0000,
    0x0080_0000,
    0x7fff_ffff_ffff_ffff,
    0x8000_0000_0000_0000,
    0xffff_ffff_ffff_fffe,
    0xffff_ffff_ffff_ffff,
];

/// Tokens that are significant in the text formats.
const TOKENS: [&[u8]; 28] = [
    b"\"",
    b"{",
    b"}",
    b"[",
    b"]",
    b":",
    b",",
    b"\\u0000",
    b"\\ud800",
    b"null",
    b"1e999",
    b"-0",
    b"%00",
    b"%2F",
    b"%zz",
    b"%C3%A9",
    b"/",
    b"..",
    b"?",
    b"&",
    b"=",
    b"+",
    b"\n",
    b"\r\n",
    b"\t",
    b"#",
    b"\xff\xfe",
    b"\xf0\x9f\x8c\x8a",
];

/// Generates a new input from one or two corpus entries.
pub(crate) fn mutated(random: &mut Random, corpus: &[Vec<u8>]) -> Vec<u8> {
    let mut input = match corpus {
        [] => Vec::new(),
        _ => random.pick(corpus).clone(),
    };
    if random.one_in(8) && !corpus.is_empty() {
        let other = random.pick(corpus).clone();
        input = splice(random, &input, &other);
    }
    // Usually apply up to four mutations, and occasionally many more.
    let count = if random.one_in(16) {
        16
    } else {
        1 + random.below(4)
    };
    for _ in 0..count {
        mutate(random, &mut input);
        input.truncate(INPUT_BYTES_MAX);
    }
    if random.one_in(INFLATED_ONE_IN) {
        inflate(random, &mut input);
    }
    input
}

/// Joins a random prefix of `front` with a random suffix of `back`.
fn splice(random: &mut Random, front: &[u8], back: &[u8]) -> Vec<u8> {
    let (end, start) = (random.below(front.len() + 1), random.below(back.len() + 1));
    [&front[..end], &back[start..]].concat()
}

fn mutate(random: &mut Random, input: &mut Vec<u8>) {
    if input.is_empty() {
        input.extend((0..1 + random.below(16)).map(|_| random.byte()));
        return;
    }
    let at = random.below(input.len());
    match random.below(14) {
        0 | 1 => input[at] ^= 1 << random.below(8),
        2 => input[at] = random.byte(),
        3 => input[at] = *random.pick(&INTERESTING_BYTES),
        4 => input[at] = input[at].wrapping_add(1),
        5 => input[at] = input[at].wrapping_sub(1),
        6 => write_number(random, input, at),
        7 => write_large_length(random, input, at),
        8 => {
            let block = block(random, input);
            input.splice(at..at, block);
        }
        9 => {
            let end = at + 1 + random.below((input.len() - at).min(32));
            input.drain(at..end.min(input.len()));
        }
        10 => {
            let block = block(random, input);
            let end = (at + block.len()).min(input.len());
            input[at..end].copy_from_slice(&block[..end - at]);
        }
        11 => {
            let token = random.pick(&TOKENS).to_vec();
            input.splice(at..at, token);
        }
        12 => {
            let noise: Vec<u8> = (0..1 + random.below(8)).map(|_| random.byte()).collect();
            input.splice(at..at, noise);
        }
        _ => input.truncate(at),
    }
}

/// Copies a random slice of the input.
fn block(random: &mut Random, input: &[u8]) -> Vec<u8> {
    let start = random.below(input.len());
    let len = 1 + random.below((input.len() - start).min(64));
    input[start..(start + len).min(input.len())].to_vec()
}

/// Overwrites the bytes at `at` with a boundary value of random width and byte order.
fn write_number(random: &mut Random, input: &mut [u8], at: usize) {
    let number = *random.pick(&INTERESTING_NUMBERS);
    let width = *random.pick(&[2_usize, 4, 8]);
    let mut bytes = number.to_le_bytes()[..width].to_vec();
    if random.one_in(2) {
        bytes.reverse();
    }
    let end = (at + width).min(input.len());
    input[at..end].copy_from_slice(&bytes[..end - at]);
}

/// Replaces a byte, which may be a length or count, with a multi-byte varint that usually exceeds
/// the remaining input.
fn write_large_length(random: &mut Random, input: &mut Vec<u8>, at: usize) {
    let number = *random.pick(&INTERESTING_NUMBERS) >> random.below(8);
    let (marker, width) = *random.pick(&[(251_u8, 2_usize), (252, 4), (253, 8)]);
    let mut bytes = vec![marker];
    bytes.extend_from_slice(&number.to_le_bytes()[..width]);
    input.splice(at..=at, bytes);
}

/// Inserts many copies of a block, sometimes with a matching count prefix.
fn inflate(random: &mut Random, input: &mut Vec<u8>) {
    if input.is_empty() {
        input.push(0);
    }
    let block = if random.one_in(2) {
        vec![*random.pick(&[0_u8, 1, b' ', b'[', b'a'])]
    } else {
        block(random, input)
    };
    let at = random.below(input.len());
    let remaining = INFLATED_BYTES_MAX - input.len().min(INFLATED_BYTES_MAX);
    let count = remaining / block.len();
    let repeated: Vec<u8> = block.iter().copied().cycle().take(count * block.len()).collect();
    if random.one_in(2) {
        let written = u32::try_from(count).unwrap_or(u32::MAX).to_le_bytes();
        input.splice(at..=at, [&[252], written.as_slice(), &repeated].concat());
    } else {
        input.splice(at..at, repeated);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_determines_inputs() {
        let corpus = [b"one".to_vec(), b"another".to_vec()];
        let inputs = |seed| {
            let mut random = Random::new(seed);
            (0..1000)
                .map(|_| mutated(&mut random, &corpus))
                .collect::<Vec<_>>()
        };
        assert_eq!(inputs(1), inputs(1));
        assert_ne!(inputs(1), inputs(2));
    }

    #[test]
    fn inputs_stay_within_their_bounds_and_some_are_inflated() {
        let corpus = [vec![7; INPUT_BYTES_MAX]];
        let mut random = Random::new(3);
        let sizes: Vec<_> = (0..2000).map(|_| mutated(&mut random, &corpus).len()).collect();
        assert!(sizes.iter().all(|size| *size <= INFLATED_BYTES_MAX + 8));
        assert!(sizes.iter().any(|size| *size > INPUT_BYTES_MAX));
    }
}
