// The charts of this node's last ten minutes, and the list of its slow commands.

import { useEffect, useMemo, useState } from "preact/hooks";
import { get } from "./api";
import { Chart } from "./chart";
import type { Live } from "./feed";
import { compact, count, span, trip } from "./format";
import type { Sample, SlowCommand, Status } from "./model";
import { Grid } from "./parts";

/** Pause between two requests for the slow commands, in milliseconds. */
const SLOW_PAUSE = 3_000;
/** Number of slow commands that are shown at first. */
const SLOW_SHOWN = 10;
const MIB = 1 << 20;

/** The last ten minutes of this node. */
export function Charts({ live: { samples, status } }: { live: Live }) {
  const { times, charts } = useMemo(() => {
    const later = samples.slice(1);
    const level = (of: (sample: Sample) => number | null | undefined) =>
      later.map((sample) => of(sample) ?? null);
    const rate = (of: (sample: Sample) => number | undefined) =>
      later.map((sample, at) => {
        const before = samples[at]!;
        const added = (of(sample) ?? NaN) - (of(before) ?? NaN);
        // A count falls when a table is dropped, or the statistics are reset.
        return added >= 0 && sample.at > before.at
          ? (1000 * added) / (sample.at - before.at)
          : null;
      });
    const charts = [
      { title: "Commands per second", values: rate((it) => it.clients?.commands), show: compact },
      {
        title: "Command latency, p99",
        values: level((it) => it.clients?.p99_micros),
        show: trip,
      },
      {
        title: "Error replies per second",
        values: rate((it) => it.clients?.errors),
        show: compact,
      },
      { title: "Clients", values: level((it) => it.clients?.connected), show: count },
      { title: "Keys read per second", values: rate((it) => it.clients?.reads), show: compact },
      { title: "Writes per second, cluster", values: rate((it) => it.changes), show: compact },
      { title: "Replication lag, in writes", values: level((it) => it.lag_ops), show: compact },
      {
        title: "Memory",
        values: level((it) => it.memory / MIB),
        show: (it: number) => `${compact(it)} MiB`,
      },
    ];
    return { times: later.map((sample) => sample.at / 1000), charts };
  }, [samples]);
  return (
    <section>
      <h2>The last ten minutes on {status.name}</h2>
      <div class="charts">
        {charts.map((chart) => (
          <Chart key={chart.title} times={times} {...chart} />
        ))}
      </div>
    </section>
  );
}

/** The entries of SLOWLOG. */
export function SlowCommands({ status }: { status: Status }) {
  const [commands, setCommands] = useState<SlowCommand[] | null>(null);
  const [error, setError] = useState("");
  const [all, setAll] = useState(false);
  // The request is repeated as `status.now` advances, so requests stop while no status arrives.
  useEffect(() => {
    get<{ commands: SlowCommand[] }>("slowlog").then(
      (answer) => {
        setCommands(answer.commands);
        setError("");
      },
      (problem: Error) => setError(problem.message),
    );
  }, [Math.floor(status.now / SLOW_PAUSE)]);
  const heads = [
    { name: "Command" },
    { name: "Duration", number: true },
    { name: "When", number: true },
    { name: "Client" },
  ];
  const rows = (commands ?? []).slice(0, all ? undefined : SLOW_SHOWN).map((command) => ({
    key: `${command.id}`,
    cells: [
      <code>{command.args.join(" ").slice(0, 200)}</code>,
      trip(command.micros),
      `${span(status.now - command.at)} ago`,
      `${command.client} ${command.address}`,
    ],
  }));
  return (
    <section>
      <h2>Slow commands on {status.name}</h2>
      {rows.length > 0 && <Grid label="Slow commands" heads={heads} rows={rows} />}
      {commands?.length === 0 && <p class="empty">The slow log is empty.</p>}
      {error && <p class="error">{error}</p>}
      {commands && commands.length > rows.length && (
        <button type="button" onClick={() => setAll(true)}>
          Show all {commands.length}
        </button>
      )}
    </section>
  );
}
