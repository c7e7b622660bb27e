// The entry point of the dashboard, a Preact application that each node serves.
//
// `feed.ts` follows the status of that node, and the dashboard is rendered again after each event.
// The part of the URL after `#` selects the page, as in `#/data?table=carts`. Everything shown is
// the view of this one node, so two sides of a network partition show different things.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import "uplot/dist/uPlot.min.css";
import { unresolved } from "./attention";
import { Cluster } from "./cluster";
import { Conflicts } from "./conflicts";
import { Data } from "./data";
import { FaultInjection } from "./faults";
import { follow, type Live } from "./feed";
import { count, pageLink } from "./format";
import { Permissions } from "./parts";
import { serviceGroups, Services, type ServiceGroup } from "./service";
import "./style.css";
import { Tables } from "./tables";

const TONES = {
  healthy: "good",
  alone: "good",
  joining: "busy",
  converging: "busy",
  merge_blocked: "busy",
  stuck: "bad",
  degraded: "bad",
  split: "bad",
};

/** The part of the address behind `#`, as a page and its parameters. */
function useRoute(): [string, URLSearchParams] {
  const [hash, setHash] = useState(location.hash);
  useEffect(() => {
    const changed = () => setHash(location.hash);
    addEventListener("hashchange", changed);
    return () => removeEventListener("hashchange", changed);
  }, []);
  const [page = "", query = ""] = hash.replace(/^#\/?/, "").split("?");
  return [page, new URLSearchParams(query)];
}

function App() {
  const [live, setLive] = useState<Live | null>(null);
  const [page, query] = useRoute();
  useEffect(() => follow(setLive), []);
  const groups = live ? serviceGroups(live) : [];
  const { word, tone } = headline(live, groups);
  useEffect(() => {
    if (live) document.title = `${word} · ${live.status.name} · Tombolo`;
  }, [word, live?.status.name]);
  if (!live)
    return (
      <main>
        <p class="empty">Connecting to the node…</p>
      </main>
    );
  const { permissions } = live.user;
  const pages = ["Cluster", "Tables"];
  if (permissions.includes("read")) pages.push("Conflicts", "Data");
  if (live.fault_injection && permissions.includes("inject_faults")) pages.push("Fault injection");
  const open = unresolved(live);
  return (
    <Permissions.Provider value={permissions}>
      <header>
        <h1 class={`verdict ${tone}`}>
          <strong role="status">{word}</strong> {reason(live)}
        </h1>
        {live.connected && <Services status={live.status} groups={groups} />}
        <nav aria-label="Pages">
          <span class="product">Tombolo</span>
          {pages.map((name) => (
            <a
              href={pageLink(name)}
              aria-current={pageLink(name) === `#/${page}` ? "page" : undefined}
            >
              {name}
              {name === "Conflicts" && open > 0 && <span class="count">{count(open)}</span>}
            </a>
          ))}
          <span class="place">
            node {live.status.name}, cluster {live.status.cluster}
          </span>
        </nav>
      </header>
      <main>
        {page === "" && <Cluster live={live} />}
        {page === "tables" && <Tables live={live} />}
        {page === "conflicts" && <Conflicts live={live} />}
        {page === "data" && <Data live={live} query={query} />}
        {page === "fault-injection" && <FaultInjection live={live} />}
      </main>
      <footer>
        This is the cluster {live.status.cluster} as seen by node {live.status.name} (
        {live.status.address}). Tombolo {live.status.version}. You are logged in as {live.user.name}
        . <a href="/login">Switch user</a>
      </footer>
    </Permissions.Provider>
  );
}

/** Returns the first word of every page, which is usually the cluster state. */
function headline(live: Live | null, groups: ServiceGroup[]) {
  if (!live?.connected) return { word: "no connection", tone: "bad" };
  const { cluster_state: state, strict } = live.status;
  const isRefusing = groups.some((group) => group.tone === "bad");
  const hasFault = isRefusing || strict?.unavailable || strict?.alarms.length;
  // "healthy" only means that the nodes are linked and synced. Above refused writes it would mislead.
  if (hasFault && TONES[state] === "good") return { word: "needs attention", tone: "bad" };
  return { word: state, tone: hasFault ? "bad" : TONES[state] };
}

/** Returns the rest of the headline: the node's summary, without the cluster state at its start. */
function reason({ connected, status: { name, cluster_state: state, summary } }: Live) {
  if (!connected) {
    return (
      `The browser cannot reach ${name}, so this page is out of date. It reconnects automatically. ` +
      "To see the cluster now, open the dashboard of another node."
    );
  }
  return summary.startsWith(state) ? summary.slice(state.length).replace(/^[:, ]+/, "") : summary;
}

render(<App />, document.body);
