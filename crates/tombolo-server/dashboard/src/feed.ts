// Follows the node's status through server-sent events from `/api/v1/status/live`.
//
// The first event of a stream lists all tables. Later events update or remove single tables, and
// add samples for the charts. `advance` merges each event into a `Live`, from which all pages
// render.

import type { LiveEvent, Sample, Status, Table, User } from "./model";

/** The node's view of the cluster, built from the events received so far. */
export interface Live {
  fault_injection: boolean;
  /** True while the node closes the connections of Redis clients, because it has no majority. */
  refuses_clients: boolean;
  /** The N of `--ack N`: how many nodes must acknowledge a write, including this node. */
  required_acks: number | null;
  /** The user as whom the node has authenticated this browser. */
  user: User;
  status: Status;
  tables: Map<string, Table>;
  /** Writes per second, by table name. Tables without new writes are left out. */
  rates: Map<string, number>;
  samples: Sample[];
  /** False while the node does not respond. The other fields are then outdated. */
  connected: boolean;
}

/** Time for which samples are kept, in milliseconds. */
const KEPT = 600_000;
/**
 * Milliseconds without a stream before the page shows the node as disconnected. The delay is needed
 * because even a healthy stream ends after some minutes, and is opened again.
 */
const GRACE = 2_000;
const RETRY = 5_000;

/** Follows the node, and calls `show` after each event. */
export function follow(show: (live: Live) => void): void {
  let live: Live | null = null;
  let lost = 0;
  const connect = () => {
    const source = new EventSource("/api/v1/status/live");
    // The first event of a stream lists all tables, so it replaces the state from earlier streams.
    let isFirst = true;
    source.onmessage = (message) => {
      clearTimeout(lost);
      lost = 0;
      live = advance(isFirst ? null : live, JSON.parse(message.data));
      isFirst = false;
      show(live);
    };
    source.onerror = () => {
      isFirst = true;
      lost ||= window.setTimeout(() => live && show((live = { ...live, connected: false })), GRACE);
      // The browser tries again by itself unless the node refused.
      if (source.readyState === EventSource.CLOSED) setTimeout(connect, RETRY);
    };
  };
  connect();
}

function advance(before: Live | null, event: LiveEvent): Live {
  const tables = new Map(before?.tables);
  const rates = new Map<string, number>();
  const seconds = before ? (event.status.now - before.status.now) / 1000 : 0;
  for (const table of event.tables) {
    const old = before?.tables.get(table.name);
    const written = old ? table.changes - old.changes : 0;
    if (written > 0 && seconds > 0) rates.set(table.name, written / seconds);
    tables.set(table.name, table);
  }
  for (const name of event.gone) tables.delete(name);
  const samples = [...(before?.samples ?? []), ...event.samples];
  const since = event.status.now - KEPT;
  return {
    fault_injection: event.fault_injection,
    refuses_clients: event.refuses_clients,
    required_acks: event.required_acks,
    user: event.user,
    status: event.status,
    tables,
    rates,
    samples: samples.filter((sample) => sample.at >= since),
    connected: true,
  };
}
