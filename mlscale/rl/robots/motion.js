// Plays recorded robot motions on a canvas. See motion.py for the data format and motion_scene.js
// for the drawing.

const NUM_KEYPOINTS = 17;
const CAMERA_SMOOTHING_S = 0.6;
const FLAT_TERRAIN = { cell: 0.25, origin: [0, 0], shape: [1, 1], heights: "AAA=" };

// Decodes base64 little-endian int16 millimeters to meters.
function decodeLengths(text) {
  const view = new DataView(Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0)).buffer);
  return Array.from({ length: view.byteLength / 2 }, (_, k) => view.getInt16(2 * k, true) / 1000);
}

function unpackTerrain({ cell, origin, shape, heights }) {
  const values = decodeLengths(heights);
  const clamp = (index, axis) => Math.min(shape[axis] - 1, Math.max(0, index));
  const heightOf = (i, j) => values[clamp(i, 0) * shape[1] + clamp(j, 1)];
  const cellAt = (x, y) => [x, y].map((value, c) => Math.floor((value - origin[c]) / cell));
  return { cell, origin, heightOf, cellAt, isFlat: values.every((value) => value === values[0]) };
}

function unpack(motion) {
  const values = decodeLengths(motion.points);
  const pointAt = (t, k) => values.slice(3 * (t * NUM_KEYPOINTS + k), 3 * (t * NUM_KEYPOINTS + k + 1));
  const pointsAt = (t) => Array.from({ length: NUM_KEYPOINTS }, (_, k) => pointAt(t, k));
  const isDown = (t, leg) => (parseInt(motion.down[t], 16) >> leg) & 1;
  const terrain = unpackTerrain(motion.terrain ?? FLAT_TERRAIN);
  // The camera follows a triangular moving average of the ground height below the base.
  const below = Array.from({ length: motion.num }, (_, t) => terrain.heightOf(...terrain.cellAt(...pointAt(t, 0))));
  const span = Math.ceil(CAMERA_SMOOTHING_S * motion.fps);
  const groundHeights = below.map((_, t) => {
    let sum = 0;
    for (let by = -span; by <= span; by += 1) {
      sum += (span - Math.abs(by)) * below[Math.min(motion.num - 1, Math.max(0, t + by))];
    }
    return sum / span ** 2;
  });
  // Risers face downhill, so a descent is viewed from the front and anything else from behind.
  const azimuth = below.at(-1) < below[0] - 0.1 ? 0.6 : -0.45;
  return { ...motion, pointsAt, isDown, terrain, groundHeights, azimuth };
}

function colors(element) {
  const style = getComputedStyle(element);
  const named = (name) => style.getPropertyValue(name).trim();
  const [page, ink] = ["--page", "--ink"].map((name) => named(name).match(/\w\w/g).map((hex) => parseInt(hex, 16)));
  // In both themes, the ground is lit from above: risers are darker than tops.
  const isDark = page[1] < ink[1];
  const [topA, topB, riserX, riserY, edge] = (isDark ? [0.15, 0.18, 0.03, 0.075, 0.36] : [0.03, 0.065, 0.28, 0.18, 0.42])
    .map((fraction) => lerp(page, ink, fraction));
  return { page: named("--page"), ink: named("--ink"), muted: named("--muted"), accent: named("--accent"), warn: named("--warn"),
    ground: { page, tops: [topA, topB], risers: [riserX, riserY], edge, shadowOpacity: isDark ? 0.45 : 0.2 } };
}

function resizeCanvas(canvas, height) {
  const scale = window.devicePixelRatio || 1;
  const width = canvas.clientWidth;
  if (canvas.width !== Math.round(width * scale) || canvas.height !== Math.round(height * scale)) {
    canvas.width = Math.round(width * scale);
    canvas.height = Math.round(height * scale);
    canvas.style.height = `${height}px`;
  }
  const ctx = canvas.getContext("2d");
  ctx.setTransform(scale, 0, 0, scale, 0, 0);
  return [ctx, width];
}

function drawGait(canvas, motion, t, color) {
  const rowHeight = 16;
  const [ctx, width] = resizeCanvas(canvas, 4 * rowHeight + 8);
  const left = 76;
  const step = (width - left - 6) / motion.num;
  ctx.clearRect(0, 0, width, 4 * rowHeight + 8);
  ctx.font = "12px system-ui, sans-serif";
  ctx.textBaseline = "middle";
  for (const leg of LEGS) {
    const y = 4 + leg * rowHeight;
    ctx.fillStyle = color.muted;
    ctx.fillText(motion.feet[leg], 6, y + rowHeight / 2, left - 10);
    ctx.fillStyle = color.warn;
    for (let k = 0; k < motion.num; k += 1) {
      if (motion.isDown(k, leg)) ctx.fillRect(left + k * step, y + 2, step + 0.5, rowHeight - 4);
    }
  }
  ctx.fillStyle = color.ink;
  ctx.fillRect(left + t * step - 0.75, 0, 1.5, 4 * rowHeight + 8);
  return (x) => Math.min(motion.num - 1, Math.max(0, Math.floor((x - left) / step)));
}

