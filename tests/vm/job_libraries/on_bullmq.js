// Serves the same requests as work.py. With the argument "work", it is the worker.
const { randomUUID } = require("crypto");
const fs = require("fs");
const http = require("http");
const { Queue, Worker } = require("bullmq");

const DONE = "/data/done";
const options = { connection: { host: "cache" } };
const queue = new Queue("jobs", options);

async function note(job) {
  await fs.promises.appendFile(DONE, `${job.name} ${Date.now() / 1000} ${randomUUID()}\n`);
}

async function serve(request, response) {
  if (request.method !== "POST") return response.end(fs.existsSync(DONE) ? fs.readFileSync(DONE) : "");
  for (const [name, delay] of new URL(request.url, "http://site").searchParams)
    await queue.add(name, {}, { delay: 1000 * delay });
  response.end(`${Date.now() / 1000}`);
}

if (process.argv[2] === "work") {
  const worker = new Worker("jobs", note, options);
  queue.upsertJobScheduler("tick", { every: 10000 });
  process.on("SIGTERM", () => worker.close().then(() => process.exit()));
} else {
  http.createServer(serve).listen(8000);
}
