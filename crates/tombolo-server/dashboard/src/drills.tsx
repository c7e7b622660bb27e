import { post } from "./api";
import type { Live } from "./feed";
import { Action, Grid, Tag } from "./parts";

/** The page for practising: it cuts this node off from others, and heals the cut. */
export function Drills({ live: { status } }: { live: Live }) {
  const others = new Set(status.nodes.filter((one) => !one.is_self).map((one) => one.name));
  const cut = (peer: string) => post("fault-injection/cut", { peer });
  const cutAll = async () => {
    for (const peer of others) await cut(peer);
  };
  const rows = [...others].map((name) => ({
    key: name,
    cells: [
      name,
      status.cuts.includes(name) ? (
        <Tag tone="bad">cut off</Tag>
      ) : (
        <Action needs="inject_faults" danger run={() => cut(name)} label={`Cut off ${name}`}>
          Cut off
        </Action>
      ),
    ],
  }));
  return (
    <section>
      <h2>Drills</h2>
      <p>
        A drill breaks links of {status.name} for real. Both sides go on reading and writing, and
        become equal again after the heal.
      </p>
      <Grid label="Links" heads={[{ name: "Node" }, { name: "Link" }]} rows={rows} />
      <div class="bar">
        <Action needs="inject_faults" danger run={cutAll}>
          Cut off all
        </Action>
        <Action needs="inject_faults" run={() => post("fault-injection/heal")}>
          Heal
        </Action>
        <Action
          needs="inject_faults"
          run={() => post("fault-injection/rehearse", { on: !status.rehearsing })}
        >
          {status.rehearsing ? "Join the tables" : "Keep tables apart after the heal"}
        </Action>
      </div>
    </section>
  );
}
