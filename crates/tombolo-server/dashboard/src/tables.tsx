// The page Tables: one row for each table, with its consistency mode, its size and the state of its
// replication. Tables that need an operator come first.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { post } from "./api";
import { shortage } from "./attention";
import type { Live } from "./feed";
import { byName, compact, count, plural, size, some, span } from "./format";
import { unreached } from "./reachability";
import type { Table } from "./model";
import { Action, Grid, Tag } from "./parts";
import { ACCEPTED, isBlocked, isInternal, REFUSED, service, type Service } from "./service";

/** Number of tables that are shown at first. */
const SHOWN = 50;

const ORDERS = {
  Table: byName,
  Keys: (one: Table, other: Table) => other.keys - one.keys,
};

/** The page about the tables, with a filter for clusters that have very many. */
export function Tables({ live }: { live: Live }) {
  const [filter, setFilter] = useState("");
  const [order, setOrder] = useState<keyof typeof ORDERS | "Writes/s">("Table");
  const [most, setMost] = useState(SHOWN);
  const rate = (table: Table) => live.rates.get(table.name) ?? 0;
  const compare =
    order === "Writes/s" ? (one: Table, other: Table) => rate(other) - rate(one) : ORDERS[order];
  const matching = [...live.tables.values()].filter((table) => table.name.includes(filter));
  // Tables that need an operator come first, whatever the sort order.
  const urgent = (table: Table) => Number(needsSomebody(table));
  matching.sort((one, other) => urgent(other) - urgent(one) || compare(one, other));
  const sort = (name: typeof order) => ({
    name,
    sort: () => setOrder(name),
    sorted: order === name,
  });
  const heads = [
    sort("Table"),
    {
      name: "DB",
      number: true,
      hint: "The database number for SELECT. Without one, select the table by its name",
    },
    { name: "Consistency" },
    { name: "Reads, writes", hint: "What happens to the requests of this node's clients" },
    { name: "Replication" },
    { ...sort("Keys"), number: true },
    { name: "Size", number: true },
    { ...sort("Writes/s"), number: true },
    { name: "Conflicts", number: true },
    { name: "Configuration" },
  ];
  const down = unreached(live.status);
  const rows = matching.slice(0, most).map((table) => ({
    key: table.name,
    cells: [
      <>
        <a href={`#/data?${new URLSearchParams({ table: table.name })}`}>{table.name}</a>
        {isInternal(table) && <small class="note">used by Tombolo</small>}
      </>,
      table.database ?? "–",
      table.consistency,
      <Access {...service(table, live, down)} />,
      <Replication table={table} down={down} />,
      count(table.keys),
      size(table.bytes),
      rate(table) > 0 ? compact(rate(table)) : "–",
      table.conflict_log.unresolved > 0 ? (
        <a href="#/conflicts">{count(table.conflict_log.unresolved)} unresolved</a>
      ) : (
        count(table.conflict_log.noted)
      ),
      configuration(table),
    ],
  }));
  return (
    <section>
      <div class="bar">
        <h2>{plural(live.tables.size, "table")}</h2>
        <input
          type="search"
          placeholder="Filter by name"
          aria-label="Filter tables by name"
          value={filter}
          onInput={(event) => setFilter(event.currentTarget.value)}
        />
      </div>
      <Grid label="Tables" heads={heads} rows={rows} />
      {matching.length === 0 && <p class="empty">No table matches the filter.</p>}
      {matching.length > most && (
        <button type="button" onClick={() => setMost(most + 4 * SHOWN)}>
          Show more ({count(matching.length)} in total)
        </button>
      )}
    </section>
  );
}

const needsSomebody = (table: Table) =>
  table.conflict_log.unresolved > 0 || table.config_mismatch !== null || isBlocked(table);

