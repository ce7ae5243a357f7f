// Parses one .htaccess file into the rules that keep a client from a file. No I/O.
//
// This is the dialect of njs 0.7, which has neither destructuring nor `for ... of`. Each request runs in a new
// machine, so nothing can be cached, and only the regular expressions that are literals are compiled once.
// Source: the manual of Apache 2.4, "Configuration Sections", mod_authz_core, mod_access_compat and mod_alias.
import rewriting from "rewriting.js";

const APACHE_VERSION = [2, 4, 62];
const WORD = /"((?:\\.|[^"\\])*)"|'([^']*)'|((?:\\ |\S)+)/g;
// These decide nothing about access. The directives of authentication have no effect without `Require`.
const HARMLESS = [
  /^(header|expires|add|auth(?!merging)|browsermatch|brotli|cache|cgipassauth|check|default|deflate|directory|options)/,
  /^(errordocument|fcgid|fileetag|filter|index|limitrequest|mod_gzip|modpagespeed|passenv|php_|readmename|remove)/,
  /^(requestheader|satisfy|secfilter(engine|scanpost)|secruleengine|serversignature|set(env|inputf|outputf)|suphp)/,
  /^(unsetenv|acceptpathinfo|fallbackresource|(force)?languagepriority|enable|xsendfile|forcetype)/,
];
const ABOUT_HANDLERS = /^((set|add|remove)handler|(force|add|remove)type|php_.*)$/;
const SCRIPT = /\.php$/;

// Apache takes two backslashes for one, except in the directives of mod_rewrite.
function wordsOf(text) {
  return rawWordsOf(text).map((word) => word.split("\\\\").join("\\"));
}

