// Draws the cluster as this node sees it.
//
// Without sites, the nodes that this node reaches form a ring with a line for each link, and the
// nodes that are down stand beside it. With sites, each site is a disc that keeps its place during
// a network partition, and one line stands for all links between two sites.

import { compact, trip } from "./format";
import { caption, current, described, nodeGroups, type NodeGroup } from "./reachability";
import type { Member, Status } from "./model";
import { useWidth } from "./parts";
import {
  arrange,
  bySite,
  describedSites,
  siteLinks,
  trouble,
  type Disc,
  type SiteGroup,
  type SiteLink,
} from "./sites";

/** With this many nodes or more, this node is drawn in the middle, and the names are rotated. */
const MANY = 13;
/** With at most this many nodes, links are labelled with their measurements. */
const FEW = 6;
/** The smallest width at which the groups of nodes are drawn side by side. */
const WIDE = 560;
/** Height of the line above the nodes that are down. */
const CAPTION = 12;

interface Placed {
  nodeGroup: NodeGroup;
  radius: number;
  /** Room around the ring for the names. */
  margin: number;
  x: number;
  y: number;
}

/** The cluster as a picture, with a legend. */
export function Picture({ status }: { status: Status }) {
  const [ref, measured] = useWidth<HTMLDivElement>();
  const width = Math.max(measured, 280);
  const all = nodeGroups(status);
  const groups = bySite(current(status), status);
  const here = all.find((nodeGroup) => nodeGroup.kind === "here");
  return (
    <div ref={ref} class="picture">
      {groups.length > 0 && here ? (
        <Sites status={status} width={width} groups={groups} here={here} label={described(all)} />
      ) : (
        <Rings status={status} width={width} all={all} />
      )}
      <p class="legend" aria-hidden="true">
        <span class="self">this node</span>
        <span>up</span>
        {here && here.gaps.length > 0 && <span class="hurt">up, but lacks a link</span>}
        {all.length > 1 && <span class="down">down</span>}
        {status.links.length > 0 && (groups.length > 0 || here!.members.length <= FEW) && (
          <small>Times are round trips from this node.</small>
        )}
        {groups.length === 0 && here && here.members.length >= MANY && (
          <small>Of the links between other nodes, only missing ones are drawn.</small>
        )}
      </p>
    </div>
  );
}

function Rings({ status, width, all }: { status: Status; width: number; all: NodeGroup[] }) {
  const { placed, height, borders } = place(all, width);
  return (
    <svg role="img" aria-label={described(all)} width={width} height={height}>
      {borders.map((border) => (
        <Border {...border} />
      ))}
      {placed.map((one) => (
        <Ring status={status} {...one} />
      ))}
    </svg>
  );
}

function place(all: NodeGroup[], width: number) {
  const beside = width >= WIDE;
  const weight = (nodeGroup: NodeGroup) => Math.sqrt(nodeGroup.members.length) + 1;
  const total = all.reduce((sum, nodeGroup) => sum + weight(nodeGroup), 0);
  const placed: Placed[] = [];
  const borders: { x: number; y: number; length: number; upright: boolean }[] = [];
  let end = 0;
  let height = 0;
  for (const nodeGroup of all) {
    const share = beside ? (width * weight(nodeGroup)) / total : width;
    const count = nodeGroup.members.length;
    const many = count >= MANY;
    const margin = many ? 92 : 56;
    const wanted = count === 1 ? 0 : many ? 190 : 85 + 10 * count;
    const radius = Math.max(0, Math.min(wanted, share / 2 - margin));
    // An odd number of nodes leaves the lowest part of a ring empty.
    const empty = count % 2 ? radius * (1 - Math.cos(Math.PI / count)) : 0;
    const tall = 2 * (radius + margin) - empty + (nodeGroup.kind === "here" ? 0 : 2 * CAPTION);
    if (end > 0 && nodeGroup.kind === "beyond") {
      borders.push({
        x: beside ? end : width / 2,
        y: beside ? 0 : end,
        length: 0,
        upright: beside,
      });
    }
    const x = beside ? end + share / 2 : width / 2;
    placed.push({ nodeGroup, radius, margin, x, y: (beside ? 0 : end + tall / 2) + empty / 2 });
    end += beside ? share : tall;
    height = beside ? Math.max(height, tall) : end;
  }
  if (beside) for (const one of placed) one.y += height / 2;
  for (const border of borders) border.length = beside ? height : width;
  return { placed, height, borders };
}

