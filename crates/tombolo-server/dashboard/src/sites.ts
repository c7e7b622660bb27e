import { count } from "./format";
import type { Member, Status } from "./model";

/** Lag above which a site stands out, in milliseconds. The alert has the same limit. */
const LATE = 10_000;

/** Members of one site, with the words that describe the site. */
export interface Group {
  name: string;
  /** The site's lag. Empty for the members whose site is not known. */
  lag: string;
  isLate: boolean;
  members: Member[];
}

/** Divides `members` by site. The result is empty if this node knows no sites. */
export function bySite(members: Member[], status: Status): Group[] {
  if (status.sites.length === 0) return [];
  const groups = status.sites.map((site) => ({
    name: site.name || "no zone",
    lag: site.nodes.includes(status.name) ? "this site" : behind(site.lag_ms),
    isLate: site.lag_ms > LATE,
    members: members.filter((member) => site.nodes.includes(member.name)),
  }));
  const rest = members.filter((member) => !groups.some((group) => group.members.includes(member)));
  groups.push({ name: "site not known", lag: "", isLate: false, members: rest });
  return groups.filter((group) => group.members.length > 0);
}

function behind(millis: number) {
  const seconds = millis / 1000;
  return `${millis > LATE ? count(Math.round(seconds)) : seconds.toFixed(1)} s behind`;
}

/** The sites in words, for those who do not see the picture. */
export function describedSites(groups: Group[]): string[] {
  return groups.map(({ name, lag, members }) => {
    const names = members.map((member) => member.name).join(", ");
    return `${lag ? `${name}, ${lag}` : name}: ${names}.`;
  });
}

/** Distance from the middle of a node to the edge of its site's disc. It leaves room for a name. */
const RIM = 42;
/** Distance between neighbouring nodes, and between neighbouring discs. */
const NODES_APART = 72;
const DISCS_APART = 64;
/** Room around the discs: at the sides, and for the sites' names above and below. */
const SIDE = 24;
const CAPTION = 28;

/** A site in the picture. The `angle` of a node points to the side on which its name stands. */
export interface Disc {
  group: Group;
  x: number;
  y: number;
  radius: number;
  isLow: boolean;
  nodes: { member: Member; x: number; y: number; angle: number }[];
}

/** Discs, and the box that they fill. */
export interface Arrangement {
  discs: Disc[];
  left: number;
  top: number;
  width: number;
  height: number;
}

/** Radius of a ring on which `points` points are `apart` from their neighbours. */
const ring = (points: number, apart: number) =>
  points === 1 ? 0 : apart / 2 / Math.sin(Math.PI / points);

/** Puts the sites on a ring, and the members of each site on a small ring of their own. */
export function arrange(groups: Group[]): Arrangement {
  const inner = (group: Group) => ring(group.members.length, NODES_APART);
  const outer = ring(groups.length, 2 * (Math.max(...groups.map(inner)) + RIM) + DISCS_APART);
  const discs = groups.map((group, at) => {
    const outward = (at / groups.length) * 2 * Math.PI - Math.PI / 2;
    const x = outer * Math.cos(outward);
    const y = outer * Math.sin(outward);
    const nodes = group.members.map((member, at, all) => {
      // Half a step aside, so that no node hides the links of another.
      const turn = outward + ((2 * at - 1) / all.length) * Math.PI;
      const right = inner(group) * Math.cos(turn);
      const down = inner(group) * Math.sin(turn);
      return { member, x: x + right, y: y + down, angle: Math.abs(down) > 1 ? turn : outward };
    });
    return { group, x, y, radius: inner(group) + RIM, isLow: y > 1, nodes };
  });
  const left = Math.min(...discs.map((disc) => disc.x - disc.radius)) - SIDE;
  const right = Math.max(...discs.map((disc) => disc.x + disc.radius)) + SIDE;
  const top = Math.min(...discs.map((disc) => disc.y - disc.radius)) - CAPTION;
  const bottom = Math.max(...discs.map((disc) => disc.y + disc.radius)) + CAPTION;
  return { discs, left, top, width: right - left, height: bottom - top };
}
