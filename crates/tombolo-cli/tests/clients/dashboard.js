// Uses the dashboard of three nodes as an operator would: with the mouse and the keyboard.
//
// Usage: NODE_PATH=... node dashboard.js PORT PORT PORT
// Each PORT is that of Redis; HTTP has the next one.

"use strict";

const assert = require("node:assert");
const path = require("node:path");
const { chromium } = require("playwright-core");
const Redis = require("ioredis");

const ports = process.argv.slice(2).map(Number);
const home = `http://127.0.0.1:${ports[0] + 1}/`;
const screenshots = process.env.TOMBOLO_SCREENSHOTS;

// A key and a value that would run code in a page that does not escape them.
const hostile = "<img src=x onerror=window.hacked=1>";

async function until(what, holds) {
  const deadline = Date.now() + 20_000;
  while (!(await holds())) {
    assert.ok(Date.now() < deadline, `not in 20 s: ${what}`);
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}

async function open(browser, problems, options = {}) {
  const page = await browser.newPage({ viewport: { width: 1200, height: 760 }, ...options });
  page.setDefaultTimeout(20_000);
  // Violations of the page's own security policy are errors in the console.
  page.on("console", (message) => message.type() === "error" && problems.push(message.text()));
  page.on("pageerror", (error) => problems.push(error.message));
  page.on("request", (request) => {
    const { protocol, host } = new URL(request.url());
    if (protocol !== "data:" && host !== new URL(home).host) problems.push(request.url());
  });
  await page.goto(home);
  return page;
}

async function shoot(page, name) {
  const clip = { x: 0, y: 0, width: 1200, height: 446 };
  if (screenshots) await page.screenshot({ path: path.join(screenshots, `${name}.png`), clip });
}

const verdict = (page, word) => page.locator(".verdict strong", { hasText: word }).waitFor();
const visit = (page, name) =>
  page.getByRole("navigation").getByRole("link", { name }).click();

const services = (page) => page.getByRole("list", { name: /^What works on/ });
const service = (page, text) => services(page).getByRole("listitem").filter({ hasText: text });
const rowOf = (page, table, name) =>
  page.getByRole("table", { name: table, exact: true }).getByRole("row", { name });

async function request(port, path) {
  const response = await fetch(`http://127.0.0.1:${port + 1}/api/v1/${path}`, { method: "POST" });
  assert.ok(response.ok, await response.text());
}

// Opens the dashboard of another node than n1.
async function openOther(page, port) {
  const other = await page.context().browser().newPage({ viewport: page.viewportSize() });
  other.setDefaultTimeout(20_000);
  await other.goto(`http://127.0.0.1:${port + 1}/`);
  return other;
}

async function seeHealthy(page) {
  await verdict(page, "healthy");
  await visit(page, "Cluster");
  await page.getByRole("img", { name: "Up: n1, n2, n3." }).waitFor();
  await rowOf(page, "Nodes", /^n2 \S+ up .* 2 of 2 up to date up to date/).waitFor();
  await page.getByText("tolerates 1 more voter failure").waitFor();
  await services(page).waitFor({ state: "detached" });
}

// n1 is alone. What its page says about each table must be what a Redis client finds.
async function seeMinority(page, redis) {
  await service(page, /reads and writes refused Strict table: locks \(DB 3\)\./).waitFor();
  await redis.select(3);
  await assert.rejects(redis.get("lock"), /TRYAGAIN/);
  const accepted = service(page, "reads and writes accepted");
  await accepted.getByText("default (DB 0), carts (DB 1)").waitFor();
  await accepted.getByText("Writes are not replicated to or from n2, n3").waitFor();
  await redis.select(1);
  assert.equal(await redis.set("cart:17", '{"items": ["tent", "lamp"]}'), "OK");
  await service(page, "not eligible as master").waitFor();
  assert.equal((await fetch(`${home}ready?majority`)).status, 503);
  await visit(page, "Tables");
  await rowOf(page, "Tables", /^locks 3 strict refused interrupted/).waitFor();
  // Nobody has written to this table during the partition, but n1 cannot know that.
  await rowOf(page, "Tables", /^default 0 ordered accepted interrupted/).waitFor();
  await visit(page, "Cluster");
  await page.getByRole("img", { name: "Down, may still be running: n2, n3." }).waitFor();
  await rowOf(page, "Nodes", /^n1 .* 0 of 2 not n2, n3/).waitFor();
  await rowOf(page, "Nodes", /^n2 \S+ down /).waitFor();
  await rowOf(page, "Voters and learners", /^n2 voter down/).waitFor();
  await page.getByText("this node does not reach a majority of the voters").waitFor();
  assert.doesNotMatch(await page.locator("body").innerText(), /not serving|silent|away|hears/i);
}

async function seeMajority(page, redis) {
  await service(page, /reads and writes accepted Strict table: locks \(DB 3\)\./).waitFor();
  await redis.select(3);
  await until("n2 serves the strict table", () => redis.set("lock", "n2").catch(() => false));
  await page.getByText("unavailable if one more voter fails").waitFor();
  await rowOf(page, "Nodes", /^n3 .* 1 of 2 not n1/).waitFor();
  await service(page, /refused|master/).waitFor({ state: "detached" });
  await redis.select(1);
  await redis.set("cart:17", '{"items": ["tent", "map"]}');
}

async function splitAndHeal(page, redis) {
  await seeHealthy(page);
  await visit(page, "Fault injection");
  await page.getByRole("button", { name: "Cut all links" }).click();
  await verdict(page, "split");
  await seeMinority(page, redis[0]);
  const other = await openOther(page, ports[1]);
  await seeMajority(other, redis[1]);
  await other.close();
  await visit(page, "Fault injection");
  await page.getByRole("button", { name: "Heal", exact: true }).click();
  await seeHealthy(page);
  await redis[2].select(1);
}

// n3 runs with --require-majority, so its page must not claim that any table accepts writes.
async function seeRefusedClients(page) {
  const other = await openOther(page, ports[2]);
  for (const peer of ["n1", "n2"]) await request(ports[2], `fault-injection/cut?peer=${peer}`);
  await service(other, /Redis clients refused .*default \(DB 0\)/).waitFor();
  assert.equal(await service(other, "accepted").count(), 0);
  const client = new Redis({ port: ports[2], retryStrategy: null });
  client.on("error", () => {});
  await assert.rejects(client.ping());
  await request(ports[2], "fault-injection/heal");
  await seeHealthy(other);
  await other.close();
}

// n2 runs with --ack=2, so no write of its clients is acknowledged while n2 is alone.
async function seeMissingAcks(page, redis) {
  const other = await openOther(page, ports[1]);
  await verdict(other, "healthy");
  for (const peer of ["n1", "n3"]) await request(ports[1], `fault-injection/cut?peer=${peer}`);
  await service(other, /writes not acknowledged .*default \(DB 0\).* NOACK.* only 1 /).waitFor();
  // The strict table follows later, once Raft has noticed that the majority is lost.
  await service(other, "writes accepted").waitFor({ state: "detached" });
  await redis.select(0);
  const write = () => redis.set("unacknowledged", "1").catch((error) => error.message);
  await until("a write gets NOACK", async () => (await write()).startsWith("NOACK"));
  await request(ports[1], "fault-injection/heal");
  await verdict(other, "healthy");
  await services(other).waitFor({ state: "detached" });
  assert.equal(await write(), "OK");
  await other.close();
}

// A table refuses writes before its size reaches its max_memory.
async function seeFullTable(page, redis) {
  await redis.call("TOMBOLO", "CREATE", "small", "MAX_MEMORY", "3500", "INDEX", "5");
  await redis.select(5);
  const value = "x".repeat(1000);
  for (const key of ["a", "b", "c"]) await redis.set(key, value);
  await assert.rejects(redis.set("d", value), /OOM/);
  await service(page, /deletes accepted \w+ table: small \(DB 5\)\. .*max_memory.* OOM/).waitFor();
  await service(page, /writes accepted .*default \(DB 0\)/).waitFor();
  await verdict(page, "needs attention");
  await redis.del("a");
  await seeHealthy(page);
  assert.equal(await redis.set("d", "short"), "OK");
}

async function resolve(page, problems, redis) {
  await visit(page, "Conflicts");
  const side = page.locator(".side", { hasText: '"map"' });
  await side.waitFor();
  await shoot(page, "conflict");
  await lookWithoutWriting(page.context().browser(), problems, redis[0]);
  await side.getByRole("button").click();
  await page.getByText("There are no unresolved conflicts.").waitFor();
  const hold = async (word) => {
    const values = await Promise.all(redis.map((one) => one.get("cart:17")));
    return values.every((value) => value?.includes(word));
  };
  await until("all nodes hold the chosen value", () => hold("map"));
  // A decision can be changed.
  page.once("dialog", (question) => question.accept());
  const other = page.locator(".side", { hasText: '"lamp"' });
  await other.getByRole("button", { name: "Use this value instead" }).click();
  await until("all nodes hold the other value", () => hold("lamp"));
}

async function search(page) {
  await visit(page, "Data");
  await page.getByLabel("Table").fill("default");
  await page.getByLabel("Key", { exact: true }).fill("onerror");
  // The keyboard alone is enough.
  await page.keyboard.press("Enter");
  const row = page.getByRole("row", { name: hostile });
  await row.waitFor();
  assert.match(await row.innerText(), /in 1[56] min/);
  await row.getByRole("button").press("Enter");
  await page.getByRole("dialog").getByText(`value ${hostile}`).waitFor();
  await page.keyboard.press("Escape");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.equal(await page.evaluate(() => window.hacked), undefined);
}

async function browseTypes(page, redis) {
  await redis.call("SELECT", "0");
  await redis.hset("shape:hash", "city", "Oslo");
  await redis.rpush("shape:list", "first", "second");
  await redis.sadd("shape:set", "member");
  await redis.zadd("shape:zset", 1.5, "ranked");
  await redis.xadd("shape:stream", "7-1", "event", "opened");
  await redis.set("shape:string", "text");
  await visit(page, "Data");
  await page.getByLabel("Table").fill("default");
  await page.getByLabel("Key", { exact: true }).fill("shape:*");
  await page.getByRole("button", { name: "Search" }).click();
  for (const [type, content] of [
    ["hash", "Oslo"],
    ["list", "second"],
    ["set", "member"],
    ["zset", "ranked"],
    ["stream", "opened"],
    ["string", "text"],
  ]) {
    const row = page.getByRole("row", { name: new RegExp(`shape:${type} ${type} .*${content}`) });
    await row.getByRole("button").click();
    await page.getByRole("dialog").locator("code, pre").getByText(content).waitFor();
    await page.keyboard.press("Escape");
  }
}

async function pageEditAndDelete(page, redis) {
  await redis.zadd("work:board", ...Array.from({ length: 5000 }, (_, n) => [n, `p${n}`]).flat());
  await redis.set("work:note", "old", "EX", 1000);
  for (let n = 1; n <= 51; n++) await redis.xadd("work:log", `${n}-0`, "step", n);
  const board = await (await fetch(`${home}api/v1/records?table=default&match=work:b*`)).json();
  assert.ok(board.records[0].bytes > 5000 * "p999".length, "the size is that of all members");
  await page.getByLabel("Key", { exact: true }).fill("work:*");
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByRole("cell", { name: "5,000 elements" }).waitFor();
  const keys = await page.getByRole("table").getByRole("button").allInnerTexts();
  assert.deepEqual(keys, ["work:board", "work:log", "work:note"]);
  const dialog = page.getByRole("dialog");
  const press = (name) => dialog.getByRole("button", { name }).click();
  for (const [key, row] of [
    ["work:board", "p50 50"],
    ["work:log", "51-0 step: 51"],
  ]) {
    await page.getByRole("button", { name: key }).click();
    await press("Next");
    await dialog.getByRole("row", { name: row }).waitFor();
    page.once("dialog", (question) => question.accept());
    await press("Delete");
    await dialog.waitFor({ state: "detached" });
    assert.equal(await redis.exists(key), 0);
  }
  await page.getByRole("button", { name: "work:note" }).click();
  await press("Edit");
  await dialog.getByLabel("Value").fill("new");
  await press("Save");
  await dialog.locator("pre", { hasText: "new" }).waitFor();
  assert.equal(await redis.get("work:note"), "new");
  assert.ok((await redis.ttl("work:note")) > 0, "an edit keeps the expiry");
  await press("Close");
}

async function seeFigures(page, redis) {
  await redis.config("SET", "slowlog-log-slower-than", "0");
  await redis.get("a slow one");
  await redis.config("SET", "slowlog-log-slower-than", "10000");
  await visit(page, "Tables");
  const counted = new RegExp(`^default 0 .* equal on all nodes ${await redis.dbsize()} `);
  await rowOf(page, "Tables", counted).waitFor();
  await visit(page, "Cluster");
  await page.getByRole("cell", { name: "get a slow one" }).waitFor();
  await rowOf(page, "Nodes", /^n3 .*up .* [\d.]+ [KM]iB.* \d+\.\d+\.\d+\S*$/).waitFor();
  await page.getByRole("img", { name: "Clients: 1" }).waitFor();
  const timed = page.getByRole("img", { name: /p99: \d/ });
  await until("commands are timed", async () => (await redis.ping()) && timed.isVisible());
}

async function seeRisks(page, redis) {
  await redis.call("SELECT", "0");
  await redis.set("lock:report", "worker-1", "PX", 30_000, "NX");
  const list = page.getByRole("region", { name: "Risks" });
  await list.getByText("used locks in the table default").waitFor();
  const { risks } = await (await fetch(`${home}api/v1/status`)).json();
  const texts = risks.map(({ danger, remedy }) => `${danger} ${remedy}`.replaceAll("`", ""));
  assert.deepEqual(await list.getByRole("listitem").allInnerTexts(), texts);
}

// Makes the page get one real event again and again. Returns that event, for the caller to change.
async function repeatEvent(page) {
  const event = await page.evaluate(async () => {
    const source = new EventSource("/api/v1/status/live");
    const message = await new Promise((resolve) => (source.onmessage = resolve));
    source.close();
    return JSON.parse(message.data);
  });
  await page.route("**/status/live", (route) => {
    const body = `retry: 200\ndata: ${JSON.stringify(event)}\n\n`;
    return route.fulfill({ contentType: "text/event-stream", body });
  });
  await page.reload();
  return event;
}

// The nodes have no zones, so the page gets a real event with nine invented nodes in three sites.
async function seeSites(browser, problems) {
  const page = await open(browser, problems);
  const { status } = await repeatEvent(page);
  const nodes = page.getByRole("table", { name: "Nodes", exact: true });
  await nodes.waitFor();
  assert.equal(await nodes.getByRole("rowheader").count(), 0);
  status.sites = [
    { name: "ap", nodes: ["ap1", "ap2", "ap3"], lag_ms: 0 },
    { name: "eu", nodes: ["n1", "n2", "n3"], lag_ms: 0 },
    { name: "us", nodes: ["us1", "us2", "us3"], lag_ms: 420 },
  ];
  const names = status.sites.flatMap((site) => site.nodes);
  const [self, peer] = status.nodes;
  status.nodes = names.map((name) => ({ ...(name === "n1" ? self : peer), name }));
  const linkOnly = (up) => {
    for (const node of status.nodes) node.linked_to = up.filter((name) => name !== node.name);
  };
  const picture = (name) => page.getByRole("img", { name }).waitFor();
  const lines = (kind) => page.locator(`.between${kind} line`).count();
  linkOnly(names);
  await picture(/eu, this site: n1, n2, n3\. us, 0\.4 s behind: us1, us2, us3\.$/);
  const rows = await nodes.locator("tbody tr").allInnerTexts();
  const firstWords = rows.map((row) => row.trim().split(/\s/)[0]);
  assert.deepEqual(firstWords, status.sites.flatMap((site) => [site.name, ...site.nodes]));
  assert.deepEqual([await lines(""), await lines(".gap")], [3, 0]);
  assert.equal(await page.locator(".picture line").count(), 3 + 3 * 3, "3 more in each site");

  status.nodes.at(-1).linked_to.shift();
  await picture(/\. ap to us: 8 of 9 links\.$/);

  // The site ap has been down for ten minutes, and nobody has written since.
  linkOnly(names.slice(3));
  const down = { state: "down", evidence: "timeout", since: status.now - 600_000 };
  for (const node of status.nodes.slice(0, 3)) Object.assign(node, down);
  await picture(/ap, down: ap1, ap2, ap3\. .* ap to eu: no link\. ap to us: no link\.$/);
  assert.deepEqual([await lines(""), await lines(".gap")], [3, 2]);
  await rowOf(page, "Nodes", /^us1 .* 5 of 8 not ap1, ap2, ap3/).waitFor();

  // Only a node whose process has ended may be forgotten here.
  status.nodes[0].evidence = "refused";
  await page.getByRole("button", { name: "Forget ap1" }).waitFor();
  assert.equal(await page.getByRole("button", { name: "Forget" }).count(), 1);

  status.sites = [
    { name: "", nodes: ["n2"], lag_ms: 75_000 },
    { name: "eu", nodes: ["n1"], lag_ms: 0 },
  ];
  for (const name of ["no zone 75 s behind", "eu this site", "site unknown"]) {
    await nodes.getByRole("rowheader", { name }).waitFor();
  }
  await page.close();
}

// The page gets a real event with faults that would be slow to provoke.
async function seeInventedFaults(browser, problems) {
  const page = await open(browser, problems);
  const { status, tables } = await repeatEvent(page);
  const warning = "The loss of eu/a takes the majority.";
  Object.assign(status.strict, { leader: "n1", warnings: [warning], clock_offset_ms: -90_000 });
  status.strict.nodes[0].zone = "eu/a";
  await rowOf(page, "Voters and learners", "n1 eu/a voter, Raft leader up").waitFor();
  await rowOf(page, "Voters and learners", "n3 – voter up").waitFor();
  await page.getByText(warning, { exact: true }).waitFor();
  await page.getByText("is 90 s behind the clocks").waitFor();
  status.strict.clock_offset_ms = 0;
  await page.getByText("Clock offset").waitFor({ state: "detached" });

  const carts = tables.find((table) => table.name === "carts");
  carts.paused = { since: status.now };
  await service(page, /writes wait \w+ table: carts \(DB 1\)\./).waitFor();
  carts.writable = false;
  await service(page, /refused \w+ table: carts \(DB 1\)\. .* LOADING/).waitFor();
  status.memory.limit = status.memory.used;
  await service(page, /deletes accepted .*default \(DB 0\).* OOM/).waitFor();
  await verdict(page, "needs attention");
  await page.close();
}

async function browseTyped(page) {
  const flag = { table: "flags", key: "signup", value: '{"id": 18446744073709551615}' };
  for (const path of [
    "tables/create?name=flags&encoding=typed",
    `records/set?${new URLSearchParams(flag)}`,
  ]) {
    const answer = await fetch(`${home}api/v1/${path}`, { method: "POST" });
    assert.ok(answer.ok, await answer.text());
  }
  await page.getByLabel("Table").fill("flags");
  await page.getByLabel("Key", { exact: true }).fill("sign*");
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByRole("row", { name: /"signup" json \{"id":/ }).getByRole("button").click();
  await page.getByRole("dialog").getByText("18446744073709551615").waitFor();
  await page.keyboard.press("Escape");
}

async function lookWithoutWriting(browser, problems, redis) {
  await redis.call("ACL", "SETUSER", "guest", "on", ">word", "~*", "alldbs", "+@read");
  const credentials = Buffer.from("guest:word").toString("base64");
  const page = await open(browser, problems, {
    extraHTTPHeaders: { Authorization: `Basic ${credentials}` },
  });
  await page.getByText("You are logged in as guest.").waitFor();
  assert.equal(await page.getByRole("link", { name: "Fault injection" }).count(), 0);
  await visit(page, "Conflicts");
  await page.getByText("The user guest has no permission to resolve conflicts.").waitFor();
  assert.equal(await page.getByRole("button").count(), 0, "a button that the user may not press");
  await page.goto(`${home}#/data?table=default`);
  await page.getByRole("button", { name: hostile }).click();
  await page.getByRole("dialog").waitFor();
  assert.deepEqual(await page.getByRole("dialog").getByRole("button").allInnerTexts(), ["Close"]);
  await page.close();
}

async function main() {
  const redis = ports.map((port) => new Redis({ port, maxRetriesPerRequest: 1 }));
  await redis[0].set(hostile, `value ${hostile}`, "EX", 1000);
  await request(ports[0], "tables/create?name=carts&policy=merge_only&index=1");
  await request(ports[0], "tables/create?name=locks&consistency=strict&index=3");
  const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
    args: ["--disable-gpu", "--disable-background-networking", "--disable-component-update"],
  });
  const problems = [];
  const page = await open(browser, problems);
  await splitAndHeal(page, redis);
  await resolve(page, problems, redis);
  await search(page);
  await browseTypes(page, redis[0]);
  await pageEditAndDelete(page, redis[0]);
  await browseTyped(page);
  await seeFigures(page, redis[0]);
  await seeRisks(page, redis[1]);
  await seeInventedFaults(browser, problems);
  await seeSites(browser, problems);
  const phone = { viewport: { width: 390, height: 780 }, colorScheme: "dark" };
  const small = await open(browser, problems, phone);
  await verdict(small, "healthy");
  const wide = await small.evaluate(() => document.documentElement.scrollWidth > innerWidth);
  assert.ok(!wide, "the page is wider than a phone");
  assert.deepEqual(problems, []);
  await seeFullTable(page, redis[0]);
  await seeMissingAcks(page, redis[1]);
  await Promise.all(redis.map((one) => one.quit()));
  await seeRefusedClients(page);
  await browser.close();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
