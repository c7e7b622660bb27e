import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import "uplot/dist/uPlot.min.css";
import { unresolved } from "./attention";
import { Cluster } from "./cluster";
import { Conflicts } from "./conflicts";
import { Data } from "./data";
import { Drills } from "./drills";
import { follow, type Live } from "./feed";
import { count } from "./format";
import type { Status } from "./model";
import { Rights } from "./parts";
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
  const verdict = live?.connected ? live.status.cluster_state : "no answer";
  useEffect(() => {
    if (live) document.title = `${verdict} · ${live.status.name} · Tombolo`;
  }, [verdict, live?.status.name]);
  if (!live)
    return (
      <main>
        <p class="empty">Asking the node…</p>
      </main>
    );
  const { rights } = live.user;
  const pages: [string, string][] = [
    ["", "Cluster"],
    ["tables", "Tables"],
  ];
  if (rights.includes("read")) pages.push(["conflicts", "Conflicts"], ["data", "Data"]);
  if (live.fault_injection && rights.includes("inject_faults")) pages.push(["drills", "Drills"]);
  const open = unresolved(live);
  return (
    <Rights.Provider value={rights}>
      <header>
        <Verdict live={live} />
        {live.connected && live.status.not_serving && (
          <p class="verdict bad">
            <strong role="status">not serving</strong> {live.status.not_serving}
          </p>
        )}
        <nav aria-label="Pages">
          <span class="product">Tombolo</span>
          {pages.map(([path, name]) => (
            <a href={`#/${path}`} aria-current={path === page ? "page" : undefined}>
              {name}
              {path === "conflicts" && open > 0 && <span class="count">{count(open)}</span>}
            </a>
          ))}
          <span class="place">
            {live.status.name} of {live.status.cluster}
          </span>
        </nav>
      </header>
      <main>
        {page === "" && <Cluster live={live} />}
        {page === "tables" && <Tables live={live} />}
        {page === "conflicts" && <Conflicts live={live} />}
        {page === "data" && <Data live={live} query={query} />}
        {page === "drills" && <Drills live={live} />}
      </main>
      <footer>
        Cluster {live.status.cluster}, as {live.status.name} at {live.status.address} sees it.
        Tombolo {live.status.version}. You are the user {live.user.name}.{" "}
        <a href="/login">Log in as another</a>
      </footer>
    </Rights.Provider>
  );
}

/** The state of the cluster in a word and a line, on every page. */
function Verdict({ live }: { live: Live }) {
  const { status } = live;
  if (!live.connected) {
    return (
      <h1 class="verdict bad">
        <strong role="status">no answer</strong> {status.name} does not answer. What you see is old.
      </h1>
    );
  }
  return (
    <h1
      class={`verdict ${status.strict?.unavailable || status.strict?.alarms.length ? "bad" : TONES[status.cluster_state]}`}
    >
      <strong role="status">{status.cluster_state}</strong> {reason(status)}
    </h1>
  );
}

/** The verdict's line, which mostly begins with the verdict itself. */
const reason = ({ cluster_state: verdict, summary: verdict_line }: Status) =>
  verdict_line.startsWith(verdict)
    ? verdict_line.slice(verdict.length).replace(/^[:, ]+/, "")
    : verdict_line;

render(<App />, document.body);
