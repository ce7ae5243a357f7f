// Icons, number formats and small elements that several panels use.

import { h } from "./dom.js";

const CIRCLE = "M21 12a9 9 0 1 1-18 0 9 9 0 0 1 18 0Z";
const SHIELD = "M12 2.5 4.5 5.5v6c0 4.6 3 8.2 7.5 10 4.5-1.8 7.5-5.4 7.5-10v-6Z";
const CHECK = "M8.5 12.2l2.5 2.5 4.5-5";
const CROSS = "M9.3 9.3l5.4 5.4m0-5.4-5.4 5.4";
const QUESTION = "M9.8 9.6a2.3 2.3 0 1 1 3.4 2c-.8.5-1.2.9-1.2 1.7M12 16.3v.1";

// Every level has its own shape, so that no state is shown by colour alone.
const ICONS = {
  ok: CIRCLE + CHECK,
  info: CIRCLE + "M12 11v5M12 8v.1",
  warning: "M12 3.5 2.5 20h19ZM12 10v4.5M12 17.2v.1",
  critical: "M8.3 3h7.4L21 8.3v7.4L15.7 21H8.3L3 15.7V8.3Z" + CROSS,
  unknown: CIRCLE + QUESTION,
  busy: "M21 12a9 9 0 1 1-9-9",
  active: CIRCLE + "M10 8.5v7l5.5-3.5Z",
  passive: CIRCLE + "M10 9v6M14 9v6",
  "shield-ok": SHIELD + CHECK,
  "shield-warning": SHIELD + "M12 8v5M12 16v.1",
  "shield-critical": SHIELD + CROSS,
  "shield-unknown": SHIELD + QUESTION,
};

export const icon = (name) =>
  h(`svg.icon.icon-${name}`, { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: ICONS[name] }));

export const status = (level, text) => h(`span.status.tone.${level}`, {}, icon(level), text);

/** Show the commands and settings that a message has in backticks as code. */
export const prose = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", {}, part) : part));

export const empty = (title, text) => h("p.empty", { key: "empty" }, h("b", {}, title), text);

export const choice = (label, isChosen, onclick) =>
  h("button", { key: label, type: "button", "aria-pressed": isChosen, onclick }, label);

/** Format a number with about three significant digits. */
export function number(value) {
  if (value == null) return "–";
  return value.toLocaleString("en", { maximumFractionDigits: value >= 100 ? 0 : value >= 1 ? 1 : 2 });
}

export const count = (value, noun) => `${value.toLocaleString("en")} ${noun}${value === 1 ? "" : "s"}`;

export const percent = (share) => `${(share * 100).toFixed(share < 0.0995 ? 1 : 0)}%`;

export const bytes = (value) =>
  value >= 2 ** 30 ? `${(value / 2 ** 30).toFixed(1)} GiB` : `${Math.round(value / 2 ** 20)} MiB`;

export function duration(seconds) {
  const [unit, length] = [["days", 86400], ["h", 3600], ["min", 60]].find(([, one]) => seconds >= 2 * one) ?? ["s", 1];
  return `${Math.round(seconds / length)} ${unit}`;
}

export const ago = (seconds) => (seconds == null ? "never" : `${duration(seconds)} ago`);

export const clock = (atUs) => new Date(atUs / 1000).toLocaleTimeString("en-GB");

/** A time of day, with the date unless it is today. */
export function time(atUs) {
  const date = new Date(atUs / 1000);
  const isToday = date.toDateString() === new Date().toDateString();
  const day = isToday ? "" : `${date.toLocaleDateString("en", { month: "short", day: "numeric" })} `;
  return h("time", { datetime: date.toISOString(), title: date.toString() }, day + clock(atUs));
}

export const list = (names) => new Intl.ListFormat("en-GB").format(names);
