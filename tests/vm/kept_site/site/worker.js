// Takes each job from the queue before it does the work, so a crash loses that job.
const fs = require("fs");
const { setTimeout: sleep } = require("timers/promises");

const QUEUE = "/var/lib/site/jobs";
let isStopping = false;
process.on("SIGTERM", () => (isStopping = true));

(async () => {
  while (!isStopping) {
    const [job] = fs.existsSync(QUEUE) ? fs.readdirSync(QUEUE).sort() : [];
    if (job) fs.unlinkSync(`${QUEUE}/${job}`);
    await sleep(2000);
    if (job) fs.appendFileSync("/var/lib/site/done", `${job} `);
  }
})();