function configuration(table: Table) {
  const parts = [`kind=${table.kind}`];
  // A strict table has no conflicts that its policy could decide.
  if (table.consistency !== "strict") parts.push(`policy=${table.policy}`);
  if (table.encoding === "typed") parts.push("encoding=typed");
  if (table.evict !== "noeviction") parts.push(`evict=${table.evict}`);
  if (table.ttl_ms !== null) parts.push(`TTL ${span(table.ttl_ms)}`);
  return parts.map((part) => <small class="note">{part}</small>);
}

function Access({ tone, access }: Service) {
  // The next column shows faults of the replication.
  if (access === ACCEPTED) return <Tag tone="good">accepted</Tag>;
  return <Tag tone={tone}>{access === REFUSED ? "refused" : access}</Tag>;
}

function State(props: { tone: Service["tone"]; name: string; children: ComponentChildren }) {
  return (
    <div class="held">
      <Tag tone={props.tone}>{props.name}</Tag> <small class="note">{props.children}</small>
    </div>
  );
}

/** Whether all nodes have the same table, and if not, why. */
function Replication({ table, down }: { table: Table; down: string[] }) {
  if (shortage(table))
    return (
      <State tone="bad" name="merge blocked">
        {shortage(table)}
      </State>
    );
  if (isBlocked(table)) return <BlockedMerge table={table} />;
  if (table.catching_up) {
    return (
      <State tone="busy" name="catching up">
        Readers may see part of a transaction. {table.progress && <Progress table={table} />}
      </State>
    );
  }
  if (table.progress)
    return (
      <State tone="busy" name="syncing">
        <Progress table={table} />
      </State>
    );
  if (table.config_mismatch)
    return (
      <State tone="bad" name="config mismatch">
        {table.config_mismatch}
      </State>
    );
  if (table.paused)
    return (
      <State tone="busy" name="paused">
        syncs after the pause
      </State>
    );
  if (!table.complete && table.missing.length)
    return (
      <State tone="busy" name="syncing">
        with {some(table.missing, 3)}
      </State>
    );
  // The last report of a node that is down may look equal, although its side has changed since.
  if (down.length)
    return (
      <State tone="busy" name="interrupted">
        down: {some(down, 3)}
      </State>
    );
  if (!table.complete) return <Tag tone="busy">syncing</Tag>;
  const differs = table.behind.filter((one) => one.differs).map((one) => one.node);
  if (differs.length)
    return (
      <State tone="busy" name="complete">
        checksum differs on {some(differs, 3)}
      </State>
    );
  const behind = table.behind.map((one) => one.node);
  return (
    <State tone="good" name="complete">
      {behind.length ? `exchanging recent writes with ${some(behind, 3)}` : "equal on all nodes"}
    </State>
  );
}

function Progress({ table }: { table: Table }) {
  const { expected, received, remaining_ms, from } = table.progress!;
  const left = remaining_ms === null ? "" : `, ${span(remaining_ms)} left`;
  return (
    <label class="progress">
      <progress max={expected} value={received} />
      {compact(received)} of {compact(expected)} records from {some(from, 2)}
      {left}
    </label>
  );
}

/** A table whose merge with the other side of a partition waits for an operator. */
function BlockedMerge({ table }: { table: Table }) {
  const blocked = table.pending_merges.filter((merge) => merge.blocked);
  const peers = some(
    blocked.map((merge) => merge.peer),
    3,
  );
  const preview = blocked.find((merge) => merge.preview)?.preview;
  const would =
    preview &&
    `On this node, it would add ${plural(preview.adds, "key")}, change ${count(preview.updates)} and delete ` +
      `${count(preview.deletes)}. Both sides wrote ${plural(preview.conflicts, "key")}.`;
  const { name } = table;
  return (
    <div class="held">
      <State tone="busy" name="merge blocked">
        The merge with {peers} waits for your decision. {would}
      </State>
      <Action needs="operate" run={() => post("tables/approve", { name })}>
        Merge
      </Action>
      <Action
        needs="operate"
        danger
        run={() => post("tables/choose", { name })}
        confirm={`Keep only this side's data in table ${name}? The changes that the other side (${peers}) made during the partition are discarded, and listed in the conflict log.`}
      >
        Keep this side
      </Action>
    </div>
  );
}
