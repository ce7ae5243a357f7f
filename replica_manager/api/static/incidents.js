// The timeline, and the evidence of a disputed vote. Every text here may come from an attacker.

import { h } from "./dom.js";
import { count, empty, icon, list, prose, status, time } from "./parts.js";

const LEVELS = { warning: "warning", error: "critical", critical: "critical" };
const VERDICTS = { agreed: ["ok", "Agreed"], outvoted: ["critical", "Outvoted"], undecided: ["warning", "Undecided"] };
const OUTCOMES = {
  open: "The votes differ, and the cell is waiting for another one.",
  diverged: "The votes differ, and no result has enough of them yet.",
  exceeded: "More votes differ than the cell tolerates faults.",
  skipped: "No result had enough votes, so the request was skipped.",
  void: "The results differed, so the request had no effect.",
  reply_disputed: "The replicas agreed on the update, but not on the reply.",
};

export const isIncident = (event) => event.severity in LEVELS;

/** Capitalize a text, unless it begins with a name such as `s0`. */
const sentence = (text) => (/^[sw]\d/.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1));

export function timeline(events, disputes, reveal) {
  if (!events.length) return empty("No events", "Faults, repairs and changes of roles appear here.");
  const disputed = new Set(disputes.map((one) => one.sequence));
  const item = ({ key, at_us, severity, text, members, sequence, is_drill }) => {
    const level = LEVELS[severity] ?? "info";
    const about = [severity in LEVELS && severity, !text.startsWith(`${members[0]}: `) && members.join(", ")];
    return h(`li.${level}`, { key },
      icon(level),
      h("div", {},
        h("p", {}, prose(sentence(text))),
        h("div.when", {},
          time(at_us),
          h("small", {}, about.filter(Boolean).join(" · ")),
          is_drill && h("span.tag", {}, "drill"),
          disputed.has(sequence) && h("button.link", { type: "button", onclick: () => reveal(sequence) }, "Show the diff"))));
  };
  return h("ol", {}, events.map(item));
}

export function dispute(vote, events) {
  if (!vote) return empty("No disputed vote on record", "When replicas disagree, the request and a diff of their replies appear here.");
  const { summary, results, notes } = vote.evidence;
  const isCut = results.some((one) => one.is_reply_cut);
  // A request's own time is the service's, whose clock may be set to another date.
  const event = events.find((one) => one.sequence === vote.sequence);
  const when = event ? time(event.at_us) : h("small", {}, time(summary.at_us), " service time");
  return h("article", { key: vote.sequence },
    h("div.verdict", {}, h("p", {}, verdict(summary, results)), when),
    request(vote.evidence),
    vote.diffs.map((one) => diff(one, results[0], results[one.result])),
    [...notes, isCut && "Long replies are shown only in part."].map((note) => note && h("p.note", {}, note)));
}

function verdict({ outcome, outvoted, sequence }, [first]) {
  if (outcome !== "stable") return [h("b", {}, `Request ${sequence}. `), OUTCOMES[outcome] ?? outcome];
  return [
    h("b", {}, `${list(outvoted)} ${outvoted.length === 1 ? "was" : "were"} outvoted on request ${sequence}. `),
    `The reply of ${list(first.domains)} stands.`,
  ];
}

function request({ summary, request: text, request_bytes: size, is_request_cut: isCut }) {
  if (text === null) return h("p.note", {}, "No server that answers still has the request.");
  return h("details.request", {},
    h("summary", {}, "Request", h("code", {}, summary.request_line)),
    h("pre", { tabindex: 0 }, text, isCut && `\n… ${count(size, "byte")} in all`));
}

function diff({ part, result, rows }, left, right) {
  const head = (one, sign) => {
    const [level, word] = VERDICTS[one.verdict];
    const about = `${part} of ${list(one.domains)} · ${count(one.domains.length, "vote")}`;
    return h("th", { scope: "col" }, status(level, `${word} (${sign})`), about);
  };
  const cell = (row, line, one, sign) => {
    if (!line) return h("td.absent");
    const isChanged = row.kind === "changed";
    return h("td", { class: isChanged ? VERDICTS[one.verdict][0] : null, "data-line": `${line.number ?? ""} ${isChanged ? sign : " "}` },
      line.before, line.changed && h("mark", {}, line.changed), line.after);
  };
  const line = (row) => h(`tr.${row.kind}`, {},
    row.kind === "gap" ? h("td", { colspan: 2 }, row.note) : [cell(row, row.left, left, "+"), cell(row, row.right, right, "−")]);
  return h("div.diff", { key: `${part}/${result}`, tabindex: 0, role: "group", "aria-label": `Differences in the ${part}` },
    h("table", {}, h("thead", {}, h("tr", {}, head(left, "+"), head(right, "−"))), h("tbody", {}, rows.map(line))));
}