/** The line between this node's side and the nodes that may be on another side. */
function Border(props: { x: number; y: number; length: number; upright: boolean }) {
  const { x, y, length, upright } = props;
  const half = length / 2 - 12;
  const line = upright
    ? { x1: x, x2: x, y1: 12, y2: length - 12 }
    : { x1: x - half, x2: x + half, y1: y, y2: y };
  return (
    <g class="border">
      <line {...line} />
      <text x={x} y={upright ? length / 2 : y + 4}>
        no link
      </text>
    </g>
  );
}

function Ring({ status, nodeGroup, radius, margin, x, y }: Placed & { status: Status }) {
  const { members } = nodeGroup;
  const many = members.length >= MANY;
  const inMiddle = (member: Member) => many && member.is_self;
  const around = members.filter((member) => !inMiddle(member));
  const angles = new Map(
    around.map((member, at) => [member, (at / around.length) * 2 * Math.PI - Math.PI / 2]),
  );
  const at = (member: Member) => {
    const angle = angles.get(member);
    if (angle === undefined) return { x, y };
    return { x: x + radius * Math.cos(angle), y: y + radius * Math.sin(angle) };
  };
  const hurt = new Set(nodeGroup.gaps.flat());
  return (
    <g class={`ring ${nodeGroup.kind} ${many ? "many" : ""}`}>
      {nodeGroup.kind !== "here" && (
        <text class="caption" x={x} y={y - radius - margin + 6}>
          {caption(nodeGroup)}
        </text>
      )}
      <Links status={status} nodeGroup={nodeGroup} at={at} isNamed={members.length <= FEW} />
      {members.map((member) => (
        <Spot
          member={member}
          look={nodeGroup.kind !== "here" ? "down" : hurt.has(member) ? "hurt" : ""}
          {...at(member)}
          angle={angles.get(member) ?? 0}
          turned={many && !inMiddle(member)}
        />
      ))}
    </g>
  );
}

/** The sites as discs with their nodes. `here` has the nodes that this node reaches. */
function Sites(props: {
  status: Status;
  width: number;
  groups: SiteGroup[];
  here: NodeGroup;
  label: string;
}) {
  const { status, width, groups, here } = props;
  const { discs, left, top, ...box } = arrange(groups);
  const scale = Math.min(1, width / box.width);
  const height = box.height * scale;
  // The texts shrink less than the picture, so that they stay readable on a phone.
  const fontSize = `${13 * Math.min(1 / scale, 1.45)}px`;
  const between = siteLinks(groups, here);
  const label = [props.label, ...describedSites(groups, between)].join(" ");
  const discOf = (group: SiteGroup) => discs[groups.indexOf(group)]!;
  return (
    <svg
      role="img"
      aria-label={label}
      style={{ fontSize }}
      width={width}
      height={height}
      viewBox={`${left} ${top} ${box.width} ${box.height}`}
    >
      {between.map((link) => (
        <Between
          status={status}
          link={link}
          from={discOf(link.ends[0])}
          to={discOf(link.ends[1])}
          isNamed={groups.length <= FEW}
        />
      ))}
      {discs.map((disc) => (
        <Site status={status} here={here} disc={disc} />
      ))}
    </svg>
  );
}

/** The one line between two sites, with the shortest round trip if this node is in one of them. */
function Between(props: {
  status: Status;
  link: SiteLink;
  from: Disc;
  to: Disc;
  isNamed: boolean;
}) {
  const { status, link, from, to } = props;
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const along = (distance: number) => ({
    x: from.x + ((to.x - from.x) * distance) / length,
    y: from.y + ((to.y - from.y) * distance) / length,
  });
  const start = along(from.radius);
  const end = along(length - to.radius);
  // The diagonals of four sites cross in their middles, where two texts would hide each other.
  const isDiagonal = Math.hypot(from.x + to.x, from.y + to.y) < 1 && status.sites.length > 2;
  const middle = along(
    from.radius + (length - from.radius - to.radius) * (isDiagonal ? 0.25 : 0.5),
  );
  const own = link.ends.findIndex((site) => site.members.some((member) => member.is_self));
  const remote = own < 0 ? [] : link.ends[1 - own]!.members.map((member) => member.name);
  const trips = status.links
    .filter(({ peer }) => remote.includes(peer))
    .map((link) => link.round_trip_micros);
  const text = trouble(link) || (props.isNamed && trips.length ? trip(Math.min(...trips)) : "");
  const look = link.linked === 0 ? "gap" : `bond ${link.missing ? "late" : own < 0 ? "" : "own"}`;
  return (
    <g class={`between ${look}`}>
      <line x1={start.x} y1={start.y} x2={end.x} y2={end.y} />
      <text x={middle.x} y={middle.y + 4}>
        {text}
      </text>
    </g>
  );
}

