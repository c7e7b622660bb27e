import type { Member, Status } from "./model";

/** Nodes that belong together in the picture. */
export interface Island {
  /** `here`: this node's island. `beyond`: not heard from here, perhaps alive. `ended`: down. */
  kind: "here" | "beyond" | "ended";
  members: Member[];
  /** Pairs that are linked, and pairs of which one does not hear the other. */
  links: [Member, Member][];
  gaps: [Member, Member][];
}

/** Divides the members by what this node hears of them. */
export function islands(status: Status): Island[] {
  const newest = new Map<string, Member>();
  for (const member of status.nodes) {
    // A restarted node is listed twice until its former process is forgotten.
    const known = newest.get(member.name);
    if (!known || known.started < member.started) newest.set(member.name, member);
  }
  const members = [...newest.values()].filter((member) => member.state !== "left");
  members.sort((one, other) => one.name.localeCompare(other.name, "en", { numeric: true }));
  const near = heard(members);
  const kind = (member: Member): Island["kind"] => {
    if (near.has(member)) return "here";
    // The protocol of the members needs seconds to call a node down whose links are gone.
    if (member.state === "up") return "beyond";
    return ["timeout", "answered"].includes(member.evidence) ? "beyond" : "ended";
  };
  const all = (["here", "beyond", "ended"] as const).map((which) =>
    island(
      which,
      members.filter((member) => kind(member) === which),
    ),
  );
  return all.filter((one) => one.members.length > 0);
}

/** The members that this node hears, by itself or through others. */
function heard(members: Member[]): Set<Member> {
  const found = new Set(members.filter((member) => member.is_self));
  // The loop also visits what is added meanwhile.
  for (const one of found) {
    for (const other of members) {
      if (one.linked_to.includes(other.name) && other.linked_to.includes(one.name)) {
        found.add(other);
      }
    }
  }
  return found;
}

function island(kind: Island["kind"], members: Member[]): Island {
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

/** The picture in words, for those who do not see it. */
export function described(all: Island[]): string {
  const names = (island: Island) => island.members.map((member) => member.name).join(", ");
  return all
    .map((island) => {
      if (island.kind === "beyond") return `Not heard from here: ${names(island)}.`;
      if (island.kind === "ended") return `Down: ${names(island)}.`;
      const gaps = island.gaps.map(([one, other]) => `${one.name} and ${other.name}`);
      const heard = `In this node's island: ${names(island)}.`;
      return gaps.length ? `${heard} Cannot hear each other: ${gaps.join("; ")}.` : heard;
    })
    .join(" ");
}
