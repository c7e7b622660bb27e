// The page Cluster: the nodes and their links as this node sees them, and what needs attention.
//
// `picture.tsx` draws the picture, and `attention.ts` finds the faults.

import { post } from "./api";
import { remarks } from "./attention";
import type { Live } from "./feed";
import { byName, count, pageLink, plural, size, some, span, trip } from "./format";
import { current, unreached } from "./reachability";
import type { Link, Member, Status, Strict } from "./model";
import { Action, Grid, Tag, Text } from "./parts";
import { Picture } from "./picture";
import { bySite, type SiteGroup } from "./sites";
import { Charts, SlowCommands } from "./traffic";

/** Time after which a node whose process has ended can be forgotten here, in milliseconds. */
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
                {found.map(({ text, page }) => (
                  <li>
                    <Text>{text}</Text> {page && <a href={pageLink(page)}>Open {page}</a>}
                  </li>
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
                <Text>{danger}</Text>{" "}
                <strong>
                  <Text>{remedy}</Text>
                </strong>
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
          <StrictMembers strict={live.status.strict} status={live.status} />
        </section>
      )}
      <Charts live={live} />
      {live.user.permissions.includes("slowlog") && <SlowCommands status={live.status} />}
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
        <dd>{clients ? `${count(clients.connected)} connected` : "the Redis port is not open"}</dd>
        <dt>Snapshots</dt>
        <dd>{snapshotState(status)}</dd>
        <dt>Uptime</dt>
        <dd>{span(status.now - status.started)}</dd>
      </dl>
    </section>
  );
}

