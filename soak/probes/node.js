// Programs of Node.js. See common.py for what they print, and where they wait.

"use strict";

const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const port = Number(process.argv[2]);
const host = process.env.SERVER;
const url = `redis://${host}:${port}`;
const attempts = 20;
const items = 100_000;
const programs = {};
let paused = false;

/** Prints a result. After a node was killed, failed calls are repeated until one fails for good. */
async function show(label, call) {
  let result;
  let attempt = 0;
  for (; ; attempt += 1) {
    try {
      result = await call();
      break;
    } catch (error) {
      result = `${error.name}: ${error.message}`;
      if (!paused || attempt + 1 === attempts) {
        paused = false;
        attempt = 0;
        break;
      }
      await sleep(100);
    }
  }
  if (attempt > 0) console.log(`REPEATED ${attempt}`);
  console.log(`${label}: ${JSON.stringify(result)}`);
}

/** Waits until a node was killed. */
async function pause() {
  console.log("PAUSE");
  await once(process.stdin, "data");
  paused = true;
}

function ioredis(options) {
  // The package "ioredis" is version 5, because unstorage has a peer dependency on that version.
  // BullMQ and Bull load the same package. All other programs get version 6 under this alias.
  const Redis = require("ioredis-6");
  const client = new Redis({ host, port, ...options });
  client.on("error", () => {});
  return client;
}

async function nodeRedis(options) {
  const client = require("redis").createClient({ url, ...options });
  client.on("error", () => {});
  return client.connect();
}

function keyv() {
  const { Keyv } = require("keyv");
  const KeyvRedis = require("@keyv/redis").default;
  // Throw on errors, or a broken connection would look like a cache miss, and so like a lost write.
  const store = new KeyvRedis(url, { throwOnErrors: true });
  const cache = new Keyv(store);
  // Keyv throws only while it has no listener for errors. It must then not receive the store's
  // connection errors, because those would be thrown outside any call, and end the process.
  store.removeAllListeners("error");
  store.on("error", () => {});
  return cache;
}

/** Serves on a free port, and visits the page with one browser. */
async function visit(app, before, after) {
  const server = app.listening ? app : app.listen(0);
  if (!server.listening) await once(server, "listening");
  let cookie = "";
  const browse = async () => {
    const page = await fetch(`http://127.0.0.1:${server.address().port}/`, { headers: { cookie } });
    cookie = page.headers.get("set-cookie")?.split(";")[0] ?? cookie;
    if (page.status >= 500) throw new Error(`status ${page.status}`);
    return `${page.status} ${await page.text()}`;
  };
  for (let count = 0; count < before; count += 1) await show("visit", browse);
  await pause();
  for (let count = 0; count < after; count += 1) await show("visit", browse);
}

programs.ioredis = async () => {
  const client = ioredis();
  client.defineCommand("double", { numberOfKeys: 1, lua: "return redis.call('GET', KEYS[1]) * 2" });
  await show("multi", () => client.multi().set("a", 1).incr("a").exec());
  await show("script", () => client.double("a"));
  await pause();
  await show("pipeline", () => client.pipeline().get("a").ttl("a").exec());
  await show("script", () => client.double("a"));
};

/** The addresses of all nodes. For a program "with Sentinel", those of the Sentinels. */
function addresses() {
  return process.env.NODES.split(",").map((node) => {
    const [host, port] = node.split(":");
    return { host, port: Number(port) };
  });
}

async function count(client) {
  await show("incr", () => client.incr("a"));
  await pause();
  await show("incr", () => client.incr("a"));
  await show("multi", () => client.multi().incr("a").get("a").exec());
}

programs["ioredis with Sentinel"] = () =>
  count(ioredis({ sentinels: addresses(), name: "programs", failoverDetector: true }));

programs["node-redis with Sentinel"] = async () => {
  const options = { sentinelRootNodes: addresses(), name: "programs" };
  const client = require("redis").createSentinel(options);
  client.on("error", () => {});
  await count(await client.connect());
};

