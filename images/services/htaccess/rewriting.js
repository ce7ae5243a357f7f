// Follows the rules of mod_rewrite in one .htaccess file, to see where they would send a request. No I/O.
//
// Source: the manual of Apache 2.4, mod_rewrite and "RewriteRule Flags".
const REFERENCE = /\\(.)|([$%])([0-9])|%\{([^}]*)\}/g;
const REQUEST_VARIABLE = /^(HTTP[:_].*|(REQUEST|SCRIPT)_FILENAME|REQUEST_(URI|METHOD|SCHEME)|QUERY_STRING)$/i;
const OTHER_VARIABLE = /^(ENV:.*|HTTPS|THE_REQUEST|DOCUMENT_ROOT|REMOTE_ADDR|SERVER_(NAME|PORT|PROTOCOL))$/i;
const FLAG = /^(B|BNP|C|CO|DPI|E|END|F|G|L|NC|NE|NS|NV|OR|P|PT|QSA|QSD|QSL|R|S|T|UNSAFEALLOW3F)$/;
const LONG_FLAGS = {
  CHAIN: "C",
  ENV: "E",
  FORBIDDEN: "F",
  GONE: "G",
  LAST: "L",
  NOCASE: "NC",
  NOESCAPE: "NE",
  ORNEXT: "OR",
  PASSTHROUGH: "PT",
  PROXY: "P",
  QSAPPEND: "QSA",
  REDIRECT: "R",
  SKIP: "S",
  TYPE: "T",
};

function empty() {
  return { isPresent: false, isOff: false, inherits: false, isHandedDown: false, base: "", rules: [], conditions: [] };
}

// Returns the values of each flag.
function flagsOf(word) {
  const flags = {};
  (word && word.startsWith("[") ? word.slice(1, -1).split(",") : []).forEach((flag) => {
    const found = /^\s*(\w+)=?(.*)/.exec(flag);
    const name = LONG_FLAGS[found[1].toUpperCase()] ?? found[1].toUpperCase();
    if (!FLAG.test(name)) throw new Error("unknown flag");
    flags[name] = (flags[name] ?? []).concat([found[2]]);
  });
  return flags;
}

function checked(template) {
  template.replace(REFERENCE, (_, character, sign, digit, name) => {
    const isKnown = name === undefined || REQUEST_VARIABLE.test(name) || OTHER_VARIABLE.test(name);
    if (!isKnown) throw new Error("unknown variable");
  });
  if (template.includes("${")) throw new Error("a map");
  return template;
}

function test(word, flags, isCondition) {
  const text = word.replace(/^!/, "");
  const result = { isNegated: text !== word, flags: flags };
  if (isCondition && /^-[fdsl]$/.test(text)) result.kind = text[1];
  else if (isCondition && text.startsWith("=")) result.equals = text === '=""' ? "" : text.slice(1);
  else if (isCondition && /^([<>]|-[a-zA-Z]$|-(eq|ge|gt|le|lt|ne))/.test(text)) throw new Error("unknown test");
  else result.pattern = new RegExp(text, flags.NC ? "i" : "");
  return result;
}

function isRefusal(rule) {
  return Boolean(rule.flags.F || rule.flags.G || (rule.flags.R && /^[45]/.test(rule.flags.R[0])));
}

// Returns whether a condition reads a variable that no earlier rule sets. It may come from SetEnvIf, which is ignored.
function readsForeignVariable(state, condition) {
  const isSet = (name) => state.rules.some((rule) => (rule.flags.E ?? []).some((text) => text.split(":")[0] === name));
  return (condition.text.match(/%\{ENV:(?!REDIRECT_)[^}]*/gi) ?? []).some((found) => !isSet(found.slice(6)));
}

// Adds a directive. Returns false, or throws, if it cannot be applied.
function add(state, name, words) {
  if (name === "rewriteengine") state.isOff = words[0].toLowerCase() === "off";
  else if (name === "rewritebase") state.base = words[0].replace(/\/?$/, "/");
  else if (name === "rewriteoptions") {
    state.inherits = state.inherits || words.some((word) => /^inherit(before)?$/i.test(word));
    state.isHandedDown = state.isHandedDown || words.some((word) => /^inheritdown/i.test(word));
  } else if (name === "rewritecond" && words[0] !== "expr") {
    state.conditions.push(Object.assign(test(words[1], flagsOf(words[2]), true), { text: checked(words[0]) }));
  } else if (name === "rewriterule") {
    const rule = test(words[0], flagsOf(words[2]), false);
    rule.target = checked(words[1]);
    rule.conditions = state.conditions;
    state.conditions = [];
    if (isRefusal(rule) && rule.conditions.some((condition) => readsForeignVariable(state, condition))) return false;
    state.rules.push(rule);
  } else return false;
  state.isPresent = true;
  return true;
}

// Returns the groups of a match, or null.
function match(wanted, text, request) {
  const folded = (value) => (wanted.flags.NC ? value.toLowerCase() : value);
  let groups;
  if (wanted.pattern) groups = wanted.pattern.exec(text);
  else if (wanted.kind) groups = request.isFileOfKind(text, wanted.kind) ? [] : null;
  else groups = folded(text) === folded(wanted.equals) ? [] : null;
  return wanted.isNegated ? (groups ? null : []) : groups;
}

// Returns null if the rules refuse the request. Otherwise returns the path that they choose, which may be the same.
// `prefix` is the path of their directory.
function destination(state, prefix, request) {
  const groups = { $: [], "%": [] };
  const variables = { REDIRECT_STATUS: request.isInternal ? "200" : "" };
  const valueOf = (name) => (name.startsWith("ENV:") ? variables[name.slice(4)] : request.variable(name));
  const expand = (template) =>
    template.replace(REFERENCE, (_, character, sign, digit, name) => {
      return character ?? (sign ? groups[sign][Number(digit)] : valueOf(name.toUpperCase())) ?? "";
    });
  const holds = (conditions) => {
    let isMet = false;
    return conditions.every((condition) => {
      const found = isMet ? [] : match(condition, expand(condition.text), request);
      if (found && found.length) groups["%"] = found;
      isMet = Boolean(found && condition.flags.OR);
      return found || condition.flags.OR;
    });
  };
  let path = request.path;
  for (let index = 0; index < state.rules.length && !state.isOff; index++) {
    const rule = state.rules[index];
    groups.$ = match(rule, path.startsWith(prefix) ? path.slice(prefix.length) : path, request);
    groups["%"] = [];
    if (!groups.$ || !holds(rule.conditions)) {
      while (index < state.rules.length && state.rules[index].flags.C) index++;
      continue;
    }
    if (isRefusal(rule)) return null;
    (rule.flags.E ?? []).forEach((assignment) => {
      const found = /^([^:]*):?(.*)/.exec(expand(assignment));
      variables[found[1].toUpperCase()] = found[2];
    });
    const target = expand(rule.target).replace(/^https?:\/\/[^/]*\/?/, "/").replace(/\?.*/, "");
    if (target !== "-") path = target.startsWith("/") ? target : (state.base || prefix) + target;
    if (rule.flags.L || rule.flags.END || rule.flags.PT) break;
    index += Number((rule.flags.S ?? [0])[0]);
  }
  return path;
}

export default { empty, add, destination };
