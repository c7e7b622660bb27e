// The list "Needs attention": the faults in the status, each with its effect and the next step.

import type { Live } from "./feed";
import { plural, size, some, span } from "./format";
import type { Table } from "./model";
import { isBlocked } from "./service";

/** Something that an operator should know, and the page on which to deal with it. */
export interface Remark {
  text: string;
  page?: "Tables" | "Conflicts" | "Fault injection";
}

/** Time for which a refused connection is shown, in milliseconds. A peer that retries renews it. */
const REFUSAL_SHOWN = 60_000;
/** Number of tables that are named for one kind of fault. */
const TABLES_SHOWN = 3;

/** Number of keys with an unresolved conflict. */
export const unresolved = ({ tables }: Live) =>
  [...tables.values()].reduce((sum, table) => sum + table.conflict_log.unresolved, 0);

/** Returns everything that is wrong, apart from the cluster state. */
export function remarks(live: Live): Remark[] {
  return [...ofService(live), ...ofMemory(live), ...ofTables(live), ...ofMachine(live)];
}

/** Ends a message from the node with a full stop. */
const sentence = (text: string) => (text.endsWith(".") ? text : `${text}.`);

/** Capitalises a message from the node, unless its first word may be a name. */
const capital = (text: string) =>
  text.replace(/^(?=(this|the|no) )./, (first) => first.toUpperCase());

function ofService({ status }: Live): Remark[] {
  const found: Remark[] = [];
  if (status.cuts.length) {
    const text = `Fault injection has cut the links from this node to ${some(status.cuts)}. To restore them, press Heal.`;
    found.push({ text, page: "Fault injection" });
  }
  if (status.rehearsing) {
    const text = "Fault injection blocks all merges on this node. To end that, press Allow merges.";
    found.push({ text, page: "Fault injection" });
  }
  const { strict, missing, not_serving } = status;
  const texts = [
    ...missing.map((reason) => `Not ready: ${reason}`),
    strict?.unavailable && `Strict tables are unavailable. ${capital(strict.unavailable)}`,
    ...(strict?.alarms ?? []).map((alarm) => `Alarm of the strict tables: ${alarm}`),
    missing.length === 0 &&
      not_serving &&
      `This node is not eligible as master. ${capital(not_serving)}`,
  ];
  return [...found, ...texts.flatMap((text) => (text ? [{ text: sentence(text) }] : []))];
}

function ofMemory({ status, tables }: Live): Remark[] {
  const { used, limit } = status.memory;
  if (limit === null || used <= 0.8 * limit) return [];
  const evicts = [...tables.values()].some((table) => table.evict !== "noeviction");
  const effect = evicts
    ? "Tables with an eviction policy evict keys to stay below the limit. Raise max-memory only if you want to keep more keys, or if clients get OOM."
    : "At 100 %, writes that need more memory are refused. Raise max-memory, or delete keys.";
  return [
    { text: `This node uses ${Math.round((100 * used) / limit)} % of its memory limit. ${effect}` },
  ];
}

function ofTables(live: Live): Remark[] {
  const found: Remark[] = [];
  const all = [...live.tables.values()];
  const first = (has: (table: Table) => unknown) => all.filter(has).slice(0, TABLES_SHOWN);
  const names = (tables: Table[]) => {
    const list = some(
      tables.map((table) => table.name),
      TABLES_SHOWN,
    );
    return `${tables.length === 1 ? "table" : "tables"} ${list}`;
  };
  const waiting = all.filter((table) => table.conflict_log.unresolved > 0);
  if (waiting.length) {
    const text = `${plural(unresolved(live), "unresolved conflict")} in ${names(waiting)}. Readers see the newest value until you choose one.`;
    found.push({ text, page: "Conflicts" });
  }
  for (const table of first(shortage)) {
    found.push({ text: `The merge of table ${table.name} is blocked. ${shortage(table)}` });
  }
  const blocked = all.filter((table) => isBlocked(table) && !shortage(table));
  if (blocked.length) {
    const text = `The merge of ${names(blocked)} is blocked. Each side keeps its own data until you merge them or choose a side.`;
    found.push({ text, page: "Tables" });
  }
  for (const table of first((table) => Object.keys(table.budget_exceeded).length)) {
    const budgets = some(Object.keys(table.budget_exceeded));
    const text =
      `Table ${table.name} has discarded merge information that it kept for a node that was down (budget exceeded: ${budgets}). ` +
      "If that node accepted writes meanwhile, deleted data may return or expiries may differ after the merge. Otherwise nothing needs to be done.";
    found.push({ text });
  }
  for (const table of first((table) => table.config_mismatch)) {
    const text = `Table ${table.name} has a configuration mismatch, and is not replicated between these nodes: ${table.config_mismatch}`;
    found.push({ text: sentence(text) });
  }
  for (const table of first((table) => table.missing_function)) {
    found.push({ text: sentence(`Table ${table.name}: ${table.missing_function}`) });
  }
  return found;
}

function ofMachine({ status }: Live): Remark[] {
  const texts: string[] = [];
  for (const clock of status.clocks.filter((clock) => clock.wrong)) {
    const side = clock.ahead_ms > 0 ? "ahead of" : "behind";
    const offset = span(Math.abs(clock.ahead_ms));
    texts.push(
      `The clock of ${clock.node} is ${offset} ${side} the other nodes. Check NTP on that machine`,
    );
  }
  for (const path of status.paths) texts.push(`Link to ${path.peer}: ${path.problem}`);
  if (status.discovery.error) {
    texts.push(
      `Discovery of other nodes fails, but existing links stay up: ${status.discovery.error}`,
    );
  }
  if (status.snapshots?.error) {
    const { dir, error } = status.snapshots;
    texts.push(
      `This node cannot write snapshots to ${dir}, so its data on disk is getting old: ${error}`,
    );
  }
  for (const fault of status.faults) texts.push(`The ${fault.what} failed: ${fault.cause}`);
  const recent = status.refusals.filter((refusal) => status.now - refusal.at < REFUSAL_SHOWN);
  for (const refusal of recent.slice(-2).reverse()) {
    const ago = span(status.now - refusal.at);
    texts.push(`A link with ${refusal.peer} was refused ${ago} ago: ${refusal.reason}`);
  }
  return texts.map((text) => ({ text: sentence(text) }));
}

/** Describes the lack of memory that blocks the merge of a table, if there is one. */
export function shortage(table: Table): string | undefined {
  const short = table.pending_merges.find((merge) => merge.missing_memory)?.missing_memory;
  if (!short) return undefined;
  return `${short.node} needs at least ${size(short.bytes)} more memory. Raise its max-memory or delete keys; the merge then starts automatically.`;
}
