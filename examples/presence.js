// Presence for a chat: users are in a room for as long as their chat server runs.
//
//     node presence.js HOST:PORT[,HOST:PORT...] serve ROOM USER...
//     node presence.js HOST:PORT who ROOM

const { setTimeout: sleep } = require('node:timers/promises');
const Redis = require('ioredis');

const TERM_MS = 10_000; // The users disappear this long after the last renewal.
const RENEW_MS = 2000;

function connect(node) {
  const options = { commandTimeout: 5000, maxRetriesPerRequest: 0 };
  const db = new Redis(`redis://${node}/4`, options);
  // Reconnect if SELECT fails. Otherwise ioredis would continue in database 0.
  db.on('error', (error) => error.command?.name === 'select' && db.disconnect(true));
  return db;
}

async function enter(db, room, users) {
  const lease = await db.call('TOMBOLO', 'LEASE', 'GRANT', TERM_MS);
  await db.call('TOMBOLO', 'WITH', lease, 'SADD', room, ...users);
  console.log(`entered with lease ${lease}`);
  return lease;
}

async function serve(nodes, room, users) {
  let lease;
  // Any node can renew the lease, so try the next node after an error.
  for (let i = 0; ; i++) {
    const db = connect(nodes[i % nodes.length]);
    try {
      for (;;) {
        lease ??= await enter(db, room, users);
        await db.call('TOMBOLO', 'LEASE', 'RENEW', lease);
        await sleep(RENEW_MS);
      }
    } catch (error) {
      console.log(`will retry: ${error.message}`);
      if (error.message.startsWith('NOLEASE')) {
        lease = undefined; // The lease has ended: add the users again.
      }
      db.disconnect();
      await sleep(200);
    }
  }
}

async function main(nodes, command, room, ...users) {
  if (command === 'serve') {
    await serve(nodes.split(','), room, users);
  } else if (command === 'who') {
    const db = connect(nodes);
    const present = await db.smembers(room).finally(() => db.disconnect());
    console.log(`in ${room}:`, ...present.sort());
  } else {
    throw new Error(`unknown command: ${command}`);
  }
}

main(...process.argv.slice(2));
