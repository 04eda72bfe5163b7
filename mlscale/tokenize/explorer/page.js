// Renders the explorer: a text input, and below it each tokenizer's segmentation of the text.

const WHITESPACE_SYMBOLS = { " ": "\u2423", "\n": "\u21b5", "\t": "\u21e5" }; // visible symbols for whitespace
const container = document.getElementById("explorer");
const data = JSON.parse(document.getElementById("explorer-data").textContent);

async function inflate(packed) {
  const bytes = Uint8Array.from(atob(packed), (char) => char.charCodeAt(0));
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"));
  return new Response(stream).json();
}

function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

function drawPiece({ text, mark, isSpace, isKnown }) {
  if (isSpace) return make("span", { className: "piece space" }, WHITESPACE_SYMBOLS[text] ?? "\u2423");
  const title = isKnown ? "" : "not in the vocabulary";
  const shown = mark ? [make("i", {}, mark === " " ? WHITESPACE_SYMBOLS[mark] : mark), text] : [text];
  return make("span", { className: isKnown ? "piece" : "piece unknown", title }, ...shown);
}

function drawWords(tokens) {
  const words = [];
  for (const token of tokens) (words[token.word] ??= []).push(drawPiece(token));
  return words.map((pieces) => make("span", { className: "word" }, ...pieces));
}

function count(tokens) {
  const spaces = tokens.filter(({ isSpace }) => isSpace).length;
  const all = `${tokens.length} ${tokens.length === 1 ? "token" : "tokens"}`;
  return spaces ? `${all}, ${tokens.length - spaces} without spaces` : all;
}

function draw(text, tokenizers, list) {
  const rows = tokenizers.map((tokenizer) => {
    const tokens = encode(text, tokenizer);
    return make(
      "li",
      {},
      make("span", { className: "name" }, tokenizer.name),
      make("span", { className: "count" }, count(tokens)),
      make("span", { className: "pieces" }, ...drawWords(tokens)),
    );
  });
  list.replaceChildren(...rows);
}

function start(tokenizers) {
  const input = make("input", { type: "text", value: data.examples[0], autocomplete: "off", spellcheck: false });
  input.setAttribute("autocapitalize", "none");
  const list = make("ul", {});
  const update = () => draw(input.value, tokenizers, list);
  const examples = data.examples.map((text) =>
    make("button", { type: "button", onclick: () => { input.value = text; update(); } }, text),
  );
  input.addEventListener("input", update);
  container.replaceChildren(
    make("label", {}, "Type a word or a sentence", input),
    make("p", { className: "examples" }, "or try ", ...examples),
    list,
  );
  update();
}

inflate(data.packed).then(
  (packed) => start(unpack(packed)),
  () => container.replaceChildren("This browser cannot decompress the vocabularies. Please use a newer browser."),
);
