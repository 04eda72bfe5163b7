// Draws the archive heatmap and the selected elite. See pack.py for the data format.
// The preceding script defines `createViewer(element, data)`, which returns a function that
// visualizes a solution { genome, motion }, or sets it to null if the task has no visualization.

const container = document.getElementById("archive");
const data = JSON.parse(document.getElementById("archive-data").textContent);
const GAP = 0.5; // spacing between nested heatmap blocks, in cells

function decodeArray(text, ArrayType) {
  return new ArrayType(Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0)).buffer);
}

function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

// Resizes a canvas to its CSS width and returns a 2D context that uses CSS pixels.
function getScaledContext(canvas, height) {
  const scale = window.devicePixelRatio || 1;
  canvas.width = Math.round(canvas.clientWidth * scale);
  canvas.height = Math.round(height * scale);
  canvas.style.height = `${height}px`;
  const ctx = canvas.getContext("2d");
  ctx.scale(scale, scale);
  return ctx;
}

// Formats a float32 or float64 as the shortest decimal that round-trips.
function decimal(value) {
  if (Math.fround(value) !== value) return String(value);
  for (let digits = 1; digits < 9; digits += 1) {
    const text = value.toPrecision(digits);
    if (Math.fround(Number(text)) === value) return String(Number(text));
  }
  return String(Number(value.toPrecision(9)));
}

const rounded = (value) => String(Number(value.toPrecision(3)));

// Computes each grid cell's position. Descriptors alternate between the x and y axes; with more
// than two, the first two select a block and the rest a cell within it.
function layOutGrid(shape) {
  const axes = [0, 1].map((side) => shape.map((_, k) => k).filter((k) => k % 2 === side));
  const strides = axes.map((dims) => {
    const byDim = new Map();
    let size = 1;
    for (const k of dims.toReversed()) {
      byDim.set(k, size);
      size = size * shape[k] + (k > 1 ? GAP : 0);
    }
    return { byDim, size: size - (dims.length > 1 ? GAP : 0) };
  });
  const count = shape.reduce((product, num) => product * num, 1);
  const centers = Array.from({ length: count }, (_, cell) => {
    const at = [0.5, 0.5];
    let rest = cell;
    for (let k = shape.length - 1; k >= 0; k -= 1) {
      at[k % 2] += (rest % shape[k]) * strides[k % 2].byDim.get(k);
      rest = Math.floor(rest / shape[k]);
    }
    return at;
  });
  return { centers, size: strides.map((stride) => stride.size), isGrid: true };
}

function layOutCenters(centers, [x, y]) {
  const num = data.descriptors.length;
  const side = Math.sqrt(centers.length / num); // makes each cell about one unit wide
  const normalized = (cell, k) => {
    const { low, high } = data.descriptors[k];
    return (centers[cell * num + k] - low) / (high - low);
  };
  const positions = Array.from({ length: centers.length / num }, (_, cell) =>
    [x, y].map((k) => (k === undefined ? 0.5 : normalized(cell, k)) * side));
  return { centers: positions, size: [side, side], isGrid: false };
}

function nearest(centers, point, accept = () => true) {
  let [best, minDistance] = [null, Infinity];
  centers.forEach(([x, y], cell) => {
    const distance = (x - point[0]) ** 2 + (y - point[1]) ** 2;
    if (distance < minDistance && accept(x - point[0], y - point[1])) [best, minDistance] = [cell, distance];
  });
  return best;
}

function fitnessToColor(fitness) {
  const { low, high, colors } = data.scale;
  const level = high > low ? (fitness - low) / (high - low) : 1;
  return colors[Math.round(Math.min(1, Math.max(0, level)) * (colors.length - 1))];
}

function axisText(side) {
  const dims = data.descriptors.filter((_, k) => k % 2 === side);
  const inside = dims.slice(1).map(({ name }) => `within each block: ${name}`);
  const first = dims[0] ? [`${dims[0].name}, ${rounded(dims[0].low)} to ${rounded(dims[0].high)}`] : [];
  return [...first, ...inside].join("; ");
}

