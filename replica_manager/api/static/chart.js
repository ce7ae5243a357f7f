// A line chart over time, with incidents marked. The pointer or the arrow keys select a time to read.

import { h, render } from "./dom.js";
import { clock, number } from "./parts.js";

const HEIGHT = 132;
const [TOP, BOTTOM, LEFT, RIGHT] = [14, 20, 38, 6];
const GAP_US = 10e6; // samples further apart are not joined
const MARK_DISTANCE = 10; // pixels; closer incidents share a mark
const TICKS_S = [15, 30, 60, 120, 300, 600, 1200, 1800];

export class Chart {
  #element;
  #series;
  #scale;
  #data = null;
  #selectedUs = null;

  /** Each of `series` has the `field` of a sample, a `label`, and a CSS `style`. */
  constructor(element, series, scale) {
    this.#element = element;
    this.#series = series;
    this.#scale = scale;
    element.onpointermove = (event) => this.#select(this.#timeAt(event.clientX - element.getBoundingClientRect().left));
    element.onpointerleave = element.onblur = () => this.#select(null);
    element.onkeydown = (event) => this.#move(event);
    new ResizeObserver(() => requestAnimationFrame(() => this.#draw())).observe(element);
  }

  show(samples, incidents, fromUs, toUs) {
    const isShown = (one) => one.at_us >= fromUs && one.at_us <= toUs;
    this.#data = { samples: samples.filter(isShown), incidents: incidents.filter(isShown), fromUs, toUs };
    this.#draw();
  }

  forget() {
    this.#data = null;
  }

  get #plotWidth() {
    return this.#element.clientWidth - LEFT - RIGHT;
  }

  #timeAt(x) {
    return this.#data && this.#data.fromUs + ((x - LEFT) / this.#plotWidth) * (this.#data.toUs - this.#data.fromUs);
  }

  #select(atUs) {
    this.#selectedUs = atUs;
    this.#draw();
  }

  #move(event) {
    const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (event.key === "Escape") this.#select(null);
    if (!direction || !this.#data) return;
    const { fromUs, toUs } = this.#data;
    event.preventDefault();
    this.#select(Math.min(toUs, Math.max(fromUs, (this.#selectedUs ?? toUs) + (direction * (toUs - fromUs)) / 60)));
  }

  #draw() {
    if (!this.#data || this.#plotWidth <= 0) return;
    const { samples, incidents, fromUs, toUs } = this.#data;
    const values = this.#series.flatMap(({ field }) => samples.map((one) => one[field])).filter((value) => value != null);
    const { grid, share } = this.#scale(values);
    const x = (atUs) => Math.round((LEFT + ((atUs - fromUs) / (toUs - fromUs)) * this.#plotWidth) * 10) / 10;
    const y = (value) => Math.round((HEIGHT - BOTTOM - share(value) * (HEIGHT - TOP - BOTTOM)) * 10) / 10;
    const selected = this.#selectedUs === null ? null : nearest(samples, this.#selectedUs);
    const shown = selected ?? samples.at(-1);
    const incident = selected && incidents.find((one) => Math.abs(x(one.at_us) - x(selected.at_us)) < MARK_DISTANCE);
    const reading = ({ field, label, style }) =>
      h("span.figure", {}, h("b", {}, number(shown?.[field])), ` ${label}`, this.#series.length > 1 && swatch(style));
    render(this.#element,
      h("figcaption", {}, this.#series.map(reading)),
      h("svg", { width: "100%", height: HEIGHT, "aria-hidden": "true" },
        h("g", {}, axes(x, y, grid, fromUs, toUs)),
        h("g", {}, this.#series.map((one) => lines(samples, one, x, y))),
        h("g", {}, marks(incidents, x, y(0))),
        selected && h("path.cursor", { d: `M${x(selected.at_us)} ${TOP}V${y(0)}` }),
        !values.length && h("text.absent", { x: LEFT + this.#plotWidth / 2, y: TOP + 30 }, "Nothing measured in this period")),
      selected && h("p.tip", { role: "status" }, h("b", {}, clock(selected.at_us)), incident && ` ${incident.text}`));
  }
}

const swatch = (style) => h(`svg.swatch.${style}`, { width: 16, height: 8, "aria-hidden": "true" }, h("path.line", { d: "M1 4h14" }));

const nearest = (samples, atUs) =>
  samples.reduce((best, one) => (best && Math.abs(best.at_us - atUs) < Math.abs(one.at_us - atUs) ? best : one), null);

// A scale takes the values, and returns the grid lines and a function from a value to a share of the height.

export function linearScale(values) {
  const highest = Math.max(1, ...values);
  const power = 10 ** Math.floor(Math.log10(highest));
  const top = [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= highest) * power;
  return { grid: [0, top / 2, top], share: (value) => value / top };
}

/** For latency, so that one stall does not flatten everything else. */
export function logarithmicScale(values) {
  const exponents = values.length ? values.map((value) => Math.log10(Math.max(value, 0.1))) : [0];
  const low = Math.floor(Math.min(...exponents));
  const high = Math.max(low + 2, Math.ceil(Math.max(...exponents)));
  const grid = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (low + index));
  return { grid, share: (value) => (Math.log10(Math.max(value, grid[0])) - low) / (high - low) };
}

function axes(x, y, grid, fromUs, toUs) {
  const stepUs = 1e6 * (TICKS_S.find((seconds) => x(fromUs + seconds * 1e6) - x(fromUs) > 72) ?? 3600);
  const ticks = [];
  for (let atUs = Math.ceil(fromUs / stepUs) * stepUs; x(atUs) < x(toUs) - 20; atUs += stepUs) ticks.push(atUs);
  return [
    grid.map((value) => [
      h("path.grid", { d: `M${LEFT} ${y(value)}H${x(toUs)}` }),
      h("text.value", { x: LEFT - 6, y: y(value) + 4 }, value >= 1000 ? `${value / 1000}k` : number(value)),
    ]),
    ticks.map((atUs) => h("text", { x: x(atUs), y: HEIGHT - 4 }, clock(atUs).slice(0, stepUs < 60e6 ? 8 : 5))),
  ];
}

/** Draw one series. A missing value interrupts the line: unknown is not zero. */
function lines(samples, { field, style }, x, y) {
  const runs = [];
  samples.forEach((one, index) => {
    const before = samples[index - 1];
    if (one[field] == null) return;
    if (before?.[field] == null || one.at_us - before.at_us > GAP_US) runs.push([]);
    runs.at(-1).push([x(one.at_us), y(one[field])]);
  });
  const line = (run) => `M${run.join("L")}h0`;
  return h(`g.${style}`, {},
    h("path.area", { d: runs.map((run) => `${line(run)}V${y(0)}H${run[0][0]}Z`).join("") }),
    h("path.line", { d: runs.map(line).join("") }));
}

function marks(incidents, x, bottom) {
  const places = [];
  for (const one of incidents.toSorted((a, b) => a.at_us - b.at_us)) {
    if (!places.length || x(one.at_us) - places.at(-1) > MARK_DISTANCE) places.push(x(one.at_us));
  }
  return places.map((at) => h("g.mark", {}, h("path", { d: `M${at} ${TOP - 4}V${bottom}` }), h("path.flag", { d: `M${at} 1l5 9h-10Z` })));
}
