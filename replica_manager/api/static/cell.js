// The panels that show the cell as it is now: guarantee, members, CPU, storage and activity.

import { h } from "./dom.js";
import { ago, bytes, count, duration, empty, icon, number, percent, prose, status, time } from "./parts.js";

const CONDITION_LEVELS = { not_serving: "critical", degraded: "warning", warning: "info" };
const STATE_LEVELS = {
  serving: "ok", standby: "ok", running: "ok", degraded: "warning", "no answer": "warning",
  not_serving: "critical", "not live": "critical", "wrong clock": "critical", ended: "critical", disagrees: "critical",
};
const STANDBY_LEVELS = { following: "ok", lagging: "warning", silent: "critical", refused: "critical" };
const JOINING = ["starting", "restarting", "returning", "learning", "maintenance"];
const FREE_SHARE_MIN = 0.1; // as in the alert SpareDiskLow
const OPERATION_LEVELS = { running: "busy", succeeded: "ok", failed: "critical", refused: "warning", interrupted: "warning" };

export function guarantee({ level, headline, detail }, conditions) {
  const item = ({ effect, text }) => h("li", { key: text }, status(CONDITION_LEVELS[effect] ?? "info", ""), h("span", {}, prose(text)));
  return [
    icon(`shield-${level}`),
    h("div", {}, h("h1", {}, headline), h("p", {}, detail), h("ul.conditions", {}, conditions.map(item))),
  ];
}

export const members = (cell) => [
  cell.servers.map(server),
  cell.witnesses.length > 0 && h("div.witnesses", {}, cell.witnesses.map(witness)),
];

function state(name) {
  const level = JOINING.includes(name) ? "busy" : (STATE_LEVELS[name] ?? "unknown");
  return status(level, name.replace("_", " "));
}

function server(one) {
  const facts = [one.host, one.cpu_cores != null && `manager CPU ${percent(one.cpu_cores)}`, one.release && `v${one.release}`];
  return h("article.server", { key: one.id, "aria-label": `Server ${one.id}` },
    h("header", {}, h("h3", {}, `Server ${one.id}`), one.is_leader && h("span.tag", {}, "leader"), state(one.own_state)),
    h("p.note", {}, one.problem ? prose(one.problem) : facts.filter(Boolean).join(" · ")),
    h("ul.domains", {}, one.domains.map((row) => domain(row, Boolean(one.problem)))));
}

/** Return a domain's style, icon, label and one line of detail. */
function describe(one, isUnreachable) {
  if (one.is_proven_faulty) return ["faulty", "critical", "proven faulty", one.is_drill ? "retired in a drill" : "retired"];
  if (isUnreachable) return ["unreachable", "unknown", one.role, "as other servers report"];
  if (one.suspicion) return ["suspected", "warning", "suspected", one.suspicion];
  if (one.role === "active") return ["active", "active", "active", "executes and votes"];
  if (one.role !== "passive") return ["starting", "busy", one.role, "not voting yet"];
  return ["passive", "passive", "passive", one.waiting_updates ? `${count(one.waiting_updates, "update")} behind` : "up to date"];
}

function domain(one, isUnreachable) {
  const [style, symbol, label, detail] = describe(one, isUnreachable);
  const title = [one.reason, one.image && `image ${one.image}`].filter(Boolean).join("\n");
  const usage = one.cpu_cores != null && !one.is_proven_faulty;
  return h(`li.domain.${style}`, { key: one.name, title },
    icon(symbol),
    h("div", {}, h("b", {}, one.name), " ", h("span.role", {}, label), !one.is_proven_faulty && h("small", {}, detail)),
    one.is_proven_faulty && h("small", {}, detail),
    usage && h("div.usage", {}, `CPU ${percent(one.cpu_cores)}`, h("small", {}, one.memory_bytes ? bytes(one.memory_bytes) : "")));
}

const witness = (one) =>
  h("article.witness", { key: one.id, title: one.problem || null },
    h("h3", {}, `Witness ${one.id}`),
    h("span.note", {}, [one.host, "votes only while a server is silent"].filter(Boolean).join(" · ")),
    state(one.own_state));

