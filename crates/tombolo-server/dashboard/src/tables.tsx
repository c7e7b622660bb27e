import { useState } from "preact/hooks";
import { post } from "./api";
import { shortage } from "./attention";
import type { Live } from "./feed";
import { compact, count, plural, size, some, span } from "./format";
import type { Table } from "./model";
import { Action, Grid, Tag } from "./parts";

/** Number of tables that are shown at first. */
const SHOWN = 50;

const ORDERS = {
  Table: (one: Table, other: Table) => one.name.localeCompare(other.name, "en", { numeric: true }),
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
  // What needs somebody comes first, wherever its name would put it.
  const urgent = (table: Table) => Number(needsSomebody(table));
  matching.sort((one, other) => urgent(other) - urgent(one) || compare(one, other));
  const sort = (name: typeof order) => ({
    name,
    sort: () => setOrder(name),
    sorted: order === name,
  });
  const heads = [
    sort("Table"),
    { ...sort("Keys"), number: true },
    { name: "Size", number: true },
    { ...sort("Writes/s"), number: true },
    { name: "Equal on all nodes" },
    { name: "Conflicts", number: true },
    { name: "Declared" },
  ];
  const rows = matching.slice(0, most).map((table) => ({
    key: table.name,
    cells: [
      <a href={`#/data?${new URLSearchParams({ table: table.name })}`}>{table.name}</a>,
      count(table.keys),
      size(table.bytes),
      rate(table) > 0 ? compact(rate(table)) : "–",
      <State table={table} />,
      table.conflict_log.unresolved > 0 ? (
        <a href="#/conflicts">{plural(table.conflict_log.unresolved, "key")} to decide</a>
      ) : (
        count(table.conflict_log.noted)
      ),
      declared(table),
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
      {matching.length === 0 && <p class="empty">No table has this in its name.</p>}
      {matching.length > most && (
        <button type="button" onClick={() => setMost(most + 4 * SHOWN)}>
          Show more of {count(matching.length)}
        </button>
      )}
    </section>
  );
}

const needsSomebody = (table: Table) =>
  table.conflict_log.unresolved > 0 ||
  table.config_mismatch !== null ||
  table.pending_merges.some((held) => held.blocked);

function declared(table: Table) {
  // A strict table has no conflicts that its policy could decide.
  const parts = [table.kind, table.consistency === "strict" ? "strict" : table.policy];
  if (table.consistency === "zonal") parts.push("zonal");
  if (table.encoding === "typed") parts.push("typed");
  if (table.ttl_ms !== null) parts.push(`expires after ${span(table.ttl_ms)}`);
  return parts.join(", ");
}

/** Whether all nodes have the same table, and if not, why. */
function State({ table }: { table: Table }) {
  if (shortage(table)) {
    return (
      <div class="held">
        <Tag tone="bad">cannot merge</Tag>
        <p>{shortage(table)}</p>
      </div>
    );
  }
  if (table.pending_merges.some((held) => held.blocked)) return <Held table={table} />;
  if (table.catching_up) {
    return (
      <>
        <Tag tone="busy">catching up</Tag> {table.progress && <Progress table={table} />}
      </>
    );
  }
  if (table.progress) return <Progress table={table} />;
  if (table.config_mismatch) return <Tag tone="bad">declared differently</Tag>;
  if (table.paused) return <Tag tone="busy">paused</Tag>;
  if (!table.complete) return <Tag tone="busy">not yet synced with {some(table.missing, 3)}</Tag>;
  const differs = table.behind.filter((one) => one.differs).map((one) => one.node);
  if (differs.length) return <Tag tone="busy">{some(differs, 3)} not equal</Tag>;
  if (table.behind.length) {
    const names = table.behind.map((one) => one.node);
    return <Tag tone="busy">{some(names, 3)} on the way</Tag>;
  }
  return <Tag tone="good">equal</Tag>;
}

function Progress({ table }: { table: Table }) {
  const { expected, received, remaining_ms, from } = table.progress!;
  const left = remaining_ms === null ? "" : `, ${span(remaining_ms)} left`;
  return (
    <label class="progress">
      <progress max={expected} value={received} />
      {compact(received)} of {compact(expected)} from {some(from, 2)}
      {left}
    </label>
  );
}

/** A table that waits for somebody to join it with that of another island. */
function Held({ table }: { table: Table }) {
  const apart = table.pending_merges.filter((held) => held.blocked);
  const preview = apart.find((held) => held.preview)?.preview;
  const would =
    preview &&
    `Joining adds ${count(preview.adds)}, changes ${count(preview.updates)} and deletes ` +
      `${count(preview.deletes)} records here; ${plural(preview.conflicts, "key")} in conflict.`;
  const { name } = table;
  return (
    <div class="held">
      <Tag tone="busy">
        kept apart from{" "}
        {some(
          apart.map((held) => held.peer),
          3,
        )}
      </Tag>
      {would && <p>{would}</p>}
      <Action needs="operate" run={() => post("tables/approve", { name })}>
        Join
      </Action>
      <Action
        needs="operate"
        danger
        run={() => post("tables/choose", { name })}
        confirm={`Replace what the others changed in ${name} by this node's side?`}
      >
        Keep this side
      </Action>
    </div>
  );
}
