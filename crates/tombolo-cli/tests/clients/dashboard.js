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
  if (screenshots) await page.screenshot({ path: path.join(screenshots, `${name}.png`) });
}

const verdict = (page, word) => page.locator(".verdict strong", { hasText: word }).waitFor();
const visit = (page, name) =>
  page.getByRole("navigation").getByRole("link", { name }).click();

async function splitAndHeal(page, redis) {
  await verdict(page, "healthy");
  const picture = page.getByRole("img", { name: "In this node's island: n1, n2, n3." });
  await picture.waitFor();
  await visit(page, "Drills");
  await page.getByRole("button", { name: "Cut off all" }).click();
  await verdict(page, "split");
  await verdict(page, "not serving");
  await visit(page, "Cluster");
  await page.getByRole("img", { name: "Not heard from here: n2, n3." }).waitFor();
  assert.equal(await page.getByRole("button", { name: "Forget" }).count(), 0);
  for (const client of redis) await client.call("SELECT", "carts");
  await redis[0].set("cart:17", '{"items": ["tent", "lamp"]}');
  await redis[1].set("cart:17", '{"items": ["tent", "map"]}');
  if (screenshots) {
    // From the larger side.
    const other = await page.context().browser().newPage({ viewport: page.viewportSize() });
    await other.goto(`http://127.0.0.1:${ports[1] + 1}/`);
    await verdict(other, "split");
    await shoot(other, "split");
    await other.close();
  }
  await visit(page, "Drills");
  await page.getByRole("button", { name: "Heal", exact: true }).click();
  await verdict(page, "healthy");
  await page.getByText("not serving").waitFor({ state: "detached" });
}

async function resolve(page, problems, redis) {
  await visit(page, "Conflicts");
  const side = page.locator(".side", { hasText: '"map"' });
  await side.waitFor();
  await shoot(page, "conflict");
  await lookWithoutWriting(page.context().browser(), problems, redis[0]);
  await side.getByRole("button").click();
  await page.getByText("No key waits for a decision.").waitFor();
  const hold = async (word) => {
    const values = await Promise.all(redis.map((one) => one.get("cart:17")));
    return values.every((value) => value?.includes(word));
  };
  await until("all nodes hold the chosen value", () => hold("map"));
  // A decision can be changed.
  page.once("dialog", (question) => question.accept());
  const other = page.locator(".side", { hasText: '"lamp"' });
  await other.getByRole("button", { name: "Write this after all" }).click();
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
  await page.getByRole("cell", { name: "5,000 members" }).waitFor();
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
  await page.getByRole("row", { name: `default ${await redis.dbsize()} ` }).waitFor();
  await visit(page, "Cluster");
  await page.getByRole("cell", { name: "get a slow one" }).waitFor();
  await page.getByRole("row", { name: /^n3 .*up \d+\.\d+\.\d+\S* [\d.]+ [KM]iB/ }).waitFor();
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
  const texts = risks.map(({ danger, remedy }) => `${danger} ${remedy}`);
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

// The nodes have no zones, so the page gets a real event with invented sites.
async function seeSites(browser, problems) {
  const page = await open(browser, problems);
  const event = await repeatEvent(page);
  const nodes = page.getByRole("table", { name: "Nodes", exact: true });
  await nodes.waitFor();
  assert.equal(await nodes.getByRole("rowheader").count(), 0);
  event.status.sites = [
    { name: "ap", nodes: ["n2"], lag_ms: 420 },
    { name: "eu", nodes: ["n1", "n3"], lag_ms: 0 },
  ];
  await page.getByRole("img", { name: "ap, 0.4 s behind: n2. eu, this site: n1, n3." }).waitFor();
  const rows = await nodes.locator("tbody tr").allInnerTexts();
  const firstWords = rows.map((row) => row.trim().split(/\s/)[0]);
  assert.deepEqual(firstWords, ["ap", "n2", "eu", "n1", "n3"]);
  event.status.sites = [
    { name: "", nodes: ["n2"], lag_ms: 75_000 },
    { name: "eu", nodes: ["n1"], lag_ms: 0 },
  ];
  for (const name of ["no zone 75 s behind", "eu this site", "site not known"]) {
    await nodes.getByRole("rowheader", { name }).waitFor();
  }
  event.tables.find((table) => table.name === "default").consistency = "zonal";
  await visit(page, "Tables");
  await page.getByRole("row", { name: /^default .*zonal/ }).waitFor();
  await page.close();
}

// The nodes have no strict table, so the page gets a real event with an invented group.
async function seeStrictTables(browser, problems) {
  const page = await open(browser, problems);
  const event = await repeatEvent(page);
  event.status.strict = {
    bootstrapped: true,
    leader: "n1",
    unavailable: null,
    nodes: [
      { name: "n1", zone: "eu/a", votes: true, up: true, lag: 0 },
      { name: "n2", zone: "eu/a", votes: true, up: true, lag: 0 },
      { name: "n3", zone: null, votes: true, up: true, lag: 0 },
    ],
    survives: 1,
    warnings: ["The loss of eu/a takes the majority."],
    clock_offset_ms: -90_000,
    alarms: [],
  };
  await page.getByRole("row", { name: "n1 eu/a leader up" }).waitFor();
  await page.getByRole("row", { name: "n3 – voter up" }).waitFor();
  for (const text of ["1 further failure", "−90 s", ...event.status.strict.warnings]) {
    await page.getByText(text, { exact: true }).waitFor();
  }
  event.status.strict.survives = null;
  event.status.strict.clock_offset_ms = 0;
  await page.getByText("no majority", { exact: true }).waitFor();
  assert.equal(await page.getByText("Clock offset").count(), 0);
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
  await page.getByText("You are the user guest.").waitFor();
  assert.equal(await page.getByRole("link", { name: "Drills" }).count(), 0);
  await visit(page, "Conflicts");
  await page.getByText("The user guest may look at these, and not decide them.").waitFor();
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
  const created = await fetch(`${home}api/v1/tables/create?name=carts&policy=merge_only`, {
    method: "POST",
  });
  assert.ok(created.ok, await created.text());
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
  await seeStrictTables(browser, problems);
  await seeSites(browser, problems);
  const phone = { viewport: { width: 390, height: 780 }, colorScheme: "dark" };
  const small = await open(browser, problems, phone);
  await verdict(small, "healthy");
  const wide = await small.evaluate(() => document.documentElement.scrollWidth > innerWidth);
  assert.ok(!wide, "the page is wider than a phone");
  assert.deepEqual(problems, []);
  await browser.close();
  await Promise.all(redis.map((one) => one.quit()));
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
