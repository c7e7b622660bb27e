// Presence for a chat, with ioredis: users are in a room for as long as their server lives.
//
//     node presence.js HOST:PORT setup
//     node presence.js HOST:PORT[,HOST:PORT...] serve ROOM USER...
//     node presence.js HOST:PORT who ROOM

const { setTimeout: sleep } = require('node:timers/promises');
const Redis = require('ioredis');

const TERM = 3000; // Milliseconds for which the users outlast their server.

function connect(node, database = 4) {
  const options = { commandTimeout: 1000, maxRetriesPerRequest: 0 };
  return new Redis(`redis://${node}/${database}`, options).on('error', () => {});
}

async function enter(rooms, room, users) {
  const lease = await rooms.call('TOMBOLO', 'LEASE', 'GRANT', TERM);
  await rooms.call('TOMBOLO', 'WITH', lease, 'SADD', room, ...users);
  console.log('entered');
  return lease;
}

async function serve(nodes, room, users) {
  const connections = nodes.map((node) => connect(node));
  let lease;
  for (;;) {
    try {
      lease ??= await enter(connections[0], room, users);
      await connections[0].call('TOMBOLO', 'LEASE', 'RENEW', lease);
      await sleep(TERM / 6);
    } catch (error) {
      if (error.message.startsWith('NOLEASE')) lease = undefined;
      // Any node renews the lease, so the server just goes on to the next one.
      connections.push(connections.shift());
      await sleep(100);
    }
  }
}

async function main(nodes, command, room, ...users) {
  if (command === 'serve') return serve(nodes.split(','), room, users);
  const redis = connect(nodes, command === 'setup' ? 0 : 4);
  if (command === 'setup') {
    await redis.call(...'TOMBOLO CREATE rooms KIND bag OWNER_DOWN hide INDEX 4'.split(' '));
  } else {
    console.log((await redis.smembers(room)).sort().join(' '));
  }
  await redis.quit();
}

main(...process.argv.slice(2));