// The recipe of docs/how-to/failover.md.
programs["ioredis (list of nodes)"] = async () => {
  const nodes = addresses();
  const client = ioredis(nodes[0]);
  let next = 0;
  client.on("reconnecting", () => Object.assign(client.options, nodes[++next % nodes.length]));
  await count(client);
};

programs["node-redis"] = async () => {
  const client = await nodeRedis();
  await show("multi", () => client.multi().set("a", "1").incr("a").exec());
  await pause();
  await show("multi", () => client.multi().get("a").incr("a").exec());
  await show("eval", () => client.eval("return redis.call('GET', KEYS[1])", { keys: ["a"] }));
};

programs["node-redis with its cache"] = async () => {
  const reader = await nodeRedis({ RESP: 3, clientSideCache: { maxEntries: 100 } });
  const writer = await nodeRedis();
  /** Returns the value once the reader has it, and true if its next read comes from the cache. */
  const follows = async (value) => {
    await writer.set("price", value);
    while ((await reader.get("price")) !== value) await sleep(10);
    await reader.get("price");
    const hits = reader.clientSideCache.stats().hitCount;
    return [await reader.get("price"), reader.clientSideCache.stats().hitCount > hits];
  };
  for (const value of ["1", "2"]) await show("follows", () => follows(value));
  await pause();
  for (const value of ["3", "4"]) await show("follows", () => follows(value));
  await show("stale reads", async () => {
    let stale = 0;
    for (let value = 0; value < 500; value += 1) {
      await reader.set("own", value);
      stale += (await reader.get("own")) !== String(value);
    }
    return stale;
  });
};

programs["connect-redis"] = async () => {
  // The package exports only to `import`, which ignores NODE_PATH. So load its file directly.
  const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
  const session = require("express-session");
  const app = require("express")();
  const store = new RedisStore({ client: await nodeRedis() });
  app.use(session({ store, secret: "x", resave: false, saveUninitialized: false }));
  app.get("/", (request, response) => {
    request.session.visits = (request.session.visits ?? 0) + 1;
    response.send(String(request.session.visits));
  });
  await visit(app, 2, 2);
};

programs["rate-limit-redis"] = async () => {
  const { rateLimit } = require("express-rate-limit");
  const { RedisStore } = require("rate-limit-redis");
  const client = await nodeRedis();
  const store = new RedisStore({ sendCommand: (...words) => client.sendCommand(words) });
  const app = require("express")();
  app.use(rateLimit({ limit: 3, windowMs: 3_600_000, store, validate: false }));
  app.get("/", (_, response) => response.send("ok"));
  await visit(app, 2, 2);
};

programs["@fastify/rate-limit"] = async () => {
  const app = require("fastify")();
  // A refusal names the time that remains. "1 hour" would become "60 minutes" during the failover.
  const limits = { max: 3, timeWindow: "2 hours", redis: ioredis() };
  await app.register(require("@fastify/rate-limit"), limits);
  app.get("/", async () => "ok");
  await app.listen({ port: 0 });
  await visit(app.server, 2, 2);
};

programs["rate-limiter-flexible"] = async () => {
  const { RateLimiterRedis } = require("rate-limiter-flexible");
  const limiter = new RateLimiterRedis({ storeClient: ioredis(), points: 3, duration: 3600 });
  const consume = () =>
    limiter.consume("user").then(
      (left) => left.remainingPoints,
      (refusal) => {
        if (refusal instanceof Error) throw refusal;
        return "refused";
      },
    );
  for (let count = 0; count < 2; count += 1) await show("consume", consume);
  await pause();
  for (let count = 0; count < 2; count += 1) await show("consume", consume);
  await show("delete", () => limiter.delete("user"));
};

programs.keyv = async () => {
  const cache = keyv();
  await show("set", () => cache.set("a", { b: 1 }, 100_000));
  await show("setMany", () => cache.setMany([{ key: "c", value: 1 }, { key: "d", value: 2 }]));
  await pause();
  await show("get", () => cache.get("a"));
  await show("getMany", () => cache.getMany(["c", "d", "e"]));
  await show("delete", () => cache.delete(["c", "d"]));
  await show("clear", () => cache.clear());
};