function start() {
  const cells = decodeArray(data.cells, Int32Array);
  const fitness = decodeArray(data.fitness, Float64Array);
  const descriptors = decodeArray(data.measures, Float64Array);
  const genomes = data.genomes ? decodeArray(data.genomes, Float32Array) : null;
  const centers = data.centers ? decodeArray(data.centers, Float32Array) : null;
  const solutions = new Map(Array.from(cells, (cell, row) => [cell, row]));
  const numDescriptors = data.descriptors.length;
  let axes = [0, 1];
  let layout = centers ? layOutCenters(centers, axes) : layOutGrid(data.shape);
  let chosen = data.first;

  const ariaLabel = "Archive heatmap. Use the arrow keys to select a cell.";
  const canvas = make("canvas", { tabIndex: 0, role: "img", ariaLabel });
  const [across, up] = [make("p", { className: "across" }), make("p", { className: "up" })];
  const details = make("dl", { className: "facts", ariaLive: "polite" });
  const viewer = make("div", { className: "behavior" });
  const genome = make("code", {});
  const genomeBox = make("div", { className: "genome" }, genomes ? "Genome (click to select all)" : "Genome", make("pre", { tabIndex: 0 }, genome));
  const show = createViewer ? createViewer(viewer, data) : null;

  let mark = () => {}; // outlines the selected cell; set by draw()
  const draw = () => {
    const width = canvas.clientWidth;
    if (!width) return;
    const unit = width / layout.size[0];
    const height = Math.max(40, Math.min(1.2 * width, layout.size[1] * unit));
    const tall = height / layout.size[1];
    const ctx = getScaledContext(canvas, height);
    const empty = getComputedStyle(container).getPropertyValue("--empty");
    const shape = (cell, padding) => {
      const [x, y] = [layout.centers[cell][0] * unit, height - layout.centers[cell][1] * tall];
      ctx.beginPath();
      if (layout.isGrid) ctx.rect(x - unit / 2 - padding, y - tall / 2 - padding, unit + 2 * padding, tall + 2 * padding);
      else ctx.arc(x, y, 0.55 * unit + padding, 0, 7);
    };
    const order = Array.from(layout.centers.keys());
    const rank = (cell) => (solutions.has(cell) ? fitness[solutions.get(cell)] : -Infinity);
    if (!layout.isGrid) order.sort((a, b) => (rank(a) < rank(b) ? -1 : 1)); // draw the fittest last
    for (const cell of order) {
      const row = solutions.get(cell);
      ctx.fillStyle = row === undefined ? empty : fitnessToColor(fitness[row]);
      shape(cell, layout.isGrid ? 0.25 : 0); // overlap slightly to avoid seams
      ctx.fill();
    }
    const plain = ctx.getImageData(0, 0, canvas.width, canvas.height);
    mark = () => {
      ctx.putImageData(plain, 0, 0);
      for (const [padding, color] of [[2.5, "#ffffff"], [1, "#000000"]]) {
        ctx.strokeStyle = color;
        ctx.lineWidth = 2;
        shape(chosen, padding);
        ctx.stroke();
      }
    };
    mark();
  };

  const choose = (cell) => {
    if (cell === null) return;
    chosen = cell;
    mark();
    const row = solutions.get(cell);
    const facts = row === undefined ? [["cell", `${cell}, empty`]] : [
      ["cell", String(cell)],
      ["fitness", decimal(fitness[row])],
      ...data.descriptors.map(({ name }, k) => [name, decimal(descriptors[row * numDescriptors + k])]),
    ];
    details.replaceChildren(...facts.map(([name, text]) => make("div", {}, make("dt", {}, name), make("dd", {}, text))));
    const genes = genomes?.subarray(row * data.numGenes, (row + 1) * data.numGenes);
    const motion = data.motions?.[row];
    genomeBox.hidden = row === undefined;
    viewer.hidden = genomeBox.hidden || !(genes || motion);
    if (genomeBox.hidden) return;
    genome.textContent = genes
      ? `[${Array.from(genes, decimal).join(", ")}]`
      : `archive.csv, line ${row + 2}: ${data.numGenes} values`;
    if (!viewer.hidden) show?.({ genome: genes, motion });
  };

  const pointAt = (event) => [
    (event.offsetX / canvas.clientWidth) * layout.size[0],
    (1 - event.offsetY / canvas.clientHeight) * layout.size[1],
  ];
  canvas.addEventListener("click", (event) => choose(nearest(layout.centers, pointAt(event))));
  canvas.addEventListener("keydown", (event) => {
    const towards = { ArrowRight: [1, 0], ArrowLeft: [-1, 0], ArrowUp: [0, 1], ArrowDown: [0, -1] }[event.key];
    if (!towards) return;
    event.preventDefault();
    const isAhead = (x, y) => {
      const [ahead, aside] = [x * towards[0] + y * towards[1], Math.abs(x * towards[1] + y * towards[0])];
      return ahead > 1e-6 && aside <= ahead;
    };
    choose(nearest(layout.centers, layout.centers[chosen], isAhead));
  });

  const label = () => {
    const text = (side) => (centers ? data.descriptors[axes[side]]?.name ?? "" : axisText(side));
    [across.textContent, up.textContent] = [`\u2192 ${text(0)}`, text(1) ? `\u2191 ${text(1)}` : ""];
  };
  const pickers = centers && numDescriptors > 2 ? [0, 1].map((side) => {
    const options = data.descriptors.map(({ name }, k) => make("option", { value: k, selected: k === axes[side] }, name));
    const picker = make("select", {}, ...options);
    picker.addEventListener("change", () => {
      axes[side] = Number(picker.value);
      layout = layOutCenters(centers, axes);
      label();
      draw();
    });
    return make("label", {}, side ? "y-axis " : "x-axis ", picker);
  }) : [];

  const { low, high, colors } = data.scale;
  const bar = make("span", { className: "bar" });
  bar.style.background = `linear-gradient(to right,${colors.join(",")})`;
  const legend = make("p", { className: "legend" }, rounded(low), bar, `${rounded(high)} (${data.fitnessName})`);
  const map = make("div", { className: "map" }, up, canvas, across, ...pickers, legend);
  map.append(make("p", {}, "Click a cell or use the arrow keys to inspect its elite."));
  container.replaceChildren(map, make("div", { className: "chosen" }, details, viewer, genomeBox));
  label();
  new ResizeObserver(draw).observe(canvas);
  choose(chosen);
}

start();
