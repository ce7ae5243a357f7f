// Logs in, polls the API once a second, and draws the page from the latest answers.

import { Refusal, call, currentToken, forgetToken, hasToken, keepToken, takeTokenFromUrl, tokenIn } from "./api.js";
import { activity, cpu, guarantee, isByzantine, members, outbox, standby, storage } from "./cell.js";
import { Chart, linearScale, logarithmicScale } from "./chart.js";
import { byId, clear, h, render } from "./dom.js";
import { dispute, isIncident, timeline } from "./incidents.js";
import { choice, clock, count, prose, status } from "./parts.js";

const POLL_MS = 1000;
const LOGIN_POLL_MS = 200;
const STALE_S = 10;
const HISTORY_US = 3600e6;
const RANGES_S = { "5 min": 300, "15 min": 900, "1 hour": 3600 };
const DISPUTES_SHOWN = 5;

const nothing = () => ({ session: null, cell: null, samples: [], events: [], disputes: [], operations: [], dispute: null });
let data = nothing();
const view = { range: "5 min", isEveryEvent: true, sequence: null, isConnected: true };

const charts = [
  new Chart(byId("throughput"), [
    { field: "requests_per_s", label: "requests/s", style: "first" },
    { field: "errors_per_s", label: "errors/s", style: "errors" },
  ], linearScale),
  new Chart(byId("latency"), [
    { field: "latency_p50_ms", label: "ms median", style: "first" },
    { field: "latency_p99_ms", label: "ms p99", style: "second" },
  ], logarithmicScale),
];

// -- polling ---------------------------------------------------------------------------------------------------

async function poll() {
  if (!hasToken()) {
    setTimeout(poll, LOGIN_POLL_MS);
    return;
  }
  const token = currentToken();
  try {
    await fetchAll();
    view.isConnected = true;
  } catch (error) {
    if (token !== currentToken()) view.isConnected = true; // the failure was that of a former login
    else if (error.status === 401) logOut("This token is not valid. It may have been replaced.");
    else view.isConnected = error instanceof Refusal && error.status === 404; // a dispute has just been dropped
  }
  setTimeout(poll, POLL_MS);
  draw();
}

async function fetchAll() {
  const session = await call("session");
  const paths = ["cell", `samples?after_us=${data.samples.at(-1)?.at_us ?? 0}`, "events", "disputes", "operations"];
  const [cell, fresh, events, disputes, operations] = await Promise.all(paths.map((path) => call(path)));
  if (!hasToken()) return;
  // A sample from the future means that the clock was set back. It would keep newer ones from being fetched.
  const fromUs = Math.max(cell.observed_at_us - HISTORY_US, cell.history_since_us);
  const isKept = (one) => one.at_us >= fromUs && one.at_us < cell.observed_at_us + 10e6;
  const samples = [...data.samples.filter(isKept), ...fresh];
  if (disputes[0]?.sequence !== data.disputes[0]?.sequence) view.sequence = null; // a new dispute ends the choice
  data = { ...data, session, cell, samples, events, disputes, operations };
  await fetchDispute();
}

/** Fetch the chosen dispute. Without a choice, follow the newest one, unless the user is reading the present one. */
async function fetchDispute() {
  const panel = byId("dispute");
  const isReading = panel.contains(document.activeElement) || (!getSelection().isCollapsed && getSelection().containsNode(panel, true));
  const wanted = () => view.sequence ?? (isReading ? data.dispute?.sequence : null) ?? data.disputes[0]?.sequence;
  const sequence = wanted();
  const found = data.disputes.some((one) => one.sequence === sequence) ? await call(`disputes/${sequence}`) : null;
  if (sequence !== wanted() || !hasToken()) return;
  data.dispute = found;
  if (!found) view.sequence = null;
}

// -- drawing ---------------------------------------------------------------------------------------------------

function change(changes) {
  Object.assign(view, changes);
  draw();
}

