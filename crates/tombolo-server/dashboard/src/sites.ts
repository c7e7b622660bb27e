// Groups the nodes by site, sums up the links between sites, and computes where the picture of the
// cluster draws each site.

import { count } from "./format";
import { unreached, type NodeGroup } from "./reachability";
import type { Member, Status } from "./model";

/** Lag above which a site stands out, in milliseconds. The alert has the same limit. */
const LATE = 10_000;

/** The nodes of one site, with the text that describes the state of the site. */
export interface SiteGroup {
  name: string;
  /** For example "this site", "0.4 s behind" or "down". Empty if there is nothing to say. */
  state: string;
  tone: "calm" | "busy" | "bad";
  members: Member[];
}

/** Divides `members` by site. The result is empty if this node knows no sites. */
export function bySite(members: Member[], status: Status): SiteGroup[] {
  if (status.sites.length === 0) return [];
  const down = new Set(unreached(status));
  const groups = status.sites.map((site): SiteGroup => {
    const nodes = members.filter((member) => site.nodes.includes(member.name));
    const group = { name: site.name || "no zone", members: nodes };
    if (site.nodes.includes(status.name)) return { ...group, state: "this site", tone: "calm" };
    // The lag of a site that is down stays 0 until a client writes, so it would mislead.
    if (nodes.every((member) => down.has(member.name))) {
      const word = nodes.some((member) => member.state === "down") ? "down" : "unresponsive";
      return { ...group, state: word, tone: "bad" };
    }
    return { ...group, state: behind(site.lag_ms), tone: site.lag_ms > LATE ? "busy" : "calm" };
  });
  const rest = members.filter((member) => !groups.some((group) => group.members.includes(member)));
  groups.push({ name: "site unknown", state: "", tone: "calm", members: rest });
  return groups.filter((group) => group.members.length > 0);
}

/** All links between two sites, which the picture draws as one line. */
export interface SiteLink {
  ends: [SiteGroup, SiteGroup];
  /** Number of links that are up, and of those that are missing between nodes that are up. */
  linked: number;
  missing: number;
}

/** Sums up the links for each pair of sites. `here` has the nodes that this node reaches. */
export function siteLinks(groups: SiteGroup[], here: NodeGroup): SiteLink[] {
  const isReached = (group: SiteGroup) =>
    group.members.some((member) => here.members.includes(member));
  const pairs = groups.flatMap((one, at) =>
    groups.slice(at + 1).map((other): [SiteGroup, SiteGroup] => [one, other]),
  );
  // This node cannot know whether two sites that are both down reach each other.
  return pairs
    .filter((ends) => ends.some(isReached))
    .map((ends) => {
      const joins = (pair: Member[]) =>
        ends.every((end) => pair.some((member) => end.members.includes(member)));
      return {
        ends,
        linked: here.links.filter(joins).length,
        missing: here.gaps.filter(joins).length,
      };
    });
}

/** Describes what is wrong between two sites. Empty if all their nodes that are up are linked. */
export function trouble({ linked, missing }: SiteLink): string {
  if (linked === 0) return "no link";
  return missing > 0 ? `${linked} of ${linked + missing} links` : "";
}

function behind(millis: number) {
  if (millis === 0) return "up to date";
  const seconds = millis / 1000;
  return `${millis > LATE ? count(Math.round(seconds)) : seconds.toFixed(1)} s behind`;
}

/** Describes the sites as text, for screen readers. */
export function describedSites(groups: SiteGroup[], links: SiteLink[]): string[] {
  const sites = groups.map(({ name, state, members }) => {
    const names = members.map((member) => member.name).join(", ");
    return `${state ? `${name}, ${state}` : name}: ${names}.`;
  });
  const between = links
    .filter(trouble)
    .map((link) => `${link.ends[0].name} to ${link.ends[1].name}: ${trouble(link)}.`);
  return [...sites, ...between];
}

/** Distance from the middle of a node to the edge of its site's disc. It leaves room for a name. */
const RIM = 42;
/** Distance between neighbouring nodes, and between neighbouring discs. */
const NODES_APART = 72;
const DISCS_APART = 110;
/** Room around the discs: at the sides, and for the sites' names above and below. */
const SIDE = 24;
const CAPTION = 28;

/** A site in the picture. The `angle` of a node points to the side on which its name stands. */
export interface Disc {
  group: SiteGroup;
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
export function arrange(groups: SiteGroup[]): Arrangement {
  const inner = (group: SiteGroup) => ring(group.members.length, NODES_APART);
  const outer = ring(groups.length, 2 * (Math.max(...groups.map(inner)) + RIM) + DISCS_APART);
  const discs = groups.map((group, at) => {
    const outward = (at / groups.length) * 2 * Math.PI - Math.PI / 2;
    const x = outer * Math.cos(outward);
    const y = outer * Math.sin(outward);
    const nodes = group.members.map((member, at, all) => {
      // Turn the ring by half a step, so that no node hides the links of another node.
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
