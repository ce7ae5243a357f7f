// Lists the notes as JSON. A POST adds its body as a note.
const crypto = require("crypto");
const http = require("http");
const { text } = require("stream/consumers");
const { promisify } = require("util");
const sqlite3 = require("sqlite3");

const database = new sqlite3.Database("/var/lib/notes/notes.sqlite");
const query = promisify(database.all.bind(database));

async function answer(request) {
  if (request.method === "POST") {
    await query("INSERT INTO note VALUES (?, ?, ?)", crypto.randomUUID(), new Date().toISOString(), await text(request));
  }
  return query("SELECT * FROM note ORDER BY rowid");
}

const server = http.createServer((request, reply) => {
  answer(request).then(
    (notes) => reply.writeHead(200, { "Content-Type": "application/json" }).end(JSON.stringify(notes)),
    (error) => reply.writeHead(500).end(error.message),
  );
});

query("CREATE TABLE IF NOT EXISTS note (id, written, text)").then(() => server.listen(process.env.PORT, "127.0.0.1"));
