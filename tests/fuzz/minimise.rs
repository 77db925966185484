//! Shrinks a failing input while preserving the kind of failure. First removes blocks of decreasing
//! size, then zeroes bytes to show which bytes matter.

use crate::judge::judge;
use crate::targets::Target;

/// Maximum number of target runs to minimize one input, which takes a second or two.
const ATTEMPTS_MAX: usize = 20_000;

/// Returns a minimized input that causes the same kind of failure.
pub(crate) fn minimize(target: &Target, input: &[u8]) -> Vec<u8> {
    let Err(failure) = judge(target, input) else {
        return input.to_vec();
    };
    let mut attempts = 0;
    let mut still_fails = |candidate: &[u8]| {
        attempts += 1;
        attempts <= ATTEMPTS_MAX
            && judge(target, candidate).is_err_and(|other| other.kind() == failure.kind())
    };
    let mut smallest = input.to_vec();
    let mut block_len = smallest.len().div_ceil(2);
    while block_len > 0 {
        let mut start = 0;
        while start < smallest.len() {
            let end = (start + block_len).min(smallest.len());
            let candidate = [&smallest[..start], &smallest[end..]].concat();
            if still_fails(&candidate) {
                smallest = candidate;
            } else {
                start = end;
            }
        }
        block_len /= 2;
    }
    for position in 0..smallest.len() {
        let mut candidate = smallest.clone();
        candidate[position] = 0;
        if smallest[position] != 0 && still_fails(&candidate) {
            smallest = candidate;
        }
    }
    smallest
}
