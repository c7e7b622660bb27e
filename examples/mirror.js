// Mirrors the string keys of a prefix in a Map.
//
//     node mirror.js PREFIX URL...

const { once } = require('node:events');
const { setTimeout: sleep } = require('node:timers/promises');
const Redis = require('ioredis');

const HEARTBEAT_MS = 500;
const MAX_AGE_MS = 3000; // Without a heartbeat for this long, the mirror is out of date.
const ALL_CONNECTED = /^cluster_state:(healthy|degraded|alone)\b/m;

function connect(url) {
  // No automatic reconnection: it would silently lose the tracking.
  const options = { protocol: 2, retryStrategy: null, commandTimeout: MAX_AGE_MS };
  return new Redis(url, options).on('error', () => {}); // The commands report the failure.
}

async function fetchInto(reads, keys, values) {
  const fetched = keys.length > 0 ? await reads.mget(keys) : [];
  keys.forEach((key, i) => {
    if (fetched[i] === null) values.delete(key);
    else values.set(key, fetched[i]);
  });
}

class Mirror {
  values = new Map();
  #confirmed = -Infinity;

  constructor(prefix, urls) {
    this.prefix = prefix;
    this.#run(urls);
  }

  get(key) {
    return this.values.get(key);
  }

  isCurrent() {
    return performance.now() - this.#confirmed < MAX_AGE_MS;
  }

  async #run(urls) {
    for (let i = 0; ; i++) {
      const url = urls[i % urls.length];
      const [events, reads] = [connect(url), connect(url)]; // Both go to the same node.
      await this.#follow(events, reads).catch((error) => {
        this.#confirmed = -Infinity;
        console.error(`mirror: ${error.message}`);
      });
      events.disconnect();
      reads.disconnect();
      await sleep(HEARTBEAT_MS);
    }
  }

  async #follow(events, reads) {
    // The listener only collects keys. The loop below reads them, one batch at a time,
    // so an older value never overwrites a newer one.
    const changed = new Set();
    let mustReload = true;
    events.on('messageBuffer', (_channel, keys) => {
      if (keys === null) mustReload = true; // Any key may have changed, for example by FLUSHDB.
      else keys.forEach((key) => changed.add(key.toString()));
    });
    const apply = async () => {
      const keys = [...changed];
      changed.clear();
      if (!mustReload) return fetchInto(reads, keys, this.values);
      mustReload = false;
      return this.#reload(reads);
    };

    await reads.select(reads.options.db); // ioredis ignores a failure of its own SELECT.
    // Start the tracking before the scan, so that no write falls between them.
    const eventsId = await events.client('ID');
    await events.subscribe('__redis__:invalidate');
    await reads.client('TRACKING', 'ON', 'REDIRECT', eventsId, 'BCAST', 'PREFIX', this.prefix);
    for (;;) {
      const started = performance.now();
      const connected = ALL_CONNECTED.test(await reads.info('tombolo'));
      // The reply to PING follows the invalidations of all earlier writes.
      await events.ping();
      await apply();
      this.#confirmed = connected ? started : -Infinity;
      const signal = AbortSignal.timeout(HEARTBEAT_MS);
      while (!signal.aborted) {
        if (mustReload || changed.size > 0) await apply();
        else await once(events, 'messageBuffer', { signal }).catch(() => {});
      }
    }
  }

  async #reload(reads) {
    this.#confirmed = -Infinity;
    const match = `${this.prefix.replace(/[\\*?[]/g, '\\$&')}*`;
    const values = new Map();
    for await (const keys of reads.scanStream({ match, count: 1000 })) {
      await fetchInto(reads, keys, values);
    }
    this.values = values;
  }
}

function showChanges(mirror) {
  let shown;
  setInterval(() => {
    const state = mirror.isCurrent() ? 'current:' : 'out of date:';
    const pairs = [...mirror.values].map(([key, value]) => `${key}=${value}`).sort();
    const line = [state, ...pairs].join(' ');
    if (line !== shown) console.log(line);
    shown = line;
  }, 100);
}

module.exports = { Mirror, showChanges };
if (require.main === module) showChanges(new Mirror(process.argv[2], process.argv.slice(3)));
