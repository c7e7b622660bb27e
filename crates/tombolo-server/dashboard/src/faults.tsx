import { post } from "./api";
import type { Live } from "./feed";
import { Action, Grid, Tag } from "./parts";

/** The page for practising a network partition: it cuts links of this node, and restores them. */
export function FaultInjection({ live: { status } }: { live: Live }) {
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
        <Tag tone="bad">cut</Tag>
      ) : (
        <Action needs="inject_faults" danger run={() => cut(name)} label={`Cut link to ${name}`}>
          Cut link
        </Action>
      ),
    ],
  }));
  return (
    <section>
      <h2>Fault injection</h2>
      <p>
        Cut the links from {status.name} to other nodes to practise a network partition. Clients are
        really affected: a side without a majority of the voters refuses requests to strict tables.
        The other tables accept writes on both sides, and merge after you press Heal.
      </p>
      <div class="bar">
        <Action needs="inject_faults" danger run={cutAll}>
          Cut all links
        </Action>
        <Action needs="inject_faults" run={() => post("fault-injection/heal")}>
          Heal
        </Action>
        <Action
          needs="inject_faults"
          run={() => post("fault-injection/rehearse", { on: !status.rehearsing })}
        >
          {status.rehearsing ? "Allow merges" : "Block merges after the heal"}
        </Action>
      </div>
      <p class="empty">
        While merges are blocked, the page Tables previews what each would change.
      </p>
      <Grid label="Links" heads={[{ name: "Node" }, { name: "Link" }]} rows={rows} />
    </section>
  );
}
