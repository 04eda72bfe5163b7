"use strict";
// Tokenizes text in the browser exactly as the report's tokenizers do: normalization,
// pre-tokenization, then the subword model.

const MARKER = "\u2581";
const WHITE = "\\t-\\r\\x1c- \\x85\\xa0\\u1680\\u2000-\\u200a\\u2028\\u2029\\u202f\\u205f\\u3000";
const LETTER = "\\p{Alphabetic}\\p{M}\\p{Nd}\\p{Pc}";
const OTHER = `[^${LETTER}${WHITE}]`;
const KEPT = new RegExp(`[${LETTER}]+|${OTHER}+|[${WHITE}]`, "gu");
const SPACED = new RegExp(` ?[${LETTER}]+| ?${OTHER}+|[${WHITE}]`, "gu");
const MARKED = new RegExp(
  `${MARKER}?[${LETTER}]+|${MARKER}?[^${LETTER}${WHITE}${MARKER}]+|${MARKER}|[${WHITE}]`,
  "gu",
);
const BEFORE_MARKERS = new RegExp(`${MARKER}*[^${MARKER}]+|${MARKER}+`, "gu");
const SPACE = new RegExp(`^[${WHITE}]`, "u");
const BLANK = new RegExp(`^[${WHITE}${MARKER}]+$`, "u");

// BERT's pre-tokenization pattern, and the CJK characters that it isolates.
const PUNCTUATION = "!-/:-@\\[-`{-~\\p{P}";
const BERT = new RegExp(`[${PUNCTUATION}]|[^\\s${PUNCTUATION}]+`, "gu");
const HAN = /[\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff\u{20000}-\u{2ceaf}\u{2f800}-\u{2fa1f}]/gu;

// Normalizers, applied before pre-tokenization.
const NORMALIZERS = {
  "": (text) => text,
  NFC: (text) => text.normalize("NFC"),
  NFKC: (text) => text.normalize("NFKC"),
  cased: (text) => text.replace(/(?![\t\n\r])\p{C}|\ufffd/gu, "").replace(HAN, " $& "),
  uncased: (text) => {
    const bare = NORMALIZERS.cased(text).normalize("NFD").replace(/\p{Mn}/gu, "");
    return Array.from(bare, (letter) => letter.toLowerCase()).join("");
  },
  sentencepiece: (text) => text.normalize("NFKC").replace(/\s+/gu, " ").trim(),
};

// Pre-tokenizers: spaces are kept as separate tokens, removed, or attached to the next word.
const SPLITTERS = {
  kept: (text) => text.match(KEPT),
  removed: (text) => text.match(KEPT).filter((word) => !SPACE.test(word)),
  marked: (text) => (MARKER + text.replaceAll(" ", MARKER)).match(MARKED),
  spaced: (text) => ` ${text}`.match(SPACED),
  markers: (text) => text.replaceAll(" ", MARKER).match(BEFORE_MARKERS),
  leadingMarkers: (text) => SPLITTERS.markers(` ${text}`),
  pattern: (text, pattern) => ` ${text}`.match(pattern) ?? [],
  bert: (text) => text.match(BERT) ?? [],
  metaspace: (text) => text.split(" ").map((word) => MARKER + word),
};

// GPT-2's byte-level alphabet.
const BYTE_TO_CHAR = (() => {
  let free = 256;
  const isShown = (byte) => (byte > 32 && byte < 127) || (byte > 160 && byte !== 173);
  return Array.from({ length: 256 }, (_, byte) => String.fromCharCode(isShown(byte) ? byte : free++));
})();
const CHAR_TO_BYTE = new Map(BYTE_TO_CHAR.map((letter, byte) => [letter, byte]));

function toByteLevel(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => BYTE_TO_CHAR[byte]).join("");
}

const DECODER = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

// Bytes that do not form complete characters are shown in hexadecimal.
function fromByteLevel(piece) {
  const bytes = Uint8Array.from(piece, (letter) => CHAR_TO_BYTE.get(letter));
  try {
    return DECODER.decode(bytes);
  } catch {
    return Array.from(bytes, (byte) => (byte < 128 ? String.fromCharCode(byte) : formatByte(byte))).join("");
  }
}

function formatByte(byte) {
  return `<0x${byte.toString(16).toUpperCase().padStart(2, "0")}>`;
}

// BPE: repeatedly applies the highest-priority merge.
function segmentBpe(word, { vocabulary: { pieces, ranks }, takesWholeWords }) {
  if (takesWholeWords && pieces.has(word)) return [{ piece: word, isKnown: true }];
  const parts = Array.from(word);
  for (;;) {
    let [best, position] = [Infinity, -1];
    for (let k = 0; k + 1 < parts.length; k++) {
      const rank = ranks.get(`${parts[k]}\0${parts[k + 1]}`);
      if (rank < best) [best, position] = [rank, k];
    }
    if (position < 0) return parts.map((piece) => ({ piece, isKnown: pieces.has(piece) }));
    parts.splice(position, 2, parts[position] + parts[position + 1]);
  }
}

