// A rate limiter: each user may make 5 requests in 10 minutes.
//
//     node limiter.js HOST:PORT USER NUMBER_OF_REQUESTS

const Redis = require('ioredis');

const LIMIT = 5;
const WINDOW_SECONDS = 600;

const [node, user, requests] = process.argv.slice(2);
const options = { commandTimeout: 10_000, maxRetriesPerRequest: 0 };
const db = new Redis(`redis://${node}/2`, options);
// Reconnect if SELECT fails. Otherwise ioredis would continue in database 0.
db.on('error', (error) => error.command?.name === 'select' && db.disconnect(true));

async function isAllowed(user) {
  const key = `limit:${user}`;
  // One transaction (MULTI ... EXEC), so a counter never exists without an
  // expiry. With NX, only the first request of a window sets the expiry.
  const transaction = db.multi().incr(key).expire(key, WINDOW_SECONDS, 'NX');
  const [[error, count]] = await transaction.exec();
  if (error) throw error;
  return count <= LIMIT;
}

async function main() {
  for (let i = 0; i < Number(requests); i++) {
    console.log((await isAllowed(user)) ? 'allowed' : 'refused');
  }
}

main().finally(() => db.disconnect());