function draw() {
  const isLive = view.isConnected && (!data.cell || data.cell.age_s < STALE_S);
  const headline = isLive ? data.cell?.guarantee : outdated();
  byId("login").hidden = hasToken();
  byId("logout").hidden = !hasToken();
  byId("dashboard").hidden = !hasToken() || !headline;
  byId("dashboard").className = !data.cell ? "blank" : isLive ? "" : "outdated";
  render(byId("connection"), hasToken() && connection(isLive));
  render(byId("identity"), data.cell && identity(data.cell, data.session));
  document.title = data.cell ? `${data.cell.name}: ${headline.headline} · SPARE` : "SPARE";
  if (!headline) return;
  byId("hero").className = `hero ${headline.level}`;
  render(byId("guarantee"), guarantee(headline, isLive ? data.cell.conditions : []));
  if (data.cell) drawPanels(data.cell, isLive);
}

function connection(isLive) {
  if (!view.isConnected) return status("critical", "Disconnected");
  if (!data.cell) return status("busy", "Connecting");
  return isLive ? status("ok", "Live") : status("warning", "Stale");
}

const identity = (cell, session) => [
  h("b", {}, cell.name),
  h("span.tag", {}, `f = ${cell.f}`),
  cell.mode !== "spare" && h("span.tag", {}, `mode ${cell.mode}`),
  h("span.tag", {}, session.role),
];

/** An old guarantee is no guarantee, so the page never keeps showing one. */
function outdated() {
  const cause = view.isConnected ? "The dashboard has stopped observing the cell." : "The dashboard does not answer. Retrying.";
  const age = data.cell ? ` The figures below are from ${clock(data.cell.observed_at_us)}.` : "";
  return { level: "unknown", headline: "State unknown", detail: `${cause} The cell does not depend on it.${age}` };
}

function drawPanels(cell, isLive) {
  render(byId("actions"), actions(isLive));
  render(byId("members"), members(cell));
  render(byId("members-note"), cell.votes_needed && `a reply needs ${count(cell.votes_needed, "equal vote")}`);
  render(byId("cpu"), cpu(cell));
  render(byId("storage"), storage(cell));
  byId("standby-card").hidden = !cell.standby;
  render(byId("standby-role"), cell.standby && `this cell is the ${cell.standby.role.replace("_", " ")}`);
  render(byId("standby"), cell.standby && standby(cell.standby));
  byId("outbox-card").hidden = !cell.outbox;
  render(byId("outbox"), cell.outbox && outbox(cell.outbox));
  for (const element of document.querySelectorAll("[data-trusts]")) {
    element.hidden = (element.dataset.trusts === "hosts") === isByzantine(cell);
  }
  render(byId("activity"), activity(cell.progress, data.operations));
  drawCharts(cell.observed_at_us);
  drawIncidents();
}

function drawCharts(toUs) {
  // A short history fills the chart instead of sitting at its right edge.
  const spanUs = Math.min(RANGES_S[view.range] * 1e6, Math.max(60e6, toUs - (data.samples[0]?.at_us ?? toUs)));
  render(byId("ranges"), Object.keys(RANGES_S).map((range) => choice(range, range === view.range, () => change({ range }))));
  for (const chart of charts) chart.show(data.samples, data.events.filter(isIncident), toUs - spanUs, toUs);
}

function drawIncidents() {
  const shown = data.dispute?.sequence;
  const index = Math.max(0, data.disputes.findIndex((one) => one.sequence === shown));
  const first = Math.max(0, Math.min(index - 2, data.disputes.length - DISPUTES_SHOWN));
  const near = data.disputes.slice(first, first + DISPUTES_SHOWN);
  if (first > 0) near[0] = data.disputes[0]; // the newest one is always offered
  render(byId("dispute-list"), near.map(({ sequence }) => choice(`#${sequence}`, sequence === shown, () => choose(sequence))));
  render(byId("dispute"), dispute(data.dispute, data.events));
  render(byId("filters"),
    choice("All", view.isEveryEvent, () => change({ isEveryEvent: true })),
    choice("Incidents", !view.isEveryEvent, () => change({ isEveryEvent: false })));
  const reveal = (sequence) => choose(sequence).then(() => byId("disputes").focus());
  render(byId("timeline"), timeline(data.events.filter((one) => view.isEveryEvent || isIncident(one)), data.disputes, reveal));
}

