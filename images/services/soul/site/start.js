// Configures and starts Soul.
const fs = require("fs");

process.env.TOKEN_SECRET = fs.readFileSync("/etc/spare/secrets/token_secret", "utf8").trim();

// Soul relies on this default of the SQLite that better-sqlite3 bundles. Debian's has another one.
require("soul-cli/src/db").pragma("foreign_keys = ON");

// Soul's only timer would delete revoked tokens between requests. The periodic job "clean-tokens" replaces it.
const { setInterval } = globalThis;
globalThis.setInterval = () => {};
require("soul-cli/src/server");
globalThis.setInterval = setInterval;

const app = require("soul-cli/src/index");
app.get("/", (_request, reply) => reply.redirect("/api/docs/"));

// Replies to PUT and DELETE would name the last row that this process has inserted, which differs between replicas.
const { json } = app.response;
app.response.json = function (body) {
  if (this.req.method !== "POST") delete body?.data?.lastInsertRowid;
  return json.call(this, body);
};
