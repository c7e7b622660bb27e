// Divides the nodes into the groups that the picture of the cluster draws, by whether this node
// reaches them.
//
// For example, this node is n1, and has a link with n2. The node n3 has timed out, and may be
// running on another side of a network partition. The process of n4 is known to have ended. The
// groups are then `here` (n1 and n2), `beyond` (n3) and `ended` (n4).

import { byName } from "./format";
import type { Member, Status } from "./model";

/** Nodes that belong together in the picture. */
export interface NodeGroup {
  /** `here`: this node's side. `beyond`: not reached, but maybe running. `ended`: not running. */
  kind: "here" | "beyond" | "ended";
  members: Member[];
  /**
   * Pairs of nodes that report a link with each other. `gaps` has the other pairs. Both are empty
   * unless `kind` is `here`.
   */
  links: [Member, Member][];
  gaps: [Member, Member][];
}

/** The nodes of the cluster by name, without those that have left. */
export function current(status: Status): Member[] {
  const newest = new Map<string, Member>();
  for (const member of status.nodes) {
    // A restarted node is listed twice until its former process is forgotten.
    const known = newest.get(member.name);
    if (!known || known.started < member.started) newest.set(member.name, member);
  }
  const members = [...newest.values()].filter((member) => member.state !== "left");
  return members.sort(byName);
}

/** The names of the nodes that this node cannot reach, neither directly nor through others. */
export function unreached(status: Status): string[] {
  const members = current(status);
  const near = reached(members, status);
  return members.filter((member) => !near.has(member)).map((member) => member.name);
}

/** Divides the nodes into those that this node reaches, and the two kinds of others. */
export function nodeGroups(status: Status): NodeGroup[] {
  const members = current(status);
  const near = reached(members, status);
  const kind = (member: Member): NodeGroup["kind"] => {
    if (near.has(member)) return "here";
    // After its links are gone, a node stays "up" until the failure detector decides, seconds
    // later.
    if (member.state === "up") return "beyond";
    return ["timeout", "answered"].includes(member.evidence) ? "beyond" : "ended";
  };
  const all = (["here", "beyond", "ended"] as const).map((which) =>
    withLinks(
      which,
      members.filter((member) => kind(member) === which),
    ),
  );
  return all.filter((one) => one.members.length > 0);
}

/** The nodes that this node reaches, directly or through others. */
function reached(members: Member[], status: Status): Set<Member> {
  const peers = new Set(status.links.map((link) => link.peer));
  const found = new Set(members.filter((member) => member.is_self || peers.has(member.name)));
  // A breadth-first search: the loop also visits the nodes that it adds to `found`.
  for (const one of found) {
    for (const other of members) {
      if (
        other.state === "up" &&
        one.linked_to.includes(other.name) &&
        other.linked_to.includes(one.name)
      ) {
        found.add(other);
      }
    }
  }
  return found;
}

function withLinks(kind: NodeGroup["kind"], members: Member[]): NodeGroup {
  const links: [Member, Member][] = [];
  const gaps: [Member, Member][] = [];
  if (kind === "here") {
    const hears = new Map(members.map((member) => [member, new Set(member.linked_to)]));
    members.forEach((one, at) => {
      for (const other of members.slice(at + 1)) {
        const both = hears.get(one)?.has(other.name) && hears.get(other)?.has(one.name);
        (both ? links : gaps).push([one, other]);
      }
    });
  }
  return { kind, members, links, gaps };
}

/** The state of nodes that this node cannot reach. */
export function caption({ kind, members }: NodeGroup): string {
  if (kind === "ended") return "Down";
  return members.every((member) => member.state === "up")
    ? "Unresponsive"
    : "Down, may still be running";
}

/** Describes the picture as text, for screen readers. */
export function described(all: NodeGroup[]): string {
  const names = (group: NodeGroup) => group.members.map((member) => member.name).join(", ");
  return all
    .map((group) => {
      if (group.kind !== "here") return `${caption(group)}: ${names(group)}.`;
      const gaps = group.gaps.map(([one, other]) => `${one.name} and ${other.name}`);
      const up = `Up: ${names(group)}.`;
      return gaps.length ? `${up} No link between ${gaps.join("; ")}.` : up;
    })
    .join(" ");
}
