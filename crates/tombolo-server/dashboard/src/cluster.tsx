import { post } from "./api";
import { remarks } from "./attention";
import type { Live } from "./feed";
import { count, plural, size, some, span, trip } from "./format";
import type { Member, Status, Strict } from "./model";
import { Action, Grid, Tag } from "./parts";
import { Picture } from "./picture";
import { bySite, type Group } from "./sites";
import { Charts, SlowCommands } from "./traffic";

/** Time without a link after which a node can be forgotten here, in milliseconds. */
const GONE_FOR_LONG = 300_000;

/** Age up to which the data from a linked node counts as current. Idle links are probed seldom. */
const CURRENT = 3_000;

/** The page about the nodes: picture, remarks, the list of members, and this node's clients. */
export function Cluster({ live }: { live: Live }) {
  const found = remarks(live);
  return (
    <>
      <div class="columns">
        <section aria-label="Nodes and links">
          <Picture status={live.status} />
        </section>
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
          <Facts live={live} />
        </div>
      </div>
      {live.status.risks.length > 0 && (
        <section class="remarks" aria-label="Risks">
          <h2>Risks</h2>
          <ul>
            {live.status.risks.map(({ danger, remedy }) => (
              <li>
                {danger} <strong>{remedy}</strong>
              </li>
            ))}
          </ul>
        </section>
      )}
      <section>
        <h2>Nodes</h2>
        <Members live={live} />
      </section>
      {live.status.strict?.bootstrapped && (
        <section>
          <h2>Strict tables</h2>
          <StrictFacts {...live.status.strict} />
          <StrictMembers {...live.status.strict} />
        </section>
      )}
      <Charts live={live} />
      {live.user.rights.includes("slowlog") && <SlowCommands status={live.status} />}
    </>
  );
}

function Facts({ live: { status, tables, samples } }: { live: Live }) {
  const keys = [...tables.values()].reduce((sum, table) => sum + table.keys, 0);
  const clients = samples.at(-1)?.clients;
  return (
    <section>
      <h2>This node</h2>
      <dl>
        <dt>Data</dt>
        <dd>
          {plural(keys, "key")} in {plural(tables.size, "table")}
        </dd>
        <dt>Clients</dt>
        <dd>{clients ? `${count(clients.connected)} connected` : "no Redis port"}</dd>
        <dt>Snapshots</dt>
        <dd>{snapshotState(status)}</dd>
        <dt>Running for</dt>
        <dd>{span(status.now - status.started)}</dd>
      </dl>
    </section>
  );
}

function snapshotState({ snapshots, now }: Status) {
  if (!snapshots) return "off";
  if (snapshots.error) return <Tag tone="bad">failed</Tag>;
  if (snapshots.saved_until === null) return "none yet";
  return `complete as of ${span(now - snapshots.saved_until)} ago`;
}

function memory(used: number | null, limit: number | null) {
  if (used === null) return "–";
  if (limit === null) return size(used);
  return (
    <label class="progress">
      {size(used)} of {size(limit)}
      <progress max={limit} value={used} />
    </label>
  );
}

/** The age of this node's copy of a member's writes. */
function age(member: Member, status: Status) {
  const known = status.freshness.nodes.find((one) => one.node === member.name);
  if (!known) return "–";
  if (known.age_ms === null) return "not known";
  return known.reachable && known.age_ms < CURRENT ? "current" : `up to ${span(known.age_ms)} old`;
}

