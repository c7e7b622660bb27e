import { useMemo } from "preact/hooks";
import { post } from "./api";
import { remarks } from "./attention";
import { Chart } from "./chart";
import type { Live } from "./feed";
import { compact, count, size, some, span, trip } from "./format";
import type { Member, Strict } from "./model";
import { Action, Grid, Tag } from "./parts";
import { Picture } from "./picture";

/** The page about the nodes: picture, remarks, charts and the list of members. */
export function Cluster({ live }: { live: Live }) {
  const found = remarks(live);
  return (
    <div class="columns">
      <div>
        <section aria-label="Nodes and links">
          <Picture status={live.status} />
        </section>
        <section class="nodes">
          <h2>Nodes</h2>
          <Members live={live} />
        </section>
        {live.status.strict?.founded && (
          <section class="nodes">
            <h2>Strict tables</h2>
            <StrictMembers {...live.status.strict} />
          </section>
        )}
      </div>
      <div>
        {found.length > 0 && (
          <section class="remarks">
            <h2>Needs attention</h2>
            <ul>
              {found.map(({ text, href }) => (
                <li>{href ? <a href={href}>{text}</a> : text}</li>
              ))}
            </ul>
          </section>
        )}
        <Charts live={live} />
      </div>
    </div>
  );
}

function Charts({ live: { samples, status } }: { live: Live }) {
  const series = useMemo(() => {
    const later = samples.slice(1);
    return {
      times: later.map((sample) => sample.at / 1000),
      // A table that was dropped takes its writes away.
      rates: later.map((sample, at) => {
        const before = samples[at]!;
        const seconds = (sample.at - before.at) / 1000;
        return seconds > 0 ? Math.max(0, sample.changes - before.changes) / seconds : 0;
      }),
      lags: later.map((sample) => sample.lag_ops),
      ages: later.map((sample) => sample.age_ms),
    };
  }, [samples]);
  const { times } = series;
  return (
    <section class="charts" aria-label="The last ten minutes">
      <Chart title="Writes a second" times={times} values={series.rates} show={compact} />
      <Chart
        title="Writes that the slowest peer lacks"
        times={times}
        values={series.lags}
        show={count}
      />
      <Chart
        title="Age of the data from linked nodes"
        times={times}
        values={series.ages}
        show={span}
      />
      <Memory {...status.memory} />
    </section>
  );
}

function Memory({ used, limit }: { used: number; limit: number | null }) {
  if (limit === null) return <p class="memory">Memory: {size(used)}</p>;
  return (
    <label class="memory progress">
      Memory: {size(used)} of {size(limit)}
      <progress max={limit} value={used} />
    </label>
  );
}

function state(member: Member, isLinked: boolean) {
  if (member.is_self) return <Tag tone="good">this{"\u00a0"}node</Tag>;
  if (member.state === "up") {
    // Other nodes may still hear it, or its silence has not lasted long enough.
    return isLinked ? <Tag tone="good">up</Tag> : <Tag tone="bad">no{"\u00a0"}link</Tag>;
  }
  if (member.state === "left") return <Tag tone="calm">left</Tag>;
  const words = {
    none: "never linked",
    silence: "silent",
    closed: "down",
    refused: "down",
    answered: "answers, but no link",
  };
  const { name } = member;
  return (
    <>
      <Tag tone="bad">{words[member.evidence]}</Tag>{" "}
      <Action
        needs="operate"
        run={() => post("members/forget", { name })}
        label={`Forget ${name}`}
        confirm={`Forget ${name} on all nodes? Do so only if it does not come back.`}
      >
        Forget
      </Action>
    </>
  );
}

/** The nodes that a member hears. Of many, those that it does not hear say more. */
function heard(member: Member, up: Member[]): string {
  const others = up.filter((other) => other.name !== member.name).map((other) => other.name);
  const missing = others.filter((other) => !member.linked_to.includes(other));
  if (others.length < 5 || missing.length > others.length / 2) {
    return some(member.linked_to, 4) || "nobody";
  }
  return missing.length ? `all but ${some(missing, 4)}` : "all others";
}

function Members({ live: { status } }: { live: Live }) {
  const up = status.members.filter((member) => member.state === "up");
  const rows = status.members.map((member) => {
    const link = status.links.find((link) => link.peer === member.name);
    return {
      key: `${member.name} ${member.started}`,
      cells: [
        <>
          {member.name}
          {member.name === status.leader && <small> leader</small>}
        </>,
        state(member, link !== undefined),
        span(status.now - member.since),
        member.address,
        link ? count(link.lag_ops) : "–",
        link ? trip(link.round_trip_micros) : "–",
        member.state === "up" ? heard(member, up) : "–",
      ],
    };
  });
  const heads = [
    { name: "Node" },
    { name: "State" },
    { name: "Since", number: true },
    { name: "Address" },
    { name: "Behind", number: true },
    { name: "Round trip", number: true },
    { name: "Hears" },
  ];
  return <Grid label="Nodes" heads={heads} rows={rows} />;
}

function StrictMembers({ members, leader }: Strict) {
  // A node that lost its disk is listed twice for a while, so its name is no key.
  const rows = members.map(({ name, votes, up, lag }, at) => ({
    key: `${at}`,
    cells: [
      name,
      !votes ? "learner" : up && name === leader ? "leader" : "voter",
      up ? <Tag tone="good">up</Tag> : <Tag tone="bad">away</Tag>,
      lag === null ? "–" : count(lag),
    ],
  }));
  const heads = [
    { name: "Node" },
    { name: "Role" },
    { name: "State" },
    { name: "Entries behind", number: true },
  ];
  return <Grid label="Members for strict tables" heads={heads} rows={rows} />;
}
