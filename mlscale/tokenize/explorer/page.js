// Renders the explorer: a text input, and below it each tokenizer's segmentation of the text.

const WHITESPACE_SYMBOLS = { " ": "\u2423", "\n": "\u21b5", "\t": "\u21e5" }; // visible symbols for whitespace
const container = document.getElementById("explorer");
const data = JSON.parse(document.getElementById("explorer-data").textContent);

async function inflate(packed) {
  const bytes = Uint8Array.from(atob(packed), (char) => char.charCodeAt(0));
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"));
  return new Response(stream).json();
}

function createElement(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

function renderToken({ text, mark, isSpace, isKnown }) {
  if (isSpace) return createElement("span", { className: "piece space" }, WHITESPACE_SYMBOLS[text] ?? "\u2423");
  const title = isKnown ? "" : "not in the vocabulary";
  const children = mark ? [createElement("i", {}, mark === " " ? WHITESPACE_SYMBOLS[mark] : mark), text] : [text];
  return createElement("span", { className: isKnown ? "piece" : "piece unknown", title }, ...children);
}

function renderWords(tokens) {
  const words = [];
  for (const token of tokens) (words[token.word] ??= []).push(renderToken(token));
  return words.map((pieces) => createElement("span", { className: "word" }, ...pieces));
}

function formatTokenCount(tokens) {
  const numSpaces = tokens.filter(({ isSpace }) => isSpace).length;
  const total = `${tokens.length} ${tokens.length === 1 ? "token" : "tokens"}`;
  return numSpaces ? `${total}, ${tokens.length - numSpaces} without spaces` : total;
}

function renderSegmentations(text, tokenizers, list) {
  const rows = tokenizers.map((tokenizer) => {
    const tokens = encode(text, tokenizer);
    return createElement(
      "li",
      {},
      createElement("span", { className: "name" }, tokenizer.name),
      createElement("span", { className: "count" }, formatTokenCount(tokens)),
      createElement("span", { className: "pieces" }, ...renderWords(tokens)),
    );
  });
  list.replaceChildren(...rows);
}

function initExplorer(tokenizers) {
  const input = createElement("input", { type: "text", value: data.examples[0], autocomplete: "off", spellcheck: false });
  input.setAttribute("autocapitalize", "none");
  const list = createElement("ul", {});
  const update = () => renderSegmentations(input.value, tokenizers, list);
  const examples = data.examples.map((text) =>
    createElement("button", { type: "button", onclick: () => { input.value = text; update(); } }, text),
  );
  input.addEventListener("input", update);
  container.replaceChildren(
    createElement("label", {}, "Type a word or a sentence", input),
    createElement("p", { className: "examples" }, "or try ", ...examples),
    list,
  );
  update();
}

inflate(data.packed).then(
  (packed) => initExplorer(deserializeTokenizers(packed)),
  () => container.replaceChildren("This browser cannot decompress the vocabularies. Please use a newer browser."),
);
