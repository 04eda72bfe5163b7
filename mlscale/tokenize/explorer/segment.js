"use strict";
// Tokenizes text in the browser exactly as the report's tokenizers do: normalization,
// pre-tokenization, then the subword model.

const MARKER = "\u2581"; // word-start marker
const WHITESPACE = "\\t-\\r\\x1c- \\x85\\xa0\\u1680\\u2000-\\u200a\\u2028\\u2029\\u202f\\u205f\\u3000";
const WORD_CHAR = "\\p{Alphabetic}\\p{M}\\p{Nd}\\p{Pc}";
const FORMAT_CHAR =
  "\\xad\\u061c\\u070f\\u180e\\u200c-\\u200f\\u202a-\\u202e\\u2060-\\u2064\\u2066-\\u206f\\ufeff" +
  "\\u{13430}-\\u{1343f}\\u{1bca0}-\\u{1bca3}";

// mlscale's pre-tokenization patterns. From version 2, combining marks and format characters
// continue the word or punctuation run before them.
function buildPattern(version, prefix, separators) {
  const punctuation = `[^${WORD_CHAR}${separators}]`;
  const runs =
    version === 1
      ? [`[${WORD_CHAR}]+`, `${punctuation}+`]
      : [`[${WORD_CHAR}][${WORD_CHAR}${FORMAT_CHAR}]*`, `${punctuation}(?:${punctuation}|\\p{M})*`];
  return [...runs.map((run) => prefix + run), `[${separators}]`].join("|");
}
const PATTERN_BUILDERS = {
  kept: (version) => buildPattern(version, "", WHITESPACE),
  removed: (version) => buildPattern(version, "", WHITESPACE),
  marked: (version) => buildPattern(version, `${MARKER}?`, WHITESPACE + MARKER),
  spaced: (version) => buildPattern(version, " ?", WHITESPACE),
};
const SPLIT_BEFORE_MARKERS_PATTERN = new RegExp(`${MARKER}*[^${MARKER}]+|${MARKER}+`, "gu");
const LEADING_WHITESPACE_PATTERN = new RegExp(`^[${WHITESPACE}]`, "u");
const BLANK_TOKEN_PATTERN = new RegExp(`^[${WHITESPACE}${MARKER}]+$`, "u");

// BERT's pre-tokenization pattern, and the CJK characters that it isolates.
const PUNCTUATION = "!-/:-@\\[-`{-~\\p{P}";
const BERT_PATTERN = new RegExp(`[${PUNCTUATION}]|[^\\s${PUNCTUATION}]+`, "gu");
const CJK_PATTERN = /[\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff\u{20000}-\u{2ceaf}\u{2f800}-\u{2fa1f}]/gu;

// Normalizers, applied before pre-tokenization.
const NORMALIZERS = {
  "": (text) => text,
  NFC: (text) => text.normalize("NFC"),
  NFKC: (text) => text.normalize("NFKC"),
  cased: (text) => text.replace(/(?![\t\n\r])\p{C}|\ufffd/gu, "").replace(CJK_PATTERN, " $& "),
  uncased: (text) => {
    const unaccented = NORMALIZERS.cased(text).normalize("NFD").replace(/\p{Mn}/gu, "");
    return Array.from(unaccented, (char) => char.toLowerCase()).join("");
  },
  sentencepiece: (text) => text.normalize("NFKC").replace(/\s+/gu, " ").trim(),
};

// Word-start markers, which mlscale's tokenizers insert as the last step of normalization.
const MARKER_INSERTERS = {
  marked: (text) => MARKER + text.replaceAll(" ", MARKER),
  spaced: (text) => ` ${text}`,
};

function normalize(text, { normalizer, splitter }) {
  const normalized = NORMALIZERS[normalizer](text);
  return normalized && splitter in MARKER_INSERTERS ? MARKER_INSERTERS[splitter](normalized) : normalized;
}

// Splits a text into strings and added tokens, which match leftmost first, then longest.
function splitAtAddedTokens(text, tokens) {
  const parts = [];
  let position = 0;
  for (let start = 0; start < text.length; ) {
    const token = tokens.find(({ match }) => text.startsWith(match, start));
    const end = start + (token?.match.length ?? 1);
    const touchesWord = () => WORD_END_PATTERN.test(text.slice(0, start)) || WORD_START_PATTERN.test(text.slice(end));
    if (token && !(token.singleWord && touchesWord())) {
      const before = text.slice(position, start);
      parts.push(token.lstrip ? before.replace(/\p{White_Space}+$/u, "") : before, token);
      position = end + (token.rstrip ? text.slice(end).match(/^\p{White_Space}*/u)[0].length : 0);
    }
    start = end;
  }
  return [...parts, text.slice(position)];
}
const WORD_START_PATTERN = new RegExp(`^[${WORD_CHAR}\\p{Join_Control}]`, "u");
const WORD_END_PATTERN = new RegExp(`[${WORD_CHAR}\\p{Join_Control}]$`, "u");

