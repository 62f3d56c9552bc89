// The charts of the status page, computed from the differences between two samples.

const CHART_MS = 300_000;
const CHART_MIN_MS = 30_000;
const LATENCY_MS = 10_000;  // each point of a latency chart covers the calls of this period
const GAP_MS = 5000;        // the line is interrupted if two samples are further apart

const CHARTS = [
  { kind: "reads", title: "Reads per second", unit: rate, value: (now, before) => perSecond("reads", now, before) },
  { kind: "writes", title: "Writes per second", unit: rate, value: (now, before) => perSecond("writes", now, before) },
  { kind: "reads", title: "Read latency", unit: roughDuration, value: (now) => latency("reads", now, 0.5), slowest: (now) => latency("reads", now, 0.99) },
  { kind: "writes", title: "Write latency", unit: roughDuration, value: (now) => latency("writes", now, 0.5), slowest: (now) => latency("writes", now, 0.99) },
];

const count = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const digits = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const samples = [];  // the samples of the last CHART_MS, oldest first

function rate(value) {
  return value < 10 ? digits.format(value) : count.format(value);
}

function duration(seconds) {
  return seconds < 1 ? `${digits.format(seconds * 1000)} ms` : `${digits.format(seconds)} s`;
}

// A percentile is interpolated between bounds such as 2, 5 and 10 ms, so only its first digit means anything.
function roughDuration(seconds) {
  return duration(Number(seconds.toPrecision(1)));
}

function sampleOf(answer, at) {
  const counted = answer.counters;
  return {
    at, proxy: answer.proxy, clock: answer.clock_s, durations: answer.durations,
    reads: counted.reads_by_followers + counted.reads_by_leader,
    writes: counted.writes + counted.commands_executed,
  };
}

function perSecond(kind, now, before) {
  if (!before || before.proxy !== now.proxy || now.clock <= before.clock) return null;
  return (now[kind] - before[kind]) / (now.clock - before.clock);
}

function latency(kind, now, share) {
  const before = samples.find((sample) => sample.at >= now.at - LATENCY_MS && sample.proxy === now.proxy);
  const { bounds_s: bounds, counts } = now.durations[kind];
  const added = counts.map((value, index) => value - before.durations[kind].counts[index]);
  const wanted = share * added.at(-1);
  if (!wanted) return null;
  const index = added.findIndex((total) => total >= wanted);
  if (index >= bounds.length) return bounds.at(-1);
  const below = index ? added[index - 1] : 0;
  const from = index ? bounds[index - 1] : 0;
  return from + (bounds[index] - from) * (wanted - below) / (added[index] - below);
}

function ceiling(values) {
  const most = Math.max(...values.filter((value) => value !== null), 0);
  if (!most) return 0;
  const power = 10 ** Math.floor(Math.log10(most));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= most);
}

function path(points, top) {
  let drawn = "", last = null;
  for (const { x, at, value } of points) {
    if (value === null) { last = null; continue; }
    drawn += `${last !== null && at - last < GAP_MS ? "L" : "M"}${x.toFixed(1)} ${(98 - 94 * value / top).toFixed(1)}`;
    last = at;
  }
  return drawn;
}

class Chart {
  constructor(options) {
    Object.assign(this, options);
    this.figure = $("chart").content.firstElementChild.cloneNode(true);
    this.figure.classList.add(this.kind);
    this.figure.querySelector("h2").textContent = this.title;
    [this.number, this.remark] = this.figure.querySelectorAll(".value > *");
    [this.slow, this.line] = this.figure.querySelectorAll("path");
    this.most = this.figure.querySelector(".most");
    this.begin = this.figure.querySelector(".scale span");
    this.picture = this.figure.querySelector("svg");
    this.mark = this.figure.querySelector("line");
    this.pointer = null;  // where the mouse is, from 0 to 1
    this.picture.addEventListener("pointermove", (event) => {
      const box = this.picture.getBoundingClientRect();
      this.pointer = (event.clientX - box.left) / box.width;
      this.show();
    });
    this.picture.addEventListener("pointerleave", () => { this.pointer = null; this.show(); });
    $("charts").append(this.figure);
  }

  draw() {
    const end = samples.at(-1).at;
    const width = Math.min(CHART_MS, Math.max(CHART_MIN_MS, end - samples[0].at));
    const x = (at) => 1000 * (1 - (end - at) / width);
    this.points = samples.map((now, index) => ({
      at: now.at, x: x(now.at), value: this.value(now, samples[index - 1]), slowest: this.slowest ? this.slowest(now) : null,
    }));
    const top = ceiling(this.points.flatMap((point) => [point.value, point.slowest]));
    this.line.setAttribute("d", path(this.points, top || 1));
    this.slow.setAttribute("d", path(this.points.map((point) => ({ ...point, value: point.slowest })), top || 1));
    setText(this.begin, `${ago(width)} ago`);
    setText(this.most, top ? this.unit(top) : "\u00a0");
    this.show();
  }

  show() {
    let point = this.points.at(-1);
    this.mark.setAttribute("visibility", this.pointer === null ? "hidden" : "visible");
    if (this.pointer !== null) {
      const distance = (candidate) => Math.abs(candidate.x - 1000 * this.pointer);
      point = this.points.reduce((best, candidate) => (distance(candidate) < distance(best) ? candidate : best));
      this.mark.setAttribute("x1", point.x);
      this.mark.setAttribute("x2", point.x);
    }
    const when = this.pointer === null ? "" : `${ago(this.points.at(-1).at - point.at)} ago`;
    const slowest = point.slowest === null ? "" : `median, 99 % within ${this.unit(point.slowest)} (dashed)`;
    setText(this.number, point.value === null ? "–" : this.unit(point.value));
    const none = this.slowest && point.value === null ? "none measured" : "";
    setText(this.remark, [slowest, none, when].filter(Boolean).join(", "));
    this.picture.setAttribute("aria-label", `${this.title}: ${this.number.textContent} ${this.remark.textContent}`);
  }
}