function robotPlayer(element) {
  const make = (tag, parent, properties = {}) => parent.appendChild(Object.assign(document.createElement(tag), properties));
  element.replaceChildren();
  element.classList.add("robot");
  const view = make("canvas", element, { tabIndex: 0 });
  view.setAttribute("role", "img");
  const controls = make("div", element, { className: "controls" });
  const button = make("button", controls, { type: "button" });
  const text = make("output", controls);
  const gait = make("canvas", element, { className: "gait" });
  let [motion, shown, angle, time, last, frameAt] = [null, {}, 0, 0, null, null];
  let isPlaying = !window.matchMedia("(prefers-reduced-motion: reduce)").matches;

  const draw = () => {
    if (!motion || !view.clientWidth) return;
    const color = colors(element);
    const t = Math.floor(time * motion.fps) % motion.num;
    const height = Math.min(420, Math.max(200, 0.5 * view.clientWidth));
    const [ctx, width] = resizeCanvas(view, height);
    drawScene(ctx, motion, t, angle + motion.azimuth, color, width, height);
    const starts = Object.keys(motion.texts).map(Number).filter((start) => start <= t);
    const caption = starts.length ? motion.texts[Math.max(...starts)] : "";
    const clock = `${(t / motion.fps).toFixed(1)} s`;
    text.textContent = [clock, caption].filter(Boolean).join(" · ");
    gait.hidden = shown.gait === false;
    if (!gait.hidden) frameAt = drawGait(gait, motion, t, color);
  };
  const setPlaying = (now) => {
    [isPlaying, last] = [now, null];
    button.textContent = isPlaying ? "Pause" : "Play";
  };
  const tick = (now) => {
    if (isPlaying && motion && element.isConnected) {
      const previousFrame = Math.floor(time * motion.fps);
      if (last !== null) time += Math.min(0.1, (now - last) / 1000);
      last = now;
      if (Math.floor(time * motion.fps) !== previousFrame) draw();
    }
    requestAnimationFrame(tick);
  };
  const scrub = (event) => {
    if (event.type === "pointermove" && !event.buttons) return;
    setPlaying(false);
    time = (frameAt(event.offsetX) + 0.5) / motion.fps;
    draw();
  };
  const turn = (event) => {
    if (!event.buttons) return;
    angle -= event.movementX / 150;
    draw();
  };
  button.addEventListener("click", () => { setPlaying(!isPlaying); draw(); });
  view.addEventListener("pointermove", turn);
  view.addEventListener("keydown", (event) => {
    const by = { ArrowLeft: -0.1, ArrowRight: 0.1 }[event.key];
    if (by) { angle += by; draw(); event.preventDefault(); }
  });
  gait.addEventListener("pointerdown", scrub);
  gait.addEventListener("pointermove", scrub);
  new ResizeObserver(draw).observe(view);
  window.matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  setPlaying(isPlaying);
  requestAnimationFrame(tick);
  return {
    show(packed, options = {}) {
      [motion, shown, time, last] = [unpack(packed), options, 0, null];
      view.setAttribute("aria-label", options.title || "Robot animation");
      view.title = "Drag or use the arrow keys to orbit the camera";
      draw();
    },
  };
}

// Starts the player in the named element, with one button per motion if there are several.
function playMotions(name) {
  const element = document.getElementById(name);
  const { motions } = JSON.parse(document.getElementById(`${name}-data`).textContent);
  element.replaceChildren();
  const choices = element.appendChild(document.createElement("div"));
  const player = robotPlayer(element.appendChild(document.createElement("div")));
  choices.className = "robot controls";
  const choose = (title) => {
    for (const button of choices.children) button.setAttribute("aria-pressed", button.textContent === title);
    player.show(motions[title], { title });
  };
  const titles = Object.keys(motions);
  for (const title of titles.length > 1 ? titles : []) {
    const button = choices.appendChild(document.createElement("button"));
    button.type = "button";
    button.textContent = title;
    button.addEventListener("click", () => choose(title));
  }
  choose(titles[0]);
}
