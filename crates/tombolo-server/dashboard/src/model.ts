// What the node sends. docs/reference/http.md describes each field.

export interface Member {
  name: string;
  address: string;
  state: "up" | "down" | "left";
  since: number;
  started: number;
  evidence: "none" | "timeout" | "closed" | "refused" | "answered";
  linked_to: string[];
  is_self: boolean;
  release: string | null;
}

export interface Link {
  peer: string;
  since: number;
  lag_ops: number;
  lag_bytes: number;
  last_seen: number;
  round_trip_micros: number;
  memory_used: number | null;
  memory_limit: number | null;
}

/** The Raft group of the strict tables. */
export interface Strict {
  bootstrapped: boolean;
  leader: string | null;
  unavailable: string | null;
  nodes: { name: string; zone: string | null; votes: boolean; up: boolean; lag: number | null }[];
  survives: number | null;
  warnings: string[];
  clock_offset_ms: number;
  alarms: string[];
}

export interface Status {
  name: string;
  cluster: string;
  version: string;
  address: string;
  started: number;
  now: number;
  cluster_state:
    | "joining"
    | "alone"
    | "healthy"
    | "converging"
    | "merge_blocked"
    | "stuck"
    | "degraded"
    | "split";
  summary: string;
  not_serving: string | null;
  missing: string[];
  nodes: Member[];
  sites: { name: string; nodes: string[]; lag_ms: number }[];
  links: Link[];
  discovery: { error: string | null };
  refusals: { at: number; peer: string; reason: string }[];
  cuts: string[];
  rehearsing: boolean;
  leader: string;
  strict: Strict | null;
  clocks: { node: string; ahead_ms: number; wrong: boolean }[];
  paths: { peer: string; problem: string }[];
  faults: { what: string; table: string | null; cause: string; count: number }[];
  freshness: { nodes: { node: string; reachable: boolean; age_ms: number | null }[] };
  snapshots: { dir: string; error: string | null; saved_until: number | null } | null;
  memory: { used: number; limit: number | null };
  risks: { name: string; danger: string; remedy: string }[];
}

export interface Standing {
  node: string;
  known: boolean;
  lacks: number;
  ahead: number;
  differs: boolean;
}

export interface Preview {
  adds: number;
  updates: number;
  deletes: number;
  conflicts: number;
}

export interface Table {
  name: string;
  /** The number with which Redis clients select the table, if it has one. */
  database: number | null;
  kind: string;
  encoding: "bytes" | "typed";
  consistency: "eventual" | "ordered" | "zonal" | "strict";
  policy: string;
  evict: string;
  ttl_ms: number | null;
  max_memory: number | null;
  records: number;
  keys: number;
  bytes: number;
  writable: boolean;
  complete: boolean;
  catching_up: boolean;
  missing: string[];
  config_mismatch: string | null;
  missing_function: string | null;
  conflict_log: { noted: number; kept: number; dropped: number; unresolved: number };
  progress: {
    expected: number;
    received: number;
    remaining_ms: number | null;
    from: string[];
  } | null;
  pending_merges: {
    peer: string;
    since: number;
    blocked: boolean;
    preview: Preview | null;
    missing_memory: { node: string; bytes: number } | null;
  }[];
  budget_exceeded: Record<string, number>;
  paused: { since: number } | null;
  changes: number;
  behind: Standing[];
}

export interface Sample {
  at: number;
  changes: number;
  lag_ops: number;
  memory: number;
  clients: {
    connected: number;
    commands: number;
    reads: number;
    errors: number;
    p99_micros: number | null;
  } | null;
}

export interface SlowCommand {
  id: number;
  at: number;
  micros: number;
  args: string[];
  address: string;
  client: string;
}

/** Kind of requests that a user may make. */
export type Permission =
  "read" | "set" | "delete" | "slowlog" | "write" | "operate" | "inject_faults";

export interface User {
  name: string;
  permissions: Permission[];
}

export interface LiveEvent {
  fault_injection: boolean;
  refuses_clients: boolean;
  required_acks: number | null;
  user: User;
  status: Status;
  tables: Table[];
  gone: string[];
  samples: Sample[];
}

/** One write or delete of a key in conflict. */
export interface KeyEvent {
  dot: string;
  written: number;
  value: string | null;
  value_base64: string | null;
  expires: number | null;
}

export interface Conflict {
  id: string;
  at: number;
  table: string;
  key_base64: string;
  key_text: string;
  policy: string;
  outcome: "discarded" | "collapsed" | "unresolved" | "overruled";
  kept: KeyEvent | null;
  lost: KeyEvent[];
  settled: number | null;
}

export interface Unresolved {
  table: string;
  key_base64: string;
  key_text: string;
  since: number;
  cause: string;
  siblings: KeyEvent[];
}

export interface Conflicts {
  conflicts: Conflict[];
  unresolved: Unresolved[];
  conflicts_left_out: number;
  unresolved_left_out: number;
}

export interface StoredRecord {
  id: string;
  key: string;
  key_base64: string;
  members: number | null;
  value: string;
  value_base64: string;
  bytes: number;
  expires: number | null;
  /** Redis's name of a collection's type, or json in a typed table; null for a string. */
  type: string | null;
}

export interface Page {
  records: StoredRecord[];
  next: string | null;
  searched: number;
}

/** The beginning of a name or a value, with its whole size. */
export interface Cell {
  text: string;
  base64: string;
  bytes: number;
}

export interface MembersPage {
  columns: string[];
  rows: Cell[][];
  members: number;
  next: string | null;
}
