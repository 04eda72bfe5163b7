// Draws the arm pose encoded by a genome, in descriptor coordinates.

function createViewer(element) {
  const canvas = element.appendChild(make("canvas", { role: "img", ariaLabel: "Pose of the planar arm" }));
  let genes = [];

  const joints = () => {
    let angle = 0;
    const points = [[0.5, 0.5]];
    for (const gene of genes) {
      angle += 2 * Math.PI * gene - Math.PI;
      const [x, y] = points.at(-1);
      points.push([x + Math.cos(angle) / (2 * genes.length), y + Math.sin(angle) / (2 * genes.length)]);
    }
    return points;
  };

  const draw = () => {
    const size = canvas.clientWidth;
    if (!size) return;
    const ctx = getScaledContext(canvas, size);
    const css = getComputedStyle(element);
    const color = (name) => css.getPropertyValue(name).trim();
    const [margin, side] = [8, size - 16];
    const at = ([x, y]) => [margin + x * side, margin + (1 - y) * side];
    const dot = (point, radius, name) => {
      ctx.fillStyle = color(name);
      ctx.beginPath();
      ctx.arc(...at(point), radius, 0, 7);
      ctx.fill();
    };
    ctx.strokeStyle = color("--line");
    ctx.beginPath();
    ctx.arc(...at([0.5, 0.5]), side / 2, 0, 7);
    ctx.stroke();
    const points = joints();
    ctx.strokeStyle = color("--accent");
    [ctx.lineWidth, ctx.lineCap, ctx.lineJoin] = [5, "round", "round"];
    ctx.beginPath();
    for (const point of points) ctx.lineTo(...at(point));
    ctx.stroke();
    for (const point of points.slice(0, -1)) dot(point, 4, "--ink");
    dot(points.at(-1), 7, "--warn");
  };

  new ResizeObserver(draw).observe(canvas);
  return ({ genome }) => {
    genes = Array.from(genome);
    draw();
  };
}