function rawWordsOf(text) {
  const words = [];
  text.replace(WORD, (_, double, single, plain) => words.push(plain ?? single ?? double.replace(/\\"/g, '"')));
  return words;
}

function escaped(text) {
  return text.replace(/[^\w/]/g, (character) => (character < "\x80" ? "\\" + character : character));
}

function namePattern(section, words) {
  if (section === "filesmatch" || words[0] === "~") return new RegExp(words[words.length - 1]);
  const wildcards = { "*": ".*", "?": ".", "[!": "[^", "[^": "[^", "[": "[", "]": "]", "-": "-" };
  return new RegExp("^" + words[0].replace(/\[[!^]|\W/g, (found) => wildcards[found] ?? escaped(found)) + "$");
}

function hasVersion(words) {
  const found = /^(!?)([<>]?)(=*) ?([0-9.]+)$/.exec(words.join(" "));
  if (!found) return undefined;
  const wanted = found[4].split(".");
  const order = APACHE_VERSION.map((part, index) => part - (wanted[index] ?? 0)).find(Boolean) ?? 0;
  const holds = order ? found[2] === (order < 0 ? "<" : ">") : Boolean(found[3] || !found[2]);
  return holds !== Boolean(found[1]);
}

// A scope is the whole directory, or a section for some file names.
function newScope(names) {
  return { names: names, requires: [], hosts: [], closed: [] };
}

// Returns the context of the lines in a section.
function enter(outer, section, words, file) {
  const inner = Object.assign({}, outer);
  if (outer.isSkipped) return inner;
  if (section === "ifmodule") {
    inner.isSkipped = words[0].startsWith("!");
  } else if (section === "ifversion" && hasVersion(words) !== undefined) {
    inner.isSkipped = !hasVersion(words);
  } else if (section === "files" || section === "filesmatch") {
    inner.scope = newScope(outer.scope.names.concat([namePattern(section, words)]));
    file.scopes.push(inner.scope);
  } else if (section === "limit" || section === "limitexcept") {
    const methods = words.includes("GET") || words.includes("HEAD") ? words.concat(["GET", "HEAD"]) : words;
    inner.covers = (method) => methods.includes(method) === (section === "limit");
  } else if (section !== "requireany") {
    inner.isUnknown = true;
  }
  return inner;
}

// Returns a test for the names that a directive about handlers keeps from being served as nginx would serve them:
// scripts that must not run, and other files that Apache would run instead of showing their source.
function closedByHandler(name, words) {
  const isPhp = /php|fcgi/i.test(words[0]) && !/source/.test(words[0]);
  const endings = words.slice(name.startsWith("add") ? 1 : 0).map((word) => word.replace(/^\.?/, ".").toLowerCase());
  const isListed = (file) => endings.some((ending) => file.toLowerCase().endsWith(ending));
  if (name === "sethandler" && /cgi-script/.test(words[0])) return () => true;
  if (name === "sethandler" || name === "forcetype") return (file) => SCRIPT.test(file) !== isPhp;
  if (name === "addhandler") return (file) => isListed(file) && !(isPhp && SCRIPT.test(file));
  if (name === "addtype") return (file) => isListed(file) && SCRIPT.test(file) !== isPhp;
  if (name.startsWith("remove")) return (file) => isListed(file) && SCRIPT.test(file);
  if (/^php_/.test(name) && /^engine (off|0|false)$/i.test(words.join(" "))) return (file) => SCRIPT.test(file);
  return undefined;
}

function redirection(name, words) {
  const hasStatus = /^([0-9]+|permanent|temp|seeother|gone)$/i.test(words[0]);
  const path = words[hasStatus ? 1 : 0];
  const pattern = name === "redirectmatch" ? path : "^" + escaped(path) + (path.endsWith("/") ? "" : "(/|$)");
  return { pattern: new RegExp(pattern), isRefusal: /^([45]..|gone)$/i.test(words[0]) };
}

// Adds a directive to the file. Returns false, or throws, if it cannot be applied.
function add(file, context, name, rest) {
  if (name.startsWith("rewrite")) {
    return !context.isUnknown && !context.scope.names.length && rewriting.add(file.rewriting, name, rawWordsOf(rest));
  }
  const isHarmless = HARMLESS.some((pattern) => pattern.test(name));
  if (isHarmless && !ABOUT_HANDLERS.test(name)) return true;
  const words = wordsOf(rest);
  const scope = context.scope;
  const text = words.join(" ").toLowerCase();
  const closed = words.length && ABOUT_HANDLERS.test(name) ? closedByHandler(name, words) : undefined;
  if (closed) return scope.closed.push(closed) > 0;
  if (/^php_/.test(name) && /^auto_prepend_file (?!none$)./.test(text)) return false;
  if (isHarmless) return true;
  if (context.isUnknown) return text === "all granted" || (name === "allow" && text === "from all");
  if (name === "require" && /^all (granted|denied)$/.test(text)) {
    return scope.requires.push({ covers: context.covers, grants: text === "all granted" }) > 0;
  }
  if (name === "order" || ((name === "allow" || name === "deny") && text === "from all")) {
    return scope.hosts.push({ covers: context.covers, word: name === "order" ? text.replace(/ /g, "") : name }) > 0;
  }
  return !scope.names.length && name.startsWith("redirect") && file.redirections.push(redirection(name, words)) > 0;
}

// A line that cannot be applied closes its scope, and is listed in `problems`.
function parse(text) {
  const file = { scopes: [newScope([])], redirections: [], rewriting: rewriting.empty(), problems: [] };
  const contexts = [{ scope: file.scopes[0], covers: () => true }];
  const lines = text.replace(/^\uFEFF/, "").replace(/\\\r?\n/g, "").split("\n");
  lines.forEach((line) => {
    const context = contexts[contexts.length - 1];
    const found = /^\s*(<\/?)?([^\s#>][^\s>]*)(.*)/.exec(line);
    if (!found) return;
    const name = found[2].toLowerCase();
    let isApplied = true;
    try {
      if (found[1] === "</") isApplied = contexts.length > 1 && Boolean(contexts.pop());
      else if (found[1]) contexts.push(enter(context, name, wordsOf(found[3].replace(/>\s*$/, "")), file));
      else isApplied = context.isSkipped || add(file, context, name, found[3]);
    } catch (error) {
      isApplied = false;
    }
    if (isApplied) return;
    context.scope.closed.push(() => true);
    file.problems.push(line.trim());
  });
  return file;
}

// Returns whether the files of a path's directories, outermost first, let a method reach the file `name`.
function admits(files, name, method) {
  const sections = files.reduce((all, file) => all.concat(file.scopes.slice(1)), []);
  const matching = sections.filter((scope) => scope.names.every((pattern) => pattern.test(name)));
  const scopes = files.map((file) => file.scopes[0]).concat(matching);
  let isGranted = true;
  let isAllowed = true;
  scopes.forEach((scope) => {
    const requires = scope.requires.filter((rule) => rule.covers(method));
    const words = scope.hosts.filter((rule) => rule.covers(method)).map((rule) => rule.word);
    const allows = words.includes("allow");
    const denies = words.includes("deny");
    const deniesByDefault = words.includes("allow,deny") || words.includes("mutual-failure");
    if (requires.length) isGranted = requires.some((rule) => rule.grants);
    if (words.length) isAllowed = deniesByDefault ? allows && !denies : allows || !denies;
  });
  return isGranted && isAllowed && !scopes.some((scope) => scope.closed.some((closes) => closes(name)));
}

export default { parse, admits };
