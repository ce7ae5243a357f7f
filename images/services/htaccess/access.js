// The handlers that nginx calls. They find the .htaccess files of a request, or of the whole site.
import fs from "fs";
import rewriting from "rewriting.js";
import rules from "rules.js";
import site from "site.js";

const NGINX_VARIABLES = {
  THE_REQUEST: "request",
  REMOTE_ADDR: "client_address",
  REQUEST_SCHEME: "client_scheme",
  SERVER_NAME: "host",
  SERVER_PORT: "client_port",
};
const FRONT_CONTROLLER = (site.front ?? "/index.php").replace(/\.php.*/, ".php");
// An exception costs far more than the rest of a decision.
const QUIET = { throwIfNoEntry: false };

function isFileOfKind(path, kind) {
  try {
    const status = kind === "l" ? fs.lstatSync(path, QUIET) : fs.statSync(path, QUIET);
    if (!status) return false;
    if (kind === "l") return status.isSymbolicLink();
    return kind === "d" ? status.isDirectory() : status.isFile() && (kind === "f" || status.size > 0);
  } catch (error) {
    return false;
  }
}

// Returns the rules of a directory, or undefined. Throws if they cannot be read.
function read(directory) {
  const path = directory + ".htaccess";
  return fs.statSync(path, QUIET) && rules.parse(fs.readFileSync(path).toString());
}

// Returns the file that nginx takes for a path.
function fileOf(path) {
  const prefixes = Object.keys(site.directories).filter((prefix) => path.startsWith(prefix));
  const longest = prefixes.sort().pop();
  return `${site.directories[longest]}/${path.slice(longest.length)}`;
}

// Follows a path through its directories. Returns their rules, and the first name that is no directory.
// A directory of `static` also gets the rules of the root, since it is often a link there.
function locate(path) {
  const place = { levels: [], prefix: "", name: "" };
  const leadsToStatic = (prefix) => Object.keys(site.directories).some((other) => other.startsWith(prefix));
  path.replace(/\/$/, "").split("/").every((name) => {
    const prefix = place.prefix + name + "/";
    const isDirectory = isFileOfKind(fileOf(prefix).slice(0, -1), "d");
    if (!isDirectory && !leadsToStatic(prefix)) {
      place.name = name;
      return false;
    }
    const file = isDirectory && read(fileOf(prefix));
    if (file) place.levels.push({ file: file, prefix: prefix });
    place.prefix = prefix;
    return true;
  });
  return place;
}

function describe(variables) {
  const path = variables.htaccess_path;
  const place = locate(path);
  const variable = (name) => {
    if (name === "REQUEST_URI") return path;
    if (name.endsWith("_FILENAME")) return fileOf(place.prefix + place.name); // Without PATH_INFO.
    if (name === "QUERY_STRING") return variables.request_uri.replace(/^[^?]*\??/, "");
    if (name === "HTTPS") return variables.client_https || "off";
    return variables[NGINX_VARIABLES[name] ?? name.toLowerCase().replace(/[:-]/g, "_")];
  };
  const isInternal = Boolean(variables.htaccess_earlier_path);
  return { path: path, place: place, isInternal: isInternal, variable: variable, isFileOfKind: isFileOfKind };
}

// Returns whether a rewritten path still shows the file: it is the same, or a variant such as a.css.gz or a.webp.
function shows(path, own) {
  const isVariant = path.startsWith(own.replace(/\.[^./]*$/, "") + ".") && !/\.php(\/|$)/.test(path);
  return (path + "/").startsWith(own + "/") || isVariant;
}

function isAdmitted(request) {
  // njs cannot name a directory whose name is not UTF-8, and would miss its rules.
  if (/\uFFFD.*\//.test(request.path)) return false;
  const place = request.place;
  const files = place.levels.map((level) => level.file);
  if (!files.length) return true;
  if (!rules.admits(files, place.name, request.variable("REQUEST_METHOD"))) return false;
  // Routing is the job of `front_controller`. But a file that a rule routes around must not be served.
  const own = place.prefix + place.name;
  const isServed = own !== FRONT_CONTROLLER && isFileOfKind(fileOf(own), "f");
  // Unlike in Apache, `.` does not match a line feed here, and `$` matches before one.
  if (isServed && request.path.includes("\n")) return false;
  const hides = (rule) => (rule.isRefusal || isServed) && rule.pattern.test(request.path);
  if (files.some((file) => file.redirections.some(hides))) return false;
  // Only the innermost rewriting applies, unless it inherits. Inherited rules act as if they were its own.
  const levels = place.levels.filter((level) => level.file.rewriting.isPresent).reverse();
  const last = levels.findIndex((level) => !level.file.rewriting.inherits);
  return levels.every((level, index) => {
    if (last >= 0 && index > last && !level.file.rewriting.isHandedDown) return true;
    const path = rewriting.destination(level.file.rewriting, levels[0].prefix, request);
    return path !== null && (!isServed || shows(path, own));
  });
}

function decide(subrequest) {
  subrequest.return(isAdmitted(describe(subrequest.variables)) ? 204 : 403);
}

// Replies with the lines that cannot be applied, in all directories that `deny` leaves open.
function survey(request) {
  const denied = site.deny.map((pattern) => new RegExp(pattern));
  const seen = {};
  const problems = [];
  const visit = (prefix, directory) => {
    if (denied.some((pattern) => pattern.test(prefix)) || !isFileOfKind(directory, "d")) return;
    const real = fs.realpathSync(directory);
    if (seen[real]) return;
    seen[real] = true;
    let names = [];
    try {
      names = fs.readdirSync(directory, { withFileTypes: true });
      (read(directory) ?? { problems: [] }).problems.forEach((line) => problems.push(`${directory}.htaccess: ${line}`));
    } catch (error) {
      if (names.length) problems.push(`${directory}.htaccess: ${error.message}`);
    }
    const inner = names.filter((entry) => !entry.isFile() && !entry.name.startsWith("."));
    inner.forEach((entry) => visit(`${prefix}${entry.name}/`, `${directory}${entry.name}/`));
  };
  Object.keys(site.directories).forEach((prefix) => visit(prefix, site.directories[prefix] + "/"));
  if (problems.length) request.return(409, problems.join("\n") + "\n");
  else request.return(204);
}

export default { decide, survey };