programs["cache-manager"] = async () => {
  const { createCache } = require("cache-manager");
  const store = keyv();
  const cache = createCache({ stores: [store] });
  let made = 0;
  const page = () => cache.wrap("page", async () => (made += 1), 100_000);
  await show("wrap", page);
  await show("mset", () => cache.mset([{ key: "a", value: 1 }, { key: "b", value: 2 }]));
  await pause();
  // `wrap` would take a broken connection for a miss.
  await show("get", () => store.get("a"));
  await show("wrap", page);
  await show("mget", () => cache.mget(["a", "b", "c"]));
  await show("mdel", () => cache.mdel(["a", "b"]));
};

programs.unstorage = async () => {
  const { createStorage } = require("unstorage");
  const driver = require("unstorage/drivers/redis");
  const storage = createStorage({ driver: driver({ url, base: "site" }) });
  await show("set", () => storage.setItem("a:b", { c: 1 }));
  await pause();
  await show("get", () => storage.getItem("a:b"));
  await show("keys", () => storage.getKeys("a"));
  await show("clear", () => storage.clear());
};

// Calls the cache handler the way Next.js does for the data of `fetch`.
programs["Next.js cache handler"] = async () => {
  const { CacheHandler } = require("@fortedigital/nextjs-cache-handler");
  const redisStrings = require("@fortedigital/nextjs-cache-handler/redis-strings").default;
  const client = await nodeRedis();
  CacheHandler.onCreation(() => ({ handlers: [redisStrings({ client })] }));
  const cache = new CacheHandler({ serverDistDir: __dirname, dev: false });
  const put = (key, tags) =>
    cache.set(key, { kind: "FETCH", data: { body: key }, revalidate: 100 }, { tags });
  const get = (...keys) => Promise.all(keys.map(async (key) => (await cache.get(key))?.value.data));
  await put("ada", ["people"]);
  await put("rome", ["places"]);
  await show("get", () => get("ada", "rome"));
  await pause();
  // Until its client is ready again, the handler reports a miss without asking the server.
  await show("ping", () => client.ping());
  if (!client.isReady) await once(client, "ready");
  await show("get", () => get("ada", "rome"));
  await show("revalidateTag", () => cache.revalidateTag("people"));
  await show("get", () => get("ada", "rome"));
};

programs.redlock = async () => {
  const Redlock = require("redlock");
  const locks = new Redlock([ioredis()], { retryCount: 0 });
  const lock = await locks.lock("job", 60_000).catch((error) => show("lock", () => error.message));
  await pause();
  await show("taken", () => locks.lock("job", 1000).then(() => "no", () => "yes"));
  await show("extend", () => lock.extend(60_000).then(() => "ok"));
  await show("unlock", () => lock.unlock().then(() => "ok"));
  await show("free", () => locks.lock("job", 1000).then(() => "ok"));
};

programs["redis-semaphore"] = async () => {
  const { Mutex, Semaphore } = require("redis-semaphore");
  const client = ioredis();
  const options = { acquireTimeout: 200, lockTimeout: 60_000, refreshInterval: 0 };
  const mutex = new Mutex(client, "job", options);
  const semaphore = new Semaphore(client, "pool", 2, options);
  await show("mutex", () => mutex.acquire());
  await show("semaphore", () => semaphore.acquire());
  await pause();
  await show("taken", () => new Mutex(client, "job", options).tryAcquire());
  await show("release", () => mutex.release());
  await show("free", () => new Mutex(client, "job", options).tryAcquire());
  await show("second", () => new Semaphore(client, "pool", 2, options).tryAcquire());
  await show("third", () => new Semaphore(client, "pool", 2, options).tryAcquire());
};

