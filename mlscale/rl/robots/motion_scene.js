// Draws one frame of a robot on its terrain. motion.js decodes the data and adds the controls.
// Points are [x, y, z] in the ground frame, in meters. The constants below are for a robot of the
// built-in size, and are multiplied by `motion.scale`.

// The width of the view at the robot, and the camera's elevation in radians.
const FLAT_VIEW = { viewWidth: 1.5, elevation: 0.32 };
const TERRAIN_VIEW = { viewWidth: 1.9, elevation: 0.45 }; // high enough to look down a staircase
const CAMERA_DISTANCE_M = 8;
const FADE_START_M = 1.3; // the ground fades into the page between these distances from the robot
const FADE_END_M = 2.4;
const LEGS = [0, 1, 2, 3];
const LIMB_WIDTHS_M = [0.05, 0.045, 0.028];
const PIECES_PER_LIMB = 6;

const dot = (a, b) => a[0] * b[0] + a[1] * b[1] + a[2] * b[2];
const lerp = (a, b, fraction) => a.map((value, c) => value + fraction * (b[c] - value));
const toCss = (rgb) => `rgb(${rgb.map(Math.round).join(",")})`;

// Returns a perspective camera that looks at `target`; `project` gives [x, y, depth] in pixels.
function makeCamera(target, { viewWidth, elevation, azimuth, slope, scale }, width, height) {
  const [cosA, sinA, cosE, sinE] = [azimuth, elevation].flatMap((angle) => [Math.cos(angle), Math.sin(angle)]);
  const [cosS, sinS] = [Math.cos(slope), Math.sin(slope)];
  const [right, up, forward] = [[cosA, sinA, 0], [-sinA * sinE, cosA * sinE, cosE], [-sinA * cosE, cosA * cosE, -sinE]]
    .map(([x, y, z]) => [x * cosS + z * sinS, y, z * cosS - x * sinS]);
  const distance = CAMERA_DISTANCE_M * scale;
  const position = target.map((value, c) => value - distance * forward[c]);
  const unit = Math.min(width, 1.9 * height) / viewWidth; // pixels per meter of the built-in robot
  const project = (point) => {
    const offset = point.map((value, c) => value - position[c]);
    const depth = dot(offset, forward);
    const zoom = unit * CAMERA_DISTANCE_M / depth;
    return [width / 2 + zoom * dot(offset, right), height / 2 - zoom * dot(offset, up), depth];
  };
  return { position, project, unit };
}

// Lists the terrain columns within `radius` of `center`, in back-to-front order.
function listColumns(terrain, center, radius, camera) {
  const { cell, origin } = terrain;
  const [first, last] = [-radius, radius].map((by) => terrain.cellAt(center[0] + by, center[1] + by));
  const [cameraI, cameraJ] = terrain.cellAt(...camera.position);
  const columns = [];
  for (let i = first[0]; i <= last[0]; i += 1) {
    for (let j = first[1]; j <= last[1]; j += 1) {
      const low = [origin[0] + i * cell, origin[1] + j * cell];
      const high = low.map((value) => value + cell);
      const distance = Math.hypot(low[0] + cell / 2 - center[0], low[1] + cell / 2 - center[1]);
      // A ray from the camera crosses cells in order of increasing Manhattan distance.
      const order = Math.abs(i - cameraI) + Math.abs(j - cameraJ);
      if (distance < radius) columns.push({ i, j, low, high, top: terrain.heightOf(i, j), distance, order });
    }
  }
  return columns.sort((a, b) => b.order - a.order);
}

const columnCorners = ({ low, high }, z) => [[low[0], low[1], z], [high[0], low[1], z], [high[0], high[1], z], [low[0], high[1], z]];

function tracePath(ctx, pixels) {
  ctx.beginPath();
  for (const [x, y] of pixels) ctx.lineTo(x, y);
}

// Returns the robot's shadow under a vertical light, as polygons with their opacities.
function listShadows(points, scale) {
  const circle = ([x, y], radius) => Array.from({ length: 12 }, (_, k) => (
    [x + radius * Math.cos(k * Math.PI / 6), y + radius * Math.sin(k * Math.PI / 6)]));
  const trunk = convexHull([1, 5, 9, 13].flatMap((k) => circle(points[k], 0.05 * scale)));
  return [[trunk, 0.5], ...LEGS.map((leg) => [circle(points[4 + 4 * leg], 0.036 * scale), 1])];
}

function drawGround(ctx, camera, { terrain, scale }, columns, shadows, color) {
  ctx.lineWidth = 1;
  ctx.lineCap = ctx.lineJoin = "round";
  for (const column of columns) {
    const { i, j, low, high, top } = column;
    const fade = Math.max(0, (column.distance / scale - FADE_START_M) / (FADE_END_M - FADE_START_M));
    const setShade = (shade) => { ctx.fillStyle = ctx.strokeStyle = toCss(lerp(shade, color.ground.page, fade)); };
    const fillFace = (pixels, shade) => {
      setShade(shade);
      tracePath(ctx, pixels);
      ctx.closePath();
      ctx.fill();
      ctx.stroke(); // hides the antialiasing seams between faces
    };
    const corners = columnCorners(column, top);
    const pixels = corners.map(camera.project);
    const edges = [];
    [[0, -1], [1, 0], [0, 1], [-1, 0]].forEach(([di, dj], k) => {
      const bottom = terrain.heightOf(i + di, j + dj);
      if (bottom >= top) return;
      const [a, b] = [corners[k], corners[(k + 1) % 4]];
      edges.push([a, b].map(camera.project));
      if (di * (camera.position[0] - a[0]) + dj * (camera.position[1] - a[1]) <= 0) return;
      fillFace([a, b, [b[0], b[1], bottom], [a[0], a[1], bottom]].map(camera.project), color.ground.risers[Math.abs(dj)]);
    });
    fillFace(pixels, color.ground.tops[(i + j) & 1]);
    for (const [outline, opacity] of shadows) {
      if ([0, 1].some((c) => outline.every((p) => p[c] < low[c]) || outline.every((p) => p[c] > high[c]))) continue;
      ctx.save();
      tracePath(ctx, pixels);
      ctx.clip();
      ctx.fillStyle = `rgba(0,0,0,${opacity * color.ground.shadowOpacity})`;
      tracePath(ctx, outline.map(([x, y]) => camera.project([x, y, top])));
      ctx.fill();
      ctx.restore();
    }
    setShade(color.ground.edge); // outlines also show the steps whose risers face away
    for (const edge of edges) {
      tracePath(ctx, edge);
      ctx.stroke();
    }
  }
}