// Pre-tokenizers: spaces are kept as separate tokens, removed, or attached to the next word.
const SPLITTERS = {
  kept: (text, pattern) => text.match(pattern),
  removed: (text, pattern) => text.match(pattern).filter((word) => !LEADING_WHITESPACE_PATTERN.test(word)),
  marked: (text, pattern) => text.match(pattern),
  spaced: (text, pattern) => text.match(pattern),
  markers: (text) => text.replaceAll(" ", MARKER).match(SPLIT_BEFORE_MARKERS_PATTERN),
  leadingMarkers: (text) => SPLITTERS.markers(` ${text}`),
  pattern: (text, pattern) => ` ${text}`.match(pattern) ?? [],
  bert: (text) => text.match(BERT_PATTERN) ?? [],
  metaspace: (text) => text.split(" ").map((word) => MARKER + word),
};

// GPT-2's byte-level alphabet.
const BYTE_TO_CHAR = (() => {
  let nextCodePoint = 256;
  const isPrintable = (byte) => (byte > 32 && byte < 127) || (byte > 160 && byte !== 173);
  return Array.from({ length: 256 }, (_, byte) => String.fromCharCode(isPrintable(byte) ? byte : nextCodePoint++));
})();
const CHAR_TO_BYTE = new Map(BYTE_TO_CHAR.map((char, byte) => [char, byte]));

function toByteLevel(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => BYTE_TO_CHAR[byte]).join("");
}

const UTF8_DECODER = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

// Bytes that do not form complete characters are shown in hexadecimal.
function fromByteLevel(piece) {
  const bytes = Uint8Array.from(piece, (char) => CHAR_TO_BYTE.get(char));
  try {
    return UTF8_DECODER.decode(bytes);
  } catch {
    return Array.from(bytes, (byte) => (byte < 128 ? String.fromCharCode(byte) : formatByte(byte))).join("");
  }
}

function formatByte(byte) {
  return `<0x${byte.toString(16).toUpperCase().padStart(2, "0")}>`;
}

// BPE: repeatedly applies the highest-priority merge.
function segmentBpe(word, { vocabulary: { pieces, ranks }, ignoreMerges }) {
  if (ignoreMerges && pieces.has(word)) return [{ piece: word, isKnown: true }];
  const parts = Array.from(word);
  for (;;) {
    let [bestRank, position] = [Infinity, -1];
    for (let k = 0; k + 1 < parts.length; k++) {
      const rank = ranks.get(`${parts[k]}\0${parts[k + 1]}`);
      if (rank < bestRank) [bestRank, position] = [rank, k];
    }
    if (position < 0) return parts.map((piece) => ({ piece, isKnown: pieces.has(piece) }));
    parts.splice(position, 2, parts[position] + parts[position + 1]);
  }
}

// WordPiece: greedy longest match from the left; a word that cannot be covered is unknown.
function segmentWordPiece(word, { vocabulary: { pieces, maxLength }, prefix }) {
  const chars = Array.from(word);
  const tokens = [];
  for (let start = 0; start < chars.length; ) {
    let end = Math.min(chars.length, start + maxLength);
    const continuationPrefix = start > 0 ? prefix : "";
    const getCandidate = () => continuationPrefix + chars.slice(start, end).join("");
    while (end > start && !pieces.has(getCandidate())) end--;
    if (end === start) return [{ piece: word, isKnown: false }];
    tokens.push({ piece: getCandidate(), isKnown: true });
    start = end;
  }
  return tokens;
}

// Unigram: Viterbi segmentation; adjacent unknown characters are fused into one token.
function segmentUnigram(word, { vocabulary: { scores, maxLength, unknownScore } }) {
  const chars = Array.from(word);
  const best = [{ score: 0 }];
  const updateBestPath = (end, score, start, isKnown) => {
    if (!best[end] || score > best[end].score) best[end] = { score, start, isKnown };
  };
  for (let start = 0; start < chars.length; start++) {
    const prefixScore = best[start].score;
    let piece = "";
    for (let end = start + 1; end <= Math.min(chars.length, start + maxLength); end++) {
      piece += chars[end - 1];
      const score = scores.get(piece);
      if (score !== undefined) updateBestPath(end, score + prefixScore, start, true);
      else if (end === start + 1) updateBestPath(end, unknownScore + prefixScore, start, false);
    }
  }
  const tokens = [];
  for (let end = chars.length; end > 0; end = best[end].start) {
    const { start, isKnown } = best[end];
    const piece = chars.slice(start, end).join("");
    if (!isKnown && tokens[0]?.isKnown === false) tokens[0].piece = piece + tokens[0].piece;
    else tokens.unshift({ piece, isKnown });
  }
  return tokens;
}