async function choose(sequence) {
  view.sequence = sequence;
  await fetchDispute().catch(() => {}); // the next poll reports the failure
  draw();
}

// -- recoveries and drills -------------------------------------------------------------------------------------

function actions(isLive) {
  if (data.session.role !== "admin") return h("span.note", {}, data.session.limit);
  if (data.cell.standby?.role === "standby" && !isByzantine(data.cell)) return null; // it has no active replicas
  // `disabled` would drop the focus when the connection is lost.
  const button = (label, name) => h("button", { type: "button", "aria-disabled": !isLive, onclick: () => isLive && ask(name) }, label);
  return [!isByzantine(data.cell) && button("Run a drill…", "drill"), button("Start a recovery…", "recovery")];
}

function ask(name) {
  const dialog = byId(`${name}-dialog`);
  const active = data.cell.servers.flatMap((server) => server.domains).filter((one) => one.role === "active");
  const options = active.map((one) => h("option", { key: one.name }, one.name));
  render(byId("drill-domain"), h("option", { value: "" }, "Any active replica"), options);
  render(dialog.querySelector(".refusal"));
  dialog.querySelector("form").reset();
  dialog.showModal();
}

function connectDialog(dialog, path) {
  dialog.querySelector(".cancel").onclick = () => dialog.close();
  const button = dialog.querySelector(".primary");
  dialog.querySelector("form").onsubmit = async (event) => {
    event.preventDefault();
    if (button.ariaDisabled) return;
    button.ariaDisabled = "true";
    const body = Object.fromEntries([...new FormData(event.target)].filter(([, value]) => value));
    try {
      data.operations = [await call(path, body)];
    } catch (error) {
      const text = error instanceof Refusal ? `Not started: ${error.message}.` : "The dashboard did not answer. Check Activity before you retry.";
      render(dialog.querySelector(".refusal"), prose(text));
      return;
    } finally {
      button.ariaDisabled = null;
    }
    dialog.close();
    draw();
    byId("activity-card").focus();
  };
}

// -- login and theme -------------------------------------------------------------------------------------------

/** Log in with the token of a link. It replaces a present login only if it is valid. */
async function followLink() {
  const token = takeTokenFromUrl();
  if (token === null) return;
  render(byId("notice"));
  try {
    if (hasToken()) await call("session", undefined, token);
    keepToken(token);
  } catch (error) {
    const cause = error.status === 401 ? "is not valid" : "could not be checked";
    render(byId("notice"), `The token in this link ${cause}. You are still logged in as before.`);
  }
}

function logOut(reason) {
  forgetToken();
  data = nothing();
  Object.assign(view, { sequence: null, isConnected: true });
  for (const chart of charts) chart.forget();
  clear();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  render(byId("login-error"), reason);
  draw();
  byId("token").focus();
}

function setTheme(theme) {
  if (theme) localStorage.setItem("spare-theme", (document.documentElement.dataset.theme = theme));
  byId("theme").textContent = isDark() ? "Light theme" : "Dark theme";
}

const darkSystem = matchMedia("(prefers-color-scheme: dark)");
const isDark = () => (document.documentElement.dataset.theme ?? (darkSystem.matches ? "dark" : "light")) === "dark";

byId("login").onsubmit = (event) => {
  event.preventDefault();
  keepToken(tokenIn(byId("token").value));
  render(byId("login-error"));
  byId("token").value = "";
  draw();
};
byId("logout").onclick = () => logOut("");
byId("theme").onclick = () => setTheme(isDark() ? "light" : "dark");
darkSystem.onchange = () => setTheme(null);
addEventListener("hashchange", followLink);
connectDialog(byId("drill-dialog"), "drills");
connectDialog(byId("recovery-dialog"), "recoveries");
setTheme(localStorage.getItem("spare-theme"));
await followLink();
draw();
poll();