// WordPiece: greedy longest match from the left; a word that cannot be covered is unknown.
function segmentWordPiece(word, { vocabulary: { pieces, longest }, prefix }) {
  const letters = Array.from(word);
  const tokens = [];
  for (let start = 0; start < letters.length; ) {
    let end = Math.min(letters.length, start + longest);
    const lead = start > 0 ? prefix : "";
    const piece = () => lead + letters.slice(start, end).join("");
    while (end > start && !pieces.has(piece())) end--;
    if (end === start) return [{ piece: word, isKnown: false }];
    tokens.push({ piece: piece(), isKnown: true });
    start = end;
  }
  return tokens;
}

// Unigram: Viterbi segmentation; adjacent unknown characters are fused into one token.
function segmentUnigram(word, { vocabulary: { scores, longest, unknownScore } }) {
  const letters = Array.from(word);
  const best = [{ score: 0 }];
  const offer = (end, score, start, isKnown) => {
    if (!best[end] || score > best[end].score) best[end] = { score, start, isKnown };
  };
  for (let start = 0; start < letters.length; start++) {
    const before = best[start].score;
    let piece = "";
    for (let end = start + 1; end <= Math.min(letters.length, start + longest); end++) {
      piece += letters[end - 1];
      const score = scores.get(piece);
      if (score !== undefined) offer(end, score + before, start, true);
      else if (end === start + 1) offer(end, unknownScore + before, start, false);
    }
  }
  const tokens = [];
  for (let end = letters.length; end > 0; end = best[end].start) {
    const { start, isKnown } = best[end];
    const piece = letters.slice(start, end).join("");
    if (!isKnown && tokens[0]?.isKnown === false) tokens[0].piece = piece + tokens[0].piece;
    else tokens.unshift({ piece, isKnown });
  }
  return tokens;
}

const MARKS = { marked: MARKER, metaspace: MARKER, markers: MARKER, leadingMarkers: MARKER, spaced: " ", pattern: " " };
const SEGMENTERS = { bpe: segmentBpe, wordpiece: segmentWordPiece, unigram: segmentUnigram };

// Returns a text's tokens. Each has its vocabulary form, whether it is known, its word index, its
// text without the marker, the removed marker, and whether it is only whitespace.
function encode(text, tokenizer) {
  const { model, form, splitter, isOnBytes, fallsBackToBytes } = tokenizer;
  const normalized = NORMALIZERS[form](text);
  const words = normalized ? SPLITTERS[splitter](normalized, tokenizer.pattern) : [];
  return words.flatMap((word, number) => {
    const tokens = SEGMENTERS[model](isOnBytes ? toByteLevel(word) : word, tokenizer);
    return (fallsBackToBytes ? tokens.flatMap(fallBack) : tokens).map((token, k) => ({
      ...token,
      word: number,
      ...read(token, k, tokenizer),
    }));
  });
}

function fallBack(token) {
  if (token.isKnown) return [token];
  const names = Array.from(new TextEncoder().encode(token.piece), formatByte);
  return names.map((piece) => ({ piece, isKnown: true }));
}

function read({ piece, isKnown }, position, { splitter, isOnBytes, prefix }) {
  const text = isOnBytes ? fromByteLevel(piece) : piece;
  if (BLANK.test(text)) return { text, mark: "", isSpace: true };
  const marker = MARKS[splitter] ?? (position > 0 && isKnown ? prefix : "");
  const mark = marker && text.startsWith(marker) ? marker : "";
  return { text: text.slice(mark.length), mark, isSpace: false };
}

// Converts serialized vocabularies to the lookup structures used above.
function unpack({ tokenizers, vocabularies }) {
  const ready = vocabularies.map(prepare);
  return tokenizers.map((tokenizer) => ({
    ...tokenizer,
    pattern: new RegExp(tokenizer.pattern, "gu"),
    vocabulary: ready[tokenizer.vocabulary],
  }));
}

function prepare({ letters = [], pieces, cuts, drops, unknownScore }) {
  const all = letters.concat(pieces);
  const ready = { pieces: new Set(all), longest: 0, unknownScore };
  for (const piece of all) ready.longest = Math.max(ready.longest, piece.length);
  if (cuts) {
    const key = (piece, k) => `${piece.slice(0, cuts[k])}\0${piece.slice(cuts[k])}`;
    ready.ranks = new Map(pieces.map((piece, k) => [key(piece, k), k]));
  }
  if (drops) {
    let millionths = 0;
    ready.scores = new Map(pieces.map((piece, k) => [piece, (millionths -= drops[k]) / 1e6]));
  }
  return ready;
}
