// Says what the clients of this node can do with each table.
//
// The cluster state alone does not tell that. For example, n1 cannot reach n2 and n3, and the state
// is `split`. n1 then refuses requests to its strict tables. It still accepts reads and writes of
// all other tables, but cannot replicate the writes. The header of every page lists these groups of
// tables, and the page Tables shows the same condition for each table.

import type { Live } from "./feed";
import { some } from "./format";
import { unreached } from "./reachability";
import type { Status, Table } from "./model";
import { Tag, type Tone } from "./parts";

/** What clients can do with a table on this node. */
export interface Service {
  tone: Tone;
  /** What happens to reads and writes, as in "reads and writes refused". */
  access: string;
  /** What that means for the clients and the data. Empty if nothing is wrong. */
  detail: string;
}

const MODES = ["eventual", "ordered", "zonal", "strict"];
const SEVERITY: Tone[] = ["bad", "busy", "good"];
export const ACCEPTED = "reads and writes accepted";
export const REFUSED = "reads and writes refused";

/** True for the tables in which Tombolo keeps its users, settings and database numbers. */
export const isInternal = (table: Table) => table.name.startsWith("tombolo:");

export const isBlocked = (table: Table) => table.pending_merges.some((merge) => merge.blocked);

/** Returns the service of a table. `down` has the names of the nodes that this node cannot reach. */
export function service(table: Table, live: Live, down: string[]): Service {
  const { status } = live;
  const isStrict = table.consistency === "strict";
  if (live.refuses_clients) {
    const detail = `${status.name} closes all Redis connections while it has no majority. Use another node.`;
    return { tone: "bad", access: "Redis clients refused", detail };
  }
  if (isStrict && status.strict?.unavailable) {
    const detail = "Clients of this node get the error TRYAGAIN.";
    return { tone: "bad", access: REFUSED, detail };
  }
  if (!table.writable) {
    const detail = "Clients get the error LOADING until the initial sync is complete.";
    return { tone: "bad", access: REFUSED, detail };
  }
  if (table.paused) {
    const detail = "An application or an operator has paused the writes on this node.";
    return { tone: "busy", access: "reads accepted, writes wait", detail };
  }
  if (isFull(status) && table.evict === "noeviction") {
    const detail =
      "The memory is full. Clients get the error OOM for writes that need more memory.";
    return { tone: "bad", access: "reads and deletes accepted", detail };
  }
  if (isAtOwnLimit(table) && table.evict === "noeviction") {
    const detail =
      "The table's max_memory is reached. Clients get the error OOM for writes that do not fit.";
    return { tone: "bad", access: "reads and deletes accepted", detail };
  }
  // Strict tables ignore `--ack`, because they always wait for a majority of the voters.
  const required = isStrict ? null : live.required_acks;
  const copies = possibleCopies(table, status);
  if (required !== null && copies < required) {
    const detail = `Clients get the error NOACK, although their writes are applied: --ack requires ${required} nodes, and only ${copies} can receive the writes.`;
    return { tone: "bad", access: "reads accepted, writes not acknowledged", detail };
  }
  if (isBlocked(table)) {
    const detail = "The merge is blocked, so writes are not replicated to or from the other side.";
    return { tone: "busy", access: ACCEPTED, detail };
  }
  if (table.config_mismatch) {
    const detail = "Writes are not replicated to or from nodes with another table configuration.";
    return { tone: "busy", access: ACCEPTED, detail };
  }
  if (down.length === 0) return { tone: "good", access: ACCEPTED, detail: "" };
  if (isStrict) {
    return {
      tone: "good",
      access: ACCEPTED,
      detail: "This node reaches a majority of the voters.",
    };
  }
  const returns = down.length === 1 ? "it is" : "they are";
  const detail = `Writes are not replicated to or from ${some(down, 4)} until ${returns} back.`;
  return { tone: "busy", access: ACCEPTED, detail };
}

const isFull = ({ memory }: Status) => memory.limit !== null && memory.used >= memory.limit;

/**
 * True if another record of average size would exceed the table's `max_memory`. The table refuses a
 * write that does not fit, so its size usually stops just below the limit.
 */
const isAtOwnLimit = ({ max_memory, bytes, records }: Table) =>
  max_memory !== null && records > 0 && bytes + bytes / records > max_memory;

/** Counts the nodes that can receive a write to the table now, including this node. */
function possibleCopies(table: Table, status: Status): number {
  const blocked = table.pending_merges.filter((merge) => merge.blocked).map((merge) => merge.peer);
  return 1 + status.links.filter(({ peer }) => !blocked.includes(peer)).length;
}

/** Names tables with their modes, as in "Ordered tables: default (DB 0), carts." */
function Named({ tables }: { tables: Table[] }) {
  const modes = MODES.filter((mode) => tables.some((table) => table.consistency === mode));
  const order = (table: Table) => table.database ?? Number.MAX_SAFE_INTEGER;
  const names = [...tables]
    .sort((one, other) => order(one) - order(other))
    .map(({ name, database }) => (database === null ? name : `${name} (DB ${database})`));
  const last = modes.pop()!;
  const kinds = modes.length ? `${modes.join(", ")} and ${last}` : last;
  const title = kinds.charAt(0).toUpperCase() + kinds.slice(1);
  return (
    <>
      {title} {tables.length === 1 ? "table" : "tables"}: <b>{some(names, 4)}</b>.
    </>
  );
}

/** Tables that have the same service. */
export type ServiceGroup = Service & { tables: Table[] };

/** Groups the tables by their service, the worst first. */
export function serviceGroups(live: Live): ServiceGroup[] {
  const down = unreached(live.status);
  const groups = new Map<string, ServiceGroup>();
  for (const table of live.tables.values()) {
    if (isInternal(table)) continue;
    const found = service(table, live, down);
    const group = groups.get(found.detail) ?? { ...found, tables: [] };
    group.tables.push(table);
    groups.set(found.detail, group);
  }
  const rank = (group: ServiceGroup) => SEVERITY.indexOf(group.tone);
  return [...groups.values()].sort((one, other) => rank(one) - rank(other));
}

/** Lists what works and what does not. Empty while nothing is wrong. */
export function Services({ status, groups }: { status: Status; groups: ServiceGroup[] }) {
  const isFine = groups.every((group) => !group.detail) && status.cluster_state !== "split";
  if (isFine && !status.not_serving) return null;
  return (
    <ul class="services" aria-label={`What works on ${status.name}`}>
      {groups.map(({ tone, access, detail, tables }) => (
        <li>
          <Tag tone={tone}>{access}</Tag>{" "}
          <span>
            <Named tables={tables} /> {detail}
          </span>
        </li>
      ))}
      {status.not_serving && (
        <li>
          <Tag tone="busy">{status.missing.length ? "not ready" : "not eligible as master"}</Tag>{" "}
          <span>
            Sentinels, and load balancers that check <code>/ready?majority</code>, send no clients
            to {status.name}.
          </span>
        </li>
      )}
    </ul>
  );
}