function state(member: Member, isLinked: boolean, now: number) {
  if (member.is_self) return <Tag tone="good">this{"\u00a0"}node</Tag>;
  if (member.state === "up") {
    // Other nodes may still hear it, or its silence has not lasted long enough.
    return isLinked ? <Tag tone="good">up</Tag> : <Tag tone="bad">no{"\u00a0"}link</Tag>;
  }
  if (member.state === "left") return <Tag tone="calm">left</Tag>;
  const words = {
    none: "never linked",
    timeout: "silent",
    closed: "down",
    refused: "down",
    answered: "answers, but no link",
  };
  const { name } = member;
  // A node that is silent for a moment, or that answers, is probably alive.
  const isGone = member.evidence !== "answered" && now - member.since > GONE_FOR_LONG;
  return (
    <>
      <Tag tone="bad">{words[member.evidence]}</Tag>{" "}
      {isGone && (
        <Action
          needs="operate"
          run={() => post("nodes/forget", { name })}
          label={`Forget ${name}`}
          confirm={`Forget ${name} on all nodes? Do so only if it does not come back.`}
        >
          Forget
        </Action>
      )}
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

function siteHeading({ name, lag, isLate }: Group) {
  return (
    <>
      {name} {lag && <Tag tone={isLate ? "busy" : "calm"}>{lag}</Tag>}
    </>
  );
}

function Members({ live: { status } }: { live: Live }) {
  const up = status.nodes.filter((member) => member.state === "up");
  const groups = bySite(status.nodes, status);
  const members = groups.length ? groups.flatMap((group) => group.members) : status.nodes;
  const rows = members.map((member) => {
    const begun = groups.find((group) => group.members[0] === member);
    const link = status.links.find((link) => link.peer === member.name);
    return {
      key: `${member.name} ${member.started}`,
      heading: begun && siteHeading(begun),
      cells: [
        <>
          {member.name}
          {member.name === status.leader && <small> leader</small>}
        </>,
        state(member, link !== undefined, status.now),
        member.release ?? "–",
        member.is_self
          ? memory(status.memory.used, status.memory.limit)
          : memory(link?.memory_used ?? null, link?.memory_limit ?? null),
        span(status.now - member.since),
        member.address,
        link ? count(link.lag_ops) : "–",
        link ? trip(link.round_trip_micros) : "–",
        age(member, status),
        member.state === "up" ? heard(member, up) : "–",
      ],
    };
  });
  const heads = [
    { name: "Node" },
    { name: "State" },
    { name: "Release" },
    { name: "Memory", number: true },
    { name: "Since", number: true },
    { name: "Address" },
    { name: "Behind", number: true },
    { name: "Round trip", number: true },
    { name: "Its data here" },
    { name: "Hears" },
  ];
  return <Grid label="Nodes" heads={heads} rows={rows} />;
}

function survival(survives: number | null) {
  if (survives === null) return <Tag tone="bad">no majority</Tag>;
  if (survives === 0) return <Tag tone="busy">no further failure</Tag>;
  return <Tag tone="good">{plural(survives, "further failure")}</Tag>;
}

function StrictFacts({ survives, warnings, clock_offset_ms: offset }: Strict) {
  return (
    <dl>
      <dt>Voters survive</dt>
      <dd>{survival(survives)}</dd>
      {offset !== 0 && (
        <>
          <dt>Clock offset</dt>
          <dd>{(offset > 0 ? "+" : "−") + span(Math.abs(offset))}</dd>
        </>
      )}
      {warnings.map((warning) => (
        <>
          <dt>Warning</dt>
          <dd>{warning}</dd>
        </>
      ))}
    </dl>
  );
}

function StrictMembers({ nodes: members, leader }: Strict) {
  const hasZones = members.some((member) => member.zone);
  // A node that lost its disk is listed twice for a while, so its name is no key.
  const rows = members.map(({ name, zone, votes, up, lag }, at) => ({
    key: `${at}`,
    cells: [
      name,
      ...(hasZones ? [zone ?? "–"] : []),
      !votes ? "learner" : up && name === leader ? "leader" : "voter",
      up ? <Tag tone="good">up</Tag> : <Tag tone="bad">away</Tag>,
      lag === null ? "–" : count(lag),
    ],
  }));
  const heads = [
    { name: "Node" },
    ...(hasZones ? [{ name: "Zone" }] : []),
    { name: "Role" },
    { name: "State" },
    { name: "Entries behind", number: true },
  ];
  return <Grid label="Members for strict tables" heads={heads} rows={rows} />;
}
