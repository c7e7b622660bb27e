// Counts a visit every second, and moves to the next node after an error.
//
//     node visits.js HOST:PORT...

const { setTimeout: sleep } = require('node:timers/promises');
const Redis = require('ioredis');

async function main(nodes) {
  for (let i = 0; ; i++) {
    const node = nodes[i % nodes.length];
    const options = { commandTimeout: 10_000, maxRetriesPerRequest: 0 };
    const db = new Redis(`redis://${node}/8`, options);
    // Reconnect if SELECT fails. Otherwise ioredis would continue in database 0.
    db.on('error', (error) => error.command?.name === 'select' && db.disconnect(true));
    try {
      for (;;) {
        console.log(`${node} counted visit ${await db.incr('visits')}`);
        await sleep(1000);
      }
    } catch {
      console.log(`${node} failed, trying the next node`);
      db.disconnect();
      await sleep(200);
    }
  }
}

main(process.argv.slice(2));
