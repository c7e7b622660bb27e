// A shopping cart that merges after a network partition, with ioredis.
//
//     node cart.js HOST:PORT setup
//     node cart.js HOST:PORT put USER ITEM COUNT
//     node cart.js HOST:PORT show USER

const fs = require('node:fs');
const Redis = require('ioredis');

async function main(node, command, user, item, count) {
  const options = { commandTimeout: 10_000, maxRetriesPerRequest: 0 };
  const redis = new Redis(`redis://${node}/${command === 'setup' ? 0 : 10}`, options);
  // Reconnect if SELECT fails. Otherwise ioredis would continue in database 0.
  redis.on('error', (error) => error.command?.name === 'select' && redis.disconnect(true));
  if (command === 'setup') {
    await redis.function('LOAD', 'REPLACE', fs.readFileSync(`${__dirname}/cart.lua`));
    await redis.call('TOMBOLO', 'CREATE', 'carts', 'POLICY', 'lua(merge_carts)', 'INDEX', 10);
  } else if (command === 'put') {
    await redis.fcall('put_item', 1, user, item, Number(count));
  } else {
    const cart = JSON.parse((await redis.get(user)) ?? '{}');
    for (const [name, [number]] of Object.entries(cart).sort()) {
      if (number > 0) console.log(`${number} ${name}`);
    }
  }
  await redis.quit();
}

main(...process.argv.slice(2));