// Returns the convex hull of 2D points, by Andrew's monotone chain.
function convexHull(points) {
  const sorted = [...points].sort((a, b) => a[0] - b[0] || a[1] - b[1]);
  const turnsLeft = (a, b, c) => (b[0] - a[0]) * (c[1] - a[1]) > (b[1] - a[1]) * (c[0] - a[0]);
  return [sorted, [...sorted].reverse()].flatMap((chain) => {
    const half = [];
    for (const point of chain) {
      while (half.length > 1 && !turnsLeft(half.at(-2), half.at(-1), point)) half.pop();
      half.push(point);
    }
    return half.slice(0, -1);
  });
}

// Returns the outlines of the columns that are in front of `point` and within `margin` pixels of it.
function findOccluders(camera, columns, point, margin) {
  const pixel = camera.project(point);
  const isBehind = ({ low, high, top }) => point[2] < top && [0, 1].every((c) => (
    (camera.position[c] >= low[c] || point[c] > low[c]) && (camera.position[c] <= high[c] || point[c] < high[c])));
  const isNear = (outline) => [0, 1].every((c) => (
    outline.some((p) => p[c] > pixel[c] - margin) && outline.some((p) => p[c] < pixel[c] + margin)));
  return columns.filter(isBehind)
    .map((column) => [column.top, point[2] - 0.3].flatMap((z) => columnCorners(column, z)).map(camera.project))
    .filter(isNear).map(convexHull);
}

// Splits the robot into parts that are small enough to be either in front of a column or behind it.
// The parts are in back-to-front order of the legs and the trunk.
function listRobotParts(camera, points, isDown, color) {
  const parts = [];
  const addPart = (anchor, path, width, shade, center = lerp(path[0], path.at(-1), 0.5)) => (
    parts.push({ path, width, shade, center, depth: camera.project(anchor)[2] }));
  for (const leg of LEGS) {
    const joints = points.slice(1 + 4 * leg, 5 + 4 * leg);
    LIMB_WIDTHS_M.forEach((width, limb) => {
      const along = (piece) => lerp(joints[limb], joints[limb + 1], piece / PIECES_PER_LIMB);
      for (let k = 0; k < PIECES_PER_LIMB; k += 1) addPart(joints[1], [along(k), along(k + 1)], width, color.muted);
    });
    addPart(joints[1], [joints[3]], 0.052, isDown(leg) ? color.warn : color.muted);
  }
  // The trunk spans the hips, and a dot marks its front.
  addPart(points[0], [1, 5, 13, 9, 1].map((k) => points[k]), 0.09, color.accent, points[0]);
  addPart(points[0], [lerp(points[0], lerp(points[1], points[5], 0.5), 1.25)], 0.056, color.ink);
  return parts.sort((a, b) => b.depth - a.depth);
}

function drawRobot(ctx, camera, parts, columns) {
  for (const { path, width, shade, center } of parts) {
    const [pixels, [x, y]] = [path.map(camera.project), camera.project(center)];
    const radius = width * camera.unit / 2;
    const margin = radius + 1 + Math.max(...pixels.map((p) => Math.hypot(p[0] - x, p[1] - y)));
    ctx.save();
    for (const outline of findOccluders(camera, columns, center, margin)) {
      tracePath(ctx, outline);
      ctx.closePath();
      ctx.rect(x - margin, y - margin, 2 * margin, 2 * margin);
      ctx.clip("evenodd");
    }
    ctx.fillStyle = ctx.strokeStyle = shade;
    ctx.lineWidth = 2 * radius;
    tracePath(ctx, pixels);
    if (path.length === 1) ctx.arc(x, y, radius, 0, 2 * Math.PI);
    else ctx.stroke();
    ctx.fill();
    ctx.restore();
  }
}

function drawScene(ctx, motion, t, azimuth, color, width, height) {
  const { scale, slope, terrain } = motion;
  const points = motion.pointsAt(t);
  const target = [points[0][0], points[0][1], motion.groundHeights[t] + 0.16 * scale];
  const view = terrain.isFlat ? FLAT_VIEW : TERRAIN_VIEW;
  const camera = makeCamera(target, { ...view, azimuth, slope, scale }, width, height);
  const columns = listColumns(terrain, target, FADE_END_M * scale, camera);
  ctx.fillStyle = color.page;
  ctx.fillRect(0, 0, width, height);
  drawGround(ctx, camera, motion, columns, listShadows(points, scale), color);
  drawRobot(ctx, camera, listRobotParts(camera, points, (leg) => motion.isDown(t, leg), color), columns);
}