programs["socket.io"] = async () => {
  const { Server } = require("socket.io");
  const { createAdapter } = require("@socket.io/redis-adapter");
  const servers = [0, 1].map(() => {
    const server = new Server({ adapter: createAdapter(ioredis(), ioredis()) });
    server.on("connection", (socket) => socket.join("room"));
    return server.listen(0);
  });
  const address = servers[1].httpServer.address();
  const client = require("socket.io-client")(`http://127.0.0.1:${address.port}`);
  await once(client, "connect");
  await sleep(500);
  const talk = async (text) => {
    const heard = new Promise((resolve) => client.once("news", resolve));
    servers[0].to("room").emit("news", text);
    return Promise.race([heard, sleep(5000, "nothing came")]);
  };
  await show("emit", () => talk("one"));
  await pause();
  // A message that is published before the subscriber is back is lost, as with Redis.
  await sleep(3000);
  await show("emit", () => talk("two"));
};

programs["socket.io (streams)"] = async () => {
  const { Server } = require("socket.io");
  const { createAdapter } = require("@socket.io/redis-streams-adapter");
  const servers = [0, 1].map(() => {
    const server = new Server({ adapter: createAdapter(ioredis()), connectionStateRecovery: {} });
    server.on("connection", (socket) => socket.join("room"));
    return server.listen(0);
  });
  const address = servers[1].httpServer.address();
  const client = require("socket.io-client")(`http://127.0.0.1:${address.port}`);
  const heard = [];
  client.on("news", (text) => heard.push(text));
  await once(client, "connect");
  // The adapter reads from the end of the stream, so it must have begun before the first message.
  await sleep(1000);
  const talk = async (...texts) => {
    texts.forEach((text) => servers[0].to("room").emit("news", text));
    while (!heard.includes(texts.at(-1))) await sleep(20);
    return heard;
  };
  await show("emit", () => talk("one", "two"));
  await pause();
  // Only the first message can be on its way to the dead leader, which cannot have stored it.
  const { adapter } = servers[0].sockets;
  const refusal = await new Promise((resolve) => {
    adapter.doPublish = (message) => {
      delete adapter.doPublish;
      const published = adapter.doPublish(message);
      published.then(() => resolve(""), (error) => resolve(error.message));
      return published;
    };
    servers[0].to("room").emit("news", "three");
  });
  const isUnanswered = /^UNCERTAIN .*no reply from/.test(refusal);
  await show("emit", () => (isUnanswered ? talk("three", "four") : talk("four")));
  // The browser gets the message that it has missed from the stream.
  client.io.engine.close();
  await show("emit", () => talk("five"));
  await show("recovered", () => client.recovered);
};

programs["resumable-stream"] = async () => {
  const { createResumableStreamContext } = require("resumable-stream");
  const { text } = require("node:stream/consumers");
  const clients = await Promise.all(Array.from({ length: 4 }, () => nodeRedis()));
  const server = (subscriber, publisher) =>
    createResumableStreamContext({ waitUntil: null, subscriber, publisher });
  const producer = server(clients[0], clients[1]);
  const consumer = server(clients[2], clients[3]);
  // One server begins a stream, and another one resumes it. That must take at most a second.
  const resume = async () => {
    const id = crypto.randomUUID();
    let source;
    const makeStream = () => new ReadableStream({ start: (controller) => (source = controller) });
    const first = await producer.resumableStream(id, makeStream);
    source.enqueue("before,");
    await first.getReader().read();
    const resumed = await consumer.resumeExistingStream(id);
    source.enqueue("after");
    source.close();
    return text(resumed);
  };
  const resumeMany = async () => {
    await Promise.all(clients.map((client) => client.ping()));
    const texts = await Promise.all(Array.from({ length: 30 }, resume));
    return texts.filter((it) => it === "before,after").length;
  };
  await show("resumed", resumeMany);
  await pause();
  await show("resumed", resumeMany);
};

