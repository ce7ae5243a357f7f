// A chat whose messages are the lines of one file. A listener first gets the number of the lines so far.
const fs = require("fs");
const http = require("http");
const { WebSocketServer } = require("ws");

const FILE = "/var/lib/chat/lines";
const lines = fs.existsSync(FILE) ? fs.readFileSync(FILE, "utf8").split("\n").slice(0, -1) : [];
const listeners = new Set();

function say(text) {
  fs.appendFileSync(FILE, text + "\n");
  lines.push(text);
  for (const listener of listeners) listener(text);
}

function listen(listener, connection) {
  listeners.add(listener);
  connection.on("close", () => listeners.delete(listener));
}

const pages = {
  say: (reply, _, body) => reply.end(say(body)),
  later: (reply, delayMs, body) => reply.end(void setTimeout(say, Number(delayMs), body)),
  sleep: (reply, delayMs) => setTimeout(() => reply.end("slept"), Number(delayMs)),
  lines: (reply) => reply.end(JSON.stringify(lines)),
  count: (reply) => reply.end(String(lines.length)),
  listeners: (reply) => reply.end(String(listeners.size)),
  events: (reply) => {
    reply.writeHead(200, { "Content-Type": "text/event-stream" }).write(`data: ${lines.length}\n\n`);
    listen((text) => reply.write(`data: ${text}\n\n`), reply);
  },
  after: (reply, count) => {
    const answer = () => reply.writableEnded || reply.end(JSON.stringify(lines.slice(Number(count))));
    if (lines.length > Number(count)) answer();
    else listen(answer, reply);
  },
};

const server = http.createServer(async (request, reply) => {
  const [, page, argument] = request.url.split("/");
  const body = Buffer.concat(await request.reduce((parts, part) => [...parts, part], []));
  (pages[page] ?? (() => reply.end()))(reply, argument, body.toString());
});

new WebSocketServer({ server }).on("connection", (socket) => {
  socket.send(String(lines.length));
  socket.on("message", (text) => say(text.toString())).on("error", () => {});
  listen((text) => socket.send(text), socket);
});

server.listen({ port: process.env.PORT, backlog: 4096 });
process.on("SIGTERM", () => server.close(() => process.exit(0))); // This waits for all connections.
