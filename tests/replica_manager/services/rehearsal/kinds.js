// Each path is one thing that a server may do. The last line of the file may add something to its start.
const fs = require("fs"), note = (name) => fs.appendFileSync(`/data/${name}`, "+");
const cart = [];
let calls = 0;
const pages = {
  "/write": () => note("now"),
  "/soon": () => void setTimeout(note, 1, "soon"),
  "/chain": () => void setTimeout(() => setTimeout(note, 100, "chain"), 50_000),
  "/weeks": () => void setTimeout(note, 20 * 86_400_000, "weeks"),
  "/at-stop": () => void process.on("SIGTERM", () => process.exit(note("stop"))),
  "/buy": () => cart.push("milk"),
  "/cart": () => cart,
  "/count": () => ++calls,
  "/uuid": () => fs.writeFileSync("/data/uuid", fs.readFileSync("/proc/sys/kernel/random/uuid")),
  "/boot": () => fs.readFileSync("/proc/self/stat", "utf8") + fs.statSync("/").dev + fs.readlinkSync("/proc/self/ns/net"),
  "/remove": () => fs.rmSync("/srv/files/old", { force: true }),
  "/touch": () => fs.writeFileSync("/srv/files/empty", ""),
  "/upload": () => fs.writeFileSync("/srv/files/new", "content"),
  "/call": () => void setTimeout(() => require("http").get("http://feed.test/news", () => note("news")), 2000),
};
const events = (reply) => reply.writeHead(200, { "Content-Type": "text/event-stream" });
const streams = {
  "/events": (reply) => events(reply).write("data: first\n\n"),
  "/events-uuid": (reply) => events(reply).write(fs.readFileSync("/proc/sys/kernel/random/uuid")),
  "/poll": (reply) => reply.on("close", () => calls++),
  "/slow": (reply) => (reply.write("sl"), setTimeout(() => reply.end(note("slow") ?? "ow"), 3000)),
  "/slow-error": (reply) => setTimeout(() => reply.writeHead(500).end(), 300),
};
require("http")
  .createServer((request, reply) => streams[request.url]?.(reply) ?? reply.end(String(pages[request.url]?.())))
  .listen(process.env.PORT, "127.0.0.1");