export const isByzantine = ({ mode }) => ["pbft", "rebft", "minbft", "reminbft"].includes(mode);

function confirmed({ confirmed: facts, votes_needed: needed }) {
  if (!facts) return empty("Nothing is confirmed", "Too few servers report the same membership.");
  const names = (servers) => servers && (servers.map((id) => `s${id}`).join(", ") || "none");
  const { safety, liveness } = facts.faults_tolerated;
  const rows = {
    Epoch: facts.epoch, View: facts.view, Leader: facts.leader, Active: names(facts.active), Passive: names(facts.passive),
    Delivered: facts.delivered, Executed: facts.stable, Tolerates: `${safety} for safety, ${liveness} for liveness`,
  };
  return h("div.activity", {},
    h("dl", {}, Object.entries(rows).map(([label, value]) => [h("dt", {}, label), h("dd", {}, `${value ?? "unconfirmed"}`)])),
    h("p.note", {}, `${needed} servers confirm this. Domains and usage are each server's own claim.`));
}

export function cpu(cell) {
  const { cpu: saving, mode } = cell;
  if (isByzantine(cell)) return confirmed(cell);
  if (mode !== "spare") return empty("Not applicable", `A cell in mode ${mode} has no passive replicas.`);
  if (!saving) return empty("No figure now", "It needs ten seconds of traffic, with every server answering.");
  const { measured_cores: measured, estimated_cores: estimated, share_saved: share } = saving;
  const bar = (style, label, cores) => h(`div.meter.${style}`, {},
    h("span", {}, label), h("span", {}, `${cores.toFixed(2)} cores`),
    h("progress", { value: cores, max: Math.max(measured, estimated), "aria-label": label }));
  const others = `${saving.replicas_compared} active replicas`;
  return [
    h("p.figure", {}, h("b", {}, `${Math.round(Math.abs(share) * 100)}%`), ` ${share < 0 ? "more" : "less"} than ${others}`),
    bar("own", "This cell, measured", measured),
    bar("other", `${others}, estimated`, estimated),
    h("details", {}, h("summary", {}, "Method"), h("p.note", {}, saving.method)),
  ];
}

export const outbox = ({ waiting, failed, used_bytes: used, bytes_max: limit }) => [
  h("p.counts", {},
    status(waiting ? "info" : "ok", `${number(waiting)} waiting`),
    status(failed ? "critical" : "ok", `${number(failed)} failed`)),
  h("div.meter.own", {},
    h("span", {}, "Space used"), h("span", {}, `${percent(used / (limit || 1))} of ${bytes(limit)}`),
    h("progress", { value: used, max: limit || 1, "aria-label": "Space used" })),
];

export function standby(one) {
  const details = [
    one.copied != null && `Copied up to request ${number(one.copied)}`,
    one.role === "primary" && (one.waits ? "Replies wait for the standby" : "Replies do not wait for the standby"),
  ];
  return h("div.backup", {},
    status(STANDBY_LEVELS[one.state] ?? "info", one.text[0].toUpperCase() + one.text.slice(1)),
    h("p.note", {}, details.filter(Boolean).join(" · ")));
}

export function storage(cell) {
  const parts = storageParts(cell).flat().filter(Boolean);
  return parts.length ? parts : empty("Unknown", "No member responds. Backups and disks appear here once one does.");
}

const storageParts = (cell) => [
  cell.backup && backups(cell.backup),
  cell.upkeep && routine("scrub", cell.upkeep.scrub, cell.upkeep.not_covered),
  cell.upkeep && routine("recovery", cell.upkeep.recovery, []),
  cell.upkeep?.clean_disks?.map(cleanDisk),
  cell.upkeep?.window && vulnerability(cell.upkeep.window),
  cell.servers.map((one) => disk(`Server ${one.id}`, one.disks)),
  cell.witnesses.map((one) => disk(`Witness ${one.id}`, one.disks)),
];

