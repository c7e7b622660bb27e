import type { Live } from "./feed";
import { plural, size, some, span } from "./format";
import type { Table } from "./model";

/** Something that an operator should know, and the place where it can be dealt with. */
export interface Remark {
  text: string;
  href?: string;
}

/** Time for which a refused connection is shown, in milliseconds. A peer that retries renews it. */
const REFUSAL_SHOWN = 60_000;

/** Number of conflicts that wait for somebody's decision. */
export const unresolved = ({ tables }: Live) =>
  [...tables.values()].reduce((sum, table) => sum + table.conflict_log.unresolved, 0);

/** Everything that is not in order, beside the verdict on the cluster. */
export function remarks(live: Live): Remark[] {
  const { status, tables } = live;
  const found: Remark[] = [];
  const say = (text: string, href?: string) => found.push(href ? { text, href } : { text });
  if (status.missing.length) say(`This node is not ready: ${status.missing.join("; ")}.`);
  if (status.strict?.unavailable) say(`Strict tables: ${status.strict.unavailable}`);
  for (const alarm of status.strict?.alarms ?? []) say(`Strict tables: ${alarm}`);
  if (status.cuts.length) {
    say(`A drill cuts this node off from ${some(status.cuts)}.`, "#/drills");
  }
  const { used, limit } = status.memory;
  if (limit !== null && used > 0.8 * limit) {
    say(
      `${Math.round((100 * used) / limit)} % of the memory is in use. At 100 % writes are refused.`,
    );
  }
  if (status.rehearsing) say("A drill keeps tables apart from nodes that come back.", "#/drills");
  const all = [...tables.values()];
  const waiting = all.filter((table) => table.conflict_log.unresolved > 0);
  if (waiting.length) {
    const names = some(
      waiting.map((table) => table.name),
      3,
    );
    say(`Somebody has to decide ${plural(unresolved(live), "conflict")}: ${names}.`, "#/conflicts");
  }
  for (const table of all.filter(shortage).slice(0, 3)) {
    say(`Table ${table.name} cannot merge: ${shortage(table)}`, "#/tables");
  }
  for (const table of all
    .filter((table) => Object.keys(table.budget_exceeded).length)
    .slice(0, 3)) {
    const budgets = some(Object.keys(table.budget_exceeded));
    say(`Table ${table.name} has given up ${budgets} that it kept for an absent node.`);
  }
  const apart = all.filter(
    (table) => !shortage(table) && table.pending_merges.some((held) => held.blocked),
  );
  if (apart.length) {
    say(
      `Tables wait to be joined: ${some(
        apart.map((table) => table.name),
        3,
      )}.`,
      "#/tables",
    );
  }
  for (const table of all.filter((table) => table.config_mismatch).slice(0, 3)) {
    say(`Table ${table.name}: ${table.config_mismatch}.`);
  }
  for (const table of all.filter((table) => table.missing_function).slice(0, 3)) {
    say(`Table ${table.name}: ${table.missing_function}.`);
  }
  for (const clock of status.clocks.filter((clock) => clock.wrong)) {
    const side = clock.ahead_ms > 0 ? "ahead of" : "behind";
    say(`The clock of ${clock.node} is ${span(Math.abs(clock.ahead_ms))} ${side} the others.`);
  }
  for (const path of status.paths) say(`${path.peer}: ${path.problem}`);
  if (status.discovery.error) say(`Discovery: ${status.discovery.error}`);
  if (status.snapshots?.error) {
    say(`No snapshot can be written in ${status.snapshots.dir}: ${status.snapshots.error}`);
  }
  for (const fault of status.faults) say(`The ${fault.what} failed: ${fault.cause}`);
  const recent = status.refusals.filter((refusal) => status.now - refusal.at < REFUSAL_SHOWN);
  for (const refusal of recent.slice(-2).reverse()) {
    const ago = span(status.now - refusal.at);
    say(`A link with ${refusal.peer} was refused ${ago} ago: ${refusal.reason}`);
  }
  return found;
}

/** Describes the lack of memory that keeps a table apart from a peer's, if there is one. */
export function shortage(table: Table): string | undefined {
  const short = table.pending_merges.find((held) => held.missing_memory)?.missing_memory;
  if (!short) return undefined;
  return `${short.node} lacks at least ${size(short.bytes)}. Raise its max-memory, or delete records.`;
}
