"use strict";
// Adds column sorting and row filtering to tables, and shows the details of heat map cells.
// The report remains readable without this script.
const collator = new Intl.Collator("en", { numeric: true, sensitivity: "base" });

function compareCells(a, b, isNumber) {
  return isNumber ? Number(a) - Number(b) : collator.compare(a, b);
}

function sortBy(table, header) {
  const columnIndex = header.cellIndex;
  const isNumber = header.dataset.kind === "number";
  // The first click sorts numbers in descending order and text in ascending order.
  const first = isNumber ? "descending" : "ascending";
  const second = isNumber ? "ascending" : "descending";
  const order = header.getAttribute("aria-sort") === first ? second : first;
  const sign = order === "ascending" ? 1 : -1;
  for (const other of header.parentElement.cells) other.removeAttribute("aria-sort");
  header.setAttribute("aria-sort", order);
  const key = (row) => row.cells[columnIndex].dataset.sort;
  const rows = Array.from(table.tBodies[0].rows);
  // Missing values sort last in both directions.
  rows.sort((x, y) => {
    const [a, b] = [key(x), key(y)];
    if (a === "" || b === "") return (a === "") - (b === "");
    return sign * compareCells(a, b, isNumber);
  });
  table.tBodies[0].append(...rows);
}

function filterRows(table, text, output) {
  const words = text.toLowerCase().split(/\s+/).filter(Boolean);
  let shown = 0;
  for (const row of table.tBodies[0].rows) {
    const content = Array.from(row.cells, (cell) => cell.textContent).join(" ").toLowerCase();
    row.hidden = !words.every((word) => content.includes(word));
    shown += row.hidden ? 0 : 1;
  }
  output.textContent = words.length ? `${shown} of ${table.tBodies[0].rows.length} rows` : "";
}

for (const block of document.querySelectorAll("[data-table]")) {
  const table = block.querySelector("table");
  for (const header of table.tHead.rows[0].cells) {
    header.querySelector("button").addEventListener("click", () => sortBy(table, header));
  }
  const filter = block.querySelector(".filter");
  if (filter) {
    filter.hidden = false;
    const input = filter.querySelector("input");
    input.addEventListener("input", () => filterRows(table, input.value, filter.querySelector("output")));
  }
}

for (const map of document.querySelectorAll("[data-heat]")) {
  const output = map.querySelector("output");
  const show = (event) => {
    const cell = event.target.closest("td[title]");
    if (cell) output.textContent = cell.title;
  };
  map.addEventListener("pointerover", show);
  map.addEventListener("click", show); // Touch screens have no hover.
}
