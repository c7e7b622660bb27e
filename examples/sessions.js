// A session store with a sliding expiry.
//
//     node sessions.js HOST:PORT login USER
//     node sessions.js HOST:PORT whoami TOKEN
//     node sessions.js HOST:PORT logout TOKEN

const { randomBytes } = require('node:crypto');
const Redis = require('ioredis');

const IDLE_SECONDS = 1800; // A session ends after this time without a request.

const [node, command, argument] = process.argv.slice(2);
const options = { commandTimeout: 10_000, maxRetriesPerRequest: 0 };
const db = new Redis(`redis://${node}/1`, options);
// Reconnect if SELECT fails. Otherwise ioredis would continue in database 0.
db.on('error', (error) => error.command?.name === 'select' && db.disconnect(true));

async function logIn(user) {
  const token = randomBytes(16).toString('hex');
  await db.set(`session:${token}`, JSON.stringify({ user }), 'EX', IDLE_SECONDS);
  return token;
}

async function load(token) {
  // GETEX reads the session and restarts its expiry in one command.
  const session = await db.getex(`session:${token}`, 'EX', IDLE_SECONDS);
  return session ? JSON.parse(session) : null;
}

async function logOut(token) {
  await db.del(`session:${token}`);
}

async function main() {
  if (command === 'login') {
    console.log(await logIn(argument));
  } else if (command === 'whoami') {
    const session = await load(argument);
    console.log(session ? session.user : 'not logged in');
  } else if (command === 'logout') {
    await logOut(argument);
    console.log('logged out');
  } else {
    throw new Error(`unknown command: ${command}`);
  }
}

main().finally(() => db.disconnect());
