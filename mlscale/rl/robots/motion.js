// Plays recorded robot motions on a canvas. See motion.py for the data format.

const VIEW_M = 1.5; // width of the view in meters
const TILE_M = 0.25;
const LEGS = [0, 1, 2, 3];

function unpack(motion) {
  const bytes = Uint8Array.from(atob(motion.points), (letter) => letter.charCodeAt(0));
  const view = new DataView(bytes.buffer);
  const valuesPerFrame = bytes.length / 2 / motion.num;
  const [cos, sin] = [Math.cos(motion.slope), Math.sin(motion.slope)];
  const at = (t, k) => {
    const [x, y, z] = [0, 1, 2].map((c) => view.getInt16(2 * (t * valuesPerFrame + 3 * k + c), true) / 1000);
    return [x, y, z, cos, sin];
  };
  const isDown = (t, leg) => (parseInt(motion.down[t], 16) >> leg) & 1;
  return { ...motion, at, isDown };
}

function colors(element) {
  const style = getComputedStyle(element);
  const named = (name) => style.getPropertyValue(name).trim();
  return { page: named("--page"), tile: named("--raised"), line: named("--line"), ink: named("--ink"),
    muted: named("--muted"), accent: named("--accent"), warn: named("--warn") };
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

// Returns a projection from floor coordinates to [x, y, depth] in pixels that tracks the base.
function camera(base, angle, width, height) {
  const scale = width / VIEW_M;
  const [turnCos, turnSin, lift] = [Math.cos(angle), Math.sin(angle), 0.32];
  const tilted = ([x, y, z, cos, sin]) => [x * cos - z * sin, y, x * sin + z * cos];
  const center = tilted([base[0], base[1], 0.16, base[3], base[4]]);
  return (point) => {
    const [x, y, z] = tilted([...point.slice(0, 3), base[3], base[4]]).map((value, c) => value - center[c]);
    const across = x * turnCos + y * turnSin;
    const away = -x * turnSin + y * turnCos;
    const zoom = scale / (1 + 0.12 * away);
    return [width / 2 + zoom * across, height / 2 - zoom * (z * Math.cos(lift) + away * Math.sin(lift)), away];
  };
}

function drawFloor(ctx, project, base, color) {
  const [left, near] = [base[0], base[1]].map((value) => Math.floor(value / TILE_M));
  ctx.fillStyle = color.tile;
  for (let i = left - 5; i <= left + 6; i += 1) {
    for (let j = near - 5; j <= near + 6; j += 1) {
      if ((i + j) % 2) continue;
      const corners = [[i, j], [i + 1, j], [i + 1, j + 1], [i, j + 1]];
      ctx.beginPath();
      for (const [a, b] of corners) ctx.lineTo(...project([a * TILE_M, b * TILE_M, 0]).slice(0, 2));
      ctx.fill();
    }
  }
}

function drawRobot(ctx, project, motion, t, color, width) {
  const points = Array.from({ length: 17 }, (_, k) => motion.at(t, k));
  const projected = points.map(project);
  const unit = width / VIEW_M;
  const stroke = (indices, thickness, shade) => {
    ctx.strokeStyle = shade;
    ctx.lineWidth = thickness * unit;
    ctx.beginPath();
    for (const k of indices) ctx.lineTo(projected[k][0], projected[k][1]);
    ctx.stroke();
  };
  ctx.lineCap = ctx.lineJoin = "round";
  ctx.fillStyle = color.line;
  for (const leg of LEGS) { // shadows indicate foot height
    const [x, y] = project([points[4 + 4 * leg][0], points[4 + 4 * leg][1], 0]);
    ctx.beginPath();
    ctx.ellipse(x, y, 0.04 * unit, 0.018 * unit, 0, 0, 7);
    ctx.fill();
  }
  const parts = LEGS.map((leg) => [projected[2 + 4 * leg][2], () => {
    const first = 1 + 4 * leg;
    stroke([first, first + 1], 0.05, color.muted);
    stroke([first + 1, first + 2], 0.045, color.muted);
    stroke([first + 2, first + 3], 0.028, color.muted);
    ctx.fillStyle = motion.isDown(t, leg) ? color.warn : color.muted;
    ctx.beginPath();
    ctx.arc(projected[first + 3][0], projected[first + 3][1], 0.026 * unit, 0, 7);
    ctx.fill();
  }]);
  parts.push([projected[0][2], () => {
    // Draw the torso between the hips and mark its front.
    const front = [0, 1, 2].map((c) => (points[1][c] + points[5][c]) / 2);
    const nose = front.map((value, c) => value + 0.25 * (value - points[0][c]));
    const [x, y] = project(nose);
    ctx.fillStyle = ctx.strokeStyle = color.accent;
    ctx.lineWidth = 0.09 * unit;
    ctx.beginPath();
    for (const k of [1, 5, 13, 9]) ctx.lineTo(projected[k][0], projected[k][1]);
    ctx.closePath();
    ctx.fill();
    ctx.stroke();
    ctx.fillStyle = color.ink;
    ctx.beginPath();
    ctx.arc(x, y, 0.028 * unit, 0, 7);
    ctx.fill();
  }]);
  for (const [, paint] of parts.sort((a, b) => b[0] - a[0])) paint();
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
  let [motion, shown, angle, time, last, frameAt] = [null, {}, -0.45, 0, null, null];
  let isPlaying = !window.matchMedia("(prefers-reduced-motion: reduce)").matches;

  const draw = () => {
    if (!motion || !view.clientWidth) return;
    const color = colors(element);
    const t = Math.floor(time * motion.fps) % motion.num;
    const height = Math.min(420, Math.max(200, 0.5 * view.clientWidth));
    const [ctx, width] = resizeCanvas(view, height);
    ctx.fillStyle = color.page;
    ctx.fillRect(0, 0, width, height);
    const base = motion.at(t, 0);
    const across = Math.min(width, 1.9 * height);
    const centered = camera(base, angle, across, height);
    const project = (point) => { const [x, y, away] = centered(point); return [x + (width - across) / 2, y, away]; };
    drawFloor(ctx, project, base, color);
    drawRobot(ctx, project, motion, t, color, across);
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
      if (last !== null) time += Math.min(0.1, (now - last) / 1000);
      last = now;
      draw();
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
