// A server whose memory, timers and start all matter.
const fs = require("fs");
const http = require("http");
const crypto = require("crypto");

const read = (name, otherwise) => {
  const path = `/var/lib/site/${name}`;
  return fs.existsSync(path) ? JSON.parse(fs.readFileSync(path)) : otherwise;
};
const write = (name, value) => fs.writeFileSync(`/var/lib/site/${name}`, JSON.stringify(value));

const start = read("starts", 0) + 1;
write("starts", start);
const notes = read("notes", []); // They are saved only when the server stops, or on request.
const tokens = new Set();

process.on("SIGTERM", () => {
  write("notes", notes);
  process.exit(0);
});

const pages = {
  add: (text) => notes.push(text),
  notes: () => notes,
  start: () => start,
  save: (delayMs) => void setTimeout(() => write("notes", notes), Number(delayMs)),
  saved: () => read("notes", []),
  issue: (lifeMs) => {
    const token = crypto.randomUUID();
    tokens.add(token);
    setTimeout(() => tokens.delete(token), Number(lifeMs));
    return token;
  },
  valid: (token) => tokens.has(token),
  sleep: (lengthMs) => new Promise((resolve) => setTimeout(() => resolve(Date.now()), Number(lengthMs))),
  queue: (job) => {
    fs.mkdirSync("/var/lib/site/jobs", { recursive: true });
    fs.writeFileSync(`/var/lib/site/jobs/${job}`, "");
  },
  done: () => (fs.existsSync("/var/lib/site/done") ? fs.readFileSync("/var/lib/site/done", "utf8") : ""),
  echo: (_, body) => body.toString(),
  exit: () => process.exit(3),
};

http
  .createServer(async (request, reply) => {
    const [, page, argument] = request.url.split("/");
    const body = Buffer.concat(await request.reduce((parts, part) => [...parts, part], []));
    if (page === "broken") reply.statusCode = 500;
    reply.end(JSON.stringify((await pages[page]?.(argument, body)) ?? null));
  })
  .listen(process.env.PORT);
