// Serves the page from src/ at http://127.0.0.1:7370, built anew at every load, with the data of a
// running node:
//
//   npm run dev -- [http://127.0.0.1:7380] [NODES TABLES]
//
// With NODES and TABLES the node's live status gets invented ones besides its own, to see how the
// page looks in a large cluster.

import { createServer, request } from "node:http";
import { buildInto } from "./build.mjs";

const [node = "http://127.0.0.1:7380", nodes = 0, tables = 0] = process.argv.slice(2);
const port = 7370;

const files = {
  "/": ["index.html", "text/html"],
  "/dashboard.js": ["dashboard.js", "text/javascript"],
  "/dashboard.css": ["dashboard.css", "text/css"],
};

/** Adds invented nodes and tables to an event of the live status. */
function crowded(event, isFirst) {
  const { status } = event;
  const [self] = status.nodes;
  const added = Array.from({ length: nodes }, (_, at) => `invented-${at + 1}`);
  const all = [...status.nodes.map((member) => member.name), ...added];
  for (const member of status.nodes) member.linked_to = all;
  status.nodes.push(...added.map((name) => ({ ...self, name, is_self: false, linked_to: all })));
  const [table] = event.tables;
  if (isFirst && table) {
    const names = Array.from({ length: tables }, (_, at) => `invented-${at + 1}`);
    event.tables.push(...names.map((name) => ({ ...table, name })));
  }
  return event;
}

function forward(incoming, outgoing) {
  // The node refuses requests that change something if they name the origin of another server.
  const headers = { ...incoming.headers, host: new URL(node).host };
  delete headers.origin;
  const onward = request(new URL(incoming.url, node), { method: incoming.method, headers });
  onward.on("error", (error) =>
    outgoing.writeHead(502).end(JSON.stringify({ error: error.message })),
  );
  onward.on("response", (given) => {
    outgoing.writeHead(given.statusCode, given.headers);
    if (!Number(nodes) || !incoming.url.endsWith("/live")) return given.pipe(outgoing);
    let rest = "";
    let isFirst = true;
    given.setEncoding("utf8").on("data", (piece) => {
      const events = (rest + piece).split("\n\n");
      rest = events.pop();
      for (const event of events) {
        const changed = crowded(JSON.parse(event.slice(event.indexOf("{"))), isFirst);
        outgoing.write(`data: ${JSON.stringify(changed)}\n\n`);
        isFirst = false;
      }
    });
    given.on("end", () => outgoing.end());
  });
  incoming.pipe(onward);
}

createServer(async (incoming, outgoing) => {
  const file = files[incoming.url];
  if (!file) return forward(incoming, outgoing);
  const built = await buildInto(null).catch((error) => ({ [file[0]]: `/* ${error.message} */` }));
  outgoing.writeHead(200, { "Content-Type": file[1] }).end(built[file[0]]);
}).listen(port, "127.0.0.1", () => console.log(`http://127.0.0.1:${port} shows ${node}`));