function backups(one) {
  const isMissing = one.age_s == null;
  const level = one.is_overdue ? "critical" : !isMissing ? "ok" : one.interval_s ? "warning" : "info";
  const missing = one.interval_s ? "No backup yet" : "No backup, and none scheduled";
  const details = [
    !isMissing && `Test restore: ${ago(one.restore_test_age_s)}`,
    one.archive_interval_s > 0 && `Updates archived: ${ago(one.archive_age_s)}`,
  ];
  return h("div.backup", { key: "backup" },
    status(level, isMissing ? missing : `Last backup ${ago(one.age_s)}${one.is_overdue ? ", overdue" : ""}`),
    h("p.note", {}, details.filter(Boolean).join(" · ")));
}

function routine(name, one, gaps) {
  const level = one.is_overdue ? "warning" : one.age_s == null || !one.interval_s ? "info" : "ok";
  const age = one.age_s == null ? `No ${name} yet` : `Last ${name} ${ago(one.age_s)}`;
  return h("div.backup", { key: name },
    status(level, `${age}${one.is_overdue ? ", overdue" : one.interval_s ? "" : ", and none scheduled"}`),
    h("p.note", {}, prose(gaps.join(" · "))));
}

function cleanDisk(one) {
  const isMissing = one.age_s == null;
  const level = one.is_overdue ? "warning" : one.is_rebuilding ? "busy" : isMissing ? "warning" : "ok";
  const name = `Clean disk ${one.directory} of server ${one.server}`;
  const next = one.is_rebuilding ? "A rebuild is running" : one.due_in_s ? `Rebuild due in ${duration(one.due_in_s)}` : "Rebuild due now";
  return h("div.backup", { key: name },
    status(level, isMissing ? `${name} is missing` : `${name} built ${ago(one.age_s)}${one.is_overdue ? ", overdue" : ""}`),
    h("p.note", {}, next));
}

function vulnerability(one) {
  const level = one.is_overdue || one.age_s == null ? "warning" : one.interval_s ? "ok" : "info";
  const length = one.age_s == null ? "unknown" : `began ${ago(one.age_s)}`;
  return h("div.backup", { key: "window" },
    status(level, `Window of vulnerability ${length}${one.is_overdue ? ", overdue" : ""}`),
    h("p.note", {}, prose(one.reason)));
}

/** Show the fullest of a member's file systems. */
function disk(name, disks) {
  const share = (one) => one.free_bytes / (one.size_bytes || 1);
  const [fullest] = disks.toSorted((a, b) => share(a) - share(b));
  if (!fullest) return null;
  const isLow = share(fullest) < FREE_SHARE_MIN;
  const free = `${bytes(fullest.free_bytes)} free of ${bytes(fullest.size_bytes)}`;
  return h(`div.meter.${isLow ? "low" : "own"}`, { key: name },
    h("span", {}, disks.length > 1 ? `${name}, ${fullest.use.replace("state_dir", "state").replace("_", " ")}` : name), isLow ? status("critical", free) : h("span", {}, free),
    h("progress", { value: 1 - share(fullest), max: 1, "aria-label": `Disk space used on ${name}` }));
}

export function activity(progress, operations) {
  // While the cell itself reports progress, a running operation would only repeat it.
  const latest = operations.slice(0, 1).filter((one) => one.state !== "running" || !progress.length);
  if (!progress.length && !latest.length) return empty("Nothing in progress", "Repairs, recoveries and roll-outs appear here.");
  return [progress.map(task), latest.map(operation)];
}

function task({ title, steps }) {
  const step = ({ text, done, total }) => h("li", {}, text, total > 0 && h("progress", { value: done, max: total, "aria-label": text }));
  return h("article", { key: title }, h("h3", {}, status("busy", title)), h("ul", {}, steps.map(step)));
}

function operation(one) {
  return h("article.operation", { key: one.id },
    h("h3", {}, status(OPERATION_LEVELS[one.state], `${one.title}: ${one.state}`), time(one.started_at_us)),
    one.state === "running" && h("ul", {}, h("li", {}, one.progress.at(-1))),
    h("dl", {}, one.result.map(({ label, text }) => [h("dt", {}, label), h("dd", {}, prose(text))])));
}