const MARKER_BY_SPLITTER = {
  marked: MARKER,
  metaspace: MARKER,
  markers: MARKER,
  leadingMarkers: MARKER,
  spaced: " ",
  pattern: " ",
};
const SEGMENTERS = { bpe: segmentBpe, wordpiece: segmentWordPiece, unigram: segmentUnigram };

// Returns a text's tokens. Each has its vocabulary form, whether it is known, its word index, its
// text without the marker, the removed marker, and whether it is only whitespace.
function encode(text, tokenizer) {
  const { model, splitter, pattern, isByteLevel, byteFallback, rawTokens, normalizedTokens } = tokenizer;
  const splitText = (parts, split) => parts.flatMap((part) => (typeof part !== "string" ? [part] : part ? split(part) : []));
  const parts = splitText(splitAtAddedTokens(text, rawTokens), (part) =>
    splitAtAddedTokens(normalize(part, tokenizer), normalizedTokens),
  );
  const words = splitText(parts, (part) => SPLITTERS[splitter](part, pattern));
  return words.flatMap((word, wordIndex) => {
    if (typeof word !== "string") {
      const { content } = word;
      const isSpace = BLANK_TOKEN_PATTERN.test(content);
      return [{ piece: content, isKnown: true, word: wordIndex, text: content, mark: "", isSpace }];
    }
    const tokens = SEGMENTERS[model](isByteLevel ? toByteLevel(word) : word, tokenizer);
    return (byteFallback ? tokens.flatMap(toByteTokens) : tokens).map((token, k) => ({
      ...token,
      word: wordIndex,
      ...formatToken(token, k, tokenizer),
    }));
  });
}

// Byte fallback: replaces an unknown token with one token per UTF-8 byte.
function toByteTokens(token) {
  if (token.isKnown) return [token];
  const byteTokens = Array.from(new TextEncoder().encode(token.piece), formatByte);
  return byteTokens.map((piece) => ({ piece, isKnown: true }));
}

// Returns a token's display text, its word-boundary marker, and whether it is only whitespace.
function formatToken({ piece, isKnown }, position, { splitter, isByteLevel, prefix }) {
  const text = isByteLevel ? fromByteLevel(piece) : piece;
  if (BLANK_TOKEN_PATTERN.test(text)) return { text, mark: "", isSpace: true };
  const marker = MARKER_BY_SPLITTER[splitter] ?? (position > 0 && isKnown ? prefix : "");
  const mark = marker && text.startsWith(marker) ? marker : "";
  return { text: text.slice(mark.length), mark, isSpace: false };
}

// Converts serialized vocabularies to the lookup structures used above.
function deserializeTokenizers({ tokenizers, vocabularies }) {
  const lookups = vocabularies.map(buildVocabulary);
  return tokenizers.map((tokenizer) => ({
    ...tokenizer,
    pattern: new RegExp(PATTERN_BUILDERS[tokenizer.splitter]?.(tokenizer.preTokenization) ?? tokenizer.pattern, "gu"),
    rawTokens: selectAddedTokens(tokenizer, false),
    normalizedTokens: selectAddedTokens(tokenizer, true),
    vocabulary: lookups[tokenizer.vocabulary],
  }));
}

// Returns the added tokens that match raw or normalized text, longest first.
function selectAddedTokens(tokenizer, isNormalized) {
  return tokenizer.addedTokens
    .filter(({ normalized }) => normalized === isNormalized)
    .map((token) => ({ ...token, match: isNormalized ? normalize(token.content, tokenizer) : token.content }))
    .sort((first, second) => second.match.length - first.match.length);
}

function buildVocabulary({ alphabet = [], pieces, mergeOffsets, scoreDeltas, unknownScore }) {
  const allPieces = alphabet.concat(pieces);
  const vocabulary = { pieces: new Set(allPieces), maxLength: 0, unknownScore };
  for (const piece of allPieces) vocabulary.maxLength = Math.max(vocabulary.maxLength, piece.length);
  if (mergeOffsets) {
    const mergeKey = (piece, k) => `${piece.slice(0, mergeOffsets[k])}\0${piece.slice(mergeOffsets[k])}`;
    vocabulary.ranks = new Map(pieces.map((piece, k) => [mergeKey(piece, k), k]));
  }
  if (scoreDeltas) {
    let millionths = 0;
    vocabulary.scores = new Map(pieces.map((piece, k) => [piece, (millionths -= scoreDeltas[k]) / 1e6]));
  }
  return vocabulary;
}
