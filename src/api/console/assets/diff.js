// A word diff, based on the longest common subsequence.

import { h } from "./ui.js";

/** Bounds the table to a few megabytes. Larger differences are highlighted as one block. */
const CELLS_MAX = 2_000_000;

/** Returns both texts, with the words that are not in the other text highlighted. */
export function diff(...texts) {
  const [left, right] = texts.map((text) => text.match(/[\p{L}\p{N}]+|[^]/gu) ?? []);
  const common = [new Set(), new Set()];
  const keep = (...indexes) => indexes.forEach((index, side) => common[side].add(index));
  let [start, leftEnd, rightEnd] = [0, left.length, right.length];
  const remains = () => start < leftEnd && start < rightEnd;
  while (remains() && left[start] === right[start]) keep(start, start++);
  while (remains() && left[leftEnd - 1] === right[rightEnd - 1]) keep(--leftEnd, --rightEnd);
  if (remains() && (leftEnd - start) * (rightEnd - start) <= CELLS_MAX) {
    for (const [i, j] of commonSubsequence(
      left.slice(start, leftEnd),
      right.slice(start, rightEnd),
    ))
      keep(start + i, start + j);
  }
  return [highlight(left, common[0]), highlight(right, common[1])];
}

/** Yields the pairs of indexes of a longest common subsequence. */
function* commonSubsequence(left, right) {
  const lengths = Array.from({ length: left.length + 1 }, () => new Uint16Array(right.length + 1));
  for (let i = left.length - 1; i >= 0; i--) {
    for (let j = right.length - 1; j >= 0; j--) {
      lengths[i][j] =
        left[i] === right[j]
          ? lengths[i + 1][j + 1] + 1
          : Math.max(lengths[i + 1][j], lengths[i][j + 1]);
    }
  }
  for (let i = 0, j = 0; i < left.length && j < right.length; ) {
    if (left[i] === right[j]) yield [i++, j++];
    else if (lengths[i + 1][j] >= lengths[i][j + 1]) i++;
    else j++;
  }
}

function highlight(words, common) {
  const runs = [];
  words.forEach((word, index) => {
    const isCommon = common.has(index);
    if (runs.at(-1)?.isCommon === isCommon) runs.at(-1).text += word;
    else runs.push({ isCommon, text: word });
  });
  return runs.map(({ isCommon, text }) => (isCommon ? text : h("mark", text)));
}