programs.BullMQ = async () => {
  const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
  const connection = { host, port };
  const queue = new Queue("jobs", { connection });
  const flows = new FlowProducer({ connection });
  const events = new QueueEvents("jobs", { connection, lastEventId: "0" });
  const double = async (job) => {
    if (job.attemptsMade + 1 < job.opts.attempts) throw new Error("once more");
    const children = Object.values(await job.getChildrenValues());
    return children.reduce((sum, child) => sum + child, job.data * 2);
  };
  // The last option shortens the worker's wait after an error, which is 15 s.
  const worker = new Worker("jobs", double, { connection, concurrency: 4, runRetryDelay: 500 });
  [queue, flows, events, worker].forEach((part) => part.on("error", () => {}));
  const completed = [];
  events.on("completed", (event) => completed.push(event.returnvalue));
  const work = async (data, options) =>
    (await queue.add("double", data, options)).waitUntilFinished(events);
  await show("job", () => work(1));
  await show("delayed", () => work(2, { delay: 100 }));
  const waiting = await queue.add("double", 3, { delay: 3_600_000 });
  await pause();
  await show("job", () => work(4, { priority: 1 }));
  await show("retried", () => work(5, { attempts: 3 }));
  await show("promoted", () => waiting.promote().then(() => waiting.waitUntilFinished(events)));
  const node = (data, ...children) => ({ name: "double", queueName: "jobs", data, children });
  await show("flow", async () =>
    (await flows.add(node(6, node(7, node(8))))).job.waitUntilFinished(events));
  while (completed.length < 8) await sleep(20);
  await show("events", () => completed);
  await show("counts", () => queue.getJobCounts());
};

programs["Bull at volume"] = async () => {
  const Bull = require("bull");
  // The check for stalled jobs would leave a key in slow runs only.
  const queue = new Bull("mail", url, { settings: { stalledInterval: 0 } });
  const jobs = Array.from({ length: items }, (_, number) => ({ data: { number } }));
  await show("counts", () => queue.getJobCounts());
  await show("addBulk()", async () => (await queue.addBulk(jobs)).length);
  await show("clean(wait)", async () => (await queue.clean(0, "wait")).length);
  // Finished jobs are written directly, because processing each would take minutes.
  const finish = async (first) => {
    const finishedOn = Date.now() - 1000;
    const pipeline = queue.client.pipeline();
    for (let id = first; id < first + items; id += 1) {
      pipeline.hset(queue.toKey(id), { data: "{}", opts: "{}", finishedOn });
      pipeline.zadd(queue.toKey("completed"), finishedOn, id);
    }
    await pipeline.exec();
    await show("counts", () => queue.getJobCounts());
  };
  await finish(10 * items);
  await show("clean(completed)", async () => (await queue.clean(0, "completed")).length);
  await finish(20 * items);
  queue.process(async () => "sent");
  const job = await queue.add({}, { removeOnComplete: 10 });
  await show("add(removeOnComplete)", () => job.finished());
  await show("counts", () => queue.getJobCounts());
};

/** The version of the package that a program is named after. */
function version(name) {
  const packages = {
    "ioredis": "ioredis-6",
    "ioredis (list of nodes)": "ioredis-6",
    "ioredis with Sentinel": "ioredis-6",
    "node-redis": "redis",
    "node-redis with Sentinel": "redis",
    "node-redis with its cache": "redis",
    "Next.js cache handler": "@fortedigital/nextjs-cache-handler",
    "socket.io (streams)": "@socket.io/redis-streams-adapter",
    "BullMQ": "bullmq",
    "Bull at volume": "bull",
  };
  const manifest = `${process.env.NODE_PATH}/${packages[name] ?? name}/package.json`;
  return JSON.parse(readFileSync(manifest, "utf8")).version;
}

const name = process.argv[3];
if (name) {
  programs[name]().then(
    () => process.exit(0),
    (error) => {
      console.log(`${error.name}: ${error.message}`);
      process.exit(0);
    },
  );
} else {
  Object.keys(programs).forEach((it) => console.log(`${it}\t${version(it)}`));
}
