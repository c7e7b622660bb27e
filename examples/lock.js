// Takes a lock, and saves the standard input as the report.
//
//     echo TEXT | node lock.js HOST:PORT

const { randomUUID } = require('node:crypto');
const consumers = require('node:stream/consumers');
const { setTimeout: sleep } = require('node:timers/promises');
const Redis = require('ioredis');

const LOCK_MS = 5000; // The lock expires after this time, in case its holder has crashed.

const ACQUIRE = `
if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then
    return redis.call('INCR', KEYS[2])
end
`;

// The protected resource. It refuses a token that is older than one it has seen.
const SAVE = `
if tonumber(ARGV[1]) < tonumber(redis.call('HGET', KEYS[1], 'token') or 0) then
    return 0
end
redis.call('HSET', KEYS[1], 'token', ARGV[1], 'text', ARGV[2])
return 1
`;

const options = { commandTimeout: 10_000, maxRetriesPerRequest: 0 };
const db = new Redis(`redis://${process.argv[2]}/3`, options);
// Reconnect if SELECT fails. Otherwise ioredis would continue in database 0.
db.on('error', (error) => error.command?.name === 'select' && db.disconnect(true));

async function withLock(name, work) {
  const holder = randomUUID();
  const keys = [`lock:${name}`, `token:${name}`];
  let token;
  while (!(token = await db.eval(ACQUIRE, 2, ...keys, holder, LOCK_MS))) {
    await sleep(100);
  }
  try {
    return await work(token);
  } finally {
    // Release the lock only if it is still ours.
    await db.call('DELEX', keys[0], 'IFEQ', holder);
  }
}

withLock('report', async (token) => {
  console.log(`token ${token}: got the lock`);
  const text = (await consumers.text(process.stdin)).trim(); // Stands for the work.
  const saved = await db.eval(SAVE, 1, 'report', token, text);
  console.log(`token ${token}: ${saved ? 'saved' : 'refused'}`);
})
  .catch((error) => {
    console.error(`failed: ${error.message}`);
    process.exitCode = 1;
  })
  .finally(() => db.disconnect());
