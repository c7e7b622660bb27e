// A job queue on a stream. Every job runs at least once.
//
//     node jobs.js HOST:PORT add JOB
//     node jobs.js HOST:PORT work WORKER_NAME SECONDS_PER_JOB

const { setTimeout: sleep } = require('node:timers/promises');
const Redis = require('ioredis');

const CLAIM_MS = 10_000; // After this time, another worker takes over an unfinished job.

const [node, command, ...args] = process.argv.slice(2);
const options = { commandTimeout: 10_000, maxRetriesPerRequest: 0 };
const db = new Redis(`redis://${node}/7`, options);
// Reconnect if SELECT fails. Otherwise ioredis would continue in database 0.
db.on('error', (error) => error.command?.name === 'select' && db.disconnect(true));

// Returns an abandoned job, or else a new job, or undefined after a second.
async function nextJob(worker) {
  let cursor = '0-0';
  do {
    const [next, entries] =
      await db.xautoclaim('jobs', 'workers', worker, CLAIM_MS, cursor, 'COUNT', 1);
    if (entries.length > 0) return entries[0];
    cursor = next;
  } while (cursor !== '0-0');
  const streams = await db.xreadgroup(
    'GROUP', 'workers', worker, 'COUNT', 1, 'BLOCK', 1000, 'STREAMS', 'jobs', '>');
  return streams?.[0][1][0];
}

async function work(worker, seconds) {
  for (;;) {
    try {
      const entry = await nextJob(worker);
      if (!entry) continue;
      const [jobId, [, job]] = entry;
      console.log(`${worker} started ${job}`);
      await sleep(seconds * 1000); // Stands for the work.
      // The job leaves the queue only now that it is done.
      await db.multi().xack('jobs', 'workers', jobId).xdel('jobs', jobId).exec();
      console.log(`${worker} finished ${job}`);
    } catch (error) {
      console.log(`${worker} will retry: ${error.message}`);
      await sleep(1000);
    }
  }
}

async function main() {
  if (command === 'add') {
    await db.xadd('jobs', '*', 'job', args[0]);
    console.log(`added ${args[0]}`);
  } else if (command === 'work') {
    await work(...args);
  } else {
    throw new Error(`unknown command: ${command}`);
  }
}

main()
  .catch((error) => {
    console.error(`failed: ${error.message}`);
    process.exitCode = 1;
  })
  .finally(() => db.disconnect());
