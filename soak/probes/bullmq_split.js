// Adds and processes jobs of BullMQ through every node, while the cluster is split and healed.
// The split begins at the first pause, and ends at the second.

"use strict";

const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const added = [];
const processed = new Set();
let isAdding = true;

async function pause() {
  console.log("PAUSE");
  await once(process.stdin, "data");
}

/** Works through one node. Returns its queue once no more jobs are to be added. */
async function work(address) {
  const [host, port] = address.split(":");
  const connection = { host, port: Number(port) };
  const queue = new Queue("jobs", { connection });
  // A job that a worker took without getting the reply is stalled, and must come back soon.
  const stalls = { lockDuration: 2000, stalledInterval: 1000, maxStalledCount: 100 };
  const handle = async (job) => void processed.add(job.data);
  const worker = new Worker("jobs", handle, { connection, ...stalls, runRetryDelay: 500 });
  [queue, worker].forEach((part) => part.on("error", () => {}));
  for (let number = 0; isAdding; number += 1) {
    // Every other job waits until the split has ended.
    const adding = queue.add("job", `${address}/${number}`, { delay: (number % 2) * 3_600_000 });
    // A job whose call has failed may exist or not.
    await adding.then((job) => added.push(job), () => {});
    await sleep(50);
  }
  return queue;
}

async function main() {
  const queues = process.env.NODES.split(",").map(work);
  while (processed.size < 10) await sleep(50);
  await pause();
  const beforeSplit = added.length;
  while (added.length < beforeSplit + 150) await sleep(50);
  await pause();
  isAdding = false;
  const [queue] = await Promise.all(queues);
  await queue.promoteJobs();
  while (await queue.getJobCountByTypes("waiting", "active")) await sleep(100);
  const repeated = added.length - new Set(added.map((job) => job.id)).size;
  const lost = added.filter((job) => !processed.has(job.data)).length;
  console.log(`${added.length} jobs: ${repeated} ids twice, ${lost} lost`);
  process.exit(0);
}

main();