function snapshotState({ snapshots, now }: Status) {
  if (!snapshots) return "off";
  if (snapshots.error) return <Tag tone="bad">failed</Tag>;
  if (snapshots.saved_until === null) return "none yet";
  return `contain all writes until ${span(now - snapshots.saved_until)} ago`;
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

/** How far the writes of this node have reached another node. */
function outgoing(link: Link | undefined, isSynced: boolean) {
  if (!link) return "no link";
  if (link.lag_ops > 0) return `${plural(link.lag_ops, "write")} behind`;
  return isSynced ? "up to date" : "not synced";
}

/** How far the writes of another node have reached this node. */
function incoming(member: Member, status: Status) {
  const known = status.freshness.nodes.find((one) => one.node === member.name);
  if (!known) return "–";
  if (known.age_ms === null) return known.reachable ? "not synced" : "no link";
  const age = span(known.age_ms);
  if (known.reachable) return known.age_ms < CURRENT ? "up to date" : `up to ${age} behind`;
  return (
    <>
      no link <small class="note">last {age} may be missing</small>
    </>
  );
}

/** Why a node counts as down. */
const EVIDENCE = {
  none: "never linked with this node",
  timeout: "no reply; may still be running",
  closed: "connection closed",
  refused: "connection refused",
  answered: "no handshake; may still be running",
};

function State(props: { member: Member; isReached: boolean; now: number }) {
  const { name, state, evidence, since } = props.member;
  const time = <small>for {span(props.now - since)}</small>;
  if (state === "left")
    return (
      <>
        <Tag tone="calm">left</Tag> <small class="note">shut down cleanly</small>
      </>
    );
  if (state === "up") {
    // A node stays up for some seconds after its last link has closed.
    return props.isReached ? (
      <>
        <Tag tone="good">up</Tag> {time}
      </>
    ) : (
      <Tag tone="busy">unresponsive</Tag>
    );
  }
  // A node that times out or replies may be accepting writes in a network partition.
  const hasEnded = evidence === "closed" || evidence === "refused";
  return (
    <>
      <Tag tone="bad">down</Tag> {time} <small class="note">{EVIDENCE[evidence]}</small>
      {hasEnded && props.now - since > GONE_FOR_LONG && (
        <Action
          needs="operate"
          run={() => post("nodes/forget", { name })}
          label={`Forget ${name}`}
          confirm={
            `Forget ${name} on all nodes? Do this only if ${name} has stopped permanently. ` +
            `It loses its vote for the strict tables, and the cluster stops remembering deletes for it. ` +
            `If ${name} is still running in a network partition, deleted keys may return after the heal.`
          }
        >
          Forget
        </Action>
      )}
    </>
  );
}

/** Says which of the other nodes a node has links with. Nodes that are down count as missing. */
function reaches(member: Member, all: Member[]) {
  const others = all.map((other) => other.name).filter((name) => name !== member.name);
  const missing = others.filter((other) => !member.linked_to.includes(other));
  if (others.length === 0) return "–";
  if (missing.length === 0) return `${others.length} of ${others.length}`;
  return (
    <>
      <Tag tone="busy">
        {others.length - missing.length} of {others.length}
      </Tag>{" "}
      <small class="note">not {some(missing, 3)}</small>
    </>
  );
}

function siteHeading({ name, state, tone }: SiteGroup) {
  return (
    <>
      {name} {state && <Tag tone={tone}>{state}</Tag>}
    </>
  );
}

const NODE_COLUMNS = [
  { name: "Node", hint: "The leader executes the writes of ordered tables on this side" },
  { name: "State" },
  { name: "Reaches", hint: "The other nodes with which this row's node has a link" },
  {
    name: "Replication to it",
    hint: "Writes of this node that the row's node has not acknowledged",
  },
  {
    name: "Replication from it",
    hint: "How long this node may have missed writes of the row's node",
  },
  { name: "Round trip", number: true },
  { name: "Memory", number: true },
  { name: "Version", number: true },
];

function Members({ live: { status, tables } }: { live: Live }) {
  const all = current(status);
  const down = new Set(unreached(status));
  const unsynced = new Set(
    [...tables.values()].flatMap((table) => [
      ...table.missing,
      ...table.pending_merges.map((merge) => merge.peer),
    ]),
  );
  const sorted = [...status.nodes].sort(byName);
  const groups = bySite(sorted, status);
  const members = groups.length ? groups.flatMap((group) => group.members) : sorted;
  const rows = members.map((member) => {
    const begun = groups.find((group) => group.members[0] === member);
    const link = status.links.find((link) => link.peer === member.name);
    const isReached = member.state === "up" && !down.has(member.name);
    const isPeer = !member.is_self && member.state !== "left";
    const roles = [member.is_self && "this\u00a0node", member.name === status.leader && "leader"];
    return {
      key: `${member.name} ${member.started}`,
      heading: begun && siteHeading(begun),
      cells: [
        <>
          {member.name} <small>{roles.filter(Boolean).join(", ")}</small>{" "}
          <small class="note">{member.address}</small>
        </>,
        <State member={member} isReached={isReached} now={status.now} />,
        isReached ? reaches(member, all) : "–",
        isPeer ? outgoing(link, !unsynced.has(member.name)) : "–",
        incoming(member, status),
        link ? trip(link.round_trip_micros) : "–",
        member.is_self
          ? memory(status.memory.used, status.memory.limit)
          : memory(link?.memory_used ?? null, link?.memory_limit ?? null),
        member.release ?? "–",
      ],
    };
  });
  return <Grid label="Nodes" heads={NODE_COLUMNS} rows={rows} />;
}

function tolerance(survives: number | null) {
  if (survives === null)
    return <Tag tone="bad">this node does not reach a majority of the voters</Tag>;
  if (survives === 0) return <Tag tone="busy">unavailable if one more voter fails</Tag>;
  return <Tag tone="good">tolerates {plural(survives, "more voter failure")}</Tag>;
}

function StrictFacts({ nodes, survives, warnings, clock_offset_ms: offset }: Strict) {
  const voters = nodes.filter((node) => node.votes);
  const majority = Math.floor(voters.length / 2) + 1;
  return (
    <dl>
      <dt>Voters</dt>
      <dd>
        {voters.filter((voter) => voter.up).length} of {voters.length} up. Reads and writes of
        strict tables need {majority}.
      </dd>
      <dt>Fault tolerance</dt>
      <dd>{tolerance(survives)}</dd>
      {offset !== 0 && (
        <>
          <dt>Clock offset</dt>
          <dd>
            The time of the strict tables is {span(Math.abs(offset))}{" "}
            {offset > 0 ? "ahead of" : "behind"} the clocks, because the clocks have jumped. Keys
            keep their remaining TTL.
          </dd>
        </>
      )}
      {warnings.map((warning) => (
        <>
          <dt>Warning</dt>
          <dd>
            <Text>{warning}</Text>
          </dd>
        </>
      ))}
    </dl>
  );
}

/** The state of a node that does not take part in the Raft group, in the words of the list Nodes. */
function absence(name: string, status: Status) {
  const states = status.nodes.filter((node) => node.name === name).map((node) => node.state);
  if (states.includes("up")) return <Tag tone="busy">not connected to the Raft group</Tag>;
  return states.includes("left") ? <Tag tone="calm">left</Tag> : <Tag tone="bad">down</Tag>;
}

function StrictMembers({ strict: { nodes, leader }, status }: { strict: Strict; status: Status }) {
  const hasZones = nodes.some((node) => node.zone);
  // A node that lost its disk is listed twice for a while, so its name is no key.
  const rows = [...nodes].sort(byName).map(({ name, zone, votes, up, lag }, at) => ({
    key: `${at}`,
    cells: [
      name,
      ...(hasZones ? [zone ?? "–"] : []),
      !votes ? "learner (no vote)" : up && name === leader ? "voter, Raft leader" : "voter",
      up ? <Tag tone="good">up</Tag> : absence(name, status),
      lag === null ? "–" : count(lag),
    ],
  }));
  const heads = [
    { name: "Node" },
    ...(hasZones ? [{ name: "Zone" }] : []),
    { name: "Role" },
    { name: "State" },
    { name: "Log entries behind", number: true },
  ];
  return <Grid label="Voters and learners" heads={heads} rows={rows} />;
}