/** A site with its nodes, and the links among them. */
function Site({ status, here, disc }: { status: Status; here: NodeGroup; disc: Disc }) {
  const { group, x, y, radius, isLow, nodes } = disc;
  const isInside = (pair: Member[]) => pair.every((member) => group.members.includes(member));
  const inside = {
    ...here,
    members: group.members,
    links: here.links.filter(isInside),
    gaps: here.gaps.filter(isInside),
  };
  const hurt = new Set(here.gaps.flat());
  const look = (member: Member) =>
    !here.members.includes(member) ? "down" : hurt.has(member) ? "hurt" : "";
  const at = (member: Member) => nodes.find((node) => node.member === member)!;
  return (
    <g class={`site ${group.tone}`}>
      <circle cx={x} cy={y} r={radius} />
      <text x={x} y={isLow ? y + radius + 19 : y - radius - 9}>
        {group.name}
        <tspan dx={6}>{group.state}</tspan>
      </text>
      <Links status={status} nodeGroup={inside} at={at} isNamed={false} />
      {nodes.map((node) => (
        <Spot {...node} look={look(node.member)} turned={false} />
      ))}
    </g>
  );
}

interface Point {
  x: number;
  y: number;
}

/** The links of a group of nodes, and those that are missing. */
function Links(props: {
  status: Status;
  nodeGroup: NodeGroup;
  at: (member: Member) => Point;
  isNamed: boolean;
}) {
  const { status, nodeGroup, at, isNamed } = props;
  // Hundreds of links would hide those that are missing, so a large ring shows only this node's.
  const shown =
    nodeGroup.members.length >= MANY
      ? nodeGroup.links.filter((pair) => pair.some((member) => member.is_self))
      : nodeGroup.links;
  const gaps = nodeGroup.gaps.map((pair) => ({ from: at(pair[0]), to: at(pair[1]) }));
  return (
    <>
      {shown.map((pair) => (
        <Bond status={status} pair={pair} from={at(pair[0])} to={at(pair[1])} named={isNamed} />
      ))}
      {gaps.map(({ from, to }) => (
        <g class="gap">
          <line x1={from.x} y1={from.y} x2={to.x} y2={to.y} />
          <text x={(from.x + to.x) / 2} y={(from.y + to.y) / 2 + 5}>
            ✕
          </text>
        </g>
      ))}
    </>
  );
}

/** Draws a link. Only this node's links show measurements, because nodes do not exchange them. */
function Bond(props: {
  status: Status;
  pair: [Member, Member];
  from: Point;
  to: Point;
  named: boolean;
}) {
  const { status, pair, from, to } = props;
  const peer = pair[0].is_self ? pair[1] : pair[1].is_self ? pair[0] : null;
  const link = peer && status.links.find((link) => link.peer === peer.name);
  const lag = link?.lag_ops ?? 0;
  const text = lag > 0 ? `${compact(lag)} writes behind` : trip(link?.round_trip_micros ?? 0);
  return (
    <g class={`bond ${link ? "own" : ""} ${lag > 1000 ? "late" : ""}`}>
      <line x1={from.x} y1={from.y} x2={to.x} y2={to.y} />
      {link && props.named && (
        <text x={(from.x + to.x) / 2} y={(from.y + to.y) / 2 + 4}>
          {text}
        </text>
      )}
    </g>
  );
}

function Spot(
  props: Point & { member: Member; look: "" | "hurt" | "down"; angle: number; turned: boolean },
) {
  const { member, x, y, angle, turned } = props;
  // Between neighbours on a large ring a missing link is too short to be seen.
  const look = `spot ${member.is_self ? "self" : ""} ${props.look}`;
  const most = turned ? 12 : 18;
  const name = member.name.length > most ? `${member.name.slice(0, most - 1)}…` : member.name;
  if (!turned) {
    return (
      <g class={look}>
        <title>{member.name}</title>
        <circle cx={x} cy={y} r={13} />
        <text x={x} y={Math.sin(angle) < -0.1 ? y - 21 : y + 30}>
          {name}
        </text>
      </g>
    );
  }
  // Names on the left half are flipped, so that no name is upside down.
  const isLeft = Math.cos(angle) < -0.001;
  const turn = (angle * 180) / Math.PI + (isLeft ? 180 : 0);
  return (
    <g class={look}>
      <title>{member.name}</title>
      <circle cx={x} cy={y} r={5} />
      <text
        transform={`translate(${x} ${y}) rotate(${turn})`}
        x={isLeft ? -10 : 10}
        y={4}
        text-anchor={isLeft ? "end" : "start"}
      >
        {name}
      </text>
    </g>
  );
}
