import { useWidth } from "./parts";
import { compact, trip } from "./format";
import { described, islands, type Island } from "./islands";
import type { Member, Status } from "./model";
import { arrange, bySite, describedSites, type Arrangement, type Disc } from "./sites";

/** Number of nodes from which on this node is in the middle of its ring, and names are turned. */
const MANY = 13;
/** Number of nodes up to which each link has its figures. */
const FEW = 6;
/** Width from which on islands stand side by side. */
const WIDE = 560;

interface Placed {
  island: Island;
  radius: number;
  x: number;
  y: number;
  /** The island's sites, and the factor by which they shrink to fit. Null without sites. */
  sites: (Arrangement & { scale: number }) | null;
}

/** The cluster as a picture: each island is a ring of nodes, or a ring of sites. */
export function Picture({ status }: { status: Status }) {
  const [ref, width] = useWidth<HTMLDivElement>();
  const all = islands(status);
  const { placed, height, borders } = place(all, Math.max(width, 280), status);
  const sites = bySite(
    all.flatMap((island) => island.members),
    status,
  );
  const label = [described(all), ...describedSites(sites)].join(" ");
  return (
    <div ref={ref} class="picture">
      <svg role="img" aria-label={label} width={Math.max(width, 280)} height={height}>
        {borders.map((border) => (
          <Border {...border} />
        ))}
        {placed.map((one) =>
          one.sites ? (
            <Sites status={status} {...one} {...one.sites} />
          ) : (
            <Ring status={status} {...one} />
          ),
        )}
      </svg>
    </div>
  );
}

function place(all: Island[], width: number, status: Status) {
  const beside = width >= WIDE;
  const weight = (island: Island) => Math.sqrt(island.members.length) + 1;
  const total = all.reduce((sum, island) => sum + weight(island), 0);
  const placed: Placed[] = [];
  const borders: { x: number; y: number; length: number; upright: boolean }[] = [];
  let end = 0;
  let height = 0;
  for (const island of all) {
    const share = beside ? (width * weight(island)) / total : width;
    const count = island.members.length;
    const many = count >= MANY;
    const margin = many ? 92 : 56;
    const wanted = count === 1 ? 0 : many ? 190 : 85 + 10 * count;
    const radius = Math.max(0, Math.min(wanted, share / 2 - margin));
    const sites = fitSites(island, status, share);
    // An odd number of nodes leaves the lowest part of a ring empty.
    const empty = count % 2 && !sites ? radius * (1 - Math.cos(Math.PI / count)) : 0;
    const tall = sites ? sites.height * sites.scale : 2 * (radius + margin) - empty;
    if (end > 0 && island.kind === "beyond") {
      borders.push({
        x: beside ? end : width / 2,
        y: beside ? 0 : end,
        length: 0,
        upright: beside,
      });
    }
    const x = beside ? end + share / 2 : width / 2;
    placed.push({ island, radius, sites, x, y: (beside ? 0 : end + tall / 2) + empty / 2 });
    end += beside ? share : tall;
    height = beside ? Math.max(height, tall) : end;
  }
  if (beside) for (const one of placed) one.y += height / 2;
  for (const border of borders) border.length = beside ? height : width;
  return { placed, height, borders };
}

function fitSites(island: Island, status: Status, width: number): Placed["sites"] {
  const groups = bySite(island.members, status);
  if (groups.length === 0) return null;
  const arranged = arrange(groups);
  return { ...arranged, scale: Math.min(1, width / arranged.width) };
}

/** The line between this node's island and those that it does not hear. */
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

function Ring({ status, island, radius, x, y }: Placed & { status: Status }) {
  const { members } = island;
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
  const hurt = new Set(island.gaps.flat());
  return (
    <g class={`ring ${island.kind} ${many ? "many" : ""}`}>
      <Links status={status} island={island} at={at} isNamed={() => members.length <= FEW} />
      {members.map((member) => (
        <Spot
          member={member}
          hurt={hurt.has(member)}
          {...at(member)}
          angle={angles.get(member) ?? 0}
          turned={many && !inMiddle(member)}
        />
      ))}
    </g>
  );
}

/** An island whose nodes stand in the discs of their sites. */
function Sites(props: Point & Arrangement & { status: Status; island: Island; scale: number }) {
  const { status, island, discs, scale } = props;
  const nodes = discs.flatMap((disc) => disc.nodes);
  const points = new Map<Member, Point>(nodes.map((node) => [node.member, node]));
  const x = props.x - scale * (props.left + props.width / 2);
  const y = props.y - scale * (props.top + props.height / 2);
  // The links to one site run close together, so only one of them has room for its figures.
  const named = discs
    .filter(({ group }) => discs.length <= FEW && !group.members.some((member) => member.is_self))
    .map(({ group }) => group.members[0]);
  const hurt = new Set(island.gaps.flat());
  return (
    <g class={`ring sites ${island.kind}`} transform={`translate(${x} ${y}) scale(${scale})`}>
      {discs.map((disc) => (
        <Site {...disc} />
      ))}
      <Links
        status={status}
        island={island}
        at={(member) => points.get(member) ?? { x: 0, y: 0 }}
        isNamed={(pair) => pair.some((member) => named.includes(member))}
      />
      {nodes.map((node) => (
        <Spot {...node} hurt={hurt.has(node.member)} turned={false} />
      ))}
    </g>
  );
}

function Site({ group, x, y, radius, isLow }: Disc) {
  return (
    <g class={`site ${group.isLate ? "late" : ""}`}>
      <circle cx={x} cy={y} r={radius} />
      <text x={x} y={isLow ? y + radius + 19 : y - radius - 9}>
        {group.name}
        <tspan dx={6}>{group.lag}</tspan>
      </text>
    </g>
  );
}

interface Point {
  x: number;
  y: number;
}

/** The links of an island, and those that are missing. */
function Links(props: {
  status: Status;
  island: Island;
  at: (member: Member) => Point;
  isNamed: (pair: [Member, Member]) => boolean;
}) {
  const { status, island, at, isNamed } = props;
  // Hundreds of links would hide those that are missing, so a large ring shows only this node's.
  const shown =
    island.members.length >= MANY
      ? island.links.filter((pair) => pair.some((member) => member.is_self))
      : island.links;
  const gaps = island.gaps.map((pair) => ({ from: at(pair[0]), to: at(pair[1]) }));
  return (
    <>
      {shown.map((pair) => (
        <Bond
          status={status}
          pair={pair}
          from={at(pair[0])}
          to={at(pair[1])}
          named={isNamed(pair)}
        />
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

/** A link. Only those of this node have figures, because nodes do not tell each other theirs. */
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
  const text = lag > 0 ? `${compact(lag)} behind` : trip(link?.round_trip_micros ?? 0);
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

function Spot(props: Point & { member: Member; hurt: boolean; angle: number; turned: boolean }) {
  const { member, x, y, angle, turned } = props;
  // Between neighbours on a large ring a missing link is too short to be seen.
  const look = `spot ${member.is_self ? "self" : ""} ${props.hurt ? "hurt" : ""}`;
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
  // Names on the left half are turned, so that none stands on its head.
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
